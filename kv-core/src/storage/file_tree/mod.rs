//! A replica's part of the key index (its *tree*), which stores no records itself but reads them from the checkpoint
//! files.
//!
//! The files are sorted and immutable, so an in-memory [`FileIndex`] is enough to find a record with one small read. A
//! lookup searches the files from newest to oldest, and stops at the first one that contains the key. A scan merges all
//! files.
//!
//! Invariant: the files of a tree form a chain, in which each file builds on the previous one. The tree therefore holds
//! exactly the state as of its newest file.
//!
//! Invariant: data that differs from what the index was built from is never used. Reading it returns an error, and the
//! replica is reloaded.

mod batch;
pub(crate) mod block;
mod cursor;
mod file;
mod index;
mod row_cache;
mod section;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::index::IndexBuilder;
use self::{cursor::Cursor, file::IndexedFile};
pub use self::{
    file::{Extent, OpenFile, ReadExtent},
    index::{FileIndex, IndexPlan, SECTION_BYTES},
    row_cache::{Row, RowCache},
};
use crate::{
    model::types::{LogIndex, ReplicaId},
    storage::{
        lookup::{Lookup, NotRead},
        span::{Scanned, Span, StoreError},
        store::StateStore,
    },
};

/// Maximum number of record bytes that a scan on the event loop reads before it stops and returns a partial result.
pub const TURN_READ_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The operations that the checkpoint thread uses to maintain the replicas' [`FileTree`]s.
///
/// Each checkpoint file's index is persisted under the file's hash, so that it can be reused after a restart. A
/// persisted index may be silently lost or altered, so the methods that access persisted indexes don't report errors.
pub trait FileTrees: StateStore {
    /// Returns the memory budget and parameters for indexing new files with a total size of `file_bytes`.
    fn plan(&self, file_bytes: u64) -> IndexPlan;

    /// Opens the checkpoint file at `path` on the [`FileDisk`](crate::storage::disk::FileDisk) and adds it to a
    /// replica's tree, as [`FileTree::with`] does. The change is atomic for readers.
    ///
    /// # Errors
    /// Fails if the tree does not exist, if the file can't be opened, or if the tree's files would no longer each build
    /// on the previous one.
    fn attach(&self, tree: ReplicaId, path: &str, index: FileIndex) -> Result<(), StoreError>;

    /// Verifies the in-memory indexes of a replica's files with [`FileTree::check_indexes`].
    ///
    /// # Errors
    /// Fails if the tree does not exist or an index is corrupt.
    fn check_indexes(&self, tree: ReplicaId) -> Result<(), StoreError>;

    /// Checks which of the first few `keys` existed in a replica's checkpoint at log index `checkpoint`, as
    /// [`FileTree::existed_at`] does. Compactions drop the tombstones of the keys that did not, so the default
    /// implementation conservatively reports that all keys existed.
    ///
    /// # Errors
    /// Fails if the tree does not exist, has no file for that checkpoint, or can't be read.
    fn existed_at(&self, _tree: ReplicaId, _checkpoint: LogIndex, keys: &[&[u8]]) -> Result<Vec<bool>, StoreError> {
        Ok(vec![true; keys.len()])
    }

    /// Keeps one of a replica's checkpoint files open, so that it stays readable even if the file at `path` is replaced
    /// or deleted.
    fn keep_open(&self, tree: ReplicaId, path: &str);

    /// Persists the encoded index of the checkpoint file with the given hash. The stored index survives a reset or
    /// removal of the replica's tree.
    fn store_index(&self, tree: ReplicaId, file_hash: u128, bytes: &[u8]);

    /// Returns the persisted index of the file with the given hash, if there is one.
    fn stored_index(&self, tree: ReplicaId, file_hash: u128) -> Option<Bytes>;

    /// Deletes a replica's persisted file indexes, except those whose file hash satisfies `keep`.
    fn retain_indexes(&self, tree: ReplicaId, keep: &dyn Fn(u128) -> bool);

    /// Returns whether all persisted file indexes fit in the current memory budget. They may have been built when the
    /// budget was larger.
    fn stored_indexes_fit(&self) -> bool;
}

/// A read view of a checkpoint's files (a base and its deltas) as one sorted map. Clones share the underlying files.
#[derive(Debug)]
pub struct FileTree<F> {
    files: Vec<Arc<IndexedFile<F>>>,
}

/// The reason for a key lookup, which determines how the lookup uses the row cache and metrics.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LookupPurpose {
    /// A client's get. Only these lookups fill the row cache. There is no point in caching the record that a write
    /// reads, because the write is about to replace it.
    Get,
    /// A background read that prefetches data for a lookup. It is not counted in the metrics, because the event loop
    /// then performs the same lookup again.
    Fetch,
    Other,
}

