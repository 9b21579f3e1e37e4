//! The near-cache's logic, free of IO and clocks. It decides which reads are served from the cache and which queries to
//! send.
//!
//! The cache polls each arc of the hash ring in rounds. A round first queries the shard's leader for its current
//! revision. That is a linearizable read, so every change made before the query has at most this revision. The round
//! then fetches the keys that changed up to that revision and invalidates their entries. The remaining entries are
//! fresh as of the time of the first query.
//!
//! The revisions at a given ring position only increase, even across splits and recoveries. A read that reports its
//! revision can therefore be compared with the changes, regardless of which replica served it or how late it arrives.
//!
//! Invariant: if an entry was read at or above its arc's `start`, its key has not changed between that read and the
//! arc's `synced_revision`.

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

/// Overhead in bytes that each cache entry is charged in addition to its key and value. It covers the LRU list node,
/// the hash table slot and the allocations.
pub(super) const ENTRY_BYTES: usize = 192;
/// Maximum staleness of a cache hit in microseconds, regardless of the read's bound. This limits how long a user who
/// lost read permission can still get cache hits.
const AGE_MICROS_MAX: u64 = 10_000_000;
/// Number of times the cache polls a shard within one staleness bound. Polling every third of the bound leaves the
/// other two thirds for the poll to complete.
const ROUNDS_PER_BOUND: u64 = 3;
/// Maximum interval between the starts of two polling rounds, in microseconds.
const ROUND_INTERVAL_MICROS_MAX: u64 = 1_000_000;
/// Number of polling intervals for which the cache keeps polling a hash range after the last read of a key in it.
const LINGER_ROUNDS: u64 = 30;
/// Backoff before the cache polls a shard again after an error, in microseconds. The first value applies after an
/// ordinary failure. The second applies if permission was denied, since that is likely to recur.
const BACKOFF_MICROS: (u64, u64) = (200_000, 5_000_000);
/// Maximum number of revisions by which the cache can lag behind a shard. Beyond that, the cache discards its entries
/// for that hash range, because fetching the changes would take too long.
const REVISION_LAG_MAX: u64 = 1 << 20;

/// The counters of a [near-cache](crate::ClientBuilder::near_cache) since its client was created, and its current size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NearCacheStatistics {
    /// Number of gets served from the cache.
    pub hits: u64,
    /// Number of gets sent to the cluster because the key was not cached or not known to be fresh enough. Gets that are
    /// not eligible for the cache are not counted.
    pub misses: u64,
    /// Number of cached keys, including keys that are cached as absent.
    pub entries: usize,
    /// Size of the cache in bytes: all keys and values, plus 192 bytes per entry.
    pub bytes: usize,
    /// Number of entries evicted to stay within the size limit.
    pub evictions: u64,
    /// Number of entries invalidated because their key was written, deleted or expired.
    pub invalidations: u64,
    /// Number of times the cache discarded entries because it couldn't fetch a shard's recent changes. This happens
    /// after some shard splits, for example, or after the client loses all its connections. Discarded entries may still
    /// count towards `entries` until they are read again or evicted.
    pub resets: u64,
    /// Number of times that polling a shard for changes failed. The client logs the cause of each failure with
    /// `tracing`.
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

/// The state of a near-cache: its entries and what is known about their freshness.
pub(super) struct State {
    entries: LruCache<Bytes, CachedEntry>,
    bytes_max: usize,
    /// The polling state of each hash range (arc of the hash ring), keyed by the start of the range. Together, the
    /// ranges cover all cacheable keys.
    arcs: BTreeMap<Position, ArcState>,
    statistics: NearCacheStatistics,
}

struct CachedEntry {
    entry: Option<Entry>,
    /// The shard's revision at the time the entry was read.
    read_at: Revision,
}

