//! Checks that acknowledged writes are present at the end of a run: the final read of each key must return the latest
//! state that any client observed, or a later one.
//!
//! The linearizability search covers this too. But durability is the first guarantee that people ask about, so it is
//! also checked here by a simple comparison of two revisions that anyone can verify.

use kv_core::types::Revision;

use super::{Status, formatting::counted};
use crate::history::{Answer, Call, Consistency, Operation, Previous, index::Index};

/// What clients observed about a key before the final read that checks the key at the end of the run.
#[derive(Clone, Copy, Default)]
struct KeyFacts {
    revision: Revision,
    is_delete: bool,
    by: usize,
    may_be_deleted: bool,
    /// Whether the store acknowledged a write that changed the key. An accepted async write counts too, even though it
    /// may have been lost.
    is_acknowledged: bool,
    final_read: Option<usize>,
}

/// Checks that no committed write is missing when each key is read at the end of the run. These final reads are the
/// reads invoked at or after the event number `final_reads_from`.
#[must_use]
pub fn judge(operations: &[Operation], index: &Index, final_reads_from: Option<u64>) -> Status {
    let Some(from) = final_reads_from else { return Status::NotApplicable("the run has no final reads") };

    let mut keys = vec![KeyFacts::default(); index.keys.len()];
    for (op_index, operation) in operations.iter().enumerate() {
        let is_answered = matches!(operation.answer(), Some(Answer::Read { .. }));
        if let (Some(key), Call::Get { consistency: Consistency::Linearizable, .. }) =
            (index.key_of[op_index], &operation.call)
            && is_answered
            && operation.invoked.event >= from
        {
            keys[key].final_read = Some(op_index);
        }
    }

    for (op_index, operation) in operations.iter().enumerate() {
        if let Some(key) = index.key_of[op_index] {
            let read_from = keys[key].final_read.map_or(u64::MAX, |last| operations[last].invoked.event);
            keys[key].observe(operation, op_index, read_from);
        }
    }

    let mut checked = 0;
    let mut unread = 0;
    for known in keys.iter().filter(|known| known.is_acknowledged) {
        let Some(last) = known.final_read else {
            unread += 1;
            continue;
        };
        checked += 1;
        if let Some(why) = known.describe_loss(&operations[last]) {
            return Status::violated(why, &[&operations[known.by], &operations[last]], operations.len());
        }
    }

    match (checked, unread) {
        (0, 0) => Status::NotApplicable("no write was acknowledged"),
        (_, 0) => Status::Held(format!("{} read at the end of the run", counted(checked, "key"))),
        _ => Status::Undecided(format!("{} not read in the end, {checked} read", counted(unread, "written key"))),
    }
}

impl KeyFacts {
    /// Records what `operation` reveals about the key's state before the key is read at the end of the run. `op_index`
    /// is the operation's index in the history, and `read_from` is the event number at which that final read was
    /// invoked.
    ///
    /// A write that was still in flight at `read_from` may have changed the key, but the final read doesn't have to
    /// reflect it.
    fn observe(&mut self, operation: &Operation, op_index: usize, read_from: u64) {
        let is_before = operation.completed.as_ref().is_some_and(|(at, _)| at.event < read_from);
        let mut record_revision = |revision: Revision, is_delete| {
            if is_before && revision > self.revision {
                self.revision = revision;
                self.is_delete = is_delete;
                self.by = op_index;
            }
        };

        match (&operation.call, operation.answer()) {
            (Call::Get { .. }, Some(Answer::Read { entry: Some(entry), .. })) => record_revision(entry.revision, false),
            (Call::Write { value, .. }, answer) => {
                if let Some(Answer::Written { revision, previous, .. }) = answer {
                    if let Previous::Entry(entry) = previous {
                        record_revision(entry.revision, false);
                    }
                    record_revision(*revision, value.is_none());
                }

                let is_committed = is_before && !operation.is_open_write();
                self.may_be_deleted |= value.is_none() && !is_committed;
                self.is_acknowledged |= match answer {
                    Some(Answer::Written { revision, .. }) => *revision != Revision(0),
                    answer => matches!(answer, Some(Answer::Accepted { .. })),
                };
            }
            _ => {}
        }
    }

    fn describe_loss(&self, last: &Operation) -> Option<String> {
        let Some(Answer::Read { entry, .. }) = last.answer() else { return None };
        match entry {
            Some(seen) if seen.revision < self.revision => Some(format!(
                "revision {} was told of the key, and in the end it holds revision {}",
                self.revision, seen.revision
            )),
            Some(seen) if seen.revision == self.revision && self.is_delete => Some(format!(
                "revision {} deleted the key, and in the end it holds a value of that revision",
                self.revision
            )),
            None if self.revision != Revision(0) && !self.is_delete && !self.may_be_deleted => {
                Some("the key is gone in the end, and nobody can have deleted it".into())
            }
            _ => None,
        }
    }
}
