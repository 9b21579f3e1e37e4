//! The key index: [`FileTree`]s backed by the checkpoint files on disk.
//!
//! The per-file indexes are kept in memory and [persisted](super::stored) for the next start. Records are served from
//! the OS page cache, and the node [caches] the hot ones itself.
//!
//! The most recently read files stay open, up to an eighth of the process's open file limit. A replica usually has up
//! to 30 files.

mod caches;
mod index_metrics;
mod pins;
mod readers;
mod reads;
mod section_cache;
mod stalls;

use std::{
    collections::BTreeMap,
    fs::File,
    hash::{BuildHasher, RandomState},
    io,
    num::NonZeroUsize,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use kv_core::{
    disk::{NotRead, Replaced, Scanned, Span, StateStore, StoreError},
    file_tree::{FileIndex, FileTree, FileTrees, IndexPlan, RowCache, SECTION_BYTES},
    types::{LogIndex, ReplicaId},
};
use lru::LruCache;

use self::{
    index_metrics::IndexMetrics, pins::Pins, readers::ReaderPool, section_cache::SectionCache, stalls::StallLimiter,
};
use super::{Inventory, checkpoint_bytes, page_cache, retry_open, stored::StoredIndexes};
use crate::{
    support::{faults::Faults, locks::lock, log_rate_limit::LogRateLimit},
    telemetry::metrics::Metrics,
};

/// The key index may use `1 / FILES_DIVISOR` of the open file limit of the process for checkpoint files. Network
/// connections use up to three quarters of that limit.
const FILES_DIVISOR: u64 = 8;
/// The node logs a warning if it has less index memory than this per MiB of checkpoint files. Below this ratio, files
/// that contain small records get poor Bloom filters or none.
const LOW_MEMORY_BYTES_PER_MIB: u64 = 10 * 1024;

/// A node's key index, with one tree of checkpoint files per replica. Clones share the same trees.
#[derive(Clone)]
pub(crate) struct KeyIndex {
    /// The checkpoint files of each replica, with their indexes. The lock is never held during a disk read, so that the
    /// event loop never has to wait for the checkpoint thread's IO.
    trees: Arc<Mutex<BTreeMap<ReplicaId, Arc<FileTree<TreeFile>>>>>,
    pins: Arc<Pins>,
    shared: Arc<SharedIndexState>,
    faults: Faults,
}

/// The memory and file descriptor limits of a [`KeyIndex`].
struct FileLimits {
    /// Maximum total memory for the indexes of all checkpoint files, in bytes. Every file gets at least a minimal
    /// index, even if the total then exceeds this limit.
    memory_bytes_max: u64,
    /// Maximum number of checkpoint files to keep open.
    open_max: u64,
}

struct SharedIndexState {
    limits: FileLimits,
    /// An estimate of how many bytes of the checkpoint files found at startup are still in use. It starts as their
    /// total size, and decreases whenever a file is removed from the key index.
    file_bytes_at_start: Mutex<u64>,
    /// Hash seed for the Bloom filters and the row cache. It is randomized at each start, so that nobody can craft keys
    /// that cause false positives.
    seed: u64,
    usage: Mutex<IndexUsage>,
    stored: StoredIndexes,
    stored_indexes_fit: bool,
    /// The inventory of the node's checkpoint files. This field must be dropped after `stored`, because the inventory
    /// owns the directory handle through which `stored` accesses its sled database.
    files: Inventory,
    /// LRU cache of open checkpoint file handles, keyed by the unique number of each [`TreeFile`].
    open: Mutex<LruCache<u64, Arc<File>>>,
    /// The number to assign to the next file. Numbers are never reused, so the caches can't confuse a file with an
    /// earlier one at the same path.
    next_number: AtomicU64,
    /// Number of [obsolete](pins) checkpoint files that a snapshot or a reader still references. A file becomes
    /// obsolete when its replica stops using it, for example after a compaction.
    replaced_files: AtomicU64,
    readers: ReaderPool,
    sections: SectionCache,
    rows: Mutex<RowCache>,
    stalls: Mutex<StallLimiter>,
    /// Whether non-blocking reads from the page cache turned out to be unsupported on this system.
    cached_reads_unsupported: AtomicBool,
    index_metrics: IndexMetrics,
    too_large: LogRateLimit,
}

/// Memory and disk usage of a checkpoint file and its index. Also used for the totals over all checkpoint files that
/// the node's replicas currently use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct IndexUsage {
    memory_bytes: u64,
    file_bytes: u64,
    logical_bytes: u64,
    /// Total size of the compressed sections (blocks of records) after decompression, in bytes. Sections that are
    /// stored uncompressed are not included.
    decompressed_bytes: u64,
    filter_bytes: u64,
}

