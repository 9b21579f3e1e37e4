//! A cut is one moment (ours): a snapshot, or a backup from level 5 on, has a place in the real-time order of all calls.
//!
//! The moment must follow these events:
//!
//! - the call that asks for the cut;
//! - the proposal of each entry that the cut contains;
//! - the arrival of each linearizable read, and the moment of each other cut, that lacks such an entry.
//!
//! It must precede the cut's answer, and the time at which any later entry becomes *visible*: a replica applies that
//! entry, or a leader acknowledges an async write in it. Nobody can react to an entry before, so such a cut also has the
//! cause of each of its writes.
//!
//! The judge compares log indexes, whatever keys the calls have. So it finds a wrong order long before a history would.

use std::collections::BTreeMap;

use kv_core::types::{LogIndex, ShardId, Term};

/// The name of the property.
pub const NAME: &str = "a cut is one moment";

/// A cut, as its caller has seen it. All times here are simulated microseconds.
#[derive(Clone, Debug)]
pub struct ObservedCut {
    /// The time of the call.
    pub called: u64,
    /// The time of the answer.
    pub answered: u64,
    /// The last entry that it contains of each shard.
    pub indexes: Vec<(ShardId, LogIndex)>,
}

/// The times of all entries, reads and cuts.
#[derive(Debug, Default)]
pub struct CutOrderChecker {
    shards: BTreeMap<ShardId, ShardTimeline>,
    cuts: Vec<ObservedCut>,
}

#[derive(Debug, Default)]
struct ShardTimeline {
    /// When the log of each term's leader first ended at an index.
    proposed: BTreeMap<(Term, LogIndex), u64>,
    /// When an async write in an entry was first acknowledged. The entry may yet be lost.
    accepted: BTreeMap<(Term, LogIndex), u64>,
    /// The term of each committed entry, and when that entry or a later one became visible.
    visible: BTreeMap<LogIndex, (Term, u64)>,
    /// The last arrival of a read that got the state at an index.
    read: BTreeMap<LogIndex, u64>,
}

impl CutOrderChecker {
    /// A leader's log ends at this index.
    pub fn proposed(&mut self, shard: ShardId, term: Term, index: LogIndex, now: u64) {
        self.shards.entry(shard).or_default().proposed.entry((term, index)).or_insert(now);
    }

    /// A leader acknowledges an async write in this entry.
    pub fn accepted(&mut self, shard: ShardId, term: Term, index: LogIndex, now: u64) {
        self.shards.entry(shard).or_default().accepted.entry((term, index)).or_insert(now);
    }

    /// The first replica applies this entry.
    pub fn applied(&mut self, shard: ShardId, term: Term, index: LogIndex, now: u64) {
        let times = self.shards.entry(shard).or_default();
        let since = times.accepted.remove(&(term, index)).unwrap_or(now);
        for (_, earlier) in times.visible.values_mut().rev().take_while(|(_, earlier)| *earlier > since) {
            *earlier = since;
        }
        times.visible.insert(index, (term, since));
    }

    /// A linearizable read has seen no entry after this index.
    pub fn read(&mut self, shard: ShardId, index: LogIndex, arrived: u64) {
        let last = self.shards.entry(shard).or_default().read.entry(index).or_default();
        *last = arrived.max(*last);
    }

    /// Judges a cut that was just answered.
    ///
    /// # Errors
    /// If no moment fits.
    pub fn cut(&mut self, cut: ObservedCut) -> Result<(), String> {
        let earliest = self.earliest_moment(&cut)?;
        for (shard, index) in &cut.indexes {
            self.read(*shard, *index, earliest);
        }
        self.cuts.push(cut);
        Ok(())
    }

    /// Judges all cuts again, with the reads and async writes that have ended after them.
    ///
    /// # Errors
    /// If no moment fits one of them.
    pub fn finish(&self) -> Result<(), String> {
        self.cuts.iter().try_for_each(|cut| self.earliest_moment(cut).map(drop))
    }

    fn earliest_moment(&self, cut: &ObservedCut) -> Result<u64, String> {
        let mut after = (cut.called, "its call", None);
        let mut before = (cut.answered, "its answer", None);
        for &(shard, index) in &cut.indexes {
            let Some(times) = self.shards.get(&shard) else { continue };
            if let Some(&(term, _)) = times.visible.get(&index)
                && let Some((_, at)) = times.proposed.range((term, index)..=(term, LogIndex(u64::MAX))).next()
            {
                after = after.max((*at, "the proposal of its last entry", Some(shard)));
            }
            if let Some(at) = times.read.range(..index).map(|(_, at)| *at).max() {
                after = after.max((at, "a read that lacks its last entry", Some(shard)));
            }
            if let Some((_, at)) = times.visible.get(&index.next()) {
                before = before.min((*at, "a visible entry that it lacks", Some(shard)));
            }
        }

        if after.0 > before.0 {
            return Err(format!("{cut:?} must follow {after:?}, and precede {before:?}"));
        }
        Ok(after.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: ShardId = ShardId(1);
    const SLOW: ShardId = ShardId(2);
    const TERM: Term = Term(2);

    /// Entry 2 of the fast shard is proposed at 20 and applied at 30. That of the slow shard is applied at 60.
    fn two_writes(slow_proposed: u64) -> CutOrderChecker {
        let mut moments = CutOrderChecker::default();
        for (shard, proposed, applied) in [(FAST, 20, 30), (SLOW, slow_proposed, 60)] {
            moments.proposed(shard, TERM, LogIndex(2), proposed);
            moments.applied(shard, TERM, LogIndex(2), applied);
        }
        moments
    }

    fn only_the_slow_write(called: u64) -> ObservedCut {
        ObservedCut { called, answered: 100, indexes: vec![(FAST, LogIndex(1)), (SLOW, LogIndex(2))] }
    }

    #[test]
    fn a_cut_may_lack_only_a_write_that_nobody_saw_before_its_call_and_its_other_writes() {
        assert_eq!(two_writes(25).cut(only_the_slow_write(25)), Ok(()));
        assert!(two_writes(25).cut(only_the_slow_write(35)).is_err());
        assert!(two_writes(35).cut(only_the_slow_write(25)).is_err());
    }

    #[test]
    fn no_later_read_misses_a_write_of_the_cut() {
        let mut moments = two_writes(10);
        moments.cut(only_the_slow_write(0)).unwrap();
        moments.read(SLOW, LogIndex(1), 40);
        assert!(moments.finish().is_err());
    }

    #[test]
    fn an_async_write_counts_from_its_acknowledgement_unless_it_is_lost() {
        for (term, is_lost) in [(TERM, false), (Term(3), true)] {
            let mut moments = two_writes(10);
            moments.accepted(FAST, TERM, LogIndex(3), 22);
            moments.applied(FAST, term, LogIndex(3), 70);
            assert_eq!(moments.cut(only_the_slow_write(25)).is_ok(), is_lost);
        }
    }
}
