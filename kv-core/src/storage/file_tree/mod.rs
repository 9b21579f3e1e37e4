//! A tree of the key index that has no records of its own: it reads them from the checkpoint's files.
//!
//! The files are sorted and never change. So a [`FileIndex`] in memory is enough to find a record with one small read.
//! A lookup asks the files from the newest to the oldest, and the first that has the key decides. A scan merges all
//! files.
//!
//! Invariant: the files of a tree form a chain, in which each is based on the one before. The tree therefore holds
//! exactly the state of its newest file.
//!
//! Invariant: bytes that differ from those which the index was made from are never used. They are an error, and the
//! replica is loaded again.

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
    model::types::ReplicaId,
    storage::{
        lookup::{Lookup, NotRead},
        span::{Scanned, Span, StoreError},
        store::StateStore,
    },
};

/// Bytes of records after which a scan in a turn ends.
pub const TURN_READ_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The calls by which the checkpoint thread fills a key index of [`FileTree`]s.
///
/// Indexes are *stored* under the hashes of their files, for the next start. The store may lose or alter them without
/// notice, so its calls report no errors.
pub trait FileTrees: StateStore {
    /// The plan for the indexes of further files, which have so many bytes together.
    fn plan(&self, file_bytes: u64) -> IndexPlan;

    /// Opens the file at a path of the [`FileDisk`](crate::storage::disk::FileDisk), and adds it to a tree as
    /// [`FileTree::with`] does. Readers see the tree either with the file or without it.
    ///
    /// # Errors
    /// If the tree does not exist, the file can't be opened, or it does not fit the chain.
    fn attach(&self, tree: ReplicaId, path: &str, index: FileIndex) -> Result<(), StoreError>;

    /// Calls [`FileTree::check_indexes`].
    ///
    /// # Errors
    /// If the tree does not exist, or an index has changed.
    fn check_indexes(&self, tree: ReplicaId) -> Result<(), StoreError>;

    /// Keeps a file of a tree readable, although its name is about to be taken or removed.
    fn keep_open(&self, tree: ReplicaId, path: &str);

    /// Stores the index of a file. It outlives a reset or removal of the tree.
    fn store_index(&self, tree: ReplicaId, file_hash: u128, bytes: &[u8]);

    /// The stored index of a file.
    fn stored_index(&self, tree: ReplicaId, file_hash: u128) -> Option<Bytes>;

    /// Deletes the stored indexes of a tree, except for those of files whose hash `keep` accepts.
    fn retain_indexes(&self, tree: ReplicaId, keep: &dyn Fn(u128) -> bool);

    /// Whether all stored indexes fit into memory. They may have been made for a larger budget.
    fn stored_indexes_fit(&self) -> bool;
}

/// The files of a checkpoint, the oldest first. Clones share them.
#[derive(Debug)]
pub struct FileTree<F> {
    files: Vec<Arc<IndexedFile<F>>>,
}

