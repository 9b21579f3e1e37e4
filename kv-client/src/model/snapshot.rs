//! The interface to an open snapshot, which both backends implement.

use std::fmt::Debug;

use futures_util::future::BoxFuture;
use kv_core::{
    range::KeyRange,
    snapshot::{Loss, out_of_range_error},
};
use tokio::time::Instant;

use super::{
    error::{Error, ErrorKind, Result},
    operation::{Answer, Operation},
    types::Consistency,
};

/// A point-in-time view of a key range. Dropping the view closes the snapshot.
pub(crate) trait View: Debug + Send + Sync {
    /// Executes a read against the snapshot. The operation must have passed [`check_read`].
    fn read(&self, operation: Operation, deadline: Instant) -> BoxFuture<'_, Result<Answer>>;

    /// Closes the snapshot and releases its data. Later reads fail, even if this call returns an error.
    fn close(&self) -> BoxFuture<'_, Result<()>>;
}

/// Checks that a snapshot of `range` can serve `operation`, which must be a linearizable read within the range.
pub(crate) fn check_read(range: &KeyRange, operation: &Operation) -> Result<()> {
    let is_inside = match operation {
        Operation::Get { key, consistency: Consistency::Linearizable, .. } => range.contains(key.as_bytes()),
        Operation::Page { request, consistency: Consistency::Linearizable } => {
            let keys = &request.scan.range;
            keys.is_empty() || keys.clone().and(range.clone()) == *keys
        }
        _ => {
            let message =
                "a snapshot allows no stale or bounded reads; omit the consistency, or read without a snapshot";
            return Err(Error::not_applied(ErrorKind::Invalid, message));
        }
    };
    if is_inside { Ok(()) } else { Err(out_of_range_error().into()) }
}

/// Returns the error for a read from a snapshot that is no longer open.
pub(crate) fn lost(loss: Loss) -> Error {
    Error::of_snapshot(ErrorKind::HistoryLost, loss.to_string())
}
