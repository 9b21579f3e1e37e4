//! The key index of a simulated node: [trees of files](super::file_trees), and their stored indexes.
//!
//! Trees can be lost, fail a read, and miss a key, as by a flipped bit in a filter. Stored indexes outlive a process. They
//! can be lost, be silently altered or cut, and lose their latest writes.
//!
//! A pin shares the files of its tree. Those that a merge has kept open take room on the disk until their last pin ends.
//! If a file is deleted in any other way, the pin's reads fail.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    rc::Rc,
};

use bytes::Bytes;
use kv_core::{
    disk::{NotRead, Replaced, Scanned, Span, StateStore, StoreError},
    file_tree::{FileIndex, FileTree, FileTrees, IndexPlan, OpenFile, RowCache, SECTION_BYTES},
    types::ReplicaId,
};

use super::{SimDisk, SimFileDisk, file_trees::SimOpenFile};

/// Indexes with all the memory that they want.
pub const AMPLE_PLAN: IndexPlan = IndexPlan { bytes_per_mib: 1 << 20, section_bytes: SECTION_BYTES, seed: 1 };

/// The sizes of the cache of rows, of which a process draws one: from no row to all.
const ROW_CACHE_BYTES: [usize; 4] = [0, 500, 2_000, 1 << 16];

/// The most writes of stored indexes that can be undone.
const JOURNAL_WRITES_MAX: usize = 64;

/// The key index in memory, shared by all clones.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    inner: Rc<RefCell<Inner>>,
}

/// A replica, and the hash of one of its files.
type FileId = (ReplicaId, u128);

#[derive(Debug, Default)]
struct Inner {
    /// The disk and the plan of the process.
    process: Option<(SimDisk, IndexPlan)>,
    trees: BTreeMap<ReplicaId, FileTree<SimOpenFile>>,
    /// The files of each pin, and the tree from which it was taken.
    pins: BTreeMap<ReplicaId, (FileTree<SimOpenFile>, ReplicaId)>,
    /// Keys that lookups miss, until their tree is made anew.
    hidden_keys: BTreeMap<ReplicaId, Bytes>,
    stored: BTreeMap<FileId, Bytes>,
    /// The stored indexes that the last writes replaced, the newest write last, if a journal is kept.
    journal: Option<VecDeque<(FileId, Option<Bytes>)>>,
    reads_until_failure: Option<u64>,
    scanned_bytes: usize,
    rows: Rc<RefCell<RowCache>>,
    opened_files: u64,
}

impl MemoryStore {
    /// Begins a process, which has no trees yet. They will read the files of this disk.
    pub fn begin(&self, disk: &SimDisk, plan: IndexPlan) {
        self.drop_pins();
        let mut inner = self.inner.borrow_mut();
        inner.trees.clear();
        inner.process = Some((disk.clone(), plan));

        let row_bytes = ROW_CACHE_BYTES[plan.seed as usize % ROW_CACHE_BYTES.len()];
        inner.rows.replace(RowCache::new(row_bytes, plan.seed));
    }

    /// Closes the files of all pins, as the end of a process does.
    pub fn drop_pins(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.pins.clear();
        inner.charge_disk();
    }

    /// The ids of all pins.
    #[must_use]
    pub fn pins(&self) -> Vec<ReplicaId> {
        self.inner.borrow().pins.keys().copied().collect()
    }

    /// Removes all trees and stored indexes.
    pub fn lose(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.trees.clear();
        inner.stored.clear();
        inner.journal.iter_mut().for_each(VecDeque::clear);
    }

    /// Makes it possible to undo the last writes from now on.
    pub fn keep_journal(&self) {
        self.inner.borrow_mut().journal.get_or_insert_default();
    }

    /// Undoes up to `writes` of the last writes and deletions of stored indexes.
    pub fn undo_writes(&self, writes: usize) {
        let mut inner = self.inner.borrow_mut();
        for _ in 0..writes {
            let Some((file, before)) = inner.journal.as_mut().and_then(VecDeque::pop_back) else { return };
            inner.set(file, before);
        }
    }

    /// Cuts half of the stored indexes short, as if they had not been synced.
    pub fn truncate_indexes(&self) {
        for (_, bytes) in self.inner.borrow_mut().stored.iter_mut().filter(|((_, hash), _)| hash % 2 == 1) {
            bytes.truncate(bytes.len() / 2);
        }
    }

    /// Another store with the same stored indexes.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self { inner: Rc::new(RefCell::new(Inner { stored: self.inner.borrow().stored.clone(), ..Inner::default() })) }
    }

    /// Silently alters or removes a stored index. Returns its replica, if there was one.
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

    /// Makes the lookups of a replica miss one of its keys. Returns the key, if there was a record.
    pub fn hide_random_key(&self, replica: ReplicaId, random: &mut fastrand::Rng) -> Option<Bytes> {
        let mut inner = self.inner.borrow_mut();
        let (key, _) = random.choice(inner.trees.get(&replica)?.range(b"", usize::MAX).ok()?)?;
        inner.hidden_keys.insert(replica, key.clone());
        Some(key)
    }

    /// Lets `reads` reads succeed, and the next one fail.
    pub fn fail_read_after(&self, reads: u64) {
        self.inner.borrow_mut().reads_until_failure = Some(reads);
    }

    /// Whether a future read is to fail.
    #[must_use]
    pub fn is_about_to_fail(&self) -> bool {
        self.inner.borrow().reads_until_failure.is_some()
    }

    /// The bytes that scans have read since this was last called.
    pub fn take_scanned_bytes(&self) -> usize {
        std::mem::take(&mut self.inner.borrow_mut().scanned_bytes)
    }

    /// The hashes of the files that have a stored index.
    #[must_use]
    pub fn indexed_files(&self) -> Vec<u128> {
        self.inner.borrow().stored.keys().map(|(_, hash)| *hash).collect()
    }

    /// [`FileTrees::attach`] for a file on any disk.
    ///
    /// # Errors
    /// If the tree or the file is missing, or they don't fit.
    pub fn attach_from(&self, disk: &SimDisk, tree: ReplicaId, path: &str, index: FileIndex) -> Result<(), StoreError> {
        let mut inner = self.inner.borrow_mut();
        inner.opened_files += 1;
        let file = SimOpenFile::open(disk, path, index.memory_bytes(), Rc::clone(&inner.rows), inner.opened_files);
        let files = inner.trees.get_mut(&tree).ok_or_else(|| missing(tree))?;
        *files = files.with(file?, index)?;
        inner.charge_disk();
        Ok(())
    }

    /// Runs a read on a tree, unless this is the one to fail.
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

    /// Fails if lookups miss a key. The scrub finds that, and so does a scan outside a turn.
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

    /// Tells the disk how much room the pins keep.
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
