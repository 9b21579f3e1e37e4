//! Keeps fetched sections until the event loop has used them. Under pressure the page cache may not keep them so long.

use std::{
    sync::{Condvar, Mutex},
    time::Duration,
};

use bytes::Bytes;
use lru::LruCache;

use crate::support::locks::lock;

/// Most bytes. The section that was used longest ago gives way. They are part of the base of the memory budget.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// Bytes that are added during one turn, after which no fetch begins until the next. A section must outlast two turns.
const TURN_BYTES_MAX: usize = BYTES_MAX / 3;
/// Bytes for which a section counts beside its own.
const ENTRY_BYTES: usize = 128;
/// A fetch begins after this time in any case, since the loop may have ended.
const TURN_WAIT: Duration = Duration::from_millis(200);

/// The number of a file, which no other ever has, and the offset in it.
type Place = (u64, u64);

pub(super) struct SectionCache {
    state: Mutex<State>,
    turned: Condvar,
}

struct State {
    sections: LruCache<Place, Bytes>,
    bytes: usize,
    turn_bytes: usize,
}

impl SectionCache {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(State { sections: LruCache::unbounded(), bytes: 0, turn_bytes: 0 }),
            turned: Condvar::new(),
        }
    }

    pub(super) fn get(&self, place: Place) -> Option<Bytes> {
        lock(&self.state).sections.get(&place).cloned()
    }

    pub(super) fn put(&self, place: Place, section: Bytes) {
        let (mut state, bytes) = (lock(&self.state), ENTRY_BYTES + section.len());
        if state.sections.put(place, section).is_none() {
            state.bytes += bytes;
            state.turn_bytes += bytes;
        }
        while state.bytes > BYTES_MAX
            && let Some((_, old)) = state.sections.pop_lru()
        {
            state.bytes -= ENTRY_BYTES + old.len();
        }
    }

    /// Waits until a further section would push out none that the loop has yet to use.
    pub(super) fn wait_for_room(&self) {
        drop(self.turned.wait_timeout_while(lock(&self.state), TURN_WAIT, |state| state.turn_bytes >= TURN_BYTES_MAX));
    }

    pub(super) fn begin_turn(&self) {
        if std::mem::take(&mut lock(&self.state).turn_bytes) >= TURN_BYTES_MAX {
            self.turned.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_sections_stay_within_the_bound() {
        let (cache, section) = (SectionCache::new(), Bytes::from(vec![0; BYTES_MAX / 4 - ENTRY_BYTES]));
        [0, 1, 2, 3, 4, 4, 5].into_iter().for_each(|file| cache.put((file, 0), section.clone()));
        assert_eq!(Vec::from_iter((0..6).filter(|file| cache.get((*file, 0)).is_some())), [2, 3, 4, 5]);
    }
}
