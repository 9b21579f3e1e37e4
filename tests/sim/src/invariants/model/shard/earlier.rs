//! Reconstructs a shard's earlier states in the reference model, which snapshots and backups must match.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    command::two_phase::LockId,
    ring,
    shard_map::Arc,
    state::{record::codec::StoredEntry, transactions::locks::KeyLock},
    types::{Key, LogIndex, LogTime, Position},
};

use super::Shard;

/// An undo log record, which holds a part of the shard's state as it was before a change.
#[derive(Clone, Debug)]
pub(super) enum Undo {
    Entry(Key, Option<StoredEntry>),
    Lock(LockId, Option<Box<KeyLock>>),
    Listed(Position, LockId, bool),
    Time(LogTime),
    Arc(Arc),
}

/// The records within a shard's arc of the hash ring, as of a given log index.
#[derive(Clone, Debug)]
pub struct EarlierState {
    /// The arc of the hash ring that the shard owned.
    pub arc: Arc,
    /// The shard's time, which is the latest time recorded in its log up to this index.
    pub time: LogTime,
    /// The stored entry of each key.
    pub entries: BTreeMap<Key, StoredEntry>,
    /// The transaction locks that were held.
    pub locks: BTreeMap<LockId, KeyLock>,
    /// The shard's commit list, which records the locks in other shards whose transactions this shard has committed.
    /// Each lock is paired with the hash ring position of its transaction's primary key.
    pub list: BTreeSet<(Position, LockId)>,
}

impl Shard {
    pub(super) fn push_undo(&mut self, undo: Undo) {
        self.undo_log.push((self.header.index, undo));
    }

    /// Reconstructs the shard's state after the log entry at `index`, which must be committed.
    pub(in crate::invariants::model) fn state_at(&self, index: LogIndex) -> EarlierState {
        let mut state = EarlierState {
            arc: self.header.arc.expect("only the meta shard has none"),
            time: self.header.time,
            entries: self.entries.clone(),
            locks: self.locks.clone(),
            list: self.commit_list.clone(),
        };

        for (_, undo) in self.undo_log.iter().rev().take_while(|(at, _)| *at > index) {
            match undo.clone() {
                Undo::Entry(key, Some(stored)) => drop(state.entries.insert(key, stored)),
                Undo::Entry(key, None) => drop(state.entries.remove(&key)),
                Undo::Lock(id, Some(lock)) => drop(state.locks.insert(id, *lock)),
                Undo::Lock(id, None) => drop(state.locks.remove(&id)),
                Undo::Listed(primary, lock, true) => drop(state.list.insert((primary, lock))),
                Undo::Listed(primary, lock, false) => drop(state.list.remove(&(primary, lock))),
                Undo::Time(time) => state.time = time,
                Undo::Arc(arc) => state.arc = arc,
            }
        }

        // After a split, the parent keeps its child's records for a while, so filter them out.
        let arc = state.arc;
        state.entries.retain(|key, _| arc.contains(ring::position(key.as_bytes())));
        state.locks.retain(|_, lock| arc.contains(lock.id().position));
        state.list.retain(|(primary, _)| arc.contains(*primary));
        state
    }
}
