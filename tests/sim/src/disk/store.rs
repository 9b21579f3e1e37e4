//! The key index of a simulated node: each replica's [tree of checkpoint files](super::file_trees), and the files'
//! persisted indexes.
//!
//! A tree can be lost, fail a read, or miss a key, as it would after a bit flip in a Bloom filter. Persisted indexes
//! survive a process restart. They can be lost, silently corrupted or truncated, and can lose their most recent writes.
//!
//! A pin, which preserves a tree's state for a snapshot, shares the tree's files. Files that a compaction kept open use
//! disk space until their last pin is released. If a file is deleted in any other way, reads through the pin fail.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    rc::Rc,
};

use bytes::Bytes;
use kv_core::{
    disk::{NotRead, Replaced, Scanned, Span, StateStore, StoreError},
    file_tree::{FileIndex, FileTree, FileTrees, IndexPlan, OpenFile, RowCache, SECTION_BYTES},
    state::record::SPACE_DELETIONS,
    types::{LogIndex, ReplicaId},
};

use super::{SimDisk, SimFileDisk, file_trees::SimOpenFile};

/// Parameters for building checkpoint file indexes, with a memory budget so large that it never limits an index.
pub const AMPLE_PLAN: IndexPlan = IndexPlan { bytes_per_mib: 1 << 20, section_bytes: SECTION_BYTES, seed: 1 };

/// The possible row cache sizes in bytes, from too small for any row to large enough for all rows. Each simulated
/// process picks one of these sizes based on its seed.
const ROW_CACHE_BYTES: [usize; 4] = [0, 500, 2_000, 1 << 16];

/// Maximum number of recent writes to persisted checkpoint file indexes that can be undone to simulate lost writes.
const JOURNAL_WRITES_MAX: usize = 64;

/// A simulated node's key index, held in memory, with fault injection. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    inner: Rc<RefCell<Inner>>,
}

/// Identifies a checkpoint file by its replica and its hash.
type FileId = (ReplicaId, u128);

#[derive(Debug, Default)]
struct Inner {
    /// The disk of the current simulated process, and its parameters for building checkpoint file indexes. `None`
    /// before the first process starts.
    process: Option<(SimDisk, IndexPlan)>,
    trees: BTreeMap<ReplicaId, FileTree<SimOpenFile>>,
    /// The checkpoint files that each snapshot retains, along with the replica that they belong to. The map is keyed by
    /// the id under which the files were pinned.
    pins: BTreeMap<ReplicaId, (FileTree<SimOpenFile>, ReplicaId)>,
    /// For each replica, a key that lookups fail to find until the replica's key index is rebuilt. This simulates a
    /// corrupt Bloom filter.
    hidden_keys: BTreeMap<ReplicaId, Bytes>,
    /// Whether compactions are told that every deleted key has an older record.
    keeps_all_tombstones: bool,
    stored: BTreeMap<FileId, Bytes>,
    /// An undo journal with the previous contents of recently written persisted indexes, oldest write first. `None` if
    /// journalling is disabled.
    journal: Option<VecDeque<(FileId, Option<Bytes>)>>,
    reads_until_failure: Option<u64>,
    scanned_bytes: usize,
    rows: Rc<RefCell<RowCache>>,
    opened_files: u64,
}

impl MemoryStore {
    /// Resets the key index when a simulated process starts, closing all checkpoint files that replicas and snapshots
    /// had open. The new process reads checkpoint files from `disk`, and builds their indexes according to `plan`.
    pub fn begin(&self, disk: &SimDisk, plan: IndexPlan) {
        self.drop_pins();
        let mut inner = self.inner.borrow_mut();
        inner.trees.clear();
        inner.process = Some((disk.clone(), plan));

        let row_bytes = ROW_CACHE_BYTES[plan.seed as usize % ROW_CACHE_BYTES.len()];
        inner.rows.replace(RowCache::new(row_bytes, plan.seed));
    }

    /// Releases and closes all checkpoint files that are retained (pinned) for snapshots, as happens when a process
    /// exits.
    pub fn drop_pins(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.pins.clear();
        inner.charge_disk();
    }

    /// Returns the ids of all pins. A pin is a set of checkpoint files that is retained for a snapshot.
    #[must_use]
    pub fn pins(&self) -> Vec<ReplicaId> {
        self.inner.borrow().pins.keys().copied().collect()
    }

