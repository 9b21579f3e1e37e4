//! Per-key queues in which this node's transactions wait before they take read locks.
//!
//! Readers wait here while a key's leader has reserved the key for writers. If they retried during that time, they would
//! needlessly lock their other keys, and the writers of those keys would then get them reserved too.
//!
//! Invariant: the queues only delay attempts. A key has a queue only while it is reserved for writers, which lasts for up
//! to one second after a leader last reported the reservation.

use std::collections::BTreeMap;

use crate::model::{
    command::Transaction,
    types::{Key, Time},
};

/// Maximum time for which a key stays reserved for writers, in microseconds. A shard leader makes such a reservation to
/// keep read-only transactions from locking the key.
const RESERVED_MICROS_MAX: u64 = 1_000_000;

/// Wait queues for the keys that are reserved for writers. All times are from the node's steady clock.
#[derive(Default)]
pub(super) struct ReaderQueues {
    keys: BTreeMap<Key, KeyQueue>,
}

#[derive(Default)]
struct KeyQueue {
    reserved_until: Time,
    /// The numbers of the transactions that are waiting for the key, oldest first.
    waiting: Vec<u64>,
}

impl ReaderQueues {
    /// Returns whether all keys of `transaction` that satisfy `waits_for` are free. If not, queues the transaction's
    /// `number` on one of the reserved keys.
    pub(super) fn admit(&mut self, number: u64, transaction: &Transaction, waits_for: impl Fn(&Key) -> bool) -> bool {
        let reserved = transaction.keys().find(|key| self.keys.contains_key(key) && waits_for(key));
        reserved.and_then(|key| self.keys.get_mut(key)).map(|queue| queue.waiting.push(number)).is_none()
    }

    /// Keeps readers from locking `key` for `micros` microseconds, because the shard's leader reserved
    /// the key for writers.
    pub(super) fn reserve_for_writers(&mut self, key: &Key, micros: u64, steady: Time) {
        self.keys.entry(key.clone()).or_default().reserved_until = steady.plus_micros(micros.min(RESERVED_MICROS_MAX));
    }

    /// Ends the reservations that have expired, and returns the numbers of the transactions that waited for them. Also
    /// removes from the queues any transaction that is no longer waiting, according to `waits`.
    pub(super) fn tick(&mut self, steady: Time, waits: impl Fn(u64) -> bool) -> Vec<u64> {
        self.keys.values_mut().for_each(|queue| queue.waiting.retain(|transaction| waits(*transaction)));
        let expired = self.keys.extract_if(.., |_, queue| queue.reserved_until <= steady);
        expired.flat_map(|(_, queue)| queue.waiting).collect()
    }
}
