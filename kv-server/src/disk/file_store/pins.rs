//! The trees that snapshots have pinned, and the account of the files that only they keep.
//!
//! A file is *replaced* once it has left its replica's tree. From then on the core counts its index against the memory
//! of memtables, so the key index no longer counts it.
//!
//! Invariant: pins raise the number of open files only if they keep more than the whole cache of open files could. The
//! cache gives up a descriptor for each replaced file.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::{Arc, Mutex, atomic::Ordering},
};

use kv_core::{
    disk::{Replaced, StoreError},
    file_tree::FileTree,
    types::ReplicaId,
};

use super::TreeFile;
use crate::support::locks::lock;

/// The pinned trees of a node. Only [`Self::remove`] drops one, since closing a removed file may take long.
#[derive(Default)]
pub(super) struct Pins(Mutex<BTreeMap<ReplicaId, Arc<FileTree<TreeFile>>>>);

impl Pins {
    pub(super) fn add(&self, pin: ReplicaId, tree: Arc<FileTree<TreeFile>>) -> Result<(), StoreError> {
        let mut pins = lock(&self.0);
        let Entry::Vacant(entry) = pins.entry(pin) else { return Err(StoreError(format!("pin {pin} exists"))) };
        entry.insert(tree);
        Ok(())
    }

    pub(super) fn get(&self, pin: ReplicaId) -> Option<Arc<FileTree<TreeFile>>> {
        lock(&self.0).get(&pin).cloned()
    }

    /// For the checkpoint thread.
    pub(super) fn remove(&self, pin: ReplicaId) {
        let _dropped_without_the_lock = lock(&self.0).remove(&pin);
    }

    /// The replaced files of these pins. It takes no reference to a tree, which could become the last.
    pub(super) fn replaced(&self, pins: &[ReplicaId]) -> Replaced {
        let trees = lock(&self.0);
        let files = pins.iter().filter_map(|pin| trees.get(pin)).flat_map(|tree| tree.files());

        let mut seen = BTreeSet::new();
        let mut replaced = Replaced::default();
        for file in files.filter(|file| file.is_replaced.load(Ordering::Relaxed) && seen.insert(file.number)) {
            replaced.memory_bytes += file.usage.memory_bytes;
            replaced.file_bytes += file.usage.file_bytes;
            replaced.files += 1;
        }
        replaced
    }
}
