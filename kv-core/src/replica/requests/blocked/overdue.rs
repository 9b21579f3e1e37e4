//! Keys whose expiry has met a lock. They go to no new transaction, or a stream of transactions could keep them for ever.
//!
//! A lock on any key of a partition defers its timers, so these reserve the whole partition, under the key of its head.
//! A reservation ends when the keys are gone that were due at its beginning. So transactions get their turn even in a
//! partition where something is always due.

use std::collections::BTreeMap;

use crate::{
    model::{
        level::Level,
        topic::{Partition, TOPICS},
        types::{Key, LogTime},
    },
    state::DueKeys,
    topics::ExpiredKey,
};

/// The reserved keys, each with the beginning of its reservation. All are from the last search, which bounds them.
#[derive(Debug, Default)]
pub(crate) struct OverdueKeys(BTreeMap<Key, LogTime>);

impl OverdueKeys {
    /// Takes the result of a search.
    pub(crate) fn update(&mut self, due: &DueKeys, now: LogTime) {
        if self.0.is_empty() && due.locked.is_empty() {
            return;
        }
        let before = std::mem::take(&mut self.0);

        // A reservation outlasts the lock, since one expiry may not take all keys that have waited.
        for (deadline, key) in &due.rows {
            let key = reserved_for(key);
            if let Some(since) = before.get(&key)
                && deadline <= since
            {
                self.0.insert(key, *since);
            }
        }
        self.0.extend(due.locked.iter().map(|(_, key)| (reserved_for(key), now)));
    }

    /// Whether a lock on this key would hold up an overdue key.
    pub(super) fn reserves(&self, key: &Key) -> bool {
        !self.0.is_empty()
            && (self.0.contains_key(key) || partition_head(key).is_some_and(|head| self.0.contains_key(&head)))
    }
}

fn reserved_for(key: &Key) -> Key {
    match ExpiredKey::classify(key, Level::NEWEST) {
        Some((partition, _)) => partition.head().clone(),
        None => key.clone(),
    }
}

/// The head of the partition whose prefix this key has. The key need not have a role there.
pub(super) fn partition_head(key: &Key) -> Option<Key> {
    let key = key.as_bytes();
    if !key.starts_with(TOPICS.as_bytes()) {
        return None;
    }
    let tag_end = key.iter().position(|byte| *byte == b'}')?;
    let partition = Partition::of_head([&key[..=tag_end], b"head"].concat().into())?;
    Some(partition.head().clone())
}
