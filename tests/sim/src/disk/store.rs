//! A key index in memory, with the faults of the real one: it can be lost, be silently wrong, fail, and lose its latest
//! writes. It can also be an index of [files](super::file_trees), which can be lost and fail.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound,
    rc::Rc,
};

use bytes::Bytes;
use kv_core::{
    disk::{Change, Scanned, Span, StateStore, StoreError},
    file_tree::{FileIndex, FileTree, FileTrees, IndexPlan},
    state::record::SPACE_ENTRIES,
    types::ReplicaId,
};

use super::{
    SimDisk,
    file_trees::{SimFileTrees, SimOpenFile},
};

/// The trees in memory, shared by all clones. They outlive a crash of the node unless a fault removes them.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    inner: Rc<RefCell<Inner>>,
}

/// The most writes that can be undone.
const JOURNAL_WRITES_MAX: usize = 64;

type Records = BTreeMap<Bytes, Bytes>;

#[derive(Debug, Default)]
struct Inner {
    trees: BTreeMap<ReplicaId, Records>,
    /// Present if the trees read files. `trees` is empty then.
    files: Option<SimFileTrees>,
    /// Records whose value is lost, so that only the key remains.
    overwritten: BTreeSet<(ReplicaId, Bytes)>,
    /// The records that the last writes replaced, the newest write last, if a journal is kept.
    journal: Option<VecDeque<Undo>>,
    reads_until_failure: Option<u64>,
    reads: u64,
    records_written: u64,
    scanned_bytes: usize,
}

/// The records that a write replaced.
#[derive(Debug)]
enum Undo {
    Records(ReplicaId, Vec<(Bytes, Option<Bytes>)>),
    Tree(ReplicaId, Option<Records>),
}

impl MemoryStore {
    /// Begins a process. With a plan its trees read the files of this disk, and all other trees are removed.
    pub fn begin(&self, disk: &SimDisk, plan: Option<IndexPlan>) {
        if plan.is_some() {
            self.lose();
        }
        self.inner.borrow_mut().files =
            plan.map(|plan| SimFileTrees { disk: disk.clone(), plan, trees: BTreeMap::new() });
    }

    /// Runs a read on a tree of files; `None` if the trees are not of files.
    fn read_files<T>(
        &self,
        tree: ReplicaId,
        read: impl FnOnce(&FileTree<SimOpenFile>) -> Result<T, StoreError>,
    ) -> Option<Result<T, StoreError>> {
        let mut inner = self.inner.borrow_mut();
        inner.files.as_ref()?;
        let counted = inner.count_read();
        let files = inner.files.as_ref()?.trees.get(&tree).ok_or_else(|| missing(tree));
        Some(counted.and(files).and_then(read))
    }

    /// Removes all trees, as when an empty directory replaces a damaged one.
    pub fn lose(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.trees.clear();
        inner.files.iter_mut().for_each(|files| files.trees.clear());
        inner.overwritten.clear();
        inner.journal.iter_mut().for_each(VecDeque::clear);
    }

    /// Makes it possible to undo the last writes from now on.
    pub fn keep_journal(&self) {
        self.inner.borrow_mut().journal.get_or_insert_default();
    }

    /// Undoes up to `writes` of the last writes, which were never made durable. Half of the restored records can't be
    /// read until they are written again, as if the space of their values had been used for something else meanwhile.
    pub fn go_back(&self, writes: usize) {
        let mut inner = self.inner.borrow_mut();
        for _ in 0..writes {
            let Some(undo) = inner.journal.as_mut().and_then(VecDeque::pop_back) else { return };
            match undo {
                Undo::Tree(tree, records) => inner.undo_tree(tree, records),
                Undo::Records(tree, before) => inner.undo(tree, before),
            }
        }
    }

    /// Makes half of the users' records unreadable until they are written again, as if the space of their values had
    /// not been synced.
    pub fn lose_values(&self) {
        let mut inner = self.inner.borrow_mut();
        let lost = |(tree, records): (&ReplicaId, &Records)| {
            records.keys().filter(|key| is_lost(key)).map(|key| (*tree, key.clone())).collect::<Vec<_>>()
        };
        let lost: Vec<_> = inner.trees.iter().flat_map(lost).collect();
        inner.overwritten.extend(lost);
    }

    /// Other trees with the same contents.
    #[must_use]
    pub fn fork(&self) -> Self {
        let inner = self.inner.borrow();
        let (trees, overwritten) = (inner.trees.clone(), inner.overwritten.clone());
        Self { inner: Rc::new(RefCell::new(Inner { trees, overwritten, ..Inner::default() })) }
    }

    /// Silently alters or removes a record. Returns the tree and the key, if there was a record.
    pub fn flip(&self, random: &mut fastrand::Rng) -> Option<(ReplicaId, Bytes)> {
        let inner = self.inner.borrow();
        let filled: Vec<ReplicaId> =
            inner.trees.iter().filter(|(_, tree)| !tree.is_empty()).map(|(replica, _)| *replica).collect();
        let replica = random.choice(filled)?;
        drop(inner);
        self.flip_in(replica, random).map(|key| (replica, key))
    }

