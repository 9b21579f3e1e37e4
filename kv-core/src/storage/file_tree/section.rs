//! A section: a run of consecutive, decompressed records from a checkpoint file. See `checkpoint/format/mod.rs` for the
//! record format.

use std::{cmp::Ordering, ops::Range};

use bytes::Bytes;

use crate::{
    model::codec::{CodecError, Reader},
    storage::span::StoreError,
};

/// A buffer of complete encoded records, sorted by key. Clones share the buffer.
#[derive(Clone, Debug, Default)]
pub(super) struct Section(Bytes);

/// The byte ranges that a record and its parts occupy within a `Section`.
#[derive(Clone, Debug)]
pub(super) struct Record {
    key: Range<usize>,
    /// The byte range of the record's value, or `None` for a tombstone.
    value: Option<Range<usize>>,
    /// The byte range of the entire encoded record.
    pub(super) whole: Range<usize>,
}

impl Section {
    pub(super) fn new(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Iterates over the records in this section of a checkpoint file. The caller must stop at the first error.
    pub(super) fn records(&self) -> impl Iterator<Item = Result<Record, CodecError>> {
        let mut reader = Reader::new(self.0.clone());
        std::iter::from_fn(move || (reader.remaining() > 0).then(|| self.next_record(&mut reader)))
    }

    #[inline]
    fn next_record(&self, reader: &mut Reader) -> Result<Record, CodecError> {
        let begin = self.0.len() - reader.remaining();
        let key = reader.skip_bytes()?;
        let value = if reader.bool()? { Some(reader.skip_bytes()?) } else { None };
        Ok(Record { key, value, whole: begin..self.0.len() - reader.remaining() })
    }

    #[inline]
    pub(super) fn key(&self, record: &Record) -> &[u8] {
        &self.0[record.key.clone()]
    }

    /// Borrows a record's value. Returns `None` for a tombstone.
    #[inline]
    pub(super) fn value_slice(&self, record: &Record) -> Option<&[u8]> {
        record.value.clone().map(|value| &self.0[value])
    }

    /// Returns a record's value, or `None` for a tombstone. The value is copied, so that it doesn't keep the buffer's
    /// other records in memory. If the buffer holds only this record, no copy is made.
    pub(super) fn value(&self, record: &Record) -> Option<Bytes> {
        let value = record.value.clone()?;
        let is_alone = record.whole.len() == self.0.len();
        Some(if is_alone { self.0.slice(value) } else { Bytes::copy_from_slice(&self.0[value]) })
    }

    /// Returns a record's key and value without copying, as slices of the section's buffer.
    #[inline]
    pub(super) fn share(&self, record: &Record) -> (Bytes, Option<Bytes>) {
        (self.0.slice(record.key.clone()), record.value.clone().map(|value| self.0.slice(value)))
    }

    /// Searches the section for a key. Returns `None` if the key is not there, or `Some(None)` if it has a tombstone.
    pub(super) fn find(&self, key: &[u8]) -> Result<Option<Option<Bytes>>, StoreError> {
        self.find_from(&mut 0, key)
    }

    /// Searches for a key like `find`, starting at the record at byte offset `position`. Updates `position` to where
    /// the search for a greater key can start.
    pub(super) fn find_from(&self, position: &mut usize, key: &[u8]) -> Result<Option<Option<Bytes>>, StoreError> {
        let mut reader = Reader::at(self.0.clone(), *position);
        while reader.remaining() > 0 {
            let record = self.next_record(&mut reader).map_err(undecodable)?;
            *position = record.whole.start;
            match self.key(&record).cmp(key) {
                Ordering::Less => {}
                Ordering::Equal => return Ok(Some(self.value(&record))),
                Ordering::Greater => break,
            }
        }
        Ok(None)
    }
}

pub(super) fn undecodable(error: CodecError) -> StoreError {
    StoreError(format!("in a section of a checkpoint file, {error}"))
}
