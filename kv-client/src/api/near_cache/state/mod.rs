//! The decisions of the near-cache, without IO and clocks: which reads it answers, and which questions it asks.
//!
//! The cache follows each arc of the ring in rounds. A round first asks the shard's leader for its revision. That is a
//! linearizable read, so every change from before the question has at most this revision. The round then fetches the changed
//! keys up to there, and drops their entries. The entries that are left are fresh as of the first question.
//!
//! The revisions at one position only grow, also over splits and recoveries. So a read that names its revision can be
//! compared with the changes, whichever replica has answered it and however late it comes.
//!
//! Invariant: the key of an entry that was read at or above its arc's `start` has not changed between that read and `place`.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kv_core::{
    ring,
    shard_map::Arc,
    types::{Position, Time},
    watch::Changes,
};
use lru::LruCache;

use crate::model::types::{Entry, Read, Revision};

/// Bytes that an entry counts for beside its key and its value: its node in the list, its slot, and its allocations.
pub(super) const ENTRY_BYTES: usize = 192;
/// No entry is given out on a proof of more microseconds than this, whatever the bound. It limits how long a user who has lost
/// the right to read still gets answers.
const AGE_MICROS_MAX: u64 = 10_000_000;
/// Rounds begin so many times within a bound. That leaves two thirds of the bound for one round.
const ROUNDS_PER_BOUND: u64 = 3;
/// Most microseconds between the beginnings of two rounds.
const ROUND_INTERVAL_MICROS_MAX: u64 = 1_000_000;
/// An arc is followed for so many rounds after a read.
const LINGER_ROUNDS: u64 = 30;
/// Microseconds without questions after a failure, and after a refusal that would come again.
const BACKOFF_MICROS: (u64, u64) = (200_000, 5_000_000);
/// An arc that is more revisions behind than this begins anew, because its changes would take too long to fetch.
const REVISION_LAG_MAX: u64 = 1 << 20;

/// The counts of a [near-cache](crate::ClientBuilder::near_cache) since its client was made, and its present size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NearCacheStatistics {
    /// Gets that it has answered.
    pub hits: u64,
    /// Gets that went to the cluster, because it lacked the key or a recent proof. Gets that never use it don't count.
    pub misses: u64,
    /// Keys that it holds, absent ones included.
    pub entries: usize,
    /// Bytes of their keys and values, and 192 more for each.
    pub bytes: usize,
    /// Entries that were dropped to make room.
    pub evictions: u64,
    /// Entries that were dropped because their key was written, deleted or has expired.
    pub invalidations: u64,
    /// Times that it could not get the changes of a shard, as after some splits or the loss of all connections, and gave up entries. These count as
    /// `entries` until they are read again or evicted.
    pub resets: u64,
    /// Questions for a proof that have failed. The client logs each reason with `tracing`.
    pub failures: u64,
}

impl NearCacheStatistics {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            hits: self.hits + other.hits,
            misses: self.misses + other.misses,
            entries: self.entries + other.entries,
            bytes: self.bytes + other.bytes,
            evictions: self.evictions + other.evictions,
            invalidations: self.invalidations + other.invalidations,
            resets: self.resets + other.resets,
            failures: self.failures + other.failures,
        }
    }
}

/// The entries, and the knowledge of their age.
pub(super) struct State {
    entries: LruCache<Bytes, CachedEntry>,
    bytes_max: usize,
    /// By their first position. They cover the positions of all keys that are cached.
    arcs: BTreeMap<Position, ArcState>,
    statistics: NearCacheStatistics,
}

struct CachedEntry {
    entry: Option<Entry>,
    /// The shard's revision at which it was read.
    read_at: Revision,
}

/// The knowledge of one arc. It has at most one question under way.
#[derive(Clone, Default)]
struct ArcState {
    last: Position,
    /// All changes above `start` and up to `place` have dropped their entries. Entries from before `start` are void.
    start: Revision,
    synced_revision: Option<Revision>,
    /// The last of these changes, or `start`. A read from before it may have missed a change of its key.
    last_change: Revision,
    /// All changes from before this time are at or below `place`.
    fresh_as_of: Option<Time>,
    /// The round under way: its beginning, and the revision that `place` must reach.
    round: Option<(Time, Revision)>,
    last_round: Option<Time>,
    paused_until: Time,
    /// Reads want a round every so many microseconds, until this time.
    round_interval_micros: u64,
    wanted_until: Time,
    /// Whether a task calls [`State::next`] for it.
    has_task: bool,
}

/// The next step of an arc's task.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Ask this, and give the result to [`State::answered`].
    Ask(Query),
    /// Wait so many microseconds.
    Wait(u64),
    /// End. A later read starts another task.
    End,
}

