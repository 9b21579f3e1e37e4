//! The order in which this node's read-only runs get the keys that they must lock.
//!
//! Locks are exclusive, so readers of one key would abort each other: they take turns here. When a key's leader says that writers
//! have it for a while, its readers wait here too. If they tried meanwhile, they would lock their other keys for nothing, and the
//! writers of those would close them in turn.
//!
//! Invariant: this only delays tries. It holds the keys of runs, which are bounded, and those that writers have, for up to a second.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::model::types::{Key, Time};

/// Longest wait on the word of a key's leader.
const CLOSED_MICROS_MAX: u64 = 1_000_000;

/// The keys that readers have or wait for. Its times are those of the node's steady clock.
#[derive(Default)]
pub(super) struct Readers {
    keys: BTreeMap<Key, Turns>,
    /// Keys that may have become free.
    freed: Vec<Key>,
}

#[derive(Default)]
struct Turns {
    is_taken: bool,
    closed_until: Option<Time>,
    /// Numbers of runs, the oldest first.
    waiting: VecDeque<u64>,
}

impl Turns {
    fn is_free(&self) -> bool {
        !self.is_taken && self.closed_until.is_none()
    }
}

impl Readers {
    /// Whether all keys of a run are free. If not, the run waits for one of them.
    pub(super) fn admit(&mut self, run: u64, keys: &BTreeSet<Key>) -> bool {
        let busy = keys.iter().find(|key| self.keys.get(key).is_some_and(|turns| !turns.is_free()));
        busy.and_then(|key| self.keys.get_mut(key)).map(|turns| turns.waiting.push_back(run)).is_none()
    }

    /// A try begins.
    pub(super) fn take(&mut self, keys: &BTreeSet<Key>) {
        keys.iter().for_each(|key| self.keys.entry(key.clone()).or_default().is_taken = true);
    }

    /// A try has ended.
    pub(super) fn give_back(&mut self, keys: BTreeSet<Key>) {
        for key in keys {
            self.keys.entry(key.clone()).or_default().is_taken = false;
            self.freed.push(key);
        }
    }

    /// Writers have a key of a try for so many microseconds.
    pub(super) fn close(&mut self, key: &Key, micros: u64, steady: Time) {
        if let Some(turns) = self.keys.get_mut(key) {
            turns.closed_until = Some(steady.plus_micros(micros.min(CLOSED_MICROS_MAX)));
        }
    }

    /// Opens the keys whose time has come, and forgets the runs that wait no longer.
    pub(super) fn tick(&mut self, steady: Time, waits: impl Fn(u64) -> bool) {
        for (key, turns) in &mut self.keys {
            turns.waiting.retain(|run| waits(*run));
            if turns.closed_until.take_if(|until| *until <= steady).is_some() {
                self.freed.push(key.clone());
            }
        }
    }

    /// The next run that has waited for a key which is free now.
    pub(super) fn next(&mut self) -> Option<u64> {
        while let Some(key) = self.freed.last() {
            if let Some(turns) = self.keys.get_mut(key).filter(|turns| turns.is_free()) {
                if let Some(run) = turns.waiting.pop_front() {
                    return Some(run);
                }
                self.keys.remove(key);
            }
            self.freed.pop();
        }
        None
    }
}