    /// Simulates the loss of the key index, by discarding every replica's open checkpoint files and all persisted file
    /// indexes.
    pub fn lose(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.trees.clear();
        inner.stored.clear();
        inner.journal.iter_mut().for_each(VecDeque::clear);
    }

    /// Starts recording writes to the persisted indexes of checkpoint files, so that `undo_writes` can revert the most
    /// recent writes.
    pub fn keep_journal(&self) {
        self.inner.borrow_mut().journal.get_or_insert_default();
    }

    /// Simulates lost writes by undoing up to `writes` of the most recent writes and deletions of persisted checkpoint
    /// file indexes.
    pub fn undo_writes(&self, writes: usize) {
        let mut inner = self.inner.borrow_mut();
        for _ in 0..writes {
            let Some((file, before)) = inner.journal.as_mut().and_then(VecDeque::pop_back) else { return };
            inner.set(file, before);
        }
    }

    /// Truncates the persisted indexes of about half of the checkpoint files, as if they had not been synced before a
    /// crash.
    pub fn truncate_indexes(&self) {
        for (_, bytes) in self.inner.borrow_mut().stored.iter_mut().filter(|((_, hash), _)| hash % 2 == 1) {
            bytes.truncate(bytes.len() / 2);
        }
    }

    /// Returns a new, independent store that contains only a copy of this store's persisted checkpoint file indexes.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self { inner: Rc::new(RefCell::new(Inner { stored: self.inner.borrow().stored.clone(), ..Inner::default() })) }
    }

    /// Silently corrupts or removes the persisted index of a random checkpoint file. Returns the id of the file's
    /// replica, or `None` if there are no persisted indexes.
    pub fn corrupt_stored_index(&self, random: &mut fastrand::Rng) -> Option<ReplicaId> {
        let mut inner = self.inner.borrow_mut();
        let (&file, bytes) = random.choice(&inner.stored)?;
        let mut bytes = bytes.to_vec();
        if let Some(byte) = random.choice(&mut bytes) {
            *byte ^= 1 << random.u8(0..8);
        }
        inner.set(file, (random.u8(..4) > 0).then(|| bytes.into()));
        Some(file.0)
    }

    /// Makes lookups in a replica's key index fail to find one randomly chosen key, as a corrupt Bloom filter would.
    /// Returns the key, or `None` if the replica has no readable records.
    pub fn hide_random_key(&self, replica: ReplicaId, random: &mut fastrand::Rng) -> Option<Bytes> {
        let mut inner = self.inner.borrow_mut();
        let (key, _) = random.choice(inner.trees.get(&replica)?.range(b"", usize::MAX).ok()?)?;
        inner.hidden_keys.insert(replica, key.clone());
        Some(key)
    }

    /// Makes lookups in a replica's key index fail to find `key`, as a corrupt Bloom filter would.
    pub fn hide_key(&self, replica: ReplicaId, key: Bytes) {
        self.inner.borrow_mut().hidden_keys.insert(replica, key);
    }

    /// Makes compactions of deltas keep every tombstone, so that they write the same files as release 0.1.6.
    pub fn keep_all_tombstones(&self) {
        self.inner.borrow_mut().keeps_all_tombstones = true;
    }

    /// Lets the next `reads` reads succeed, and makes the following one fail.
    pub fn fail_read_after(&self, reads: u64) {
        self.inner.borrow_mut().reads_until_failure = Some(reads);
    }

    /// Checks whether a read failure is scheduled.
    #[must_use]
    pub fn is_about_to_fail(&self) -> bool {
        self.inner.borrow().reads_until_failure.is_some()
    }

    /// Returns the number of bytes that scans have read since the last call, and resets the counter.
    pub fn take_scanned_bytes(&self) -> usize {
        std::mem::take(&mut self.inner.borrow_mut().scanned_bytes)
    }

    /// Returns the log index of a replica's newest checkpoint file, and the deletion rows that its files hold. Triggers
    /// no injected faults. Returns `None` if the replica has no files, or if they are unreadable.
    #[must_use]
    pub fn deletion_rows(&self, replica: ReplicaId) -> Option<(LogIndex, Vec<(Bytes, Bytes)>)> {
        let inner = self.inner.borrow();
        let tree = inner.trees.get(&replica)?;
        let index = tree.files().last()?.path().rsplit_once('-')?.1.parse().ok()?;
        Some((LogIndex(index), tree.range(&[SPACE_DELETIONS], usize::MAX).ok()?))
    }

    /// Returns the hashes of the checkpoint files whose index is persisted.
    #[must_use]
    pub fn indexed_files(&self) -> Vec<u128> {
        self.inner.borrow().stored.keys().map(|(_, hash)| *hash).collect()
    }

    /// Adds a checkpoint file to a replica's tree of files like [`FileTrees::attach`], but opens the file on the given
    /// disk.
    ///
    /// # Errors
    /// Fails if the tree or the file is missing, or if the files would not form a chain in which each builds on the
    /// previous file.
    pub fn attach_from(&self, disk: &SimDisk, tree: ReplicaId, path: &str, index: FileIndex) -> Result<(), StoreError> {
        let mut inner = self.inner.borrow_mut();
        inner.opened_files += 1;
        let file = SimOpenFile::open(disk, path, index.memory_bytes(), Rc::clone(&inner.rows), inner.opened_files);
        let files = inner.trees.get_mut(&tree).ok_or_else(|| missing(tree))?;
        *files = files.with(file?, index)?;
        inner.charge_disk();
        Ok(())
    }

    /// Calls `read` with the checkpoint files of a replica or a snapshot, whose id is `tree`. Fails without calling
    /// `read` if a read failure is injected, or if one of the snapshot's files was deleted.
    fn read<T>(
        &self,
        tree: ReplicaId,
        read: impl FnOnce(&FileTree<SimOpenFile>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut inner = self.inner.borrow_mut();
        if let Some(left) = inner.reads_until_failure.take() {
            inner.reads_until_failure =
                Some(left.checked_sub(1).ok_or_else(|| StoreError("a read failed".to_owned()))?);
        }

        if let Some((files, _)) = inner.pins.get(&tree) {
            return match files.files().find(|file| !file.is_reachable()) {
                Some(file) => Err(StoreError(format!("{} was deleted under a pin", file.path()))),
                None => read(files),
            };
        }
        read(inner.trees.get(&tree).ok_or_else(|| missing(tree))?)
    }

    fn misses(&self, tree: ReplicaId, key: &[u8]) -> bool {
        self.inner.borrow().hidden_keys.get(&tree).is_some_and(|missed| missed == key)
    }

    /// Returns an error if a corrupt Bloom filter was injected into the key index of replica `tree`. This stands in for
    /// a real node's filter verification, which happens during background scrubs and during scans that run outside the
    /// event loop.
    fn check_filters(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.inner
            .borrow()
            .hidden_keys
            .get(&tree)
            .map_or(Ok(()), |_| Err(StoreError("a filter lacks a key".to_owned())))
    }
}

