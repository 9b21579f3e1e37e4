//! The client's operations, one per module. Each operation is a builder: the application sets its options and then
//! awaits it.

pub(crate) mod bulk;
pub(crate) mod contention;
pub(crate) mod expiry;
pub(crate) mod get;
pub(crate) mod lock;
pub(crate) mod ready;
pub(crate) mod retry_budget;
pub(crate) mod scan;
pub(crate) mod snapshot;
pub(crate) mod transaction;
pub(crate) mod update;
pub(crate) mod watch;
pub(crate) mod write;

use std::pin::Pin;

/// The boxed future that a request builder is converted into when it is awaited.
pub type Call<T> = Pin<Box<dyn Future<Output = T> + Send>>;
