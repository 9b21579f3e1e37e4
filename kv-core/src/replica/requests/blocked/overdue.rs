//! Keys whose expiry was blocked by a lock. New transactions may not lock them, because otherwise a stream of
//! transactions could keep them from ever expiring.
//!
//! A lock on any key of a topic partition delays the partition's timers, so an overdue timer reserves the whole
//! partition, represented by its head key. A reservation ends once the keys that were due when it started are gone.
//! Transactions therefore aren't starved, even in a partition where something is always due.

use std::collections::BTreeMap;

use crate::{
    model::{
        command::{RangeRequirement, Transaction},
        level::Level,
        topic::{Partition, TOPICS},
        types::{Key, LogTime},
    },
    state::DueKeys,
    topics::ExpiredKey,
};

/// Expired keys that could not be deleted because a transaction had locked them. New transactions may not lock these
/// keys. Each key maps to the time at which this restriction began. The map's size is bounded, because all keys come
/// from the latest search for expired keys.
#[derive(Debug, Default)]
pub(crate) struct OverdueKeys(BTreeMap<Key, LogTime>);

impl OverdueKeys {
    /// Updates the set of expired keys that new transactions may not lock, given the result of the latest search for
    /// expired keys.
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

    /// Returns a key of `part` that is reserved, or the lower bound of one of its ranges that contains a reserved key.
    pub(super) fn reserved_key<'a>(&self, part: &'a Transaction) -> Option<&'a Key> {
        let has_reserved_key =
            |range: &&RangeRequirement| self.0.range(&range.from..).next().is_some_and(|(key, _)| range.contains(key));
        part.keys().find(|key| self.reserves(key)).or_else(|| Some(&part.ranges.iter().find(has_reserved_key)?.from))
    }

    /// Returns whether `key` is reserved, because locking it would further delay the deletion of a key that has already
    /// expired.
    fn reserves(&self, key: &Key) -> bool {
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

/// If `key` starts with a topic partition's prefix, returns the key of that partition's head (metadata) record. Only
/// the prefix is checked, so `key` need not be a key that the partition actually uses.
pub(super) fn partition_head(key: &Key) -> Option<Key> {
    let key = key.as_bytes();
    if !key.starts_with(TOPICS.as_bytes()) {
        return None;
    }
    let tag_end = key.iter().position(|byte| *byte == b'}')?;
    let partition = Partition::of_head([&key[..=tag_end], b"head"].concat().into())?;
    Some(partition.head().clone())
}
