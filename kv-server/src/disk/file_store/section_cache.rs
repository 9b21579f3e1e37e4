//! Caches fetched sections of checkpoint files until the event loop has used them. Under memory pressure, the page
//! cache may not keep them long enough.
//!
//! Decompressed sections are cached here too, so that a hot section is decompressed only once.

use std::{
    sync::{Condvar, Mutex},
    time::Duration,
};

use bytes::Bytes;
use lru::LruCache;

use crate::support::locks::lock;

/// Minimum capacity of the cache of checkpoint file sections (blocks of records), in bytes. The node's memory budget
/// counts this as part of its fixed overhead.
const BASE_BYTES: usize = 8 * 1024 * 1024;
/// Background reads may fill at most `1 / TURNS_KEPT` of the block cache during one event loop iteration. This keeps
/// each block cached for the two iterations that the event loop may need to use it.
const TURNS_KEPT: usize = 3;
/// Maximum number of bytes to evict before releasing the cache's lock, when shrinking the cache to a lower capacity.
const EVICTION_BYTES_MAX: usize = 1024 * 1024;
/// Overhead charged per cached section in addition to its data, in bytes.
const ENTRY_BYTES: usize = 128;
/// Maximum time that a background read waits for the next event loop iteration to make space in the cache. The wait is
/// bounded because the event loop may have exited.
const TURN_TIMEOUT: Duration = Duration::from_millis(200);

/// Identifies a cached section by its file's number, which is never reused, and its offset in that file.
type SectionKey = (u64, u64);

pub(super) struct SectionCache {
    state: Mutex<State>,
    turn_started: Condvar,
}

struct State {
    sections: LruCache<SectionKey, Bytes>,
    bytes: usize,
    /// Capacity of the cache in bytes. When it is exceeded, the least recently used sections are evicted.
    bytes_max: usize,
    turn_bytes: usize,
}

impl State {
    /// Returns whether the blocks cached during the current event loop iteration have reached the per-iteration limit.
    /// If so, new background reads wait for the next iteration.
    fn is_turn_full(&self) -> bool {
        self.turn_bytes >= self.bytes_max / TURNS_KEPT
    }

    /// Evicts cached file sections until the cache is within its capacity, but stops after about `bytes_max` bytes.
    /// Returns the evicted sections, so that the caller can free them outside the lock.
    fn evict(&mut self, bytes_max: usize) -> Vec<Bytes> {
        let least_bytes = self.bytes.saturating_sub(bytes_max).max(self.bytes_max);
        let mut evicted = Vec::new();
        while self.bytes > least_bytes
            && let Some((_, old)) = self.sections.pop_lru()
        {
            self.bytes -= ENTRY_BYTES + old.len();
            evicted.push(old);
        }
        evicted
    }
}

