//! Merges the records of a base and its deltas into one ascending stream, in which the newest file wins.
//!
//! Reading the stream to its end verifies every file. The sum over its records shows that together they are the state
//! in the newest footer.

use bytes::Bytes;

use crate::{
    checkpoint::{
        format::file_reader::FileReader,
        step::{Damaged, Slice},
    },
    model::types::Digest,
    state::record::{StateHeader, digest::RecordSum},
    storage::{
        disk::FileDisk,
        file_tree::{FileIndex, IndexPlan},
    },
};

/// Several files that are read side by side, the oldest first.
pub(crate) struct MergedReader {
    readers: Vec<FileReader>,
    sum: RecordSum,
}

impl MergedReader {
    /// Opens all files.
    pub(crate) fn open<F: FileDisk>(files: &mut F, directory: &str, names: &[String]) -> Result<Self, Damaged> {
        Self::open_to_index(files, directory, names, None)
    }

    /// The same. With a plan, the reader also makes the files' indexes.
    pub(crate) fn open_to_index<F: FileDisk>(
        files: &mut F,
        directory: &str,
        names: &[String],
        plan: Option<IndexPlan>,
    ) -> Result<Self, Damaged> {
        let readers = names.iter().map(|name| FileReader::open_to_index(files, directory, name, plan));
        Ok(Self { readers: readers.collect::<Result<_, _>>()?, sum: RecordSum::default() })
    }

    /// Takes the indexes of the files that are verified, the oldest first.
    pub(crate) fn take_indexes(&mut self) -> Vec<FileIndex> {
        self.readers.iter_mut().filter_map(FileReader::take_index).collect()
    }

    /// The files, the oldest first.
    pub(crate) fn readers(&self) -> &[FileReader] {
        &self.readers
    }

    /// Appends the next live records, up to the bound of the slice. Returns `true` at the end, when all files are
    /// verified.
    pub(crate) fn slice<F: FileDisk>(
        &mut self,
        files: &mut F,
        slice: &mut Slice,
        live: &mut Vec<(Bytes, Bytes)>,
    ) -> Result<bool, Damaged> {
        let mut records = Vec::new();
        let is_end = self.slice_with_tombstones(files, slice, &mut records)?;
        live.extend(records.into_iter().filter_map(|(key, value)| Some((key, value?))));
        Ok(is_end)
    }

    /// The same, including tombstones: keys that the newest file with the key has deleted.
    pub(crate) fn slice_with_tombstones<F: FileDisk>(
        &mut self,
        files: &mut F,
        slice: &mut Slice,
        records: &mut Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<bool, Damaged> {
        while !slice.is_full() {
            let Some((key, value)) = self.next(files)? else { return Ok(true) };
            slice.count(&key, value.as_deref());
            if let Some(value) = &value {
                self.sum.add(&key, value);
            }
            records.push((key, value));
        }
        Ok(false)
    }

    /// The digest of all live records returned so far, with this header.
    pub(crate) fn digest(&self, header: &StateHeader) -> Digest {
        self.sum.digest(header)
    }

    /// The next key with its newest record, which may be a tombstone.
    fn next<F: FileDisk>(&mut self, files: &mut F) -> Result<Option<(Bytes, Option<Bytes>)>, Damaged> {
        let mut newest: Option<(usize, &Bytes)> = None;
        for (number, reader) in self.readers.iter().enumerate() {
            if let Some((key, _)) = reader.head()
                && newest.is_none_or(|(_, least)| key <= least)
            {
                newest = Some((number, key));
            }
        }
        let Some((number, key)) = newest else { return Ok(None) };
        let key = key.clone();
        for older in &mut self.readers[..number] {
            if older.head().is_some_and(|(head, _)| *head == key) {
                older.advance(files)?;
            }
        }
        self.readers[number].advance(files)
    }
}
