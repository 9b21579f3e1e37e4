//! State machine safety (Raft 5.4.3): all replicas apply the same entry at each index, with the same outcome, and each
//! replica applies all entries in order.

use std::collections::BTreeMap;

use kv_core::types::{LogIndex, ShardId};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::{AppliedCommand, EntryFingerprint, Fact, ReplicaLocation};

/// Checks Raft's state machine safety by tracking the first entry applied at each index, and each replica's applied
/// index.
#[derive(Debug, Default)]
pub struct StateMachineSafety {
    applied: BTreeMap<(ShardId, LogIndex), FirstApplication>,
    last: BTreeMap<ReplicaLocation, LogIndex>,
}

#[derive(Debug)]
struct FirstApplication {
    entry: EntryFingerprint,
    commands: Vec<AppliedCommand>,
    by: ReplicaLocation,
}

impl StateMachineSafety {
    /// Checks a fact for a violation of state machine safety.
    ///
    /// # Errors
    /// Fails if a replica applies entries out of order, or applies a different entry or gets a different outcome than
    /// other replicas.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let violation = |what| Violation { property: "state-machine safety", what, at };
        match fact {
            Fact::Started { place, .. } | Fact::StateLost { place } => {
                self.last.remove(place);
                Ok(())
            }
            Fact::StateReset { place, index } => {
                self.last.insert(*place, *index);
                Ok(())
            }
            Fact::Installed { place, index, .. } => {
                self.last.insert(*place, *index);
                Ok(())
            }
            Fact::Applied { place, entry, commands } => {
                self.check_order(*place, entry.index).map_err(violation)?;
                self.check_same_entry(*place, *entry, commands).map_err(violation)
            }
            _ => Ok(()),
        }
    }

    /// Checks that a replica applies consecutive log indexes. After a restart or the loss of its state, it can resume
    /// at any index, because it continues from its checkpoint.
    fn check_order(&mut self, place: ReplicaLocation, index: LogIndex) -> Result<(), String> {
        match self.last.insert(place, index) {
            Some(last) if last.next() != index => Err(format!("{place} applied {index} after {last}")),
            _ => Ok(()),
        }
    }

    fn check_same_entry(
        &mut self,
        place: ReplicaLocation,
        entry: EntryFingerprint,
        commands: &[AppliedCommand],
    ) -> Result<(), String> {
        let index = entry.index;
        let first = self.applied.entry((place.shard, index)).or_insert_with(|| FirstApplication {
            entry,
            commands: commands.to_vec(),
            by: place,
        });
        let by = first.by;
        if first.entry != entry {
            let (term, other) = (entry.term, first.entry.term);
            return Err(format!("at {index} {place} applied an entry of term {term}, {by} another of term {other}"));
        }
        if first.commands != commands {
            let (ours, theirs) = (commands, &first.commands);
            return Err(format!("at {index} {place} came to {ours:?}, but {by} to {theirs:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_core::{
        command::{CommandOutcome, Previous},
        types::{Revision, Term},
    };

    use super::*;
    use crate::invariants::facts::testing::{applied, check_facts, place, started};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = StateMachineSafety::default();
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    fn written(revision: u64) -> Vec<AppliedCommand> {
        let outcome = CommandOutcome::Written { revision: Revision(revision), previous: Previous::NotAsked };
        vec![AppliedCommand { stamp: None, write: None, outcome }]
    }

    #[test]
    fn identical_entries_and_reapplying_after_a_restart_are_accepted() {
        let facts = [
            applied(1, 2, 2, written(1)),
            applied(1, 3, 2, written(2)),
            applied(2, 2, 2, written(1)),
            started(1, 2, None, 3, &[]),
            applied(1, 2, 2, written(1)),
            Fact::Installed { place: place(3), index: LogIndex(2), term: Term(2), digest: kv_core::types::Digest(5) },
            applied(3, 3, 2, written(2)),
        ];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn a_different_entry_or_outcome_is_rejected() {
        assert!(verdict(&[applied(1, 2, 2, written(1)), applied(2, 2, 3, written(1))]).is_err());
        assert!(verdict(&[applied(1, 2, 2, written(1)), applied(2, 2, 2, written(2))]).is_err());
    }

    #[test]
    fn a_gap_is_rejected() {
        assert!(verdict(&[applied(1, 2, 2, written(1)), applied(1, 4, 2, written(2))]).is_err());
        assert!(verdict(&[applied(1, 2, 2, written(1)), applied(1, 2, 2, written(1))]).is_err());
    }
}