/// A question to the shard that has the beginning of an arc.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Query {
    pub(super) arc: Arc,
    /// Asks for the changes behind this revision; without one, for the leader's revision.
    pub(super) after: Option<Revision>,
    asked_at: Time,
}

/// The result of a question.
#[derive(Debug)]
pub(super) enum Reply {
    /// They cover the beginning of the arc, and reach at least to `after`.
    Changes(Changes),
    /// The replica lacks the changes.
    HistoryLost,
    /// No answer came.
    Failed,
    /// The user lacks the right.
    Refused,
}

impl State {
    /// An empty cache for the keys in these adjacent arcs.
    pub(super) fn new(arcs: &[Arc], bytes_max: usize) -> Self {
        let arcs = arcs.iter().map(|arc| (arc.first, ArcState { last: arc.last, ..ArcState::default() })).collect();
        Self { entries: LruCache::unbounded(), bytes_max, arcs, statistics: NearCacheStatistics::default() }
    }

    pub(super) fn statistics(&self) -> NearCacheStatistics {
        NearCacheStatistics { entries: self.entries.len(), ..self.statistics }
    }

    /// Notes that a key is read with this bound. Returns the first position of its arc if the caller must start a task for it.
    pub(super) fn record_demand(&mut self, key: &[u8], bound_micros: u64, now: Time) -> Option<Position> {
        let (first, arc) = self.arcs.range_mut(..=ring::position(key)).next_back()?;
        let pace_micros = (bound_micros / ROUNDS_PER_BOUND).min(ROUND_INTERVAL_MICROS_MAX);
        if pace_micros <= arc.round_interval_micros || now >= arc.wanted_until {
            arc.round_interval_micros = pace_micros;
            arc.wanted_until = now.plus_micros(LINGER_ROUNDS * pace_micros);
        }
        (!std::mem::replace(&mut arc.has_task, true)).then_some(*first)
    }

    /// The answer to a read, if the cache can prove that it is within the bound.
    pub(super) fn read(&mut self, key: &[u8], bound_micros: u64, now: Time) -> Option<Read> {
        let read = self.read_if_fresh(key, bound_micros.min(AGE_MICROS_MAX), now);
        *(if read.is_some() { &mut self.statistics.hits } else { &mut self.statistics.misses }) += 1;
        read
    }

    fn read_if_fresh(&mut self, key: &[u8], bound_micros: u64, now: Time) -> Option<Read> {
        let (_, arc) = self.arcs.range(..=ring::position(key)).next_back()?;
        // Both times are rounded down.
        let age_micros = now.micros_since(arc.fresh_as_of?) + 1;
        let cached =
            self.entries.get(key).filter(|cached| cached.read_at >= arc.start && age_micros <= bound_micros)?;
        // A transaction over shards may have drawn a revision below `place` for this key, whose change is still to come.
        Some(Read {
            entry: cached.entry.clone(),
            revision: cached.read_at,
            age: Some(Duration::from_micros(age_micros)),
        })
    }

    /// Keeps the cluster's answer to a read, unless a change may have overtaken it.
    pub(super) fn fill(&mut self, key: &[u8], read: &Read) {
        let Some((_, arc)) = self.arcs.range(..=ring::position(key)).next_back() else { return };
        let has_newer = self.entries.peek(key).is_some_and(|cached| cached.read_at >= read.revision);
        if read.revision < arc.last_change || has_newer {
            return;
        }
        self.forget(key);
        let bytes = bytes_of(key, read.entry.as_ref());
        let Some(room) = self.bytes_max.checked_sub(bytes) else { return };
        while self.statistics.bytes > room
            && let Some((key, cached)) = self.entries.pop_lru()
        {
            self.statistics.bytes -= bytes_of(&key, cached.entry.as_ref());
            self.statistics.evictions += 1;
        }
        // A value shares its memory with the whole message that has brought it.
        let copy = |entry: &Entry| Entry { value: Bytes::copy_from_slice(&entry.value), revision: entry.revision };
        let cached = CachedEntry { entry: read.entry.as_ref().map(copy), read_at: read.revision };
        self.entries.put(Bytes::copy_from_slice(key), cached);
        self.statistics.bytes += bytes;
    }

    /// Drops the entry of a key that has changed, or may have.
    pub(super) fn invalidate(&mut self, key: &[u8]) {
        self.statistics.invalidations += u64::from(self.forget(key));
    }

