//! The key index: [`FileTree`]s on the real files of the checkpoints.
//!
//! Their indexes are in memory, and [stored](super::stored) for the next start. The system's page cache holds the records,
//! and the node [caches] the hot ones.
//!
//! The files that were read last stay open, up to an eighth of those that the process may open.
//! A replica usually has up to 30 files.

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
    types::ReplicaId,
};
use lru::LruCache;

use self::{
    index_metrics::IndexMetrics, pins::Pins, readers::ReaderPool, section_cache::SectionCache, stalls::StallLimiter,
};
use super::{Inventory, bytes_below, page_cache, retry_open, stored::StoredIndexes};
use crate::{
    support::{faults::Faults, locks::lock, log_rate_limit::LogRateLimit},
    telemetry::metrics::Metrics,
};

/// Of so many files that the process may open, the index may keep one open. The ports take up to three quarters.
const FILES_DIVISOR: u64 = 8;
/// With less memory for each MiB of files, small records get poor filters or none.
const LOW_MEMORY_BYTES_PER_MIB: u64 = 10 * 1024;

/// The trees of a node. Clones share them.
#[derive(Clone)]
pub(crate) struct KeyIndex {
    /// Never locked during a read, so that a turn does not wait for the checkpoint thread.
    trees: Arc<Mutex<BTreeMap<ReplicaId, Arc<FileTree<TreeFile>>>>>,
    pins: Arc<Pins>,
    shared: Arc<SharedIndexState>,
    faults: Faults,
}

/// The limits of a [`KeyIndex`].
struct FileLimits {
    /// Memory of all indexes. Each file has a least index beyond it.
    memory_bytes_max: u64,
    /// Files that stay open.
    open_max: u64,
}

struct SharedIndexState {
    limits: FileLimits,
    /// The size of all files when the store was made, less those that trees have dropped since.
    file_bytes_at_start: Mutex<u64>,
    /// Drawn at each start, so that nobody can choose keys that are false positives.
    seed: u64,
    usage: Mutex<IndexUsage>,
    stored: StoredIndexes,
    stored_indexes_fit: bool,
    /// It holds the directory by which sled finds its files, so it is dropped after `stored`.
    files: Inventory,
    /// By the numbers of the [`TreeFile`]s.
    open: Mutex<LruCache<u64, Arc<File>>>,
    /// No number is used twice, so the caches never take a file for an earlier one with the same path.
    next_number: AtomicU64,
    /// The number of [replaced](pins) files that a pin or a reader still holds.
    replaced_files: AtomicU64,
    readers: ReaderPool,
    sections: SectionCache,
    rows: Mutex<RowCache>,
    stalls: Mutex<StallLimiter>,
    /// Whether the system has turned out to have no reads that fail in place of waiting.
    cached_reads_unsupported: AtomicBool,
    index_metrics: IndexMetrics,
    too_large: LogRateLimit,
}

/// The sums over all files in the trees of replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct IndexUsage {
    memory_bytes: u64,
    file_bytes: u64,
    logical_bytes: u64,
    /// Of the compressed sections alone.
    decompressed_bytes: u64,
    filter_bytes: u64,
}

struct TreeFile {
    path: String,
    number: u64,
    /// Present once the path may name another file, or none.
    retained_handle: OnceLock<Arc<File>>,
    /// Whether it has left its replica's tree.
    is_replaced: AtomicBool,
    /// The offset of the last section that the event loop has read.
    last_read: AtomicU64,
    usage: IndexUsage,
    shared: Arc<SharedIndexState>,
}

impl SharedIndexState {
    /// Adds or subtracts the part of a file.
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

    /// Closes the files that were read least recently, to leave a descriptor for each replaced file.
    fn close_surplus(&self) {
        let headroom = self.limits.open_max.saturating_sub(self.replaced_files.load(Ordering::Relaxed)).max(1);
        while lock(&self.open).len() as u64 > headroom {
            let _closed_without_the_lock = lock(&self.open).pop_lru();
        }
    }
}

impl TreeFile {
    /// The file, if it is open.
    fn opened(&self) -> Option<Arc<File>> {
        self.retained_handle.get().cloned().or_else(|| lock(&self.shared.open).get(&self.number).cloned())
    }

    fn open(&self) -> io::Result<Arc<File>> {
        if let Some(file) = self.opened() {
            return Ok(file);
        }
        let file = self.shared.files.open(&self.path);
        // A merge keeps a file before it takes its name. So if it is not kept now, the path was still its own.
        if let Some(kept) = self.retained_handle.get() {
            return Ok(Arc::clone(kept));
        }
        let file = file?;
        page_cache::expect_random_reads(&file);
        let _closed_without_the_lock = lock(&self.shared.open).push(self.number, Arc::clone(&file));
        self.shared.close_surplus();
        Ok(file)
    }

    /// Notes that the file has left its replica's tree.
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
        // The gets of a snapshot cache rows of replaced files too.
        self.shared.evict_rows(self.number);
        if *self.is_replaced.get_mut() {
            self.shared.replaced_files.fetch_sub(1, Ordering::Relaxed);
        } else {
            self.stop_counting();
        }
    }
}

impl KeyIndex {
    /// Opens the index of these checkpoints. It has no trees yet.
    pub(crate) fn open(files: Inventory, memory_bytes_max: u64, files_max: u64, metrics: &Metrics) -> Self {
        let limits = FileLimits { memory_bytes_max, open_max: files_max / FILES_DIVISOR };
        let meters = IndexMetrics::new(
            |name, text| metrics.custom_counter(name, text),
            |name, text| metrics.custom_gauge(name, text),
        );
        Self::new(files, limits, meters)
    }

    fn new(files: Inventory, limits: FileLimits, index_metrics: IndexMetrics) -> Self {
        let stored = StoredIndexes::open(&files.root.parent().alias().join("index"));
        let open_max = usize::try_from(limits.open_max).ok().and_then(NonZeroUsize::new).unwrap_or(NonZeroUsize::MIN);
        let seed = RandomState::new().hash_one(0);
        let row_bytes_max = usize::try_from(limits.memory_bytes_max / 2).unwrap_or(usize::MAX);
        let share = SharedIndexState {
            file_bytes_at_start: Mutex::new(bytes_below(&files.root.alias()).unwrap_or(0)),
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

    /// The same index with injected faults, for replicas but not for the checkpoint thread.
    pub(crate) fn with_faults(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }

    /// The memory that the indexes take.
    pub(crate) fn memory_bytes(&self) -> u64 {
        lock(&self.shared.usage).memory_bytes
    }

    /// The limit of that memory.
    pub(crate) fn memory_bytes_max(&self) -> u64 {
        self.shared.limits.memory_bytes_max
    }

    /// Turns to the copy that has taken the place of a file, so that the disk can free the original.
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

    /// Replaces or removes a tree. The old one is dropped without the lock, since closing a removed file may take long.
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
    /// Where memory is short, the files of a start share eight ninths of the limit evenly. Later files get a part of the rest,
    /// by which the indexes settle at eight ninths again. So there is room for the files that replace them.
    fn plan(&self, file_bytes: u64) -> IndexPlan {
        let used = *lock(&self.shared.usage);
        let limits = &self.shared.limits;

        // The files of a start are attached one by one, so each is planned against the size of all of them.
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

        // An operator may have put the file back since the start. If it can't be opened, the guard or the first read
        // reports that.
        self.shared
            .files
            .adopt(path, false)
            .map_err(|error| StoreError(format!("could not look at {path}: {error}")))?;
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

    /// The other half of the descriptors serves reads, and the merges that end before the core has dropped a pin.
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
