//! Checks that revisions increase in real time, which is a guarantee specific to kv. A change that was invoked after
//! another change in the same shard completed has a higher revision. A linearizable read returns a shard revision that
//! is no lower than any returned before it. Each revision belongs to exactly one entry.
//!
//! All of this follows from applying a single log in order. It is checked separately because it covers all keys of a
//! shard, which a per-key check can't, and because it needs no search. Every revision that an operation reveals is
//! taken into account: a failed condition returns the key's current revision, and a successful condition confirms the
//! revision it specified.

use kv_core::{
    command::Condition,
    types::{Revision, ShardId},
};

use super::Violation;
use crate::history::{Answer, Call, Consistency, History, Name, Operation, Previous, index::Index};

/// A contradiction between revisions, with the operations that demonstrate it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionViolation {
    /// A human-readable description of the contradiction.
    pub reason: String,
    /// The history indexes of a minimal set of operations that demonstrates the contradiction.
    pub op_indexes: Vec<usize>,
}

/// Checks the revisions in a history for which the shard of every key is known.
///
/// # Errors
/// Fails if a shard's revision goes backwards, or if one revision identifies two different entries.
pub fn check(history: &History, shard_of: impl Fn(&Name) -> ShardId) -> Result<(), Violation> {
    let operations = history.operations();
    let Some(broken) = judge(operations, &Index::with_shards(history, shard_of)) else { return Ok(()) };
    let shown: Vec<_> = broken.op_indexes.iter().map(|op_index| &operations[*op_index]).collect();
    let reported = |operation: &&Operation| operation.completed.as_ref().map_or(operation.invoked, |(at, _)| *at);
    let at = shown.iter().map(reported).max().unwrap_or_default();
    let shown: Vec<_> = shown.iter().map(ToString::to_string).collect();
    Err(Violation { property: "revisions", what: format!("{}: {}", broken.reason, shown.join("; ")), at })
}

/// Checks that each shard's revisions are monotonic and unique, and returns the first violation found. Keys are only
/// compared if `index` knows that they share a shard.
#[must_use]
pub fn judge(operations: &[Operation], index: &Index) -> Option<RevisionViolation> {
    find_duplicate_revision(operations, index).or_else(|| find_regression(operations, index))
}

/// Checks that linearizable reads of each key never go back in time, and returns the number of reads that were checked.
///
/// # Errors
/// Fails if a read returned an older revision of its key than was observed before the read was invoked.
pub fn check_monotonic_reads(operations: &[Operation], index: &Index) -> Result<usize, RevisionViolation> {
    let mut checked = 0;
    let is_forward = |operation: &Operation, floor: Revision, by: &Operation| {
        let Call::Get { consistency: Consistency::Linearizable, .. } = operation.call else { return true };
        let Some(Answer::Read { entry, .. }) = operation.answer() else { return true };
        checked += 1;
        // An absent key may have been deleted. The linearizability search decides whether that was possible.
        by.id == operation.id || entry.as_ref().is_none_or(|seen| seen.revision >= floor)
    };
    match find_first_below_floor(
        operations,
        index.keys.len(),
        |op_index| index.key_of[op_index],
        entry_revision,
        is_forward,
    ) {
        None => Ok(checked),
        Some((by, op_index)) => {
            let reason = "the second was called after the first was answered, and saw the key as it was before".into();
            Err(RevisionViolation { reason, op_indexes: vec![by, op_index] })
        }
    }
}

fn find_regression(operations: &[Operation], index: &Index) -> Option<RevisionViolation> {
    let group = |op_index: usize| index.key_of[op_index].map(|key| index.group_of[key]);
    let grows = |operation: &Operation, floor: Revision, _: &Operation| match (&operation.call, operation.answer()) {
        (Call::Write { .. }, Some(Answer::Written { revision, .. })) => *revision == Revision(0) || *revision > floor,
        (Call::Get { consistency: Consistency::Linearizable, .. }, Some(Answer::Read { at: Some(at), .. })) => {
            *at >= floor
        }
        _ => true,
    };
    let (by, op_index) = find_first_below_floor(operations, index.groups, group, highest_reported, grows)?;
    let reason =
        "the second was called after the first was answered, in the same shard, and was given no higher revision"
            .into();
    Some(RevisionViolation { reason, op_indexes: vec![by, op_index] })
}

