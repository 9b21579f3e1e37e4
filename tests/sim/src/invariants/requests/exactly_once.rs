//! Exactly once (Raft thesis 6.3): every acknowledged write took effect once, and no write takes effect twice.
//!
//! The applied entries are the source of truth. Each revision is assigned only once. A retry with the same session and
//! sequence number gets the revision and outcome of the first attempt. Every value is unique, so no value may be put at
//! two revisions. Shards that descend from the same shard through splits count as one, because a write may be sent to
//! both the parent and the child.

use std::collections::BTreeMap;

use kv_core::{
    command::{Command, CommandOutcome},
    types::{LogIndex, Revision, Sequence, SessionId, ShardId},
};
use kv_judge::{
    consistency::Violation,
    history::{Answer, Call, History, Moment, Name, Operation, Stamp},
};

use crate::invariants::facts::{AppliedCommand, AppliedWrite, Fact};

/// Checks that every write takes effect exactly once. Records each write's effect as seen on the first replica to apply
/// it.
#[derive(Debug, Default)]
pub struct ExactlyOnce {
    last: BTreeMap<ShardId, LogIndex>,
    outcomes: BTreeMap<(ShardId, SessionId, Sequence), Effect>,
    /// Maps each shard that was created by a split to its ancestor: the initial shard that owned the same keys at
    /// bootstrap.
    origins: BTreeMap<ShardId, ShardId>,
    /// For each written value, the shard and revision at which it was put. A shard created by a split is recorded as
    /// the initial shard that it descends from.
    values: BTreeMap<Name, (ShardId, Revision)>,
    /// The key and value that were written at each revision of each shard. The value is `None` for a delete.
    revisions: BTreeMap<(ShardId, Revision), (Name, Option<Name>)>,
}

/// The result of applying a write: the revision it was assigned or, if its condition failed, the key's current
/// revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Wrote(Revision),
    Conflicted(Revision),
}

const PROPERTY: &str = "exactly once";

impl ExactlyOnce {
    /// Processes one simulator event, and checks that no write takes effect more than once.
    ///
    /// # Errors
    /// Fails if a write takes effect twice, or a revision is assigned twice.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        if let Fact::FirstApplied { shard, commands, .. } = fact {
            let split = |command: &Command| match command {
                Command::Split(split) => Some((split.child, self.origin(*shard))),
                _ => None,
            };
            let splits: Vec<_> = commands.iter().filter_map(split).collect();
            self.origins.extend(splits);
        }
        let Fact::Applied { place, entry, commands, .. } = fact else { return Ok(()) };
        // Process each index only once. Another checker verifies that the replicas agree.
        let last = self.last.entry(place.shard).or_default();
        if entry.index <= *last {
            return Ok(());
        }
        *last = entry.index;
        let checked = commands.iter().try_for_each(|command| self.apply(place.shard, command));
        checked.map_err(|what| Violation { property: PROPERTY, what: format!("at index {}: {what}", entry.index), at })
    }

    fn origin(&self, shard: ShardId) -> ShardId {
        self.origins.get(&shard).copied().unwrap_or(shard)
    }

    fn apply(&mut self, shard: ShardId, command: &AppliedCommand) -> Result<(), String> {
        let effect = match command.outcome {
            CommandOutcome::Written { revision, .. } => Effect::Wrote(revision),
            CommandOutcome::Conflict { current } => Effect::Conflicted(current),
            // The command had no effect, so there is nothing to record or compare.
            _ => return Ok(()),
        };
        let Some(write) = &command.write else { return Ok(()) };
        if let Some((session, sequence)) = command.stamp {
            let first = *self.outcomes.entry((self.origin(shard), session, sequence)).or_insert(effect);
            if first != effect {
                return Err(format!("write {sequence} of session {session} came to {effect:?}, before to {first:?}"));
            }
        }
        let Effect::Wrote(revision) = effect else { return Ok(()) };
        self.put(shard, write, revision)
    }

    fn put(&mut self, shard: ShardId, write: &AppliedWrite, revision: Revision) -> Result<(), String> {
        if let Some(value) = &write.value {
            let origin = self.origin(shard);
            let (first_shard, first) = *self.values.entry(value.clone()).or_insert((origin, revision));
            if (first_shard, first) != (origin, revision) {
                return Err(format!(
                    "value {value} was put at revision {revision}, before at {first} of shard {first_shard}"
                ));
            }
        }
        // A deduplicated retry returns the original revision, so a revision may recur with the same key and value.
        let named = (write.key.clone(), write.value.clone());
        let first = self.revisions.entry((shard, revision)).or_insert_with(|| named.clone());
        if revision != Revision(0) && *first != named {
            return Err(format!("revision {revision} was given to {first:?} and to {named:?}"));
        }
        Ok(())
    }

    /// Checks at the end of the run that each acknowledged write was applied at the revision reported to the client.
    ///
    /// # Errors
    /// Fails if an acknowledged write was never applied, or was applied with a different result.
    pub fn finish(&self, history: &History) -> Result<(), Violation> {
        for operation in history.operations() {
            let (Call::Write { value, .. }, Some((at, Answer::Written { revision, .. }))) =
                (&operation.call, &operation.completed)
            else {
                continue;
            };
            let by_value =
                value.as_ref().map(|value| self.values.get(value).map(|(_, revision)| Effect::Wrote(*revision)));
            let applied = by_value.or_else(|| self.by_stamp(operation));
            // A delete without a session can't be identified among the applied writes.
            let Some(applied) = applied else { continue };
            if applied != Some(Effect::Wrote(*revision)) {
                let what = format!("acknowledged at revision {revision}, applied {applied:?}: {operation}");
                return Err(Violation { property: PROPERTY, what, at: *at });
            }
        }
        Ok(())
    }

    fn by_stamp(&self, operation: &Operation) -> Option<Option<Effect>> {
        let Stamp { shard, session, sequence } = *operation.stamps.last()?;
        Some(self.outcomes.get(&(self.origin(shard), session, sequence)).copied())
    }
}

