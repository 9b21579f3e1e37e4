//! Keys whose expiry was blocked by a lock. New transactions may not lock them, because otherwise a stream of
//! transactions could keep them from ever expiring.
//!
//! A lock on any key of a topic partition delays the partition's timers, so an overdue timer reserves the whole
//! partition, represented by its head key. A reservation ends once the keys that were due when it started are gone.
//! Transactions therefore aren't starved, even in a partition where something is always due.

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

/// The keys that are reserved because their expiry is overdue, each with the start time of its reservation. All of them
/// come from the latest expiry search, which bounds their number.
#[derive(Debug, Default)]
pub(crate) struct OverdueKeys(BTreeMap<Key, LogTime>);

impl OverdueKeys {
    /// Updates the reservations from the result of a search for expired keys.
    pub(crate) fn update(&mut self, due: &DueKeys, now: LogTime) {
        if self.0.is_empty() && due.locked.is_empty() {
            return;
        }
        let before = std::mem::take(&mut self.0);

        // A reservation continues after the lock is released, because one expiry command may not cover all the keys
        // that were waiting.
        for (deadline, key) in &due.rows {
            let key = reservation_key(key);
            if let Some(since) = before.get(&key)
                && deadline <= since
            {
                self.0.insert(key, *since);
            }
        }
        self.0.extend(due.locked.iter().map(|(_, key)| (reservation_key(key), now)));
    }

    /// Returns whether locking `key` would further delay an overdue expiry.
    pub(super) fn reserves(&self, key: &Key) -> bool {
        !self.0.is_empty()
            && (self.0.contains_key(key) || partition_head(key).is_some_and(|head| self.0.contains_key(&head)))
    }
}

fn reservation_key(key: &Key) -> Key {
    match ExpiredKey::classify(key, Level::NEWEST) {
        Some((partition, _)) => partition.head().clone(),
        None => key.clone(),
    }
}

/// Returns the head key of the topic partition whose prefix `key` has, if any. `key` need not be one that the partition
/// actually uses.
pub(super) fn partition_head(key: &Key) -> Option<Key> {
    let key = key.as_bytes();
    if !key.starts_with(TOPICS.as_bytes()) {
        return None;
    }
    let tag_end = key.iter().position(|byte| *byte == b'}')?;
    let partition = Partition::of_head([&key[..=tag_end], b"head"].concat().into())?;
    Some(partition.head().clone())
}
