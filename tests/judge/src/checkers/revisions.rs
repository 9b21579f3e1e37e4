//! Checks that revisions increase in real time and each identify one entry, and that linearizable reads of a key never
//! go back in time.
//!
//! The first two properties apply to a whole shard. They use the same check as the simulator,
//! [`crate::consistency::revisions`], but here the index only knows a key's shard if the responses reveal it.

use super::{Status, formatting::counted};
use crate::{
    consistency::revisions::{self, RevisionViolation, highest_reported},
    history::{Operation, index::Index},
};

/// Checks that each shard's revisions are monotonic and unique, and that linearizable reads of each key are monotonic.
/// Returns the two results in that order.
#[must_use]
pub fn judge(operations: &[Operation], index: &Index) -> (Status, Status) {
    let violated = |broken: RevisionViolation| {
        let shown: Vec<_> = broken.op_indexes.iter().map(|place| &operations[*place]).collect();
        Status::violated(broken.reason, &shown, operations.len())
    };
    let shards = revisions::judge(operations, index).map(violated);
    let shards = shards.unwrap_or_else(|| match operations.iter().filter_map(highest_reported).count() {
        0 => Status::NotApplicable("no response contained a revision"),
        told => {
            Status::Held(format!("{} in {} of revisions", counted(told, "answer"), counted(index.groups, "sequence")))
        }
    });
    let forward = match revisions::check_monotonic_reads(operations, index) {
        Ok(0) => Status::NotApplicable("no key was read after an earlier response about it"),
        Ok(judged) => Status::Held(counted(judged, "read")),
        Err(broken) => violated(broken),
    };
    (shards, forward)
}