#[cfg(test)]
mod tests {
    use kv_core::{command::Previous, shard_map::Split, types::Term};

    use super::*;
    use crate::invariants::facts::testing::{applied, check_facts};

    fn verdict(facts: &[Fact], history: &str) -> Result<(), Violation> {
        let mut property = ExactlyOnce::default();
        check_facts(facts, |at, fact| property.check(at, fact))?;
        property.finish(&history.parse().unwrap())
    }

    fn write(sequence: u64, value: &str, outcome: CommandOutcome) -> Vec<AppliedCommand> {
        let value = (!value.is_empty()).then(|| Name::from(value));
        let stamp = (sequence > 0).then_some((SessionId(1), Sequence(sequence)));
        vec![AppliedCommand { stamp, write: Some(AppliedWrite { key: "k".into(), value }), outcome }]
    }

    fn at(revision: u64) -> CommandOutcome {
        CommandOutcome::Written { revision: Revision(revision), previous: Previous::NotAsked }
    }

    const ACKNOWLEDGED: &str = "0 c1 1@1 put k a sync 1/1/1 => 9@9 written 1\n";

    #[test]
    fn a_cached_outcome_is_accepted() {
        let facts = [
            applied(1, 2, 2, write(1, "a", at(1))),
            applied(2, 2, 2, write(1, "a", at(1))),
            applied(1, 3, 2, write(2, "b", CommandOutcome::Conflict { current: Revision(1) })),
            applied(1, 4, 2, write(1, "a", at(1))),
            applied(1, 5, 2, write(1, "a", CommandOutcome::BelowSessionFloor)),
            applied(1, 6, 2, write(1, "a", CommandOutcome::SessionExpired)),
            applied(1, 7, 2, write(2, "b", CommandOutcome::Conflict { current: Revision(1) })),
        ];
        assert_eq!(verdict(&facts, ACKNOWLEDGED), Ok(()));
    }

    #[test]
    fn a_write_that_runs_twice_is_rejected() {
        let twice = |sequence, value| {
            [applied(1, 2, 2, write(sequence, value, at(1))), applied(1, 3, 2, write(sequence, value, at(2)))]
        };
        assert!(verdict(&twice(1, "a"), "").is_err());
        assert!(verdict(&twice(1, ""), "").is_err(), "a delete");
        assert!(verdict(&twice(0, "a"), "").is_err(), "without a session the value tells");
    }

    #[test]
    fn a_write_that_runs_in_both_halves_of_a_split_is_rejected() {
        let in_shard = |shard: u64, index, outcome| {
            let mut fact = applied(1, index, 2, write(1, "", outcome));
            if let Fact::Applied { place, .. } = &mut fact {
                place.shard = ShardId(shard);
            }
            fact
        };
        let split = Command::Split(Box::new(Split { child: ShardId(2), ..Split::default() }));
        let (index, term) = (LogIndex(3), Term(2));
        let split = Fact::FirstApplied { shard: ShardId(1), index, term, commands: vec![split], change: None };
        let checked = |second| verdict(&[in_shard(1, 2, at(1)), split.clone(), in_shard(2, 4, second)], "");
        assert_eq!(checked(at(1)), Ok(()));
        assert!(checked(at(2)).is_err());
    }

    #[test]
    fn a_revision_assigned_twice_is_rejected() {
        let facts = [applied(1, 2, 2, write(1, "a", at(1))), applied(1, 3, 2, write(2, "b", at(1)))];
        assert!(verdict(&facts, "").is_err());
    }

    #[test]
    fn a_condition_evaluated_twice_is_rejected() {
        let facts = [
            applied(1, 2, 2, write(1, "a", CommandOutcome::Conflict { current: Revision(1) })),
            applied(1, 3, 2, write(1, "a", at(2))),
        ];
        assert!(verdict(&facts, "").is_err());
    }

    #[test]
    fn acknowledging_an_unapplied_write_is_rejected() {
        assert!(verdict(&[], ACKNOWLEDGED).is_err());
        assert!(verdict(&[applied(1, 2, 2, write(1, "a", at(2)))], ACKNOWLEDGED).is_err());
        assert!(verdict(&[], "0 c1 1@1 delete k sync 1/1/1 => 9@9 written 1\n").is_err());
    }
}
