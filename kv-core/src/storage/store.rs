//! The key index as the algorithm needs it: ordered trees of records.

use bytes::Bytes;

use super::{
    lookup::NotRead,
    span::{Scanned, Span, StoreError},
};
use crate::model::types::ReplicaId;

/// A change of a record: its key, and the new value or, to remove the record, `None`.
pub type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// Number of records that are read at once if their sizes are not known. Values may have 1 MiB each.
const LOOKUP_RECORDS_MAX: usize = 16;

/// Files that merges have replaced, and that only pinned trees still keep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replaced {
    /// The memory of their indexes.
    pub memory_bytes: u64,
    /// Their size on the disk.
    pub file_bytes: u64,
    /// Their number. Each takes a file descriptor.
    pub files: u64,
}

/// The key index: one ordered tree for each replica. It is a cache that can be rebuilt from files and log; nothing
/// durable depends on it.
///
/// A node and its checkpoint thread each have a handle of the same trees. Writes are not atomic, and need no sync. A tree exists only after
/// [`StateStore::reset`]. If a tree was lost, for example because a fresh directory replaced a damaged one, calls on it
/// return an error, never an empty result.
///
/// The core calls it as a trait object. A generic node would be compiled again for each store, in each crate that opens
/// one.
pub trait StateStore {
    /// Checks that there is an index, and tries to open one if not. That may be impossible for a while, if the disk is
    /// full or the process has too many open files; callers that need a tree try again later. Only for the checkpoint
    /// thread.
    ///
    /// # Errors
    /// If there is none now.
    fn ready(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// The trees that exist; none if the index can't be opened now, or keeps nothing over a restart. Only for the
    /// checkpoint thread.
    fn trees(&self) -> Vec<ReplicaId> {
        Vec::new()
    }

    /// The value of a key.
    ///
    /// # Errors
    /// If the tree does not exist or can't be read.
    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// As [`StateStore::get`], without waiting for the disk.
    ///
    /// # Errors
    /// Also if it would have to wait.
    fn try_get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        Ok(self.get(tree, key)?)
    }

    /// The same for a client's get. The store may cache the record for later lookups.
    ///
    /// # Errors
    /// As [`StateStore::try_get`].
    fn try_get_caching(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        self.try_get(tree, key)
    }

    /// As [`StateStore::scan_in_turn`], without waiting for the disk.
    ///
    /// # Errors
    /// Also if it would have to wait.
    fn try_scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, NotRead> {
        Ok(self.scan_in_turn(tree, span)?)
    }

    /// The values of some keys, in the order of the keys. If the keys ascend, this costs less than a call for each. Not
    /// while the tree is being written.
    ///
    /// # Errors
    /// If the tree does not exist or can't be read.
    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        keys.iter().map(|key| self.get(tree, key)).collect()
    }

    /// The same for the first of these keys: at least one, and no more than fit into memory if their values are large.
    ///
    /// # Errors
    /// If the tree does not exist or can't be read.
    fn get_first(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.get_many(tree, &keys[..keys.len().min(LOOKUP_RECORDS_MAX)])
    }

    /// Up to `count_max` records with keys at or after `from`, ascending. Not while the tree is being written.
    ///
    /// # Errors
    /// If the tree does not exist or can't be read.
    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError>;

    /// The first records of a span, in its direction. Another thread may write the tree meanwhile: every record that it
    /// leaves alone comes exactly once. There are fewer than the span allows only if no more are left.
    ///
    /// # Errors
    /// If the tree does not exist or can't be read.
    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError>;

    /// The same for a turn, whose work is bounded. A tree that must pass deleted or hidden records may end early.
    ///
    /// # Errors
    /// If the tree does not exist or can't be read.
    fn scan_in_turn(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, StoreError> {
        Ok(Scanned::of(self.scan(tree, span)?, span))
    }

    /// Inserts (`Some`) and removes (`None`) records in this order. Not atomic. A node never writes the trees that it
    /// reads: they get whole files.
    ///
    /// # Errors
    /// If the tree does not exist or can't be written.
    fn write(&self, _tree: ReplicaId, _changes: &[Change<'_>]) -> Result<(), StoreError> {
        Err(StoreError("a tree of files takes no single records".to_owned()))
    }

    /// Registers the present records of a tree under the new id `pin`, until that is [removed](Self::remove). Later
    /// checkpoints and merges don't change the pin. Its reads may fail once `tree` is reset or removed.
    ///
    /// A turn calls it, so it must not wait for the disk.
    ///
    /// # Errors
    /// If the tree does not exist, or the store has no pins.
    fn pin(&self, _tree: ReplicaId, _pin: ReplicaId) -> Result<(), StoreError> {
        Err(StoreError("this store has no pins".to_owned()))
    }

    /// The replaced files of these pins, each counted once. A turn calls it at each tick while there are pins.
    fn replaced(&self, _pins: &[ReplicaId]) -> Replaced {
        Replaced::default()
    }

    /// The most replaced files that all pins together may keep open.
    fn replaced_files_max(&self) -> u64 {
        u64::MAX
    }

    /// Makes an empty tree, in place of an existing one.
    ///
    /// # Errors
    /// If it can't.
    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError>;

    /// Removes a tree. Does nothing if it does not exist.
    ///
    /// # Errors
    /// If it can't.
    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError>;
}