/// The reason for which a key is looked up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LookupPurpose {
    /// Only this fills the cache of rows. A write is about to replace the record that it reads.
    Get,
    /// A turn will repeat the lookup, and count it then.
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
    /// The tree with one more file. The file takes the place of those that it was merged from, or follows the newest.
    ///
    /// # Errors
    /// If the files would not form a chain.
    pub fn with(&self, file: F, index: FileIndex) -> Result<Self, StoreError> {
        // The file replaces all files after the state that it is based on, up to its own state. For a new delta there
        // are none.
        let first = self.files.partition_point(|old| Some(old.index.state) <= index.based_on);
        let end = self.files.partition_point(|old| old.index.state <= index.state);
        let fits_before = self.files[..first].last().map(|before| before.index.state) == index.based_on;
        let fits_after = self.files.get(end).is_none_or(|after| after.index.based_on == Some(index.state));
        if !fits_before || !fits_after {
            return Err(StoreError(format!("{} does not fit the other files of its tree", file.path())));
        }

        point!(FileTreeCompacted if first < end);
        // Deltas that were written during a merge stay behind the merged file.
        let mut files = self.files.clone();
        files.splice(first..end, [Arc::new(IndexedFile { file, index })]);
        assert!(
            files.is_sorted_by(|older, newer| newer.index.based_on == Some(older.index.state)),
            "each file of a tree is based on the one before"
        );
        Ok(Self { files })
    }

    /// Its files, the oldest first.
    pub fn files(&self) -> impl Iterator<Item = &F> {
        self.files.iter().map(|file| &file.file)
    }

    /// Compares the filters and first keys with their checksums. A flipped bit there would send a lookup to an older
    /// file.
    ///
    /// # Errors
    /// If an index has changed in memory.
    pub fn check_indexes(&self) -> Result<(), StoreError> {
        match self.files.iter().find(|file| !file.index.is_intact()) {
            Some(file) => Err(StoreError(format!("the index of {} has changed in memory", file.file.path()))),
            None => Ok(()),
        }
    }

    /// The value of a key.
    ///
    /// # Errors
    /// If a file can't be read or has changed.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.find(key, &F::read, LookupPurpose::Other)
    }

    /// The same by reads that do not wait.
    ///
    /// # Errors
    /// Also at the first read that would.
    pub fn try_get(&self, key: &[u8], read: ReadExtent<'_, F, NotRead>) -> Result<Option<Bytes>, NotRead> {
        self.find(key, read, LookupPurpose::Other)
    }

    /// The same for a client's get, which offers the rows that it reads to the cache.
    ///
    /// # Errors
    /// As [`FileTree::try_get`].
    pub fn try_get_caching(&self, key: &[u8], read: ReadExtent<'_, F, NotRead>) -> Result<Option<Bytes>, NotRead> {
        self.find(key, read, LookupPurpose::Get)
    }

    /// As [`FileTree::scan_in_turn`], by reads that do not wait.
    ///
    /// # Errors
    /// Also at the first read that would.
    pub fn try_scan(&self, span: &Span<'_>, read: ReadExtent<'_, F, NotRead>) -> Result<Scanned, NotRead> {
        self.merge(span, read, true)
    }

    /// Reads all sections that a lookup in a turn needs.
    ///
    /// # Errors
    /// If a file can't be read or has changed.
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
            // A fetch skips the cache, since a row may be evicted before the turn repeats the lookup.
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

            // A tombstone ends the search too: it hides the values in older files.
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

    /// The first records of a span, for a turn. Deleted keys count for the span's bounds, and the call ends with the
    /// record after which it has read [`TURN_READ_BYTES_MAX`].
    ///
    /// # Errors
    /// If a file can't be read or has changed.
    pub fn scan_in_turn(&self, span: &Span<'_>) -> Result<Scanned, StoreError> {
        self.merge(span, &F::read, true)
    }

    /// The first records of a span. The call passes any number of deleted keys, so no turn may make it.
    ///
    /// # Errors
    /// If a file can't be read or has changed.
    pub fn scan(&self, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        Ok(self
            .merge(span, &F::read, false)?
            .records
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
            .collect())
    }

    /// Up to `count_max` records with keys at or after `from`, as [`FileTree::scan`] reads them.
    ///
    /// # Errors
    /// If a file can't be read or has changed.
    pub fn range(&self, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        // Every key begins with a letter.
        self.scan(&Span {
            from,
            to: &[u8::MAX],
            reverse: false,
            count_max,
            bytes_max: usize::MAX,
            shares_buffers: false,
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
            // The bound on bytes read ends a scan only once it has a record, because its caller goes on behind the last
            // key.
            found.read_bytes = cursors.iter().map(|cursor| cursor.read_bytes).sum();
            let has_read_enough = is_in_turn && found.read_bytes >= TURN_READ_BYTES_MAX && !found.records.is_empty();
            found.has_more = has_read_enough || span.is_full(found.records.len(), bytes);
            if found.has_more {
                break;
            }

            let heads = cursors.iter().enumerate().filter_map(|(position, cursor)| Some((position, cursor.key()?)));
            // Of equal keys the later one wins, which is that of the newer file.
            let stays = |key: &[u8], later: &[u8]| if span.reverse { key > later } else { key < later };
            let first = heads.reduce(|first, later| if stays(first.1, later.1) { first } else { later });
            let Some((newest, _)) = first else { break };

            // The cursors of older files pass the key too, because the newest record hides theirs.
            let (key, value) = cursors[newest].record()?;
            for cursor in &mut cursors[..=newest] {
                if cursor.key() == Some(&key) {
                    cursor.advance()?;
                }
            }

            // Outside a turn there is time to check that a lookup would find the key.
            if !is_in_turn && !self.files[newest].index.may_contain(&key) {
                return Err(StoreError(format!("the filter of {} lacks a key", self.files[newest].file.path())).into());
            }

            // In a turn tombstones are returned and count for the bounds, so that a long run of deleted keys can't hold
            // up the node.
            if value.is_some() || is_in_turn {
                bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
                found.records.push((key, value));
            }
        }
        Ok(found)
    }
}
