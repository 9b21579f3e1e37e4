//! The interface that the core uses to access the key index: one ordered tree of records per replica.

use bytes::Bytes;

use super::{
    lookup::NotRead,
    span::{Scanned, Span, StoreError},
};
use crate::model::types::ReplicaId;

/// A change to one record: its key, and either the new value or `None` to delete it.
pub type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// Number of records to look up per batch when their sizes are unknown. Each value can be up to 1 MiB.
const LOOKUP_RECORDS_MAX: usize = 16;

/// The resources held by obsolete checkpoint files, which compactions have replaced but read snapshots still keep open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replaced {
    /// Memory used by the obsolete files' indexes, in bytes.
    pub memory_bytes: u64,
    /// Total size of the obsolete files on disk, in bytes.
    pub file_bytes: u64,
    /// Number of obsolete files. Each uses a file descriptor.
    pub files: u64,
}

/// The key index, which holds one ordered tree of records per replica. It is a cache that can be rebuilt from the
/// checkpoint files and the WAL, so durability never depends on it.
///
/// A node's event loop and its checkpoint thread each have a handle to the same trees. Writes are not atomic and need
/// no fsync. A tree only exists after [`StateStore::reset`] has created it. If a tree was lost, for example because a
/// corrupt directory was replaced with a fresh one, calls on it return an error and never an empty result.
///
/// The core uses this trait as a trait object. A generic node type would be recompiled for each store, in every crate
/// that opens a node.
pub trait StateStore {
    /// Checks that the key index is open, and tries to open it if not. This can fail temporarily, for example if the
    /// disk is full or the process has too many open files, so callers that need a tree retry later. Only the
    /// checkpoint thread may call this.
    ///
    /// # Errors
    /// Fails if the index is currently unavailable.
    fn ready(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the ids of all existing trees. The list is empty if the index can't be opened at the moment, or if it
    /// keeps nothing across restarts. Only the checkpoint thread may call this.
    fn trees(&self) -> Vec<ReplicaId> {
        Vec::new()
    }

    /// Returns the value of `key` in a replica's tree, or `None` if the key is absent.
    ///
    /// # Errors
    /// Fails if the tree does not exist or can't be read.
    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Looks up a key like [`StateStore::get`], but without blocking on disk reads.
    ///
    /// # Errors
    /// Fails if the lookup would block, or if the tree does not exist or can't be read.
    fn try_get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        Ok(self.get(tree, key)?)
    }

    /// Looks up a key for a client's get, without blocking on disk reads. The store may cache the record for later
    /// lookups.
    ///
    /// # Errors
    /// Fails in the same cases as [`StateStore::try_get`].
    fn try_get_caching(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        self.try_get(tree, key)
    }

    /// Scans a span like [`StateStore::scan_in_turn`], but without blocking on disk reads.
    ///
    /// # Errors
    /// Fails if the scan would block, or if the tree does not exist or can't be read.
    fn try_scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, NotRead> {
        Ok(self.scan_in_turn(tree, span)?)
    }

    /// Looks up several keys, and returns their values in the same order. If the keys are sorted, this is cheaper than
    /// separate lookups. Must not be called while the tree is being written.
    ///
    /// # Errors
    /// Fails if the tree does not exist or can't be read.
    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        keys.iter().map(|key| self.get(tree, key)).collect()
    }

    /// Looks up a prefix of `keys`, and returns the values in the same order. It covers at least one key, but few
    /// enough that the values fit in memory even if they are large.
    ///
    /// # Errors
    /// Fails if the tree does not exist or can't be read.
    fn get_first(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.get_many(tree, &keys[..keys.len().min(LOOKUP_RECORDS_MAX)])
    }

    /// Returns up to `count_max` records with keys at or after `from`, in ascending order. Must not be called while the
    /// tree is being written.
    ///
    /// # Errors
    /// Fails if the tree does not exist or can't be read.
    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError>;

    /// Returns the first records of a span, in the span's direction. The result only falls short of the span's limits
    /// if there are no more records. Another thread may write to the tree concurrently, and every record that it
    /// doesn't modify is still returned exactly once.
    ///
    /// # Errors
    /// Fails if the tree does not exist or can't be read.
    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError>;

    /// Scans a span with a bounded amount of work, so that it can run on the event loop. The scan may stop early if it
    /// has to skip many deleted or shadowed records.
    ///
    /// # Errors
    /// Fails if the tree does not exist or can't be read.
    fn scan_in_turn(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, StoreError> {
        Ok(Scanned::of(self.scan(tree, span)?, span))
    }

    /// Inserts (`Some`) and deletes (`None`) records in the given order. The changes are not atomic. A running node
    /// never calls this on the trees that it serves reads from. It updates those by attaching whole checkpoint files
    /// instead.
    ///
    /// # Errors
    /// Fails if the tree does not exist or can't be written.
    fn write(&self, _tree: ReplicaId, _changes: &[Change<'_>]) -> Result<(), StoreError> {
        Err(StoreError("a tree of files takes no single records".to_owned()))
    }

    /// Pins the current contents of `tree` as a snapshot under the new id `pin`, until that id is
    /// [removed](Self::remove). Later checkpoints and compactions don't affect the pin. Reads from it may fail once
    /// `tree` is reset or removed.
    ///
    /// This is called on the event loop, so it must not block on the disk.
    ///
    /// # Errors
    /// Fails if the tree does not exist, or if the store does not support pins.
    fn pin(&self, _tree: ReplicaId, _pin: ReplicaId) -> Result<(), StoreError> {
        Err(StoreError("this store has no pins".to_owned()))
    }

    /// Returns the resources held by the obsolete checkpoint files that the given pinned snapshots keep open, counting
    /// each file once. The event loop calls this on every tick while any snapshot is pinned.
    fn replaced(&self, _pins: &[ReplicaId]) -> Replaced {
        Replaced::default()
    }

    /// Returns the maximum number of obsolete checkpoint files that all pinned snapshots together may keep open.
    fn replaced_files_max(&self) -> u64 {
        u64::MAX
    }

    /// Creates an empty tree for a replica, replacing any existing one.
    ///
    /// # Errors
    /// Fails if the tree can't be created.
    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError>;

    /// Removes a replica's tree. Does nothing if the tree does not exist.
    ///
    /// # Errors
    /// Fails if the tree can't be removed.
    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError>;
}
