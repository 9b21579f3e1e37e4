//! One file for each kind of operation. Each is a builder: the application sets options first, then awaits it.

pub(crate) mod bulk;
pub(crate) mod expiry;
pub(crate) mod get;
pub(crate) mod lock;
pub(crate) mod retry_budget;
pub(crate) mod scan;
pub(crate) mod snapshot;
pub(crate) mod transaction;
pub(crate) mod update;
pub(crate) mod watch;
pub(crate) mod write;

use std::pin::Pin;

/// The future of a request, into which `.await` turns the builder.
pub type Call<T> = Pin<Box<dyn Future<Output = T> + Send>>;
