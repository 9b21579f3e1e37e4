//! Consecutive records of a checkpoint file, decompressed, in the format of `checkpoint/format/mod.rs`.

use std::{cmp::Ordering, ops::Range};

use bytes::Bytes;

use crate::{
    model::codec::{CodecError, Reader},
    storage::span::StoreError,
};

/// The bytes of whole records, ascending by key. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Section(Bytes);

/// The position of a record in its section.
#[derive(Clone, Debug)]
pub(super) struct Record {
    key: Range<usize>,
    /// `None` for a tombstone.
    value: Option<Range<usize>>,
    /// All its bytes.
    pub(super) whole: Range<usize>,
}

impl Section {
    pub(super) fn new(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Its records. The caller stops at the first error.
    pub(super) fn records(&self) -> impl Iterator<Item = Result<Record, CodecError>> {
        let mut reader = Reader::new(self.0.clone());
        std::iter::from_fn(move || (reader.remaining() > 0).then(|| self.next_record(&mut reader)))
    }

    fn next_record(&self, reader: &mut Reader) -> Result<Record, CodecError> {
        let begin = self.0.len() - reader.remaining();
        let key = reader.skip_bytes()?;
        let value = if reader.bool()? { Some(reader.skip_bytes()?) } else { None };
        Ok(Record { key, value, whole: begin..self.0.len() - reader.remaining() })
    }

    pub(super) fn key(&self, record: &Record) -> &[u8] {
        &self.0[record.key.clone()]
    }

    /// The value of a record. It is a copy unless the record is alone, so that it keeps no other records in memory.
    pub(super) fn value(&self, record: &Record) -> Option<Bytes> {
        let value = record.value.clone()?;
        let is_alone = record.whole.len() == self.0.len();
        Some(if is_alone { self.0.slice(value) } else { Bytes::copy_from_slice(&self.0[value]) })
    }

    /// The key and value of a record, as slices of the section.
    pub(super) fn share(&self, record: &Record) -> (Bytes, Option<Bytes>) {
        (self.0.slice(record.key.clone()), record.value.clone().map(|value| self.0.slice(value)))
    }

    /// The value or tombstone of a key, if the section has the key.
    pub(super) fn find(&self, key: &[u8]) -> Result<Option<Option<Bytes>>, StoreError> {
        self.find_from(&mut 0, key)
    }

    /// The same from the record at `position` on. Leaves `position` where the search for a higher key may begin.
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