fn find_duplicate_revision(operations: &[Operation], index: &Index) -> Option<RevisionViolation> {
    let mut entries: Vec<Entry<'_>> = Vec::with_capacity(operations.len());
    for (op_index, operation) in operations.iter().enumerate() {
        let (Some(key), Some(answer)) = (index.key_of[op_index], operation.answer()) else { continue };
        let mut seen = |revision: Revision, held| entries.push((index.group_of[key], revision, key, held, op_index));
        match (&operation.call, answer) {
            (_, Answer::Read { entry: Some(entry), at, .. }) => {
                if at.is_some_and(|at| entry.revision > at) {
                    let reason = "it tells an entry that is newer than the state in which it found it".into();
                    return Some(RevisionViolation { reason, op_indexes: vec![op_index] });
                }
                seen(entry.revision, Contents::Value(&entry.value));
            }
            (Call::Write { value, condition, .. }, Answer::Written { revision, previous, .. }) => {
                seen(*revision, value.as_ref().map_or(Contents::Deleted, Contents::Value));
                if let Previous::Entry(entry) = previous {
                    seen(entry.revision, Contents::Value(&entry.value));
                }
                if let Condition::RevisionIs(revision) = condition {
                    seen(*revision, Contents::UnknownValue);
                }
            }
            (Call::Write { .. }, Answer::Failed { current: Some(current), .. }) => {
                seen(*current, Contents::UnknownValue)
            }
            _ => {}
        }
    }

    // Revision 0 means that a key is absent, so it doesn't identify an entry.
    entries.retain(|(_, revision, ..)| *revision != Revision(0));
    entries.sort_unstable_by_key(|(group, revision, _, held, op_index)| (*group, *revision, *held, *op_index));
    let is_same = |one: &Entry<'_>, other: &Entry<'_>| (one.0, one.1) == (other.0, other.1);

    // The most informative observation sorts first, and all others are compared with it.
    let differ = entries.chunk_by(is_same).find_map(|same| {
        let (_, _, key, held, _) = same[0];
        let other = same[1..].iter().find(|(_, _, other_key, other_held, _)| {
            let is_other_value =
                *other_held != held && (*other_held != Contents::UnknownValue || held == Contents::Deleted);
            *other_key != key || is_other_value
        });
        Some((same[0], *other?))
    });

    let ((_, revision, .., one), (.., other)) = differ?;
    let reason = format!("revision {revision} stands for two different entries of one shard");
    Some(RevisionViolation { reason, op_indexes: vec![one, other] })
}

/// An observation of a key at some revision. The fields are:
///
/// 1. The key's shard group, which is a set of keys that are known to share a shard.
/// 2. The revision.
/// 3. The key's index.
/// 4. The key's contents at that revision.
/// 5. The history index of the operation that made the observation.
type Entry<'a> = (usize, Revision, usize, Contents<'a>, usize);

/// The contents of a key at some revision, to the extent that a response reveals them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Contents<'a> {
    /// The key has no value, because it was deleted at this revision.
    Deleted,
    Value(&'a Name),
    /// The key has a value, but the value is unknown. A conditional write revealed only the key's revision.
    UnknownValue,
}

/// A revision that a response reported, together with when it was reported, for which shard, and by which operation.
/// The shard is represented by `group`, a set of keys that are known to share a shard.
struct ReportedRevision {
    event: u64,
    group: usize,
    revision: Revision,
    op_index: usize,
}

fn reported_in_order(
    operations: &[Operation],
    group: impl Fn(usize) -> Option<usize>,
    of: fn(&Operation) -> Option<Revision>,
) -> Vec<ReportedRevision> {
    let reported = |(op_index, operation): (usize, &Operation)| {
        let (at, _) = operation.completed.as_ref()?;
        Some(ReportedRevision { event: at.event, group: group(op_index)?, revision: of(operation)?, op_index })
    };
    let mut all: Vec<_> = operations.iter().enumerate().filter_map(reported).collect();
    all.sort_unstable_by_key(|reported| reported.event);
    all
}

/// Finds the first operation that is inconsistent with a revision that its shard reported earlier. Returns the history
/// indexes of the earlier operation and the inconsistent one.
///
/// Operations are checked in invocation order, and `group` maps each one to its shard. `judge` receives the operation,
/// the highest revision that the shard reported before its invocation, and the operation that reported that revision.
/// It returns `false` if they are inconsistent.
fn find_first_below_floor(
    operations: &[Operation],
    groups: usize,
    group: impl Fn(usize) -> Option<usize>,
    of: fn(&Operation) -> Option<Revision>,
    mut judge: impl FnMut(&Operation, Revision, &Operation) -> bool,
) -> Option<(usize, usize)> {
    let mut reported = reported_in_order(operations, &group, of).into_iter().peekable();
    let mut floors: Vec<Option<(Revision, usize)>> = vec![None; groups];
    for (op_index, operation) in operations.iter().enumerate() {
        while let Some(reported) = reported.next_if(|reported| reported.event < operation.invoked.event) {
            let floor = &mut floors[reported.group];
            if floor.is_none_or(|(revision, _)| revision < reported.revision) {
                *floor = Some((reported.revision, reported.op_index));
            }
        }
        let Some((floor, by)) = group(op_index).and_then(|group| floors[group]) else { continue };
        if !judge(operation, floor, &operations[by]) {
            return Some((by, op_index));
        }
    }
    None
}