/// The cache's polling and freshness state for one hash range (arc of the hash ring). Each range has at most one query
/// in flight.
#[derive(Clone, Default)]
struct ArcState {
    last: Position,
    /// The revision at which the cache started tracking changes in this hash range. Entries that were read at an
    /// earlier revision are invalid. The cache has processed all changes between this revision and `synced_revision`.
    start: Revision,
    synced_revision: Option<Revision>,
    /// The revision of the latest change that the cache processed in this hash range, or `start` if there is none. The
    /// result of a read at an earlier revision is not cached, because it may already be out of date.
    last_change: Revision,
    /// The time at which the cached entries in this hash range were last known to be fresh. The cache has processed
    /// every change that was made before this time.
    fresh_as_of: Option<Time>,
    /// The start time and target revision of the poll in progress, if any. The poll completes once the cache has
    /// processed the shard's changes up to that revision.
    round: Option<(Time, Revision)>,
    last_round: Option<Time>,
    paused_until: Time,
    /// How often the cache must poll this hash range to satisfy the staleness bounds of recent reads, in microseconds.
    /// The interval applies until `wanted_until`.
    round_interval_micros: u64,
    wanted_until: Time,
    /// Whether a background task is polling this hash range, driven by [`State::next`].
    has_task: bool,
}

/// The next action for a background task that keeps the cache fresh by polling one hash range.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The polling task should send this query to the shard, and pass the result to [`State::handle_reply`].
    Ask(Query),
    /// Sleep for this many microseconds.
    Wait(u64),
    /// The polling task should exit. A later read of the cache starts a new task.
    End,
}

/// A request with which the cache polls a hash range for changes. It is sent to the shard that owns the start of the
/// range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Query {
    pub(super) arc: Arc,
    /// If set, the query fetches the shard's changes after this revision. If `None`, it fetches the current revision
    /// from the shard's leader.
    pub(super) after: Option<Revision>,
    asked_at: Time,
}

/// The result of a polling query to a shard.
#[derive(Debug)]
pub(super) enum Reply {
    /// The shard returned its changes since the queried revision. They may cover only the first part of the queried
    /// hash range. They are current as of the queried revision or a later one.
    Changes(Changes),
    /// The replica no longer has the requested changes.
    HistoryLost,
    /// The query failed or timed out.
    Failed,
    /// The user doesn't have permission to read the cached prefix.
    Refused,
}

impl State {
    /// Creates an empty cache for the keys in the given adjacent arcs of the hash ring.
    pub(super) fn new(arcs: &[Arc], bytes_max: usize) -> Self {
        let arcs = arcs.iter().map(|arc| (arc.first, ArcState { last: arc.last, ..ArcState::default() })).collect();
        Self { entries: LruCache::unbounded(), bytes_max, arcs, statistics: NearCacheStatistics::default() }
    }

    pub(super) fn statistics(&self) -> NearCacheStatistics {
        NearCacheStatistics { entries: self.entries.len(), ..self.statistics }
    }

    /// Records a read of `key` with the given staleness bound, so that the key's hash range is polled often enough to
    /// meet the bound. If the range has no polling task yet, returns the start of the range, and the caller must spawn
    /// a task for it.
    pub(super) fn record_demand(&mut self, key: &[u8], bound_micros: u64, now: Time) -> Option<Position> {
        let (first, arc) = self.arcs.range_mut(..=ring::position(key)).next_back()?;
        let pace_micros = (bound_micros / ROUNDS_PER_BOUND).min(ROUND_INTERVAL_MICROS_MAX);
        if pace_micros <= arc.round_interval_micros || now >= arc.wanted_until {
            arc.round_interval_micros = pace_micros;
            arc.wanted_until = now.plus_micros(LINGER_ROUNDS * pace_micros);
        }
        (!std::mem::replace(&mut arc.has_task, true)).then_some(*first)
    }

    /// Returns the cached result for a key if it is known to be within the staleness bound, and counts the hit or miss.
    pub(super) fn read(&mut self, key: &[u8], bound_micros: u64, now: Time) -> Option<Read> {
        let read = self.read_if_fresh(key, bound_micros.min(AGE_MICROS_MAX), now);
        *(if read.is_some() { &mut self.statistics.hits } else { &mut self.statistics.misses }) += 1;
        read
    }

    fn read_if_fresh(&mut self, key: &[u8], bound_micros: u64, now: Time) -> Option<Read> {
        let (_, arc) = self.arcs.range(..=ring::position(key)).next_back()?;
        // Both times are rounded down, so add a microsecond to avoid underestimating the age.
        let age_micros = now.micros_since(arc.fresh_as_of?) + 1;
        let cached =
            self.entries.get(key).filter(|cached| cached.read_at >= arc.start && age_micros <= bound_micros)?;
        // Report the revision at which the entry was read, not `synced_revision`. A cross-shard transaction may have
        // been assigned a revision below `synced_revision` for this key, with its change still to arrive.
        Some(Read {
            entry: cached.entry.clone(),
            revision: cached.read_at,
            age: Some(Duration::from_micros(age_micros)),
        })
    }