struct TreeFile {
    path: String,
    number: u64,
    /// An open handle that keeps the file readable after its path is deleted or reused for another file. It is always
    /// set before the path is deleted or reused.
    retained_handle: OnceLock<Arc<File>>,
    /// Whether the file is obsolete, because its replica stopped using it, for example after a compaction.
    is_replaced: AtomicBool,
    /// Offset of the section that the event loop read most recently from this file.
    last_read: AtomicU64,
    usage: IndexUsage,
    shared: Arc<SharedIndexState>,
}

impl SharedIndexState {
    /// Adds a checkpoint file's memory and disk usage to the key index's totals, or subtracts it, depending on
    /// `operation`. Then updates the metrics and resizes the caches.
    fn count(&self, part: IndexUsage, operation: fn(u64, u64) -> u64) {
        let mut used = lock(&self.usage);
        *used = IndexUsage {
            memory_bytes: operation(used.memory_bytes, part.memory_bytes),
            file_bytes: operation(used.file_bytes, part.file_bytes),
            logical_bytes: operation(used.logical_bytes, part.logical_bytes),
            decompressed_bytes: operation(used.decompressed_bytes, part.decompressed_bytes),
            filter_bytes: operation(used.filter_bytes, part.filter_bytes),
        };

        self.index_metrics.stored.set(used.file_bytes as f64);
        self.index_metrics.logical.set(used.logical_bytes as f64);
        self.index_metrics.memory.set(used.memory_bytes as f64);
        self.index_metrics.filter_memory.set(used.filter_bytes as f64);

        let sums = *used;
        drop(used);
        self.resize_caches(sums);
    }

    /// Closes the least recently read files until the open file cache is within its limit. That limit is reduced by one
    /// for each obsolete file that a snapshot or a reader still holds open.
    fn close_surplus(&self) {
        let headroom = self.limits.open_max.saturating_sub(self.replaced_files.load(Ordering::Relaxed)).max(1);
        while lock(&self.open).len() as u64 > headroom {
            let _closed_without_the_lock = lock(&self.open).pop_lru();
        }
    }
}

impl TreeFile {
    /// Returns a handle to the file if it is already open.
    fn opened(&self) -> Option<Arc<File>> {
        self.retained_handle.get().cloned().or_else(|| lock(&self.shared.open).get(&self.number).cloned())
    }

    fn open(&self) -> io::Result<Arc<File>> {
        if let Some(file) = self.opened() {
            return Ok(file);
        }
        let file = self.shared.files.open(&self.path);
        // A compaction retains a file's handle before it reuses the path. So if no handle is retained now, the path
        // still referred to this file when it was opened.
        if let Some(retained) = self.retained_handle.get() {
            return Ok(Arc::clone(retained));
        }
        let file = file?;
        page_cache::expect_random_reads(&file);
        let _closed_without_the_lock = lock(&self.shared.open).push(self.number, Arc::clone(&file));
        self.shared.close_surplus();
        Ok(file)
    }

    /// Marks the checkpoint file as no longer used by its replica, for example after a compaction. Evicts the file's
    /// cached rows, and subtracts its usage from the key index's totals.
    fn mark_replaced(&self) {
        self.shared.replaced_files.fetch_add(1, Ordering::Relaxed);
        self.is_replaced.store(true, Ordering::Relaxed);
        self.shared.evict_rows(self.number);
        self.stop_counting();
        if self.retained_handle.get().is_some() {
            lock(&self.shared.open).pop(&self.number);
        }
    }

    fn stop_counting(&self) {
        self.shared.count(self.usage, u64::saturating_sub);
        let mut at_start = lock(&self.shared.file_bytes_at_start);
        *at_start = at_start.saturating_sub(self.usage.file_bytes);
    }
}

impl Drop for TreeFile {
    fn drop(&mut self) {
        let _closed_without_the_lock = lock(&self.shared.open).pop(&self.number);
        // Snapshot gets may have cached more rows after the file was replaced.
        self.shared.evict_rows(self.number);
        if *self.is_replaced.get_mut() {
            self.shared.replaced_files.fetch_sub(1, Ordering::Relaxed);
        } else {
            self.stop_counting();
        }
    }
}

impl KeyIndex {
    /// Opens the key index for the given checkpoint files. The index starts out empty, and each replica's files are
    /// added when the replica is loaded.
    pub(crate) fn open(files: Inventory, memory_bytes_max: u64, files_max: u64, metrics: &Metrics) -> Self {
        let limits = FileLimits { memory_bytes_max, open_max: files_max / FILES_DIVISOR };
        let meters = IndexMetrics::new(
            |name, text| metrics.custom_counter(name, text),
            |name, text| metrics.custom_gauge(name, text),
        );
        Self::new(files, limits, meters)
    }