impl<F> Default for FileTree<F> {
    fn default() -> Self {
        Self { files: Vec::new() }
    }
}

impl<F> Clone for FileTree<F> {
    fn clone(&self) -> Self {
        Self { files: self.files.clone() }
    }
}

impl<F: OpenFile> FileTree<F> {
    /// Returns a copy of the tree with `file` added. A compaction output replaces its input files, and a new delta is
    /// appended after the newest file.
    ///
    /// # Errors
    /// Fails if the resulting files would not form a chain, in which each file builds on the previous one.
    pub fn with(&self, file: F, index: FileIndex) -> Result<Self, StoreError> {
        // The new file replaces all files after the state that it is based on, up to its own state. For a new delta,
        // there are no such files.
        let first = self.files.partition_point(|old| Some(old.index.state) <= index.based_on);
        let end = self.files.partition_point(|old| old.index.state <= index.state);
        let fits_before = self.files[..first].last().map(|before| before.index.state) == index.based_on;
        let fits_after = self.files.get(end).is_none_or(|after| after.index.based_on == Some(index.state));
        if !fits_before || !fits_after {
            return Err(StoreError(format!("{} does not fit the other files of its tree", file.path())));
        }

        point!(FileTreeCompacted if first < end);
        // Deltas that were written during a compaction stay after the compacted file.
        let mut files = self.files.clone();
        files.splice(first..end, [Arc::new(IndexedFile { file, index })]);
        assert!(
            files.is_sorted_by(|older, newer| newer.index.based_on == Some(older.index.state)),
            "each file of a tree is based on the one before"
        );
        Ok(Self { files })
    }

    /// Iterates over the tree's files from oldest to newest.
    pub fn files(&self) -> impl Iterator<Item = &F> {
        self.files.iter().map(|file| &file.file)
    }

    /// Verifies each file's in-memory Bloom filter and section bounds against their checksum. A flipped bit in them
    /// could make a lookup fall through to an older file.
    ///
    /// # Errors
    /// Fails if an index was corrupted in memory.
    pub fn check_indexes(&self) -> Result<(), StoreError> {
        match self.files.iter().find(|file| !file.index.is_intact()) {
            Some(file) => Err(StoreError(format!("the index of {} has changed in memory", file.file.path()))),
            None => Ok(()),
        }
    }