    /// Caches the result of a read from the cluster, unless a later change may already have made it stale. Evicts
    /// entries as needed.
    pub(super) fn fill(&mut self, key: &[u8], read: &Read) {
        let Some((_, arc)) = self.arcs.range(..=ring::position(key)).next_back() else { return };
        let has_newer = self.entries.peek(key).is_some_and(|cached| cached.read_at >= read.revision);
        if read.revision < arc.last_change || has_newer {
            return;
        }
        self.remove_entry(key);
        let bytes = bytes_of(key, read.entry.as_ref());
        let Some(room) = self.bytes_max.checked_sub(bytes) else { return };
        while self.statistics.bytes > room
            && let Some((key, cached)) = self.entries.pop_lru()
        {
            self.statistics.bytes -= bytes_of(&key, cached.entry.as_ref());
            self.statistics.evictions += 1;
        }
        // Copy the value, because it shares its buffer with the entire response message.
        let copy = |entry: &Entry| Entry { value: Bytes::copy_from_slice(&entry.value), revision: entry.revision };
        let cached = CachedEntry { entry: read.entry.as_ref().map(copy), read_at: read.revision };
        self.entries.put(Bytes::copy_from_slice(key), cached);
        self.statistics.bytes += bytes;
    }

    /// Invalidates the cached entry for a key that has changed or may have changed.
    pub(super) fn invalidate(&mut self, key: &[u8]) {
        self.statistics.invalidations += u64::from(self.remove_entry(key));
    }

    /// Empties the cache, resets its tracked revisions, and marks every hash range as having no polling task. The
    /// caller must discard the replies to any in-flight queries.
    pub(super) fn reset(&mut self) {
        self.entries.clear();
        self.statistics.bytes = 0;
        for arc in self.arcs.values_mut() {
            self.statistics.resets += u64::from(arc.synced_revision.is_some());
            let ArcState { last, round_interval_micros, wanted_until, .. } = *arc;
            *arc = ArcState { last, round_interval_micros, wanted_until, ..ArcState::default() };
        }
    }

    fn remove_entry(&mut self, key: &[u8]) -> bool {
        let Some(cached) = self.entries.pop(key) else { return false };
        self.statistics.bytes -= bytes_of(key, cached.entry.as_ref());
        true
    }

    /// Returns the next action for the task that polls the hash range starting at `first`.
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

    /// Updates the cache with the result of a polling query.
    pub(super) fn handle_reply(&mut self, query: Query, reply: Reply, now: Time) {
        let first = query.arc.first;
        let Some(mut arc) = self.arcs.remove(&first) else { return };

        match reply {
            Reply::Changes(changes) => {
                if let Some(rest) = query.arc.behind(changes.arc) {
                    self.arcs.insert(rest.first, ArcState { has_task: false, round: None, ..arc.clone() });
                    arc.last = changes.arc.last;
                }
                match query.after {
                    None => self.begin_round(&mut arc, query.asked_at, changes.revision),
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

        // A round only establishes freshness as of its start time, and only once the cache has caught up to the round's
        // revision.
        if let Some((began, _)) = arc.round.take_if(|(_, revision)| arc.synced_revision >= Some(*revision)) {
            arc.fresh_as_of = Some(began);
        }
        self.arcs.insert(first, arc);
    }

    fn begin_round(&mut self, arc: &mut ArcState, asked_at: Time, revision: Revision) {
        arc.round = Some((asked_at, revision));
        if arc.synced_revision > Some(revision) {
            // The revision went backwards, so the nodes were restored from older copies of their data. The cached
            // entries' revisions are now meaningless.
            self.entries.clear();
            self.statistics.bytes = 0;
        }
        if arc.synced_revision.is_none_or(|place| place > revision || revision.0 - place.0 > REVISION_LAG_MAX) {
            self.reset_arc(arc);
        }
    }

    /// Stops fetching a hash range's backlog of changes, and skips ahead to the shard revision that the current poll
    /// reported. This invalidates all cached entries in the range that were read before that revision.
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
        // No progress was made, as happens when the shard no longer owns the arc. Abandon this round: the next one
        // finds the new owner.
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
