//! Per-key queues in which this node's transactions wait before they take read locks.
//!
//! Readers wait here while a key's leader has reserved the key for writers. If they retried during that time, they would
//! needlessly lock their other keys, and the writers of those keys would then get them reserved too.
//!
//! Below level 6, locks are exclusive, so concurrent readers of a key would abort each other. There, read-only
//! transactions also take turns.
//!
//! Invariant: the queues only delay attempts. They hold the keys of open transactions, whose number is bounded, and the
//! keys reserved for writers, for up to one second.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{
    model::{
        command::Transaction,
        level::Level,
        ring,
        types::{Key, Time},
    },
    state::ShardState,
};

/// Maximum time for which a key stays reserved for writers, in microseconds. A shard leader makes such a reservation to
/// keep read-only transactions from locking the key.
const RESERVED_MICROS_MAX: u64 = 1_000_000;

/// Wait queues for the keys that read-only transactions are using or waiting for. All times are from the node's steady
/// clock.
#[derive(Default)]
pub(super) struct ReaderQueues {
    keys: BTreeMap<Key, KeyQueue>,
    /// Keys that may have become free, and whose waiters need to be checked.
    freed: Vec<Key>,
}

#[derive(Default)]
struct KeyQueue {
    is_taken: bool,
    reserved_until: Option<Time>,
    /// The numbers of the transactions that are waiting for the key, oldest first.
    waiting: VecDeque<u64>,
}

impl KeyQueue {
    fn is_free(&self) -> bool {
        !self.is_taken && self.reserved_until.is_none()
    }
}

impl ReaderQueues {
    /// Returns the keys for which `transaction` must queue behind other read-only transactions on this node. For a
    /// read-only transaction, these are the keys that it has to lock. A transaction with writes never queues.
    ///
    /// Below feature level 3, the result is always empty. At those levels, leaders don't make readers yield to writers,
    /// so a queue of readers could keep a key locked indefinitely. It is also empty once readers share their locks.
    pub(super) fn keys_to_queue_on(transaction: &Transaction, primary: Option<&ShardState>) -> BTreeSet<Key> {
        let levels = Level::READ_ONLY_PREPARES..Level::SHARED_LOCKS;
        let takes_turns = |state: &&ShardState| transaction.is_read_only() && levels.contains(&state.level());
        let Some(arc) = primary.filter(takes_turns).and_then(ShardState::arc) else { return BTreeSet::new() };
        transaction.keys().filter(|key| !arc.contains(ring::position(key.as_bytes()))).cloned().collect()
    }

    /// Returns whether all keys of `transaction` that satisfy `waits_for` are free. If not, queues the transaction's
    /// `number` on one of the busy keys.
    pub(super) fn admit(&mut self, number: u64, transaction: &Transaction, waits_for: impl Fn(&Key) -> bool) -> bool {
        let is_busy = |key: &&Key| self.keys.get(key).is_some_and(|turns| !turns.is_free()) && waits_for(key);
        let busy = transaction.keys().find(is_busy);
        busy.and_then(|key| self.keys.get_mut(key)).map(|turns| turns.waiting.push_back(number)).is_none()
    }

    /// Marks `keys` as in use by a read-only transaction that is starting a commit attempt. All of the keys must be
    /// free.
    pub(super) fn take(&mut self, keys: &BTreeSet<Key>) {
        for key in keys {
            let turns = self.keys.entry(key.clone()).or_default();
            debug_assert!(turns.is_free(), "a reader takes only keys that are free");
            turns.is_taken = true;
        }
    }

    /// Releases the keys that a read-only transaction used for its commit attempt, so that the transactions queued
    /// behind it can proceed.
    pub(super) fn release(&mut self, keys: BTreeSet<Key>) {
        for key in keys {
            let turns = self.keys.entry(key.clone()).or_default();
            debug_assert!(turns.is_taken, "a reader keeps its keys until its attempt ends");
            turns.is_taken = false;
            self.freed.push(key);
        }
    }

    /// Keeps readers from locking `key` for `micros` microseconds, because the shard's leader reserved
    /// the key for writers.
    pub(super) fn reserve_for_writers(&mut self, key: &Key, micros: u64, steady: Time) {
        let until = steady.plus_micros(micros.min(RESERVED_MICROS_MAX));
        self.keys.entry(key.clone()).or_default().reserved_until = Some(until);
    }

    /// Unblocks the keys whose reservation for writers has expired. Also removes from the queues any transaction that
    /// is no longer waiting, according to `waits`.
    pub(super) fn tick(&mut self, steady: Time, waits: impl Fn(u64) -> bool) {
        for (key, turns) in &mut self.keys {
            turns.waiting.retain(|transaction| waits(*transaction));
            if turns.reserved_until.take_if(|until| *until <= steady).is_some() {
                self.freed.push(key.clone());
            }
        }
    }

    /// Dequeues the next read-only transaction whose awaited key has become free, and returns its number.
    pub(super) fn next(&mut self) -> Option<u64> {
        // A key stays in `freed` while it is free and has waiters. The returned waiter may no longer exist, or may have
        // to wait for another key, in which case the next waiter gets its turn.
        while let Some(key) = self.freed.last() {
            if let Some(turns) = self.keys.get_mut(key).filter(|turns| turns.is_free()) {
                if let Some(transaction) = turns.waiting.pop_front() {
                    return Some(transaction);
                }
                self.keys.remove(key);
            }
            self.freed.pop();
        }
        None
    }
}
