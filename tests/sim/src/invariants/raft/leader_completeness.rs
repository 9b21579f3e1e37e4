//! Leader completeness (Raft 5.4.3): a leader has every entry that was committed in an earlier term, and no replica
//! drops an entry that it knows to be committed.
//!
//! An entry from an earlier term can be committed in a later term, and only leaders after that later term must have it.
//! A replica that belatedly wins an old term need not. An entry was committed no later than the term in which a replica
//! learned of the commit, so leaders of all later terms must have it. Because of log matching, it is enough to check
//! the last such entry of each term.

use std::collections::BTreeMap;

use kv_core::types::{LogIndex, ShardId, Term};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::{
    Fact, ReplicaLocation,
    logs::{Log, Logs},
};

/// Checks Raft's leader completeness by tracking the committed entries and each replica's commit index.
#[derive(Debug, Default)]
pub struct LeaderCompleteness {
    logs: Logs,
    /// The latest entry that is known to have been committed by the end of each term, as its index and its own term.
    /// The map is keyed by shard and term.
    committed: BTreeMap<(ShardId, Term), (LogIndex, Term)>,
    known: BTreeMap<ReplicaLocation, LogIndex>,
}

impl LeaderCompleteness {
    /// Checks a fact for a violation of leader completeness.
    ///
    /// # Errors
    /// Fails if a leader is missing a committed entry, a committed entry is overwritten, or conflicting entries are
    /// committed.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let violation = |what| Violation { property: "leader completeness", what, at };
        if let Fact::Appended { place, entry } = fact
            && self.known.get(place).is_some_and(|commit| entry.index <= *commit)
            && self.logs.of(*place).and_then(|log| log.term_at(entry.index)) != Some(entry.term)
        {
            return Err(violation(format!("{place} overwrites the committed entry at {}", entry.index)));
        }
        self.logs.observe(fact).map_err(violation)?;
        match fact {
            Fact::Committed { place, index, term } => self.commit(*place, *index, *term).map_err(violation),
            Fact::Started { place, commit, .. } => {
                self.known.insert(*place, *commit);
                Ok(())
            }
            Fact::BecameLeader { place, term, .. } => self.check_new_leader(*place, *term).map_err(violation),
            _ => Ok(()),
        }
    }

    fn commit(&mut self, place: ReplicaLocation, index: LogIndex, learned: Term) -> Result<(), String> {
        self.known.insert(place, index);
        let empty = Log::default();
        let log = self.logs.of(place).unwrap_or(&empty);
        if index < log.boundary() {
            return Ok(());
        }
        let Some(term) = log.term_at(index) else {
            return Err(format!("{place} says that {index} is committed, but holds only up to {}", log.last_index()));
        };

        // Entries from a later term always have higher indexes than entries from an earlier term.
        for (other, other_term) in self.before(place.shard, Term(u64::MAX)) {
            if (*other_term > term && *other <= index) || (*other_term < term && *other >= index) {
                return Err(format!("{index} is committed in term {term}, but {other} in term {other_term}"));
            }
        }

        let highest = self.before(place.shard, Term(u64::MAX)).map(|(highest, _)| *highest).max();
        if highest.is_none_or(|highest| highest < index) {
            self.committed.insert((place.shard, learned.max(term)), (index, term));
        }
        Ok(())
    }

    /// For each term before `term`, returns the last entry that is known to have been committed by then, as its index
    /// and its own term.
    fn before(&self, shard: ShardId, term: Term) -> impl Iterator<Item = &(LogIndex, Term)> {
        self.committed.range((shard, Term(0))..(shard, term)).map(|(_, last)| last)
    }

    fn check_new_leader(&self, place: ReplicaLocation, term: Term) -> Result<(), String> {
        let Some((index, committed_term)) = self.before(place.shard, term).max() else { return Ok(()) };
        let empty = Log::default();
        let log = self.logs.of(place).unwrap_or(&empty);
        if *index < log.boundary() || log.term_at(*index) == Some(*committed_term) {
            return Ok(());
        }
        let last = log.last_index();
        Err(format!(
            "{place} leads in term {term} with a log up to {last} that lacks {index} of term {committed_term}, which is committed"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{appended, check_facts, committed, committed_in, leads};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = LeaderCompleteness::default();
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    #[test]
    fn a_leader_with_all_committed_entries_is_accepted() {
        let facts = [
            leads(1, 2, 1),
            appended(1, 2, 2, 20),
            appended(2, 2, 2, 20),
            committed(1, 2),
            appended(1, 3, 2, 30),
            leads(2, 3, 2),
            appended(2, 3, 3, 31),
            appended(1, 3, 3, 31),
            committed(2, 3),
            committed(1, 3),
        ];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn a_late_leader_of_an_old_term_is_accepted() {
        let facts = [
            appended(1, 2, 5, 20),
            committed(1, 2),
            // This replica won term 4 earlier, but only reports it now.
            leads(3, 4, 1),
        ];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn an_old_entry_is_committed_in_the_term_of_the_leader_that_committed_it() {
        let facts = [
            appended(1, 2, 2, 20),
            appended(2, 2, 2, 20),
            appended(1, 3, 5, 30),
            // The first replica to report may know about only part of the committed log, and never reports when that
            // part was committed.
            committed_in(2, 2, 5),
            committed(1, 3),
            // This replica won term 3 and reports it late. Index 2 was only committed in term 5.
            leads(3, 3, 1),
        ];
        assert_eq!(verdict(&facts), Ok(()));
        assert!(verdict(&[&facts[..4], &[leads(3, 6, 1)]].concat()).is_err());
    }

    #[test]
    fn a_leader_missing_a_committed_entry_is_rejected() {
        assert!(verdict(&[appended(1, 2, 2, 20), committed(1, 2), leads(3, 3, 1)]).is_err());
        let other_entry = [appended(1, 2, 2, 20), committed(1, 2), appended(3, 2, 1, 21), leads(3, 3, 2)];
        assert!(verdict(&other_entry).is_err());
    }

    #[test]
    fn overwriting_a_committed_entry_is_rejected() {
        let facts = [appended(1, 2, 2, 20), committed(1, 2), appended(1, 2, 3, 21)];
        assert!(verdict(&facts).unwrap_err().what.contains("overwrites"));
    }

    #[test]
    fn committing_a_missing_or_conflicting_entry_is_rejected() {
        assert!(verdict(&[committed(1, 2)]).is_err());
        let twice = [appended(1, 2, 3, 20), committed(1, 2), appended(2, 2, 2, 21), committed(2, 2)];
        assert!(verdict(&twice).is_err());
    }
}