impl SectionCache {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(State {
                sections: LruCache::unbounded(),
                bytes: 0,
                bytes_max: BASE_BYTES,
                turn_bytes: 0,
            }),
            turn_started: Condvar::new(),
        }
    }

    pub(super) fn get(&self, place: SectionKey) -> Option<Bytes> {
        lock(&self.state).sections.get(&place).cloned()
    }

    pub(super) fn put(&self, place: SectionKey, section: Bytes) {
        let mut state = lock(&self.state);
        let bytes = ENTRY_BYTES + section.len();
        if state.sections.put(place, section).is_none() {
            state.bytes += bytes;
            state.turn_bytes += bytes;
        }

        // Evict only about as much as was added. If the capacity was reduced, `set_extra_bytes` evicts the rest.
        let _freed_without_the_lock = state.evict(bytes);
        drop(state);
    }

    /// Sets the cache's capacity to its base size plus `bytes`, and evicts any sections that no longer fit.
    pub(super) fn set_extra_bytes(&self, bytes: u64) {
        lock(&self.state).bytes_max = BASE_BYTES.saturating_add(usize::try_from(bytes).unwrap_or(usize::MAX));

        // The capacity can drop by gigabytes when a replica is removed. Evict in steps, so that the event loop can take
        // the lock in between.
        loop {
            let evicted = lock(&self.state).evict(EVICTION_BYTES_MAX);
            if evicted.is_empty() {
                return;
            }
        }
    }

    /// Blocks until a file section can be cached without evicting any section that the event loop has yet to use, or
    /// until `TURN_TIMEOUT` elapses.
    pub(super) fn wait_for_capacity(&self) {
        drop(self.turn_started.wait_timeout_while(lock(&self.state), TURN_TIMEOUT, |state| state.is_turn_full()));
    }

    pub(super) fn begin_turn(&self) {
        let mut state = lock(&self.state);
        let turn_bytes = std::mem::take(&mut state.turn_bytes);
        drop(state);

        // Compare with the base capacity, because a fetch may have started waiting when the capacity was lower than it
        // is now.
        if turn_bytes >= BASE_BYTES / TURNS_KEPT {
            self.turn_started.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Weak, mpsc};

    use super::*;

    /// The size of each test cache entry ([`WatchedSection`]), including its overhead. The cache evicts two such
    /// entries each time it takes its lock.
    const HALF_STEP_BYTES: usize = EVICTION_BYTES_MAX / 2;

    /// A cache entry for tests that reports on a channel when it is freed. The report is the number of bytes still in
    /// the cache, or `None` if the cache is locked at that moment.
    struct WatchedSection {
        bytes: Vec<u8>,
        cache: Weak<SectionCache>,
        freed: mpsc::Sender<Option<usize>>,
    }

    impl AsRef<[u8]> for WatchedSection {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    impl Drop for WatchedSection {
        fn drop(&mut self) {
            let Some(cache) = self.cache.upgrade() else { return };
            let bytes_left = cache.state.try_lock().ok().map(|state| state.bytes);
            let _ = self.freed.send(bytes_left);
        }
    }

    /// Returns a full cache, and a channel that receives a message whenever one of its entries is freed. The cache's
    /// capacity is `3 * EVICTION_BYTES_MAX` above the minimum.
    fn watched_cache() -> (Arc<SectionCache>, mpsc::Receiver<Option<usize>>) {
        let cache = Arc::new(SectionCache::new());
        let extra_bytes = 3 * EVICTION_BYTES_MAX;
        cache.set_extra_bytes(extra_bytes as u64);

        let (sender, freed) = mpsc::channel();
        for file in 0..(BASE_BYTES + extra_bytes) / HALF_STEP_BYTES {
            let bytes = vec![0; HALF_STEP_BYTES - ENTRY_BYTES];
            let section = WatchedSection { bytes, cache: Arc::downgrade(&cache), freed: sender.clone() };
            cache.put((file as u64, 0), Bytes::from_owner(section));
        }
        (cache, freed)
    }

    #[test]
    fn the_newest_sections_stay_within_the_bound() {
        let cache = SectionCache::new();
        let section = Bytes::from(vec![0; BASE_BYTES / 4 - ENTRY_BYTES]);
        [0, 1, 2, 3, 4, 4, 5].into_iter().for_each(|file| cache.put((file, 0), section.clone()));
        assert_eq!(Vec::from_iter((0..6).filter(|file| cache.get((*file, 0)).is_some())), [2, 3, 4, 5]);
    }

    #[test]
    fn extra_bytes_are_used_and_given_back() {
        let cache = SectionCache::new();
        let section = Bytes::from(vec![0; BASE_BYTES / 4 - ENTRY_BYTES]);
        let cached = || Vec::from_iter((0..7).filter(|file| cache.get((*file, 0)).is_some()));

        cache.set_extra_bytes(BASE_BYTES as u64 / 2);
        (0..7).for_each(|file| cache.put((file, 0), section.clone()));
        assert_eq!(cached(), [1, 2, 3, 4, 5, 6]);

        cache.set_extra_bytes(0);
        assert_eq!(cached(), [3, 4, 5, 6]);
    }

    #[test]
    fn the_cache_shrinks_in_steps_and_frees_sections_without_its_lock() {
        let (cache, freed) = watched_cache();
        cache.set_extra_bytes(0);

        let expected = [2, 2, 1, 1, 0, 0].map(|steps_left| Some(BASE_BYTES + steps_left * EVICTION_BYTES_MAX));
        assert_eq!(Vec::from_iter(freed.try_iter()), expected);
    }

    #[test]
    fn a_put_while_shrinking_evicts_only_as_much_as_it_adds() {
        let (cache, freed) = watched_cache();
        lock(&cache.state).bytes_max = BASE_BYTES;
        cache.put((u64::MAX, 0), Bytes::from(vec![0; HALF_STEP_BYTES - ENTRY_BYTES]));

        assert_eq!(Vec::from_iter(freed.try_iter()), [Some(BASE_BYTES + 3 * EVICTION_BYTES_MAX)]);
    }
}