/// Returns the highest revision in an operation's response. The shard had reached at least that revision by the time of
/// the response.
#[must_use]
pub fn highest_reported(operation: &Operation) -> Option<Revision> {
    match operation.answer()? {
        Answer::Read { entry, at, .. } => entry.as_ref().map(|seen| seen.revision).max(*at),
        Answer::Written { revision, .. } => Some(*revision),
        Answer::Failed { current, .. } => *current,
        Answer::Accepted { .. } | Answer::Durability(_) => None,
    }
}

/// Returns the revision of the key's own entry as reported in an operation's response, as opposed to the revision of
/// the whole shard.
fn entry_revision(operation: &Operation) -> Option<Revision> {
    match operation.answer()? {
        Answer::Read { entry, .. } => entry.as_ref().map(|seen| seen.revision),
        other => match (other, &operation.call) {
            (Answer::Written { revision, .. }, Call::Write { value: Some(_), .. }) => Some(*revision),
            (Answer::Failed { current, .. }, _) => *current,
            _ => None,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Moment;

    fn verdict(history: &str) -> Result<(), Violation> {
        check(&history.parse().unwrap(), |_| ShardId(1))
    }

    #[test]
    fn increasing_revisions_pass() {
        let history = "0 c1 1@1 put k a sync => 2@2 written 1\n\
                       1 c1 3@3 put j b sync => 6@6 written 3\n\
                       2 c2 4@4 put k c sync => 5@5 written 2\n\
                       3 c2 7@7 get k linearizable => 8@8 read 2:c at:3 age:0\n\
                       4 c2 9@9 get k stale => 10@10 read 1:a at:1 age:9\n\
                       5 c2 11@11 delete z sync => 12@12 written 0\n";
        assert_eq!(verdict(history), Ok(()));
    }

    #[test]
    fn revisions_that_decrease_across_two_keys_are_a_violation() {
        let history = "0 c1 1@1 put k a sync => 2@2 written 2\n1 c1 3@3 put j b sync => 4@4 written 1\n";
        assert!(verdict(history).is_err());
        let history =
            "0 c1 1@1 put k a sync => 2@2 written 2\n1 c1 3@3 get j linearizable => 4@4 read absent at:1 age:0\n";
        assert!(verdict(history).is_err());
    }

    #[test]
    fn a_revision_shared_by_two_entries_is_a_violation() {
        let history = "0 c1 1@1 put k a sync => 3@3 written 2\n1 c2 2@2 put j b sync => 4@4 written 2\n";
        assert!(verdict(history).is_err());
        assert!(verdict("0 c1 1@1 get k stale => 2@2 read 5:a at:4 age:0\n").is_err());
    }

    #[test]
    fn a_revision_observed_by_a_condition_must_belong_to_its_key() {
        let put = "0 c1 1@1 put k a sync => 2@2 written 2\n";
        let then = |then: &str| verdict(&format!("{put}1 c1 3@3 {then}\n"));
        assert_eq!(then("put k b if=rev:9 sync => 4@4 failed Conflict NotApplied current:2"), Ok(()));
        assert_eq!(then("put k b if=rev:2 sync => 4@4 written 3"), Ok(()));
        // Within a shard, one key's revision can't also belong to another key.
        assert!(then("put j b if=rev:9 sync => 4@4 failed Conflict NotApplied current:2").is_err());
        assert!(then("put j b if=rev:2 sync => 4@4 written 3").is_err());
        // The revision of a delete can't belong to a live entry either.
        let gone = put.replace("put k a", "delete k");
        assert!(verdict(&format!("{gone}1 c1 3@3 put k b if=rev:2 sync => 4@4 written 3\n")).is_err());
        let elsewhere = format!("{put}1 c1 3@3 put j b if=rev:2 sync => 4@4 written 3\n");
        let shard_of = |key: &Name| ShardId(1 + u64::from(key.as_str() == "j"));
        assert_eq!(check(&elsewhere.parse().unwrap(), shard_of), Ok(()));
    }

    #[test]
    fn a_violation_says_when_it_was_seen_and_by_whom() {
        let history = "0 c1 1@1 put k a sync => 2@2 written 2\n1 c1 3@3 put j b sync => 4@4 written 1\n";
        let violation = verdict(history).unwrap_err();
        assert_eq!(violation.at, Moment { event: 4, micros: 4 });
        assert!(violation.what.contains("put k a"), "{violation}");
        assert!(violation.what.contains("put j b"), "{violation}");
    }
}
