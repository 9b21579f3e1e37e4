//! Keeps a node that [lacks data files](crate::disk::FileGuard) from acknowledging writes.

use kv_core::{
    error::{Error, ErrorKind, Outcome},
    io::{Answer, Operation},
};

use crate::disk::FileGuard;

/// By then the node has usually repaired the loss, or handed its leaderships over.
const RETRY_MS: u64 = 200;

/// Refuses a new write.
pub(super) fn admit(operation: &Operation, guard: &FileGuard) -> Result<(), Error> {
    let writes = matches!(operation, Operation::Write { .. } | Operation::Transact(_));
    if writes && guard.has_missing_files() { Err(refusal()) } else { Ok(()) }
}

/// Withholds the success of a write that was under way at the discovery. A retry in its session gets the outcome.
pub(super) fn acknowledge(answer: Answer, guard: &FileGuard) -> Result<Answer, Error> {
    use Answer::{Accepted, Counted, Durable, Transacted, Written};
    let promises = matches!(answer, Written { .. } | Accepted { .. } | Counted { .. } | Transacted(_) | Durable);
    if promises && guard.has_missing_files() { Err(refusal().with_outcome(Outcome::Unknown)) } else { Ok(answer) }
}

fn refusal() -> Error {
    Error::not_applied(ErrorKind::NoQuorum, "the node rejects writes while it repairs lost data files; see `kv doctor`")
        .with(|detail| detail.retry_after_ms = Some(RETRY_MS))
}
