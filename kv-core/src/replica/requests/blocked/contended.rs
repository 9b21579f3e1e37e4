//! Prevents readers from starving writers, by temporarily reserving contended keys for the writers.
//!
//! A cross-shard transaction locks even the keys that it only reads, so a user with read-only permission could stop
//! writers from committing. Once readers have blocked a key's writers for [`WRITER_WAIT_MICROS_MAX`], the leader denies
//! readers that key for [`RESERVED_MICROS`]. The key then becomes available again, so busy writers can't starve readers
//! either.
//!
//! Invariant: this only rejects two-phase commit steps before they are proposed. Safety does not depend on it, and a
//! new leader starts with no reservations.

use std::collections::BTreeMap;

use crate::model::types::{Key, Time};

/// How long readers may block a key's writers before the key is reserved for the writers, in microseconds. This grace
/// period keeps a single conflict from locking readers out.
const WRITER_WAIT_MICROS_MAX: u64 = 50_000;
/// Conflicts on a key within this many microseconds count as one period of contention. The window must be longer than
/// the gap between one writer's conflicts on the key. A writer backs off for up to 250 ms after each conflict, and its
/// next attempt may conflict in a different shard instead.
const CONFLICT_WINDOW_MICROS: u64 = 500_000;
/// How long a contended key stays reserved for writers, in microseconds. With its backoffs, a transaction that writes
/// to two shards needs nearly half of this time to lock both keys. This value must not exceed the transaction
/// coordinator's `RESERVED_MICROS_MAX`, or readers would retry too early.
const RESERVED_MICROS: u64 = 1_000_000;
/// Maximum number of contended keys tracked per shard. Additional keys are ignored until existing entries expire.
const KEYS_MAX: usize = 1_024;

/// The keys of one shard on which readers have recently blocked writers. Timestamps come from the node's steady clock,
/// which advances by at most one second between event loop turns.
#[derive(Debug, Default)]
pub(super) struct ContendedKeys(BTreeMap<Key, Contention>);

#[derive(Clone, Copy, Debug)]
struct Contention {
    is_reserved: bool,
    since: Time,
    until: Time,
}

impl ContendedKeys {
    /// Records that a reader blocked a writer of `key`. Reserves the key for writers once readers have been blocking it
    /// for `WRITER_WAIT_MICROS_MAX`.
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
                // Expired entries are only removed here, to make space for a new one.
                self.0.retain(|_, contention| contention.until > steady);
                let contention =
                    Contention { is_reserved: false, since: steady, until: steady.plus_micros(CONFLICT_WINDOW_MICROS) };
                // Copy the key, so that it doesn't keep the whole log entry's buffer alive.
                let copy = Key::new(key.as_bytes().to_vec()).ok().filter(|_| self.0.len() < KEYS_MAX);
                self.0.extend(copy.map(|key| (key, contention)));
            }
        }
    }

    /// Returns how many more microseconds `key` is reserved for writers, or `None` if it is not reserved.
    pub(super) fn reserved_micros(&self, key: &Key, steady: Time) -> Option<u64> {
        let contention = self.0.get(key).filter(|contention| contention.is_reserved && contention.until > steady);
        contention.map(|contention| contention.until.micros_since(steady))
    }
}
