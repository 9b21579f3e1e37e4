//! The key index without an engine: [`FileTree`]s on the real files of the checkpoints.
//!
//! Only their indexes are in memory, and the system's page cache holds the records. Nothing is stored, so there are no trees
//! after a start.
//!
//! Each file stays open, up to an eighth of the files that the process may open. Any further file is opened for each read.
//! Such a read fails if a merge has just replaced the file or too many are open, and the replica is then loaded again.

use std::{
    collections::BTreeMap,
    fs::{self, DirEntry, File},
    hash::{BuildHasher, RandomState},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use kv_core::{
    disk::{Change, Scanned, Span, StateStore, StoreError},
    file_tree::{FileIndex, FileTree, FileTrees, IndexPlan, OpenFile, SECTION_BYTES},
    types::ReplicaId,
};
use prometheus::Gauge;

use super::{disk_error, patiently};
use crate::support::{locks::lock, log_rate_limit::LogRateLimit};

/// With less memory for each MiB of files, small records get poor filters or none.
const SHORT_BYTES_PER_MIB: u64 = 10 * 1024;

/// The trees of a node. Clones share them.
#[derive(Clone)]
pub(crate) struct FileStore {
    /// Never locked during a read, so that a turn does not wait for the checkpoint thread.
    trees: Arc<Mutex<BTreeMap<ReplicaId, Arc<FileTree<TreeFile>>>>>,
    share: Arc<Share>,
}

/// The limits of a [`FileStore`].
pub(crate) struct FileLimits {
    /// Memory of all indexes. Each file has a least index beyond it.
    pub(crate) memory_bytes_max: u64,
    /// Files that stay open.
    pub(crate) open_max: u64,
}

struct Share {
    root: PathBuf,
    limits: FileLimits,
    /// The size of all files when the store was made, less those that trees have dropped since.
    file_bytes_at_start: Mutex<u64>,
    /// Drawn at each start, so that nobody can choose keys that are false positives.
    seed: u64,
    used: Mutex<Used>,
    memory: Gauge,
    too_many: LogRateLimit,
    too_large: LogRateLimit,
}

/// The sums over all files that a tree or a reader holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Used {
    memory_bytes: u64,
    file_bytes: u64,
    open: u64,
}

struct TreeFile {
    path: String,
    /// `None` if it is opened for each read.
    open: Option<File>,
    used: Used,
    share: Arc<Share>,
}