    /// Forgets all entries, revisions and tasks. The answers to questions under way must not be taken.
    pub(super) fn reset(&mut self) {
        self.entries.clear();
        self.statistics.bytes = 0;
        for arc in self.arcs.values_mut() {
            self.statistics.resets += u64::from(arc.synced_revision.is_some());
            let ArcState { last, round_interval_micros, wanted_until, .. } = *arc;
            *arc = ArcState { last, round_interval_micros, wanted_until, ..ArcState::default() };
        }
    }

    fn forget(&mut self, key: &[u8]) -> bool {
        let Some(cached) = self.entries.pop(key) else { return false };
        self.statistics.bytes -= bytes_of(key, cached.entry.as_ref());
        true
    }

    /// The next step for the arc that begins here.
    pub(super) fn next(&mut self, first: Position, now: Time) -> Step {
        let Some(followed) = self.arcs.get_mut(&first) else { return Step::End };
        let arc = Arc { first, last: followed.last };
        if now >= followed.wanted_until {
            followed.has_task = false;
            followed.round = None;
            return Step::End;
        }
        if followed.round.is_some() {
            return Step::Ask(Query { arc, after: followed.synced_revision, asked_at: now });
        }
        let due = followed.last_round.map_or(now, |last| last.plus_micros(followed.round_interval_micros));
        match due.max(followed.paused_until).micros_since(now) {
            0 => {
                followed.last_round = Some(now);
                Step::Ask(Query { arc, after: None, asked_at: now })
            }
            micros => Step::Wait(micros),
        }
    }

    /// Takes the result of a question.
    pub(super) fn handle_reply(&mut self, question: Query, reply: Reply, now: Time) {
        let first = question.arc.first;
        let Some(mut arc) = self.arcs.remove(&first) else { return };

        match reply {
            Reply::Changes(changes) => {
                if let Some(rest) = question.arc.behind(changes.arc) {
                    self.arcs.insert(rest.first, ArcState { has_task: false, round: None, ..arc.clone() });
                    arc.last = changes.arc.last;
                }
                match question.after {
                    None => self.begin_round(&mut arc, question.asked_at, changes.revision),
                    Some(_) => self.apply_changes(&mut arc, &changes),
                }
            }
            Reply::HistoryLost => self.reset_arc(&mut arc),
            Reply::Failed => {
                arc.round = None;
                arc.paused_until = now.plus_micros(BACKOFF_MICROS.0);
                self.statistics.failures += 1;
            }
            Reply::Refused => {
                arc.round = None;
                arc.fresh_as_of = None;
                arc.paused_until = now.plus_micros(BACKOFF_MICROS.1);
                self.arcs.values_mut().for_each(|other| other.fresh_as_of = None);
                self.statistics.failures += 1;
            }
        }

        // A round proves freshness only as of its start, and only once the cache has caught up with its revision.
        if let Some((began, _)) = arc.round.take_if(|(_, revision)| arc.synced_revision >= Some(*revision)) {
            arc.fresh_as_of = Some(began);
        }
        self.arcs.insert(first, arc);
    }

    fn begin_round(&mut self, arc: &mut ArcState, asked_at: Time, revision: Revision) {
        arc.round = Some((asked_at, revision));
        if arc.synced_revision > Some(revision) {
            // The nodes run on older copies of their data. The revisions of the entries mean nothing any more.
            self.entries.clear();
            self.statistics.bytes = 0;
        }
        if arc.synced_revision.is_none_or(|place| place > revision || revision.0 - place.0 > REVISION_LAG_MAX) {
            self.reset_arc(arc);
        }
    }

    /// Skips the changes up to the revision of the round. That makes all entries from before it void.
    fn reset_arc(&mut self, arc: &mut ArcState) {
        let Some((_, revision)) = arc.round else { return };
        self.statistics.resets += u64::from(arc.synced_revision.is_some());
        arc.start = revision;
        arc.last_change = revision;
        arc.synced_revision = Some(revision);
    }

    fn apply_changes(&mut self, arc: &mut ArcState, changes: &Changes) {
        for change in &changes.changes {
            let key = &change.key.as_bytes()[..];
            if self.entries.peek(key).is_some_and(|cached| cached.read_at < change.place) {
                self.invalidate(key);
            }
            arc.last_change = arc.last_change.max(change.place);
        }
        // A shard that has given the arc away has nothing more to tell. The next round finds the new one.
        if arc.synced_revision.replace(changes.revision) == Some(changes.revision) {
            arc.round = None;
        }
    }
}

fn bytes_of(key: &[u8], entry: Option<&Entry>) -> usize {
    ENTRY_BYTES + key.len() + entry.map_or(0, |entry| entry.value.len())
}

#[cfg(test)]
mod tests;
