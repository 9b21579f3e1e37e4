//! Revisions grow in real time and stand for one entry each, and a key never goes back for clients that ask for the
//! latest.
//!
//! The first two concern a whole shard. The check is the one of simulations, [`crate::consistency::revisions`]; the index
//! knows shards only as far as the answers tell them.

use super::{Status, formatting::counted};
use crate::{
    consistency::revisions::{self, RevisionViolation, highest_reported},
    history::{Operation, index::Index},
};

/// Judges the revisions of shards, and the reads of single keys.
#[must_use]
pub fn judge(operations: &[Operation], index: &Index) -> (Status, Status) {
    let violated = |broken: RevisionViolation| {
        let shown: Vec<_> = broken.places.iter().map(|place| &operations[*place]).collect();
        Status::violated(broken.reason, &shown, operations.len())
    };
    let shards = revisions::judge(operations, index).map(violated);
    let shards = shards.unwrap_or_else(|| match operations.iter().filter_map(highest_reported).count() {
        0 => Status::NotApplicable("nobody was told a revision"),
        told => {
            Status::Held(format!("{} in {} of revisions", counted(told, "answer"), counted(index.groups, "sequence")))
        }
    });
    let forward = match revisions::check_monotonic_reads(operations, index) {
        Ok(0) => Status::NotApplicable("no key was read after something was known of it"),
        Ok(judged) => Status::Held(counted(judged, "read")),
        Err(broken) => violated(broken),
    };
    (shards, forward)
}
