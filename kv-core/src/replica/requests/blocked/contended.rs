//! Keys on which readers hold up writers, and which writers get for themselves for a while.
//!
//! A transaction over shards locks the keys that it only reads. So a user who may only read could keep writers from
//! committing. Once readers have held up the writers of a key for [`WRITER_WAIT_MICROS_MAX`], the leader refuses them the key
//! for [`RESERVED_MICROS`]. Then it is open again, so readers get their turn however busy the writers are.
//!
//! Invariant: this only refuses steps before they are proposed. It decides no safety, and a new leader begins anew.

use std::collections::BTreeMap;

use crate::model::types::{Key, Time};

/// Writers get a key once they have been held up for so long. A single collision costs readers nothing.
const WRITER_WAIT_MICROS_MAX: u64 = 50_000;
/// Collisions that are further apart do not add up. A lone writer pauses for up to 250 ms, and its next attempt may
/// collide in another shard.
const CONFLICT_WINDOW_MICROS: u64 = 500_000;
/// Writers have a key for so long. One that writes in two shards spends nearly half of it in pauses until it has both
/// keys. It must not exceed `CLOSED_MICROS_MAX` of the coordinator, or readers would retry too early.
const RESERVED_MICROS: u64 = 1_000_000;
/// Most keys of one shard. Further ones are not noted until the ends of others make room.
const KEYS_MAX: usize = 1_024;

/// The contested keys of one shard. Its times are those of the node's steady clock.
#[derive(Debug, Default)]
pub(super) struct ContendedKeys(BTreeMap<Key, Contention>);

#[derive(Clone, Copy, Debug)]
struct Contention {
    is_reserved: bool,
    since: Time,
    until: Time,
}

impl ContendedKeys {
    /// A reader has held up a writer of this key.
    pub(super) fn record_blocked_writer(&mut self, key: &Key, steady: Time) {
        match self.0.get_mut(key).filter(|contention| contention.until > steady) {
            Some(contention)
                if !contention.is_reserved && steady.micros_since(contention.since) >= WRITER_WAIT_MICROS_MAX =>
            {
                contention.is_reserved = true;
                contention.until = steady.plus_micros(RESERVED_MICROS);
            }
            Some(_) => {}
            None => {
                // Ended contests are removed only here, where a new one needs room.
                self.0.retain(|_, contention| contention.until > steady);
                let contention =
                    Contention { is_reserved: false, since: steady, until: steady.plus_micros(CONFLICT_WINDOW_MICROS) };
                // The copy does not keep the whole entry of the log in memory.
                let copy = Key::new(key.as_bytes().to_vec()).ok().filter(|_| self.0.len() < KEYS_MAX);
                self.0.extend(copy.map(|key| (key, contention)));
            }
        }
    }

    /// The microseconds for which writers still have a key.
    pub(super) fn reserved_micros(&self, key: &Key, steady: Time) -> Option<u64> {
        let contention = self.0.get(key).filter(|contention| contention.is_reserved && contention.until > steady);
        contention.map(|contention| contention.until.micros_since(steady))
    }
}
