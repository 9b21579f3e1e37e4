//! Prevents a node with [missing data files](crate::disk::FileGuard) from acknowledging writes.

use kv_core::{
    error::{Error, ErrorKind, Outcome},
    io::{Answer, Operation},
};

use crate::disk::FileGuard;

/// Retry delay suggested for writes that are rejected because of missing files, in milliseconds. By then, the node has
/// usually restored the files or transferred its leaderships.
const RETRY_MS: u64 = 200;

/// Rejects a new write while the node has missing data files.
pub(super) fn admit(operation: &Operation, guard: &FileGuard) -> Result<(), Error> {
    let writes = matches!(operation, Operation::Write { .. } | Operation::Transact(_));
    if writes && guard.has_missing_files() { Err(refusal()) } else { Ok(()) }
}

/// Replaces a successful write response with an "outcome unknown" error if data files went missing while the write was
/// in flight. A client that retries the write in the same session gets the actual outcome.
pub(super) fn acknowledge(answer: Answer, guard: &FileGuard) -> Result<Answer, Error> {
    use Answer::{Accepted, Counted, Durable, Transacted, Written};
    let promises = matches!(answer, Written { .. } | Accepted { .. } | Counted { .. } | Transacted(_) | Durable);
    if promises && guard.has_missing_files() { Err(refusal().with_outcome(Outcome::Unknown)) } else { Ok(answer) }
}

fn refusal() -> Error {
    Error::not_applied(ErrorKind::NoQuorum, "the node rejects writes while it repairs lost data files; see `kv doctor`")
        .with(|detail| detail.retry_after_ms = Some(RETRY_MS))
}