    fn new(files: Inventory, limits: FileLimits, index_metrics: IndexMetrics) -> Self {
        let stored = StoredIndexes::open(&files.root.parent().proc_fd_path().join("index"));
        let open_max = usize::try_from(limits.open_max).ok().and_then(NonZeroUsize::new).unwrap_or(NonZeroUsize::MIN);
        let seed = RandomState::new().hash_one(0);
        let row_bytes_max = usize::try_from(limits.memory_bytes_max / 2).unwrap_or(usize::MAX);
        let share = SharedIndexState {
            file_bytes_at_start: Mutex::new(checkpoint_bytes(&files.root.proc_fd_path()).unwrap_or(0)),
            seed,
            usage: Mutex::default(),
            stored_indexes_fit: stored.bytes() <= limits.memory_bytes_max,
            open: Mutex::new(LruCache::sparse(open_max)),
            next_number: AtomicU64::new(0),
            replaced_files: AtomicU64::new(0),
            readers: ReaderPool::default(),
            sections: SectionCache::new(),
            rows: Mutex::new(RowCache::new(row_bytes_max, seed)),
            stalls: Mutex::default(),
            cached_reads_unsupported: AtomicBool::new(false),
            too_large: LogRateLimit::default(),
            files,
            limits,
            stored,
            index_metrics,
        };
        share.resize_caches(IndexUsage::default());
        Self { trees: Arc::default(), pins: Arc::default(), shared: Arc::new(share), faults: Faults::default() }
    }

    /// Enables fault injection for lookups through this handle to the key index. The replicas' handle has it enabled,
    /// and the checkpoint thread's handle does not.
    pub(crate) fn with_faults(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }

    /// Returns the memory currently used by the file indexes, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        lock(&self.shared.usage).memory_bytes
    }

    /// Returns the memory limit for the file indexes, in bytes.
    pub(crate) fn memory_bytes_max(&self) -> u64 {
        self.shared.limits.memory_bytes_max
    }

    /// Reopens the file at `path` after it was replaced by a copy, so that the file system can free the original.
    pub(super) fn reopen(&self, path: &str) {
        let Some(tree) = self.tree_of(path) else { return };
        for file in tree.files().filter(|file| file.path == path) {
            let _closed_without_the_lock = lock(&self.shared.open).pop(&file.number);
            let _next_read_tries_again = file.open();
        }
    }

    fn tree_of(&self, path: &str) -> Option<Arc<FileTree<TreeFile>>> {
        let (replica, _) = path.strip_prefix('r')?.split_once('/')?;
        self.tree(ReplicaId(replica.parse().ok()?)).ok()
    }

    fn tree(&self, tree: ReplicaId) -> Result<Arc<FileTree<TreeFile>>, StoreError> {
        let own = lock(&self.trees).get(&tree).cloned();
        own.or_else(|| self.pins.get(tree)).ok_or_else(|| StoreError(format!("replica {tree} has no tree")))
    }

    /// Replaces a replica's file tree, or removes it if `files` is `None`. The old tree is dropped outside the lock,
    /// since closing a deleted file can be slow.
    fn set(&self, tree: ReplicaId, files: Option<FileTree<TreeFile>>) {
        let staying: Vec<_> = files.iter().flat_map(FileTree::files).map(|file| file.number).collect();
        let mut trees = lock(&self.trees);
        let old = match files {
            Some(files) => trees.insert(tree, Arc::new(files)),
            None => trees.remove(&tree),
        };
        drop(trees);

        let old_files = old.iter().flat_map(|old| old.files());
        old_files.filter(|file| !staying.contains(&file.number)).for_each(TreeFile::mark_replaced);
        drop(old);
        self.shared.close_surplus();
    }
}

impl FileTrees for KeyIndex {
    /// Decides how much memory the index of a new checkpoint file of `file_bytes` bytes may use.
    ///
    /// When memory is tight, the goal is to use 8/9 of the index memory limit. The files present at startup share that
    /// amount in proportion to their size. Each later file gets a share of the free memory, such that the total
    /// converges on 8/9 again. The last ninth is headroom, because a compaction's output is indexed before its inputs
    /// are dropped.
    fn plan(&self, file_bytes: u64) -> IndexPlan {
        let used = *lock(&self.shared.usage);
        let limits = &self.shared.limits;

        // At startup, files are attached one at a time, so each file's share is computed from the total size of all of
        // them.
        let per_mib = |memory: u64, files: u64| memory.saturating_mul(1 << 20) / files.max(1);
        let free = limits.memory_bytes_max.saturating_sub(used.memory_bytes);
        let all = used.file_bytes + file_bytes;
        let at_start = *lock(&self.shared.file_bytes_at_start);
        let share =
            if all <= at_start { per_mib(limits.memory_bytes_max / 9 * 8, at_start) } else { per_mib(free, all / 8) };

        // No single file gets more than half of the free memory.
        let bytes_per_mib = share.min(per_mib(free, 2 * file_bytes));

        if bytes_per_mib < LOW_MEMORY_BYTES_PER_MIB
            && let Some(unsaid) = self.shared.too_large.check()
        {
            tracing::warn!(
                memory_bytes_max = limits.memory_bytes_max,
                unsaid,
                "the key index has too little memory for its files, which slows reads; add nodes, or stop this one, delete its directory `index` and raise --memory-bytes"
            );
        }

        IndexPlan { bytes_per_mib, section_bytes: SECTION_BYTES, seed: self.shared.seed }
    }

