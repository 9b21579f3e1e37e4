//! Nothing read ever vanishes (specific to kv): every entry returned by a read, at any consistency level, was applied,
//! and later linearizable reads return that entry or a newer one.
//!
//! A node may only return committed values. An entry that was read must therefore already be in the applied log at the
//! time of the read, with exactly the revision that was returned.

use std::collections::BTreeMap;

use kv_core::{
    command::{Command, CommandOutcome},
    types::{Revision, ShardId},
};
use kv_judge::{
    consistency::Violation,
    history::{Answer, Call, Consistency, History, Moment, Name, ObservedEntry, Previous},
};

use crate::invariants::facts::{AppliedCommand, AppliedWrite, Fact};

/// Checks that reads only return committed values, and that those values are never rolled back. Records every applied
/// put by shard and revision.
#[derive(Debug, Default)]
pub struct NothingReadVanishes {
    puts: BTreeMap<(ShardId, Revision), (Name, Name)>,
    /// Maps each split child to its parent shard. A child inherits the entries that were put in the parent.
    split_from: BTreeMap<ShardId, ShardId>,
}

const PROPERTY: &str = "nothing read vanishes";

impl NothingReadVanishes {
    /// Records applied puts and splits, and checks that reads only return applied entries.
    ///
    /// # Errors
    /// Fails if a replica returned an entry that no replica has applied.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        match fact {
            Fact::Applied { place, commands, .. } => {
                commands.iter().for_each(|command| self.apply(place.shard, command));
                Ok(())
            }
            Fact::FirstApplied { shard, commands, .. } => {
                let split = |command: &Command| match command {
                    Command::Split(split) => Some((split.child, *shard)),
                    _ => None,
                };
                self.split_from.extend(commands.iter().filter_map(split));
                Ok(())
            }
            Fact::AnsweredRead { place, key, entry: Some(seen), .. } => self
                .check_was_applied(place.shard, key, seen)
                .map_err(|what| violation(format!("{place} gave {what}"), at)),
            _ => Ok(()),
        }
    }

    fn apply(&mut self, shard: ShardId, command: &AppliedCommand) {
        if let AppliedCommand {
            write: Some(AppliedWrite { key, value: Some(value) }),
            outcome: CommandOutcome::Written { revision, .. },
            ..
        } = command
        {
            self.puts.entry((shard, *revision)).or_insert_with(|| (key.clone(), value.clone()));
        }
    }

    fn check_was_applied(&self, shard: ShardId, key: &Name, seen: &ObservedEntry) -> Result<(), String> {
        let origins = std::iter::successors(Some(shard), |shard| self.split_from.get(shard).copied());
        let mut puts = origins.filter_map(|shard| self.puts.get(&(shard, seen.revision)));
        match puts.next() {
            Some((put_key, put_value)) if put_key == key && *put_value == seen.value => Ok(()),
            other => Err(format!("{key} = {} at revision {}, where {other:?} was applied", seen.value, seen.revision)),
        }
    }

    /// Checks the entries that clients received, at the end of the run.
    ///
    /// # Errors
    /// Fails if a client received an entry that was never applied, or if a later linearizable read returned an older
    /// state of the key.
    pub fn finish(&self, history: &History, shard_of: impl Fn(&Name) -> ShardId) -> Result<(), Violation> {
        let mut ends: Vec<_> = Vec::new();
        for operation in history.operations() {
            let (Some(key), Some((at, answer))) = (operation.call.key(), &operation.completed) else { continue };
            let seen = match answer {
                Answer::Read { entry: Some(seen), .. } | Answer::Written { previous: Previous::Entry(seen), .. } => {
                    seen
                }
                _ => continue,
            };
            self.check_was_applied(shard_of(key), key, seen)
                .map_err(|what| violation(format!("a client was given {what}: {operation}"), *at))?;
            ends.push((at.event, key, seen.revision));
        }
        ends.sort_unstable_by_key(|(event, ..)| *event);
        check_later_reads(history, &ends)
    }
}

