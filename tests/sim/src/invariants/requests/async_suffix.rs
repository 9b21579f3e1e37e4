//! Async loss (specific to kv): of the async writes that a leader acknowledged in a term, only a suffix may be lost,
//! and that suffix never exceeds the configured bounds.
//!
//! The bounds must hold whenever a write is acknowledged. They limit the number and total size of uncommitted commands
//! (1,000 and 1 MiB, unless a run uses smaller values) and the age of the oldest command (100 ms). Every lost write was
//! uncommitted when its leader last acknowledged a write, so the loss is within the bounds as well.

use std::collections::{BTreeMap, VecDeque};

use kv_core::types::{LogIndex, ShardId, Term};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::{Bounds, Fact};

/// Checks that only a bounded suffix of acknowledged async writes is ever lost. Tracks, for each shard and term, the
/// writes that were acknowledged before they committed.
#[derive(Debug)]
pub struct AsyncSuffix {
    bounds: Bounds,
    accepted: BTreeMap<(ShardId, Term), VecDeque<AcceptedWrite>>,
    /// The lowest Raft log index of a lost write, for each shard and term.
    lost: BTreeMap<(ShardId, Term), LogIndex>,
    /// The highest applied log index of each shard.
    applied: BTreeMap<ShardId, LogIndex>,
}

#[derive(Clone, Copy, Debug)]
struct AcceptedWrite {
    index: LogIndex,
    bytes: u64,
    at: Moment,
}

impl AsyncSuffix {
    /// Creates a checker that enforces the given bounds on uncommitted async writes.
    #[must_use]
    pub fn new(bounds: Bounds) -> Self {
        Self { bounds, accepted: BTreeMap::new(), lost: BTreeMap::new(), applied: BTreeMap::new() }
    }

    /// Processes one simulator event, and checks that any loss of acknowledged async writes stays within the
    /// guarantees.
    ///
    /// # Errors
    /// Fails if the acknowledged but uncommitted writes exceed the bounds, or if a write survives although an earlier
    /// write of the same term was lost.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let violation = |what| Violation { property: "async loss", what, at };
        match fact {
            Fact::AcceptedAsync { place, token, bytes, held_micros } => {
                // Use the time at which the leader created the response. The node may have been paused before the
                // response was sent.
                let at = Moment { micros: at.micros - held_micros, ..at };
                let accepted = AcceptedWrite { index: token.index, bytes: *bytes, at };
                self.accept(place.shard, token.term, accepted).map_err(violation)
            }
            Fact::Applied { place, entry, .. } => {
                let last = self.applied.entry(place.shard).or_default();
                if entry.index <= *last {
                    return Ok(());
                }
                *last = entry.index;
                self.commit(place.shard, entry.index, entry.term).map_err(violation)
            }
            _ => Ok(()),
        }
    }

    fn accept(&mut self, shard: ShardId, term: Term, accepted: AcceptedWrite) -> Result<(), String> {
        if self.applied.get(&shard).is_some_and(|applied| accepted.index <= *applied) {
            // A leader that doesn't yet know it was deposed acknowledged a write at an index that is already committed.
            // That write is lost immediately.
            self.lost.entry((shard, term)).or_insert(accepted.index);
        }

        let uncommitted = self.accepted.entry((shard, term)).or_default();
        if uncommitted.back().is_some_and(|last| last.index > accepted.index) {
            return Err(format!("index {} is acknowledged after a later one of term {term}", accepted.index));
        }
        uncommitted.push_back(accepted);

        let commands = uncommitted.len();
        let bytes = uncommitted.iter().map(|accepted| accepted.bytes).sum::<u64>();
        let oldest_micros = uncommitted.front().map_or(0, |oldest| accepted.at.micros - oldest.at.micros);
        let Bounds { uncommitted_commands_max, uncommitted_bytes_max, uncommitted_micros_max, .. } = self.bounds;
        if commands > uncommitted_commands_max
            || bytes > uncommitted_bytes_max
            || oldest_micros > uncommitted_micros_max
        {
            return Err(format!(
                "shard {shard} in term {term} has acknowledged {commands} uncommitted commands of {bytes} bytes, the oldest {oldest_micros} us ago"
            ));
        }
        Ok(())
    }

    /// Determines which acknowledged async writes survived, once the log entry at `index` is first applied. A write
    /// that was assigned this index survived if its term is `applied_term`, and was lost otherwise.
    fn commit(&mut self, shard: ShardId, index: LogIndex, applied_term: Term) -> Result<(), String> {
        let all_terms = (shard, Term(0))..=(shard, Term(u64::MAX));
        for ((_, term), uncommitted) in self.accepted.range_mut(all_terms) {
            while let Some(first) = uncommitted.front().filter(|first| first.index <= index).copied() {
                uncommitted.pop_front();
                if first.index == index && *term == applied_term {
                    if let Some(lost) = self.lost.get(&(shard, *term)) {
                        return Err(format!(
                            "{index} of term {term} is kept, but {lost}, acknowledged before, is lost"
                        ));
                    }
                } else {
                    let lost = self.lost.entry((shard, *term)).or_insert(first.index);
                    *lost = first.index.min(*lost);
                }
            }
        }
        self.accepted.retain(|_, uncommitted| !uncommitted.is_empty());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_core::types::Token;

    use super::*;
    use crate::invariants::facts::testing::{BOUNDS, applied, check_facts, place};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = AsyncSuffix::new(BOUNDS);
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    fn accepted(term: u64, index: u64, bytes: u64) -> Fact {
        let token = Token { shard: ShardId(1), term: Term(term), index: LogIndex(index) };
        Fact::AcceptedAsync { place: place(1), token, bytes, held_micros: 0 }
    }

    #[test]
    fn losing_a_suffix_is_accepted() {
        let facts = [
            accepted(2, 2, 10),
            accepted(2, 3, 10),
            accepted(2, 4, 10),
            applied(1, 2, 2, vec![]),
            applied(1, 3, 3, vec![]),
            applied(1, 4, 3, vec![]),
            accepted(3, 5, 10),
            applied(1, 5, 3, vec![]),
        ];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn losing_a_non_suffix_is_rejected() {
        let facts = [accepted(2, 2, 10), accepted(2, 3, 10), applied(1, 2, 3, vec![]), applied(1, 3, 2, vec![])];
        assert!(verdict(&facts).is_err());
    }

    #[test]
    fn exceeding_the_bound_is_rejected() {
        // The facts are 1 ms apart, so 101 writes span exactly the 100 ms limit, and one more exceeds it.
        let commands: Vec<_> = (0..=101).map(|i| accepted(2, 2 + i, 1)).collect();
        assert_eq!(verdict(&commands[..101]), Ok(()));
        assert!(verdict(&commands).unwrap_err().what.contains("101000 us"));
        assert!(verdict(&[accepted(2, 2, BOUNDS.uncommitted_bytes_max), accepted(2, 3, 1)]).is_err());
        let mut property = AsyncSuffix::new(Bounds { uncommitted_commands_max: 7, ..BOUNDS });
        let many: Vec<_> = (0..9).map(|_| accepted(2, 2, 1)).collect();
        assert_eq!(check_facts(&many, |at, fact| property.check(at, fact)).unwrap_err().at.event, 8);
    }
}
