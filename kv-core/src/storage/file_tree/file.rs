//! A single checkpoint file and its index. Every read from the file is verified against a checksum.

use std::ops::Range;

use bytes::Bytes;

use super::{block::decompress_all, index::FileIndex, row_cache::Row, section::Section};
use crate::storage::span::StoreError;

/// The location and size of a section (the unit of a single read) in a checkpoint file.
#[derive(Clone, Debug)]
pub struct Extent {
    /// The file offset of the section's first byte.
    pub offset: u64,
    /// The section's size on disk, in bytes.
    pub bytes: usize,
    /// The uncompressed size of the section's records, in bytes. It exceeds `bytes` if and only if the section is
    /// compressed.
    pub record_bytes: usize,
    /// Whether the section contains exactly one record.
    pub is_one_record: bool,
    /// The file range that a scan expects to read next, as a read-ahead hint. Usually empty.
    pub(super) read_ahead: Range<u64>,
}

impl Extent {
    /// Returns whether the section consists of compressed blocks.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        self.record_bytes > self.bytes
    }
}

/// A callback that reads the records of one section from a file, and may fail with `E`.
pub type ReadExtent<'a, F, E> = &'a dyn Fn(&F, &Extent) -> Result<Bytes, E>;

/// An open checkpoint file. It should remain readable after its path is replaced or removed, because reads that run
/// concurrently with a compaction could otherwise fail.
pub trait OpenFile {
    /// Reads exactly `count` bytes starting at `offset`.
    ///
    /// # Errors
    /// Fails if fewer bytes can be read.
    fn read_at(&self, offset: u64, count: usize) -> Result<Bytes, StoreError>;

    /// Hints that the given byte range will be read soon. The range may extend past the end of the file.
    fn read_ahead(&self, _bytes: Range<u64>) {}

    /// Returns a section's records given its bytes on disk, decompressing them if necessary.
    ///
    /// # Errors
    /// Fails if the section is compressed and corrupt.
    fn decompress(&self, extent: &Extent, stored: Bytes) -> Result<Bytes, StoreError> {
        if !extent.is_compressed() {
            return Ok(stored);
        }
        decompress_all(extent.offset, stored, extent.record_bytes)
            .map_err(|_| corruption_error(self.path(), extent.offset))
    }

    /// Reads and decompresses a section's records, and issues the extent's read-ahead hint, if any.
    ///
    /// # Errors
    /// Fails if [`OpenFile::read_at`] or [`OpenFile::decompress`] fails.
    fn read(&self, extent: &Extent) -> Result<Bytes, StoreError> {
        if !extent.read_ahead.is_empty() {
            self.read_ahead(extent.read_ahead.clone());
        }
        self.decompress(extent, self.read_at(extent.offset, extent.bytes)?)
    }

    /// Reads the records of several sections, concurrently if possible, and returns them in the order given.
    ///
    /// # Errors
    /// Fails if any of the reads fails, as described for [`OpenFile::read`].
    fn read_all(extents: &[(&Self, Extent)]) -> Result<Vec<Bytes>, StoreError> {
        extents.iter().map(|(file, extent)| file.read(extent)).collect()
    }

    /// Looks up this file's row for a key with [`RowCache::get`](super::RowCache::get). Returns `None` on a cache miss,
    /// or if the node has no row cache.
    ///
    /// # Errors
    /// Fails if the cached row was corrupted in memory.
    fn cached_row(&self, _key: &[u8]) -> Result<Option<Row>, StoreError> {
        Ok(None)
    }

    /// Offers a row that was read from this file to the row cache with [`RowCache::offer`](super::RowCache::offer).
    /// Does nothing if the node has no row cache.
    fn offer_row(&self, _key: &[u8], _row: &Row) {}

    /// Returns the path under which the file was opened, for use in error messages.
    fn path(&self) -> &str;

    /// Updates the metrics after a lookup of a key that is in none of the replica's checkpoint files. The argument is
    /// `true` if a Bloom filter gave a false positive for the key.
    fn count_absent_key(&self, _has_passed_a_filter: bool) {}
}

#[derive(Debug)]
pub(super) struct IndexedFile<F> {
    pub(super) file: F,
    pub(super) index: FileIndex,
}

impl<F: OpenFile> IndexedFile<F> {
    pub(super) fn extent(&self, number: usize) -> Extent {
        let handle = self.index.handle(number);
        Extent {
            offset: handle.offset,
            bytes: handle.bytes as usize,
            record_bytes: self.index.record_bytes(handle) as usize,
            is_one_record: handle.is_single,
            read_ahead: 0..0,
        }
    }

    /// Verifies the bytes that were read for section `number` against the CRC in the index, and returns them as a
    /// `Section`.
    pub(super) fn check(&self, number: usize, bytes: Bytes) -> Result<Section, StoreError> {
        let handle = self.index.handle(number);
        if crc32fast::hash(&bytes) != handle.crc {
            return Err(corruption_error(self.file.path(), handle.offset));
        }
        Ok(Section::new(bytes))
    }
}

fn corruption_error(path: &str, offset: u64) -> StoreError {
    point!(SectionCorrupt);
    StoreError(format!("{path} has changed near byte {offset} since it was written"))
}