    /// Looks up a key and returns its value, or `None` if the key is absent or deleted.
    ///
    /// # Errors
    /// Fails if a file can't be read or is corrupt.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.find(key, &F::read, LookupPurpose::Other)
    }

    /// Looks up a key like `get`, but uses the non-blocking `read` callback.
    ///
    /// # Errors
    /// Fails as soon as a read would block, or if a file can't be read or is corrupt.
    pub fn try_get(&self, key: &[u8], read: ReadExtent<'_, F, NotRead>) -> Result<Option<Bytes>, NotRead> {
        self.find(key, read, LookupPurpose::Other)
    }

    /// Looks up a key for a client's get with non-blocking reads, and offers the rows that it reads to the row cache.
    ///
    /// # Errors
    /// Fails in the same cases as [`FileTree::try_get`].
    pub fn try_get_caching(&self, key: &[u8], read: ReadExtent<'_, F, NotRead>) -> Result<Option<Bytes>, NotRead> {
        self.find(key, read, LookupPurpose::Get)
    }

    /// Scans a span like [`FileTree::scan_in_turn`], but uses the non-blocking `read` callback.
    ///
    /// # Errors
    /// Fails as soon as a read would block, or if a file can't be read or is corrupt.
    pub fn try_scan(&self, span: &Span<'_>, read: ReadExtent<'_, F, NotRead>) -> Result<Scanned, NotRead> {
        self.merge(span, read, true)
    }

    /// Prefetches all file sections that the event loop needs to perform `lookup`.
    ///
    /// # Errors
    /// Fails if a file can't be read or is corrupt.
    pub fn fetch(&self, lookup: &Lookup, read: ReadExtent<'_, F, StoreError>) -> Result<(), StoreError> {
        match lookup {
            Lookup::Key(key) => self.find(key, read, LookupPurpose::Fetch).map(drop),
            Lookup::Span(span) => self.merge(&span.span(), read, true).map(drop),
        }
    }

    fn find<E: From<StoreError>>(
        &self,
        key: &[u8],
        read: ReadExtent<'_, F, E>,
        purpose: LookupPurpose,
    ) -> Result<Option<Bytes>, E> {
        let mut has_read = false;
        for file in self.files.iter().rev().filter(|file| file.index.may_contain(key)) {
            // A prefetch bypasses the row cache, since the row could be evicted before the event loop repeats the
            // lookup.
            let cached = if purpose == LookupPurpose::Fetch { None } else { file.file.cached_row(key)? };
            let row = if let Some(row) = cached {
                point!(TombstoneCached if matches!(row, Some(None)));
                row
            } else {
                let Some(number) = file.index.section_by_bounds(key) else { continue };
                let section = file.check(number, read(&file.file, &file.extent(number))?)?;
                let row = section.find(key)?;
                if purpose == LookupPurpose::Get {
                    file.file.offer_row(key, &row);
                }
                row
            };

            // A tombstone also ends the search, because it shadows the values in older files.
            if let Some(value) = row {
                return Ok(value);
            }
            has_read = true;
        }
        if purpose != LookupPurpose::Fetch {
            self.count_absent_key(has_read);
        }
        Ok(None)
    }

    fn count_absent_key(&self, has_read: bool) {
        if let Some(base) = self.files.first() {
            base.file.count_absent_key(has_read);
        }
    }

    /// Returns the first records of a span, with a bounded amount of work so that it can run on the event loop.
    /// Tombstones are included and count towards the span's limits. The scan also stops after the record at which it
    /// has read [`TURN_READ_BYTES_MAX`] bytes.
    ///
    /// # Errors
    /// Fails if a file can't be read or is corrupt.
    pub fn scan_in_turn(&self, span: &Span<'_>) -> Result<Scanned, StoreError> {
        self.merge(span, &F::read, true)
    }

    /// Returns the first live records of a span. This may skip any number of tombstones, so it must not be called on
    /// the event loop.
    ///
    /// # Errors
    /// Fails if a file can't be read or is corrupt.
    pub fn scan(&self, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        Ok(self
            .merge(span, &F::read, false)?
            .records
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
            .collect())
    }

    /// Returns up to `count_max` live records with keys at or after `from`, using [`FileTree::scan`].
    ///
    /// # Errors
    /// Fails if a file can't be read or is corrupt.
    pub fn range(&self, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        // Every record key starts with a letter, so this upper bound includes all keys.
        self.scan(&Span {
            from,
            to: &[u8::MAX],
            reverse: false,
            count_max,
            bytes_max: usize::MAX,
            shares_buffers: false,
            changed_after: None,
        })
    }

    fn merge<E: From<StoreError>>(
        &self,
        span: &Span<'_>,
        read: ReadExtent<'_, F, E>,
        is_in_turn: bool,
    ) -> Result<Scanned, E> {
        let mut cursors: Vec<_> =
            self.files.iter().map(|file| Cursor::new(file, span, read)).collect::<Result<_, E>>()?;
        let mut found = Scanned::default();
        let mut bytes = 0;

        loop {
            // The read limit only stops a scan that has found at least one record, because the caller resumes after the
            // last key returned.
            found.read_bytes = cursors.iter().map(|cursor| cursor.read_bytes).sum();
            let has_read_enough = is_in_turn && found.read_bytes >= TURN_READ_BYTES_MAX && !found.records.is_empty();
            found.has_more = has_read_enough || span.is_full(found.records.len(), bytes);
            if found.has_more {
                break;
            }

            let heads = cursors.iter().enumerate().filter_map(|(position, cursor)| Some((position, cursor.key()?)));
            // If keys are equal, the later cursor wins, since it belongs to the newer file.
            let comes_before = |key: &[u8], later: &[u8]| if span.reverse { key > later } else { key < later };
            let first = heads.reduce(|first, later| if comes_before(first.1, later.1) { first } else { later });
            let Some((newest, _)) = first else { break };

            // Advance the cursors of older files past this key too, because the newest record shadows theirs.
            let (key, value) = cursors[newest].record()?;
            for cursor in &mut cursors[..=newest] {
                if cursor.key() == Some(&key) {
                    cursor.advance()?;
                }
            }

            // Off the event loop, there is time to verify that a point lookup would also find the key.
            if !is_in_turn && !self.files[newest].index.may_contain(&key) {
                return Err(StoreError(format!("the filter of {} lacks a key", self.files[newest].file.path())).into());
            }

            // On the event loop, tombstones are returned and count towards the limits, so that a long run of deleted
            // keys can't stall the node.
            if value.is_some() || is_in_turn {
                bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
                found.records.push((key, value));
            }
        }
        Ok(found)
    }
}