    /// Does the same in the tree of one replica. Returns the key, if there was a record.
    pub fn flip_in(&self, replica: ReplicaId, random: &mut fastrand::Rng) -> Option<Bytes> {
        let mut inner = self.inner.borrow_mut();
        let tree = inner.trees.get_mut(&replica).filter(|tree| !tree.is_empty())?;
        let key = tree.keys().nth(random.usize(0..tree.len()))?.clone();
        match tree.get_mut(&key) {
            Some(value) if !value.is_empty() && random.bool() => {
                let mut bytes = value.to_vec();
                let position = random.usize(0..bytes.len());
                bytes[position] ^= 1 << random.u8(0..8);
                *value = bytes.into();
            }
            _ => {
                tree.remove(&key);
                inner.overwritten.remove(&(replica, key.clone()));
            }
        }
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

    /// The numbers of reads and of written records since this was last called.
    pub fn take_counters(&self) -> (u64, u64) {
        let mut inner = self.inner.borrow_mut();
        (std::mem::take(&mut inner.reads), std::mem::take(&mut inner.records_written))
    }
}

impl Inner {
    fn note(&mut self, undo: impl FnOnce() -> Undo) {
        if let Some(journal) = &mut self.journal {
            journal.push_back(undo());
            if journal.len() > JOURNAL_WRITES_MAX {
                journal.pop_front();
            }
        }
    }

    fn undo_tree(&mut self, tree: ReplicaId, records: Option<Records>) {
        self.overwritten.retain(|(of, _)| *of != tree);
        match records {
            Some(records) => {
                let lost = records.keys().filter(|key| is_lost(key)).map(|key| (tree, key.clone()));
                self.overwritten.extend(lost);
                self.trees.insert(tree, records);
            }
            None => drop(self.trees.remove(&tree)),
        }
    }

