//! Log matching (Raft 5.3): if two logs contain an entry with the same index and term, they are identical up to that
//! entry.
//!
//! By induction, it is enough to check that an index and term uniquely determine an entry's contents and the term of
//! its predecessor.

use std::collections::BTreeMap;

use kv_core::types::{LogIndex, ShardId, Term};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::{EntryFingerprint, Fact, ReplicaLocation, logs::Logs};

/// Checks Raft's log matching property by tracking every entry that was ever appended.
#[derive(Debug, Default)]
pub struct LogMatching {
    logs: Logs,
    /// For each log entry, its content hash and the term of the preceding entry.
    entries: BTreeMap<(ShardId, LogIndex, Term), (u64, Option<Term>)>,
}

impl LogMatching {
    /// Checks a fact for a violation of log matching.
    ///
    /// # Errors
    /// Fails if two logs differ at or before an entry with the same index and term, or if a log has a gap.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let violation = |what| Violation { property: "log matching", what, at };
        self.logs.observe(fact).map_err(violation)?;
        if let Fact::Started { place, boundary, entries, .. } = fact {
            return self.recover(*place, boundary.1, entries).map_err(violation);
        }
        let Fact::Appended { place, entry } = fact else { return Ok(()) };
        let before = self.logs.of(*place).and_then(|log| log.term_at(LogIndex(entry.index.0 - 1)));
        if before.is_some_and(|before| before > entry.term) {
            let what = format!("{place} appended term {} at {} after a higher one", entry.term, entry.index);
            return Err(violation(what));
        }
        let known = *self.entries.entry((place.shard, entry.index, entry.term)).or_insert((entry.hash, before));
        if known == (entry.hash, before) {
            return Ok(());
        }
        let difference = if known.0 == entry.hash { "after another entry than" } else { "with other contents than" };
        let (index, term) = (entry.index, entry.term);
        Err(violation(format!("{place} holds the entry at {index} of term {term} {difference} another log")))
    }

    /// Checks that the entries recovered from a disk were previously appended, in the same order.
    fn recover(&self, place: ReplicaLocation, boundary_term: Term, entries: &[EntryFingerprint]) -> Result<(), String> {
        let mut before = boundary_term;
        for entry in entries {
            let known = self.entries.get(&(place.shard, entry.index, entry.term));
            if known.is_none_or(|known| *known != (entry.hash, Some(before))) {
                let (index, term) = (entry.index, entry.term);
                return Err(format!("{place} recovered an entry at {index} of term {term}, known is {known:?}"));
            }
            before = entry.term;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{appended, check_facts, fingerprint, started};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = LogMatching::default();
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    #[test]
    fn logs_that_diverge_and_are_repaired_are_accepted() {
        let facts = [
            appended(1, 2, 2, 20),
            appended(2, 2, 2, 20),
            appended(1, 3, 2, 30),
            appended(2, 3, 3, 31),
            appended(2, 4, 3, 41),
            appended(1, 3, 3, 31),
            appended(1, 4, 3, 41),
            // The replica crashes before the overwrite is synced.
            started(1, 3, None, 2, &[fingerprint(2, 2, 20), fingerprint(3, 2, 30)]),
            appended(1, 3, 3, 31),
            appended(1, 4, 3, 41),
        ];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn an_entry_with_two_different_contents_is_rejected() {
        assert!(verdict(&[appended(1, 2, 2, 20), appended(2, 2, 2, 21)]).is_err());
    }

    #[test]
    fn a_conflict_that_was_not_overwritten_is_rejected() {
        let facts = [
            appended(1, 2, 2, 20),
            appended(2, 2, 3, 21),
            appended(2, 3, 3, 31),
            // This replica still has the entry from term 2 at index 2.
            appended(1, 3, 3, 31),
        ];
        assert!(verdict(&facts).unwrap_err().what.contains("after another entry"));
    }

    #[test]
    fn gaps_and_entries_that_were_never_appended_are_rejected() {
        assert!(verdict(&[appended(1, 3, 2, 20)]).is_err());
        assert!(verdict(&[appended(1, 2, 2, 20), started(1, 2, None, 1, &[fingerprint(2, 2, 21)])]).is_err());
        assert!(verdict(&[appended(1, 2, 2, 20), started(1, 2, None, 1, &[fingerprint(3, 2, 20)])]).is_err());
        assert!(verdict(&[appended(1, 2, 3, 20), appended(1, 3, 2, 30)]).is_err());
    }
}
