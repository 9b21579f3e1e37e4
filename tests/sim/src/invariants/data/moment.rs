//! A cut is a single point in time (specific to kv): a snapshot, or a backup at level 5 or later, has a position in the
//! real-time order of all requests.
//!
//! That point must come after:
//!
//! - the request for the cut;
//! - the proposal of each log entry that the cut contains;
//! - the arrival of each linearizable read that misses such an entry, and the point of each other cut that misses one.
//!
//! It must come before the response to the cut request, and before any later entry becomes *visible*. An entry becomes
//! visible when a replica applies it or a leader acknowledges an async write in it. Nothing can react to an entry
//! before then, so such a cut is also causally consistent.
//!
//! The checker compares log indexes regardless of which keys the requests touch, so it detects an ordering violation
//! much sooner than a check of the client history would.

use std::collections::BTreeMap;

use kv_core::types::{LogIndex, ShardId, Term};

/// The property name that is reported if a snapshot or backup doesn't correspond to a single point in real time.
pub const NAME: &str = "a cut is one moment";

/// A snapshot or backup as observed by the client that requested it: the times of the request and response, and the log
/// index captured in each shard (the *cut*). Times are in simulated microseconds.
#[derive(Clone, Debug)]
pub struct ObservedCut {
    /// When the client requested the cut, in simulated microseconds.
    pub called: u64,
    /// When the client received the response, in simulated microseconds.
    pub answered: u64,
    /// For each shard, the index of the last log entry that the cut contains.
    pub indexes: Vec<(ShardId, LogIndex)>,
}

/// Checks that each snapshot or backup corresponds to a single point in real time, by tracking the times of all log
/// entries, reads and cuts.
#[derive(Debug, Default)]
pub struct CutOrderChecker {
    shards: BTreeMap<ShardId, ShardTimeline>,
    cuts: Vec<ObservedCut>,
}

#[derive(Debug, Default)]
struct ShardTimeline {
    /// The time at which each log entry, identified by term and index, was first observed as the last entry in its
    /// leader's log.
    proposed: BTreeMap<(Term, LogIndex), u64>,
    /// For each log entry, the time at which an async write in it was first acknowledged. The entry can still be lost.
    accepted: BTreeMap<(Term, LogIndex), u64>,
    /// Maps each committed log index to the entry's term and the time at which clients could first observe that entry
    /// or a later one. An entry can be observed once a replica applies it, or a leader acknowledges an async write in
    /// it.
    visible: BTreeMap<LogIndex, (Term, u64)>,
    /// For each log index, the most recent time at which a read arrived that observed the shard's state as of that
    /// index.
    read: BTreeMap<LogIndex, u64>,
}

impl CutOrderChecker {
    /// Records that the last index in a leader's log is now `index`.
    pub fn proposed(&mut self, shard: ShardId, term: Term, index: LogIndex, now: u64) {
        self.shards.entry(shard).or_default().proposed.entry((term, index)).or_insert(now);
    }

    /// Records that a leader acknowledged an async write in the given log entry.
    pub fn accepted(&mut self, shard: ShardId, term: Term, index: LogIndex, now: u64) {
        self.shards.entry(shard).or_default().accepted.entry((term, index)).or_insert(now);
    }

    /// Records that the given log entry was applied for the first time on any replica.
    pub fn applied(&mut self, shard: ShardId, term: Term, index: LogIndex, now: u64) {
        let times = self.shards.entry(shard).or_default();
        let since = times.accepted.remove(&(term, index)).unwrap_or(now);
        for (_, earlier) in times.visible.values_mut().rev().take_while(|(_, earlier)| *earlier > since) {
            *earlier = since;
        }
        times.visible.insert(index, (term, since));
    }

    /// Records that a linearizable read that arrived at time `arrived` observed no log entry after `index`.
    pub fn read(&mut self, shard: ShardId, index: LogIndex, arrived: u64) {
        let last = self.shards.entry(shard).or_default().read.entry(index).or_default();
        *last = arrived.max(*last);
    }

    /// Checks that a snapshot or backup that just completed corresponds to a single point in time, and records it.
    ///
    /// # Errors
    /// Fails if no point in time is consistent with the log indexes that it captured.
    pub fn cut(&mut self, cut: ObservedCut) -> Result<(), String> {
        let earliest = self.earliest_moment(&cut)?;
        for (shard, index) in &cut.indexes {
            self.read(*shard, *index, earliest);
        }
        self.cuts.push(cut);
        Ok(())
    }

    /// Checks all snapshots and backups again at the end of the run, taking into account the reads and async writes
    /// that completed after them.
    ///
    /// # Errors
    /// Fails if one of them doesn't correspond to any single point in time.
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

    /// Returns a checker that has recorded one log entry, at index 2, in each of two shards. The fast shard's entry is
    /// proposed at time 20 and applied at 30. The slow shard's entry is proposed at `slow_proposed` and applied at 60.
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
    fn a_cut_may_miss_only_writes_unseen_before_its_call_and_its_other_writes() {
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