    fn undo(&mut self, tree: ReplicaId, before: Vec<(Bytes, Option<Bytes>)>) {
        let Some(records) = self.trees.get_mut(&tree) else { return };
        for (key, value) in before.into_iter().rev() {
            if value.is_some() && is_lost(&key) {
                self.overwritten.insert((tree, key.clone()));
            } else {
                self.overwritten.remove(&(tree, key.clone()));
            }
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
    }

    /// Fails if the value of a record is lost.
    fn readable(&self, tree: ReplicaId, key: &[u8]) -> Result<(), StoreError> {
        let is_overwritten =
            !self.overwritten.is_empty() && self.overwritten.contains(&(tree, Bytes::copy_from_slice(key)));
        if is_overwritten { Err(StoreError("a value is not what was written".to_owned())) } else { Ok(()) }
    }

    fn read(&mut self, tree: ReplicaId) -> Result<&BTreeMap<Bytes, Bytes>, StoreError> {
        self.count_read()?;
        self.trees.get(&tree).ok_or_else(|| missing(tree))
    }

    /// Counts a read, and fails if this is the one to fail.
    fn count_read(&mut self) -> Result<(), StoreError> {
        self.reads += 1;
        match &mut self.reads_until_failure {
            Some(0) => {
                self.reads_until_failure = None;
                return Err(StoreError("a read failed".to_owned()));
            }
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }
}

impl FileTrees for MemoryStore {
    fn plan(&self, _file_bytes: u64) -> IndexPlan {
        self.inner.borrow().files.as_ref().expect("the trees are of files").plan
    }

    fn check_indexes(&self, tree: ReplicaId) -> Result<(), StoreError> {
        let inner = self.inner.borrow();
        let files = inner.files.as_ref().expect("the trees are of files");
        files.trees.get(&tree).ok_or_else(|| missing(tree))?.check_indexes()
    }

    fn attach(&self, tree: ReplicaId, path: &str, index: FileIndex) -> Result<(), StoreError> {
        self.inner.borrow_mut().files.as_mut().expect("the trees are of files").attach(tree, path, index)
    }
}

impl StateStore for MemoryStore {
    fn file_trees(&self) -> Option<&dyn FileTrees> {
        self.inner.borrow().files.is_some().then_some(self)
    }

    fn trees(&self) -> Vec<ReplicaId> {
        let inner = self.inner.borrow();
        inner.trees.keys().chain(inner.files.iter().flat_map(|files| files.trees.keys())).copied().collect()
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let found = self.read_files(tree, |files| files.get_many(keys));
        found.unwrap_or_else(|| keys.iter().map(|key| self.get(tree, key)).collect())
    }

    fn scan_in_turn(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, StoreError> {
        let Some(found) = self.read_files(tree, |files| files.scan_in_turn(span)).transpose()? else {
            return Ok(Scanned::of(self.scan(tree, span)?, span));
        };
        self.inner.borrow_mut().scanned_bytes += found.read_bytes;
        Ok(found)
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if let Some(found) = self.read_files(tree, |files| files.get(key)) {
            return found;
        }
        let mut inner = self.inner.borrow_mut();
        let found = inner.read(tree)?.get(key).cloned();
        inner.readable(tree, key)?;
        Ok(found)
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        if let Some(found) = self.read_files(tree, |files| files.range(from, count_max)) {
            return found;
        }
        let mut inner = self.inner.borrow_mut();
        let records = inner.read(tree)?.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let found: Vec<_> = records.take(count_max).map(|(key, value)| (key.clone(), value.clone())).collect();
        found.iter().try_for_each(|(key, _)| inner.readable(tree, key))?;
        Ok(found)
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        if let Some(found) = self.read_files(tree, |files| files.scan(span)) {
            return found;
        }
        let mut inner = self.inner.borrow_mut();
        let found = span.read(inner.read(tree)?);
        found.iter().try_for_each(|(key, _)| inner.readable(tree, key))?;
        inner.scanned_bytes += found.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        Ok(found)
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), StoreError> {
        let mut inner = self.inner.borrow_mut();
        inner.records_written += changes.len() as u64;
        let records = inner.trees.get_mut(&tree).ok_or_else(|| missing(tree))?;
        let mut before = Vec::new();
        for (key, value) in changes {
            let key = Bytes::copy_from_slice(key);
            let old = match value {
                Some(value) => records.insert(key.clone(), Bytes::copy_from_slice(value)),
                None => records.remove(&key),
            };
            before.push((key, old));
        }
        for (key, _) in &before {
            inner.overwritten.remove(&(tree, key.clone()));
        }
        inner.note(|| Undo::Records(tree, before));
        Ok(())
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        let mut inner = self.inner.borrow_mut();
        if let Some(files) = &mut inner.files {
            files.trees.insert(tree, FileTree::default());
            return Ok(());
        }
        let old = inner.trees.insert(tree, BTreeMap::new());
        inner.overwritten.retain(|(of, _)| *of != tree);
        inner.note(|| Undo::Tree(tree, old));
        Ok(())
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        let mut inner = self.inner.borrow_mut();
        if let Some(files) = &mut inner.files {
            files.trees.remove(&tree);
            return Ok(());
        }
        let old = inner.trees.remove(&tree);
        inner.overwritten.retain(|(of, _)| *of != tree);
        inner.note(|| Undo::Tree(tree, old));
        Ok(())
    }
}

/// Whether the value of a restored user's record is lost.
fn is_lost(key: &[u8]) -> bool {
    key.first() == Some(&SPACE_ENTRIES) && key.last().is_some_and(|last| last % 2 == 1)
}

pub(super) fn missing(tree: ReplicaId) -> StoreError {
    StoreError(format!("there is no tree of replica {tree}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_goes_back_is_as_it_was() {
        let (store, tree) = (MemoryStore::default(), ReplicaId(1));
        store.keep_journal();
        store.reset(tree).unwrap();
        let key = |at: u8| [at % 5];
        let mut seen = vec![store.fork().range(tree, &[], 9).unwrap()];
        for at in 0..40 {
            let value = [at];
            let value = (at % 3 > 0).then_some(&value[..]);
            store.write(tree, &[(&key(at), value), (&key(at + 1), value)]).unwrap();
            if at == 20 {
                // This counts as a write of its own.
                store.reset(tree).unwrap();
                seen.push(Vec::new());
            }
            seen.push(store.range(tree, &[], 9).unwrap());
        }
        let mut at = seen.len() - 1;
        for back in [1, 3, 7, 15] {
            store.go_back(back);
            at -= back;
            assert_eq!(store.range(tree, &[], 9).unwrap(), seen[at], "{at}");
        }
        store.go_back(1_000);
        assert!(store.range(tree, &[], 9).is_err(), "before the first reset there was no tree");
    }

    #[test]
    fn what_was_overwritten_since_is_an_error_until_it_is_written_again() {
        let (store, tree) = (MemoryStore::default(), ReplicaId(1));
        store.keep_journal();
        store.reset(tree).unwrap();
        let (lost, kept) = ([SPACE_ENTRIES, 1], [SPACE_ENTRIES, 2]);
        for value in [b"1", b"2"] {
            store.write(tree, &[(&lost, Some(value)), (&kept, Some(value))]).unwrap();
        }
        store.go_back(1);
        assert_eq!(store.get(tree, &kept).unwrap(), Some(Bytes::from("1")));
        assert!(store.get(tree, &lost).is_err() && store.range(tree, b"", 9).is_err());
        store.write(tree, &[(&lost, Some(b"3"))]).unwrap();
        assert_eq!(store.get(tree, &lost).unwrap(), Some(Bytes::from("3")));
        assert_eq!(store.range(tree, b"", 9).unwrap().len(), 2);
        store.reset(tree).unwrap();
        store.go_back(1);
        assert!(store.get(tree, &lost).is_err() && store.get(tree, &kept).is_ok());
        store.write(tree, &[(&lost, Some(b"4"))]).unwrap();
        store.lose_values();
        assert!(store.get(tree, &lost).is_err() && store.get(tree, &kept).is_ok());
    }
}