    fn check_indexes(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.tree(tree)?.check_indexes()
    }

    fn existed_at(&self, tree: ReplicaId, checkpoint: LogIndex, keys: &[&[u8]]) -> Result<Vec<bool>, StoreError> {
        self.tree(tree)?.existed_at(checkpoint, keys)
    }

    fn attach(&self, tree: ReplicaId, path: &str, index: FileIndex) -> Result<(), StoreError> {
        let old = self.tree(tree)?;
        let shared = Arc::clone(&self.shared);

        let usage = IndexUsage {
            memory_bytes: index.memory_bytes(),
            file_bytes: index.file_bytes(),
            logical_bytes: index.logical_bytes(),
            decompressed_bytes: index.decompressed_bytes(),
            filter_bytes: index.filter_bytes(),
        };
        shared.count(usage, u64::saturating_add);
        let number = shared.next_number.fetch_add(1, Ordering::Relaxed);
        let file = TreeFile {
            path: path.to_owned(),
            number,
            retained_handle: OnceLock::new(),
            is_replaced: AtomicBool::new(false),
            last_read: AtomicU64::new(u64::MAX),
            usage,
            shared,
        };

        // An operator may have restored the file since startup. If it can't be opened, the file guard or the first read
        // reports the error.
        self.shared
            .files
            .adopt(path, false)
            .map_err(|error| StoreError(format!("could not inspect {path}: {error}")))?;
        let _opened = retry_open(|| file.open());
        self.set(tree, Some(old.with(file, index)?));
        Ok(())
    }

    fn keep_open(&self, tree: ReplicaId, path: &str) {
        if let Ok(tree) = self.tree(tree)
            && let Some(file) = tree.files().find(|file| file.path == path)
            && let Ok(open) = retry_open(|| file.open())
        {
            file.retained_handle.get_or_init(|| open);
        }
    }

    fn store_index(&self, tree: ReplicaId, file_hash: u128, bytes: &[u8]) {
        self.shared.stored.put(tree, file_hash, bytes);
    }

    fn stored_index(&self, tree: ReplicaId, file_hash: u128) -> Option<Bytes> {
        self.shared.stored.get(tree, file_hash)
    }

    fn retain_indexes(&self, tree: ReplicaId, keep: &dyn Fn(u128) -> bool) {
        self.shared.stored.retain(tree, keep);
    }

    fn stored_indexes_fit(&self) -> bool {
        self.shared.stored_indexes_fit
    }
}

impl StateStore for KeyIndex {
    fn trees(&self) -> Vec<ReplicaId> {
        self.shared.stored.replicas()
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.faults.in_lookup();
        self.tree(tree)?.get(key)
    }

    fn try_get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        self.faults.in_lookup();
        self.tree(tree)?.try_get(key, &TreeFile::try_read)
    }

    fn try_get_caching(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        self.faults.in_lookup();
        self.tree(tree)?.try_get_caching(key, &TreeFile::try_read)
    }

    fn try_scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, NotRead> {
        self.faults.in_lookup();
        self.tree(tree)?.try_scan(span, &TreeFile::try_read)
    }

    fn get_first(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.tree(tree)?.get_first(keys)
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
        self.faults.in_lookup();
        self.tree(tree)?.scan_in_turn(span)
    }

    fn pin(&self, tree: ReplicaId, pin: ReplicaId) -> Result<(), StoreError> {
        self.pins.add(pin, self.tree(tree)?)
    }

    fn replaced(&self, pins: &[ReplicaId]) -> Replaced {
        let has_any = self.shared.replaced_files.load(Ordering::Relaxed) > 0;
        if has_any { self.pins.replaced(pins) } else { Replaced::default() }
    }

    /// Returns the maximum number of obsolete checkpoint files that snapshots may keep open. This is half of the key
    /// index's file descriptors. The other half is left for reads, and for files that become obsolete before a snapshot
    /// can be released.
    fn replaced_files_max(&self) -> u64 {
        self.shared.limits.open_max / 2
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.set(tree, Some(FileTree::default()));
        Ok(())
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.pins.remove(tree);
        self.set(tree, None);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
