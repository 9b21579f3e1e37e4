//! An open snapshot, as both backends provide it.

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

/// The entries of one moment. Dropping it closes the snapshot.
pub(crate) trait View: Debug + Send + Sync {
    /// Runs an operation that [`check_read`] has accepted.
    fn read(&self, operation: Operation, deadline: Instant) -> BoxFuture<'_, Result<Answer>>;

    /// Frees the entries. Later reads fail, even if this does.
    fn close(&self) -> BoxFuture<'_, Result<()>>;
}

/// Checks that a snapshot of this range can answer an operation.
pub(crate) fn check_read(range: &KeyRange, operation: &Operation) -> Result<()> {
    let is_inside = match operation {
        Operation::Get { key, consistency: Consistency::Linearizable, .. } => range.contains(key.as_bytes()),
        Operation::Page { request, consistency: Consistency::Linearizable } => {
            let keys = &request.scan.range;
            keys.is_empty() || keys.clone().and(range.clone()) == *keys
        }
        _ => {
            let message = "a snapshot has no stale or bounded reads; leave the consistency out, or use no snapshot";
            return Err(Error::not_applied(ErrorKind::Invalid, message));
        }
    };
    if is_inside { Ok(()) } else { Err(out_of_range_error().into()) }
}

/// The error for a read of a snapshot that has ended.
pub(crate) fn lost(loss: Loss) -> Error {
    Error::of_snapshot(ErrorKind::HistoryLost, loss.to_string())
}