impl Inner {
    fn replaced<'a>(&self, pins: impl Iterator<Item = &'a ReplicaId>) -> Replaced {
        let mut replaced = Replaced::default();
        let mut counted = BTreeSet::new();
        for (files, tree) in pins.filter_map(|pin| self.pins.get(pin)) {
            for file in files.files().filter(|file| file.is_kept_open.get()) {
                let mut live = self.trees.get(tree).into_iter().flat_map(FileTree::files);
                if !live.any(|other| std::ptr::eq(other, file)) && counted.insert(std::ptr::from_ref(file)) {
                    replaced.memory_bytes += file.index_bytes;
                    replaced.file_bytes += file.bytes();
                    replaced.files += 1;
                }
            }
        }
        replaced
    }

    /// Updates the simulated disk's space usage to include the files that compaction replaced but that snapshots still
    /// keep open.
    fn charge_disk(&self) {
        if let Some((disk, _)) = &self.process {
            disk.inner.borrow_mut().unlinked_bytes = self.replaced(self.pins.keys()).file_bytes;
        }
    }

    fn set(&mut self, file: FileId, bytes: Option<Bytes>) -> Option<Bytes> {
        match bytes {
            Some(bytes) => self.stored.insert(file, bytes),
            None => self.stored.remove(&file),
        }
    }

    fn write(&mut self, file: FileId, bytes: Option<Bytes>) {
        let before = self.set(file, bytes);
        if let Some(journal) = &mut self.journal {
            journal.push_back((file, before));
            if journal.len() > JOURNAL_WRITES_MAX {
                journal.pop_front();
            }
        }
    }
}

impl FileTrees for MemoryStore {
    fn plan(&self, _file_bytes: u64) -> IndexPlan {
        self.inner.borrow().process.as_ref().expect("a process has begun").1
    }

