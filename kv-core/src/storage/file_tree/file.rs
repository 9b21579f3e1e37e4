//! One file of a tree, with its index. Every read of it is checked.

use std::ops::Range;

use bytes::Bytes;

use super::{block::decompress_all, index::FileIndex, row_cache::Row, section::Section};
use crate::storage::span::StoreError;

/// The bytes of a section in its file.
#[derive(Clone, Debug)]
pub struct Extent {
    /// The first.
    pub offset: u64,
    /// Their number.
    pub bytes: usize,
    /// The size of its records. It is larger exactly if the section is compressed.
    pub record_bytes: usize,
    /// Whether the section has one record only.
    pub is_one_record: bool,
    /// The bytes that a scan expects to read next; mostly none.
    pub(super) read_ahead: Range<u64>,
}

impl Extent {
    /// Whether the section consists of compressed blocks.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        self.record_bytes > self.bytes
    }
}

/// A way to read the records of a section, which may fail with `E`.
pub type ReadExtent<'a, F, E> = &'a dyn Fn(&F, &Extent) -> Result<Bytes, E>;

/// An open file. It should stay readable when it is replaced or removed; otherwise a read beside a merge may fail.
pub trait OpenFile {
    /// Reads exactly `count` bytes.
    ///
    /// # Errors
    /// If not all of them can be read.
    fn read_at(&self, offset: u64, count: usize) -> Result<Bytes, StoreError>;

    /// Announces reads of these bytes, which may reach past the end.
    fn read_ahead(&self, _bytes: Range<u64>) {}

    /// The records of a section, from its bytes in the file.
    ///
    /// # Errors
    /// If it is compressed, and has changed.
    fn decompress(&self, extent: &Extent, stored: Bytes) -> Result<Bytes, StoreError> {
        if !extent.is_compressed() {
            return Ok(stored);
        }
        decompress_all(extent.offset, stored, extent.record_bytes)
            .map_err(|_| corruption_error(self.path(), extent.offset))
    }

    /// Reads the records of a section, and announces those that follow it.
    ///
    /// # Errors
    /// As [`OpenFile::read_at`] and [`OpenFile::decompress`].
    fn read(&self, extent: &Extent) -> Result<Bytes, StoreError> {
        if !extent.read_ahead.is_empty() {
            self.read_ahead(extent.read_ahead.clone());
        }
        self.decompress(extent, self.read_at(extent.offset, extent.bytes)?)
    }

    /// Reads the records of sections, if possible at the same time. Returns them in the given order.
    ///
    /// # Errors
    /// As [`OpenFile::read`].
    fn read_all(extents: &[(&Self, Extent)]) -> Result<Vec<Bytes>, StoreError> {
        extents.iter().map(|(file, extent)| file.read(extent)).collect()
    }

    /// Calls [`RowCache::get`](super::RowCache::get), if its node has that cache.
    ///
    /// # Errors
    /// If the row has changed in memory.
    fn cached_row(&self, _key: &[u8]) -> Result<Option<Row>, StoreError> {
        Ok(None)
    }

    /// Calls [`RowCache::offer`](super::RowCache::offer), if its node has that cache.
    fn offer_row(&self, _key: &[u8], _row: &Row) {}

    /// Its path when it was opened, for messages.
    fn path(&self) -> &str;

    /// Counts a lookup of a key that no file of the tree has, for metrics.
    fn count_absent_key(&self, _has_passed_a_filter: bool) {}
}

#[derive(Debug)]
pub(super) struct IndexedFile<F> {
    pub(super) file: F,
    pub(super) index: FileIndex,
}

impl<F: OpenFile> IndexedFile<F> {
    pub(super) fn extent(&self, number: usize) -> Extent {
        let place = self.index.place(number);
        Extent {
            offset: place.offset,
            bytes: place.bytes as usize,
            record_bytes: self.index.record_bytes(place) as usize,
            is_one_record: place.is_single,
            read_ahead: 0..0,
        }
    }

    /// The section with this number, from the records that were read for it.
    pub(super) fn check(&self, number: usize, bytes: Bytes) -> Result<Section, StoreError> {
        let place = self.index.place(number);
        if crc32fast::hash(&bytes) != place.crc {
            return Err(corruption_error(self.file.path(), place.offset));
        }
        Ok(Section::new(bytes))
    }
}

fn corruption_error(path: &str, offset: u64) -> StoreError {
    point!(SectionCorrupt);
    StoreError(format!("{path} has changed near byte {offset} since it was written"))
}
