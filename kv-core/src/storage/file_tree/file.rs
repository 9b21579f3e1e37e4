//! One file of a tree, with its index. Every read of it is checked.

use bytes::Bytes;

use super::{index::FileIndex, section::Section};
use crate::storage::span::StoreError;

/// An open file. It should stay readable when it is replaced or removed; otherwise a read beside a merge may fail.
pub trait OpenFile {
    /// Reads exactly `count` bytes.
    ///
    /// # Errors
    /// If not all of them can be read.
    fn read_at(&self, offset: u64, count: usize) -> Result<Bytes, StoreError>;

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
    pub(super) fn read(&self, number: usize) -> Result<Section, StoreError> {
        let place = self.index.place(number);
        let bytes = self.file.read_at(place.offset, place.bytes as usize)?;
        if crc32fast::hash(&bytes) != place.crc {
            point!(SectionRotten);
            let path = self.file.path();
            return Err(StoreError(format!("{path} has changed near byte {} since it was written", place.offset)));
        }
        Ok(Section::new(bytes))
    }
}
