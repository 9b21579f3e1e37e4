//! Types shared by all layers of the client: errors, arguments, results, and the operations that a backend executes.
//! This module performs no IO.

pub(crate) mod blob;
pub(crate) mod error;
pub(crate) mod key_path;
pub(crate) mod keys;
pub(crate) mod operation;
pub(crate) mod partition;
pub(crate) mod prefix;
pub(crate) mod snapshot;
pub(crate) mod step;
pub(crate) mod types;
pub(crate) mod value;
pub(crate) mod watch_token;

pub(crate) use kv_common::poison;
