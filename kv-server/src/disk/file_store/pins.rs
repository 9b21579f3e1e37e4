//! Tracks the file trees pinned by snapshots, and accounts for the files that only those pins keep alive.
//!
//! A file is *replaced* once it is no longer in its replica's tree. From then on, the core charges its index to the
//! memtable memory limit, so the key index stops counting it.
//!
//! Invariant: pins increase the number of open files only if they hold more files than the entire open file cache
//! could. The cache gives up one descriptor for each replaced file.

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

/// The sets of checkpoint files that a node keeps readable (pins) for its snapshots. A set is only ever dropped in
/// [`Self::remove`], since closing a deleted file can be slow.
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

    /// Releases the checkpoint files that were pinned for a snapshot. Call this on the checkpoint thread, since closing
    /// deleted files can be slow.
    pub(super) fn remove(&self, pin: ReplicaId) {
        let _dropped_without_the_lock = lock(&self.0).remove(&pin);
    }

    /// Returns the number and size of the obsolete checkpoint files that the given snapshot pins keep open.
    ///
    /// The files are inspected under the lock, without cloning their `Arc`. A clone could end up as the last reference,
    /// and dropping it would then close the files on this thread.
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