/// Checks that once any client has seen an entry, no later linearizable read returns an older one.
///
/// `ends` describes every operation that returned an entry: the number of its completion event, the key, and the
/// revision. It must be sorted by event number.
fn check_later_reads(history: &History, ends: &[(u64, &Name, Revision)]) -> Result<(), Violation> {
    let mut highest: BTreeMap<&Name, Revision> = BTreeMap::new();
    let mut ends = ends.iter().peekable();
    for operation in history.operations() {
        while let Some((_, key, revision)) = ends.next_if(|(event, ..)| *event < operation.invoked.event) {
            let highest = highest.entry(key).or_default();
            *highest = (*highest).max(*revision);
        }

        let Call::Get { key, consistency: Consistency::Linearizable } = &operation.call else { continue };
        let (Some((at, Answer::Read { entry, .. })), Some(floor)) = (&operation.completed, highest.get(key)) else {
            continue;
        };
        let known = match entry {
            Some(seen) => seen.revision >= *floor,
            None => may_be_deleted(history, key, at.event, *floor),
        };
        if !known {
            return Err(violation(format!("revision {floor} of {key} was read before, and then: {operation}"), *at));
        }
    }
    Ok(())
}

/// Checks whether a delete invoked before event number `before` could have removed the given revision of `key`.
fn may_be_deleted(history: &History, key: &Name, before: u64, revision: Revision) -> bool {
    history.operations().iter().any(|operation| {
        let deletes = matches!(&operation.call, Call::Write { key: its, value: None, .. } if its == key);
        let did = match operation.answer() {
            Some(Answer::Written { revision: own, .. }) => *own > revision,
            _ => operation.is_open_write(),
        };
        deletes && did && operation.invoked.event < before
    })
}

fn violation(what: String, at: Moment) -> Violation {
    Violation { property: PROPERTY, what, at }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{self, check_facts, place};

    fn verdict(facts: &[Fact], history: &str) -> Result<(), Violation> {
        let mut property = NothingReadVanishes::default();
        check_facts(facts, |at, fact| property.check(at, fact))?;
        property.finish(&history.parse().unwrap(), |_| ShardId(1))
    }

    fn put(index: u64, value: &str) -> Fact {
        testing::put(index, 2, index, value)
    }

    fn answered(revision: u64, value: &str) -> Fact {
        let entry = Some(ObservedEntry { revision: Revision(revision), value: value.into() });
        Fact::AnsweredRead { place: place(1), key: "k".into(), entry, at: Revision(revision) }
    }

    #[test]
    fn reads_of_applied_entries_are_accepted() {
        let history = "0 c1 1@1 get k stale => 2@2 read 2:a age:5\n\
                       1 c1 3@3 get k linearizable => 4@4 read 3:b age:0\n\
                       2 c1 5@5 delete k sync => never\n\
                       3 c1 6@6 get k linearizable => 7@7 read absent age:0\n";
        assert_eq!(verdict(&[put(2, "a"), answered(2, "a"), put(3, "b")], history), Ok(()));
    }

    #[test]
    fn a_read_of_an_uncommitted_entry_is_rejected() {
        assert!(verdict(&[answered(2, "a"), put(2, "a")], "").is_err());
        assert!(verdict(&[put(2, "a"), answered(2, "b")], "").is_err());
        assert!(verdict(&[put(2, "a")], "0 c1 1@1 get k stale => 2@2 read 2:b age:5\n").is_err());
    }

    #[test]
    fn a_read_that_is_later_rolled_back_is_rejected() {
        let then = |later: &str| {
            format!(
                "0 c1 1@1 get k stale => 2@2 read 3:b age:0\n\
                 1 c1 3@3 get k linearizable => 4@4 read {later} age:0\n"
            )
        };
        assert!(verdict(&[put(2, "a"), put(3, "b")], &then("2:a")).is_err());
        assert!(verdict(&[put(2, "a"), put(3, "b")], &then("absent")).is_err());
        assert_eq!(verdict(&[put(2, "a"), put(3, "b")], &then("3:b")), Ok(()));
    }
}
