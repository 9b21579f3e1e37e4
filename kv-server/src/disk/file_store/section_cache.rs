//! Keeps fetched sections until the event loop has used them. Under pressure the page cache may not keep them so long.
//!
//! It also keeps decompressed sections, so that a hot one is decompressed only once.

use std::{
    sync::{Condvar, Mutex},
    time::Duration,
};

use bytes::Bytes;
use lru::LruCache;

use crate::support::locks::lock;

/// Bytes that the cache may always take. They are part of the base of the memory budget.
const BASE_BYTES: usize = 8 * 1024 * 1024;
/// The cache has room for the sections of so many turns, since a fetched section must outlast two.
const TURNS_KEPT: usize = 3;
/// Most bytes that are evicted under one hold of the lock, when the bound has fallen.
const EVICTION_BYTES_MAX: usize = 1024 * 1024;
/// Bytes for which a section counts beside its own.
const ENTRY_BYTES: usize = 128;
/// A fetch begins after this time in any case, since the loop may have ended.
const TURN_TIMEOUT: Duration = Duration::from_millis(200);

/// The number of a file, which no other ever has, and the offset in it.
type SectionKey = (u64, u64);

pub(super) struct SectionCache {
    state: Mutex<State>,
    turn_started: Condvar,
}

struct State {
    sections: LruCache<SectionKey, Bytes>,
    bytes: usize,
    /// Past these, the section that was used longest ago gives way.
    bytes_max: usize,
    turn_bytes: usize,
}

impl State {
    /// Whether so much was added during this turn that no fetch begins until the next.
    fn is_turn_full(&self) -> bool {
        self.turn_bytes >= self.bytes_max / TURNS_KEPT
    }

    /// Takes out sections while the cache is past its bound, until they have so many bytes. The caller frees them
    /// without the lock.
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

        // A put evicts only about as much as it adds. `set_extra_bytes` does the rest when the bound has fallen.
        let _freed_without_the_lock = state.evict(bytes);
        drop(state);
    }

    /// Lets the cache take so many bytes beyond its base.
    pub(super) fn set_extra_bytes(&self, bytes: u64) {
        lock(&self.state).bytes_max = BASE_BYTES.saturating_add(usize::try_from(bytes).unwrap_or(usize::MAX));

        // The bound can fall by gigabytes when a replica leaves. The event loop must get the lock in between.
        loop {
            let evicted = lock(&self.state).evict(EVICTION_BYTES_MAX);
            if evicted.is_empty() {
                return;
            }
        }
    }

    /// Waits until a further section would push out none that the loop has yet to use.
    pub(super) fn wait_for_capacity(&self) {
        drop(self.turn_started.wait_timeout_while(lock(&self.state), TURN_TIMEOUT, |state| state.is_turn_full()));
    }

    pub(super) fn begin_turn(&self) {
        let mut state = lock(&self.state);
        let turn_bytes = std::mem::take(&mut state.turn_bytes);
        drop(state);

        // A fetch may have begun to wait while the bound was lower than it is now.
        if turn_bytes >= BASE_BYTES / TURNS_KEPT {
            self.turn_started.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Weak, mpsc};

    use super::*;

    /// The bytes for which a [`WatchedSection`] counts.
    const HALF_STEP_BYTES: usize = EVICTION_BYTES_MAX / 2;

    /// When it is freed, this section sends the bytes that the cache has left, or `None` if the cache is locked.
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

    /// A full cache that has three steps of eviction beyond its base, and the reports of its sections.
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
        let kept = || Vec::from_iter((0..7).filter(|file| cache.get((*file, 0)).is_some()));

        cache.set_extra_bytes(BASE_BYTES as u64 / 2);
        (0..7).for_each(|file| cache.put((file, 0), section.clone()));
        assert_eq!(kept(), [1, 2, 3, 4, 5, 6]);

        cache.set_extra_bytes(0);
        assert_eq!(kept(), [3, 4, 5, 6]);
    }

    #[test]
    fn the_cache_shrinks_in_steps_and_frees_sections_without_its_lock() {
        let (cache, freed) = watched_cache();
        cache.set_extra_bytes(0);

        let expected = [2, 2, 1, 1, 0, 0].map(|steps_left| Some(BASE_BYTES + steps_left * EVICTION_BYTES_MAX));
        assert_eq!(Vec::from_iter(freed.try_iter()), expected);
    }

    #[test]
    fn a_put_between_those_steps_evicts_only_as_much_as_it_adds() {
        let (cache, freed) = watched_cache();
        lock(&cache.state).bytes_max = BASE_BYTES;
        cache.put((u64::MAX, 0), Bytes::from(vec![0; HALF_STEP_BYTES - ENTRY_BYTES]));

        assert_eq!(Vec::from_iter(freed.try_iter()), [Some(BASE_BYTES + 3 * EVICTION_BYTES_MAX)]);
    }
}
