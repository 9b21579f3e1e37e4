//! What a coordinator knows about contention: which keys are hot, and which of its own transactions write them.
//!
//! Invariant: both are only hints that delay attempts or order their steps. Coordinators need not agree on them.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64;

use crate::model::{
    command::two_phase::TransactionId,
    types::{Key, Time},
};

/// How long a key stays hot after a conflict, in microseconds. It covers the backoff of a client's retry.
const HOT_MICROS: u64 = 1_000_000;
/// Maximum number of hot keys. Beyond it, a new key replaces an arbitrary one.
const HOT_KEYS_MAX: usize = 16_384;

/// The keys on which this node's transactions recently conflicted. Maps each key's hash to the time, on the node's
/// steady clock, until which it is hot, and to the number of the last transaction that incremented it.
#[derive(Default)]
pub(super) struct HotKeys(BTreeMap<u64, (Time, Option<u64>)>);

impl HotKeys {
    pub(super) fn contains(&self, key: &Key) -> bool {
        !self.0.is_empty() && self.0.contains_key(&xxh3_64(key.as_bytes()))
    }

    pub(super) fn mark(&mut self, key: &Key, steady: Time) {
        if self.0.len() >= HOT_KEYS_MAX {
            self.0.pop_first();
        }
        self.0.insert(xxh3_64(key.as_bytes()), (steady.plus_micros(HOT_MICROS), None));
    }

    /// Records that the transaction `number` increments `key`. A hot counter stays hot while its increments overlap, since
    /// the members of its group don't conflict. `is_open` returns whether a transaction is still running.
    pub(super) fn record_increment(&mut self, key: &Key, number: u64, is_open: impl Fn(u64) -> bool, steady: Time) {
        if let Some((until, last)) = self.0.get_mut(&xxh3_64(key.as_bytes()))
            && last.replace(number).is_some_and(|last| last != number && is_open(last))
        {
            *until = steady.plus_micros(HOT_MICROS);
        }
    }

    pub(super) fn tick(&mut self, steady: Time) {
        self.0.retain(|_, (until, _)| steady < *until);
    }
}

/// Per-key queues in which this node's writers of a hot key wait for each other, before they take any lock.
///
/// Only one of them could hold the key's lock anyway. If the others waited at the key's leader, they would hold their
/// lower keys meanwhile. A transaction is in at most one queue, so the number of open transactions bounds the queues.
#[derive(Default)]
pub(super) struct WriterQueues {
    /// For each key with a running writer, the numbers of the waiting transactions. The lowest number is the oldest
    /// transaction, so a retry returns to its place.
    waiting: BTreeMap<Key, BTreeSet<u64>>,
    /// The key of each running or waiting transaction, and its id if it is in a client's session.
    members: BTreeMap<u64, (Key, Option<TransactionId>)>,
    by_id: BTreeMap<TransactionId, u64>,
    /// The transactions that have reached the front of their queues, and have yet to start.
    ready: Vec<(u64, Key)>,
}

impl WriterQueues {
    pub(super) fn contains(&self, number: u64) -> bool {
        self.members.contains_key(&number)
    }

    /// Returns the number of the queued transaction that has the given id.
    pub(super) fn find(&self, id: &TransactionId) -> Option<u64> {
        self.by_id.get(id).copied()
    }

    /// Adds a transaction to the queue of `key`, and returns whether it has to wait.
    pub(super) fn join(&mut self, number: u64, key: &Key, id: Option<TransactionId>) -> bool {
        self.members.insert(number, (key.clone(), id));
        self.by_id.extend(id.map(|id| (id, number)));
        let must_wait = self.waiting.contains_key(key);
        self.waiting.entry(key.clone()).or_default().extend(must_wait.then_some(number));
        must_wait
    }

    /// Removes a transaction from its queue, if it is in one. If it was at the front, the next one becomes ready.
    pub(super) fn leave(&mut self, number: u64) {
        let Some((key, id)) = self.members.remove(&number) else { return };
        id.and_then(|id| self.by_id.remove(&id));
        let waiting = self.waiting.get_mut(&key).expect("a member's key has a queue");
        if !waiting.remove(&number) {
            match waiting.pop_first() {
                Some(next) => self.ready.push((next, key)),
                None => drop(self.waiting.remove(&key)),
            }
        }
    }

    /// Returns a transaction that has reached the front of its queue, and the queue's key.
    pub(super) fn pop_ready(&mut self) -> Option<(u64, Key)> {
        self.ready.pop()
    }
}