/// The size of all files below a directory, as far as it can be read.
fn bytes_below(directory: &Path) -> u64 {
    let bytes = |entry: DirEntry| match entry.metadata() {
        Ok(data) if data.is_dir() => bytes_below(&entry.path()),
        other => other.map_or(0, |data| data.len()),
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(bytes).sum()
}

impl Share {
    /// Adds or subtracts the part of a file.
    fn count(&self, part: Used, operation: fn(u64, u64) -> u64) {
        let mut used = lock(&self.used);
        *used = Used {
            memory_bytes: operation(used.memory_bytes, part.memory_bytes),
            file_bytes: operation(used.file_bytes, part.file_bytes),
            open: operation(used.open, part.open),
        };
        self.memory.set(used.memory_bytes as f64);
    }

    fn open(&self, path: &str) -> io::Result<File> {
        File::open(self.root.join(path))
    }
}

impl Drop for TreeFile {
    fn drop(&mut self) {
        self.share.count(self.used, u64::saturating_sub);
        let mut at_start = lock(&self.share.file_bytes_at_start);
        *at_start = at_start.saturating_sub(self.used.file_bytes);
    }
}

impl OpenFile for TreeFile {
    fn read_at(&self, offset: u64, count: usize) -> Result<Bytes, StoreError> {
        let mut bytes = vec![0; count];
        let read = match &self.open {
            Some(file) => file.read_exact_at(&mut bytes, offset),
            None => self.share.open(&self.path).and_then(|file| file.read_exact_at(&mut bytes, offset)),
        };
        read.map_err(|error| StoreError(disk_error("read", &self.share.root.join(&self.path), &error).message))?;
        Ok(bytes.into())
    }

    fn path(&self) -> &str {
        &self.path
    }
}

impl FileStore {
    /// A store without trees, for the checkpoints below `root`. The gauge shows the memory of the indexes.
    pub(crate) fn new(root: PathBuf, limits: FileLimits, memory: Gauge) -> Self {
        let (seed, file_bytes_at_start) = (RandomState::new().hash_one(0), Mutex::new(bytes_below(&root)));
        let (used, too_many, too_large) = Default::default();
        let share = Share { root, limits, file_bytes_at_start, seed, used, memory, too_many, too_large };
        Self { trees: Arc::default(), share: Arc::new(share) }
    }

    fn tree(&self, tree: ReplicaId) -> Result<Arc<FileTree<TreeFile>>, StoreError> {
        lock(&self.trees).get(&tree).cloned().ok_or_else(|| StoreError(format!("replica {tree} has no tree")))
    }

    /// Replaces or removes a tree. The old one is dropped without the lock, since closing a removed file may take long.
    fn set(&self, tree: ReplicaId, files: Option<FileTree<TreeFile>>) {
        let mut trees = lock(&self.trees);
        let old = match files {
            Some(files) => trees.insert(tree, Arc::new(files)),
            None => trees.remove(&tree),
        };
        drop(trees);
        drop(old);
    }
}

impl FileTrees for FileStore {
    /// Where memory is short, the files of a start share four fifths of the limit evenly. Later files get a part of the rest,
    /// by which the indexes settle at four fifths again. So there is room for the files that replace them.
    fn plan(&self, file_bytes: u64) -> IndexPlan {
        let (used, limits) = (*lock(&self.share.used), &self.share.limits);
        let per_mib = |memory: u64, files: u64| memory.saturating_mul(1 << 20) / files.max(1);
        let (free, all) = (limits.memory_bytes_max.saturating_sub(used.memory_bytes), used.file_bytes + file_bytes);
        let at_start = *lock(&self.share.file_bytes_at_start);
        let share =
            if all <= at_start { per_mib(limits.memory_bytes_max / 5 * 4, at_start) } else { per_mib(free, all / 4) };
        let bytes_per_mib = share.min(per_mib(free, 2 * file_bytes));
        if bytes_per_mib < SHORT_BYTES_PER_MIB
            && let Some(unsaid) = self.share.too_large.check()
        {
            tracing::warn!(
                memory_bytes_max = limits.memory_bytes_max,
                unsaid,
                "the key index has too little memory for its files, which slows reads; raise --memory-bytes, or add nodes"
            );
        }
        IndexPlan { bytes_per_mib, section_bytes: SECTION_BYTES, seed: self.share.seed }
    }

    fn check_indexes(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.tree(tree)?.check_indexes()
    }

    fn attach(&self, tree: ReplicaId, path: &str, index: FileIndex) -> Result<(), StoreError> {
        let (old, share) = (self.tree(tree)?, Arc::clone(&self.share));
        // The last quarter is for bases, which most reads go to.
        let open_max = share.limits.open_max - if index.is_of_base() { 0 } else { share.limits.open_max / 4 };
        let has_room = lock(&share.used).open < open_max;
        if !has_room && let Some(unsaid) = share.too_many.check() {
            tracing::warn!(
                open_max,
                unsaid,
                "the key index can't keep all checkpoint files open, which slows reads; allow the process more (ulimit -n)"
            );
        }
        // If the file can't be opened now, each read tries again and reports the cause.
        let open = has_room.then(|| patiently(|| share.open(path)).ok()).flatten();
        let used =
            Used { memory_bytes: index.memory_bytes(), file_bytes: index.file_bytes(), open: open.is_some().into() };
        share.count(used, u64::saturating_add);
        self.set(tree, Some(old.with(TreeFile { path: path.to_owned(), open, used, share }, index)?));
        Ok(())
    }
}

impl StateStore for FileStore {
    fn file_trees(&self) -> Option<&dyn FileTrees> {
        Some(self)
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.tree(tree)?.get(key)
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.tree(tree)?.get_many(keys)
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.tree(tree)?.range(from, count_max)
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.tree(tree)?.scan(span)
    }

    fn scan_in_turn(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, StoreError> {
        self.tree(tree)?.scan_in_turn(span)
    }

    fn write(&self, _tree: ReplicaId, _changes: &[Change<'_>]) -> Result<(), StoreError> {
        Err(StoreError("a tree of files takes no single records".to_owned()))
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.set(tree, Some(FileTree::default()));
        Ok(())
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.set(tree, None);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