    fn check_indexes(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.check_filters(tree)?;
        self.inner.borrow().trees.get(&tree).ok_or_else(|| missing(tree))?.check_indexes()
    }

    fn existed_at(&self, tree: ReplicaId, checkpoint: LogIndex, keys: &[&[u8]]) -> Result<Vec<bool>, StoreError> {
        if self.inner.borrow().keeps_all_tombstones {
            return Ok(vec![true; keys.len()]);
        }
        let found = self.read(tree, |files| files.existed_at(checkpoint, keys))?;
        Ok(found.into_iter().zip(keys).map(|(existed, key)| existed && !self.misses(tree, key)).collect())
    }

    fn attach(&self, tree: ReplicaId, path: &str, index: FileIndex) -> Result<(), StoreError> {
        let (disk, _) = self.inner.borrow().process.clone().expect("a process has begun");
        self.attach_from(&disk, tree, path, index)
    }

    fn keep_open(&self, tree: ReplicaId, path: &str) {
        let inner = self.inner.borrow();
        let path = SimFileDisk::path(path);
        let files = inner.trees.get(&tree).into_iter().flat_map(FileTree::files);
        files.filter(|file| file.path() == path).for_each(|file| file.is_kept_open.set(true));
    }

    fn store_index(&self, tree: ReplicaId, file_hash: u128, bytes: &[u8]) {
        self.inner.borrow_mut().write((tree, file_hash), Some(Bytes::copy_from_slice(bytes)));
    }

    fn stored_index(&self, tree: ReplicaId, file_hash: u128) -> Option<Bytes> {
        self.inner.borrow().stored.get(&(tree, file_hash)).cloned()
    }

    fn retain_indexes(&self, tree: ReplicaId, keep: &dyn Fn(u128) -> bool) {
        let mut inner = self.inner.borrow_mut();
        let unwanted: Vec<_> = inner.stored.keys().copied().filter(|(of, hash)| *of == tree && !keep(*hash)).collect();
        unwanted.into_iter().for_each(|file| inner.write(file, None));
    }

    fn stored_indexes_fit(&self) -> bool {
        self.plan(0).bytes_per_mib > 0
    }
}

impl StateStore for MemoryStore {
    fn trees(&self) -> Vec<ReplicaId> {
        let inner = self.inner.borrow();
        let all: BTreeSet<_> = inner.trees.keys().chain(inner.stored.keys().map(|(tree, _)| tree)).copied().collect();
        all.into_iter().collect()
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.read(tree, |files| files.get(key))?.filter(|_| !self.misses(tree, key)))
    }

    fn try_get_caching(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        let found = self.read(tree, |files| Ok(files.try_get_caching(key, &|file, extent| Ok(file.read(extent)?))))?;
        Ok(found?.filter(|_| !self.misses(tree, key)))
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let found = self.read(tree, |files| files.get_many(keys))?;
        Ok(found.into_iter().zip(keys).map(|(value, key)| value.filter(|_| !self.misses(tree, key))).collect())
    }

    fn scan_in_turn(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, StoreError> {
        let found = self.read(tree, |files| files.scan_in_turn(span))?;
        self.inner.borrow_mut().scanned_bytes += found.read_bytes;
        Ok(found)
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.check_filters(tree)?;
        self.read(tree, |files| files.range(from, count_max))
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.check_filters(tree)?;
        self.read(tree, |files| files.scan(span))
    }

    fn pin(&self, tree: ReplicaId, pin: ReplicaId) -> Result<(), StoreError> {
        let mut inner = self.inner.borrow_mut();
        let files = inner.trees.get(&tree).ok_or_else(|| missing(tree))?.clone();
        let earlier = inner.pins.insert(pin, (files, tree));
        assert!(earlier.is_none(), "each pin has an id of its own");
        Ok(())
    }

    fn replaced(&self, pins: &[ReplicaId]) -> Replaced {
        self.inner.borrow().replaced(pins.iter())
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.remove(tree)?;
        self.inner.borrow_mut().trees.insert(tree, FileTree::default());
        Ok(())
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        let mut inner = self.inner.borrow_mut();
        inner.trees.remove(&tree);
        inner.hidden_keys.remove(&tree);
        inner.pins.remove(&tree);
        inner.charge_disk();
        Ok(())
    }
}

fn missing(tree: ReplicaId) -> StoreError {
    StoreError(format!("there is no tree of replica {tree}"))
}
