//! The order in which this node's read-only transactions get the keys that they must lock.
//!
//! Locks are exclusive, so readers of one key would abort each other: they take turns here. When a key's leader says
//! that writers have it for a while, its readers wait here too. If they tried meanwhile, they would lock their other
//! keys for nothing, and the writers of those would close them in turn.
//!
//! Invariant: this only delays attempts. It holds the keys of open transactions, which are bounded, and those that
//! writers have, for up to a second.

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

/// Longest wait that a key's leader can demand.
const CLOSED_MICROS_MAX: u64 = 1_000_000;

/// The keys that readers have or wait for. Its times are those of the node's steady clock.
#[derive(Default)]
pub(super) struct ReaderQueues {
    keys: BTreeMap<Key, KeyQueue>,
    /// Keys that may have become free.
    freed: Vec<Key>,
}

#[derive(Default)]
struct KeyQueue {
    is_taken: bool,
    closed_until: Option<Time>,
    /// Numbers of transactions, the oldest first.
    waiting: VecDeque<u64>,
}

impl KeyQueue {
    fn is_free(&self) -> bool {
        !self.is_taken && self.closed_until.is_none()
    }
}

impl ReaderQueues {
    /// The keys for which a transaction needs its turn: those that it must lock, if it only reads. Below level 3 no
    /// leader would tell it to give way, and readers that take turns would hold a key all the time.
    pub(super) fn turns_of(transaction: &Transaction, primary: Option<&ShardState>) -> BTreeSet<Key> {
        let takes_turns =
            |state: &&ShardState| transaction.is_read_only() && state.level() >= Level::READ_ONLY_PREPARES;
        let Some(arc) = primary.filter(takes_turns).and_then(ShardState::arc) else { return BTreeSet::new() };
        transaction.keys().filter(|key| !arc.contains(ring::position(key.as_bytes()))).cloned().collect()
    }

    /// Whether all keys of a transaction are free. If not, it waits for one of them.
    pub(super) fn admit(&mut self, transaction: u64, keys: &BTreeSet<Key>) -> bool {
        let busy = keys.iter().find(|key| self.keys.get(key).is_some_and(|turns| !turns.is_free()));
        busy.and_then(|key| self.keys.get_mut(key)).map(|turns| turns.waiting.push_back(transaction)).is_none()
    }

    /// An attempt begins.
    pub(super) fn take(&mut self, keys: &BTreeSet<Key>) {
        for key in keys {
            let turns = self.keys.entry(key.clone()).or_default();
            debug_assert!(turns.is_free(), "a reader takes only keys that are free");
            turns.is_taken = true;
        }
    }

    /// An attempt has ended.
    pub(super) fn release(&mut self, keys: BTreeSet<Key>) {
        for key in keys {
            let turns = self.keys.entry(key.clone()).or_default();
            debug_assert!(turns.is_taken, "a reader keeps its keys until its attempt ends");
            turns.is_taken = false;
            self.freed.push(key);
        }
    }

    /// Writers have a key of an attempt for so many microseconds.
    pub(super) fn close(&mut self, key: &Key, micros: u64, steady: Time) {
        if let Some(turns) = self.keys.get_mut(key) {
            turns.closed_until = Some(steady.plus_micros(micros.min(CLOSED_MICROS_MAX)));
        }
    }

    /// Opens the keys whose time has come, and forgets the transactions that wait no longer.
    pub(super) fn tick(&mut self, steady: Time, waits: impl Fn(u64) -> bool) {
        for (key, turns) in &mut self.keys {
            turns.waiting.retain(|transaction| waits(*transaction));
            if turns.closed_until.take_if(|until| *until <= steady).is_some() {
                self.freed.push(key.clone());
            }
        }
    }

    /// The next transaction that has waited for a key which is free now.
    pub(super) fn next(&mut self) -> Option<u64> {
        // A key stays on the list while it is free and has waiters. The waiter that is returned may be gone, or may
        // have to wait for another key, and then the next one gets its turn.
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
