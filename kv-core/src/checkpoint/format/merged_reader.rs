//! Merges the records of a base and its deltas into one ascending stream, in which the newest file wins.
//!
//! Reading the stream to its end verifies every file. The sum over its records shows that together they are the state
//! in the newest footer. The stream leaves out the records that this footer lists as
//! [dropped](crate::state::record::dropped).

use bytes::Bytes;

use crate::{
    checkpoint::{
        format::{
            file_reader::FileReader,
            stored_index::{StateSize, StoredIndex},
        },
        step::{CorruptFile, Slice},
    },
    model::types::Digest,
    state::record::{Footer, StateHeader, digest::RecordSum},
    storage::{disk::FileSource, file_tree::IndexPlan},
};

/// Several files that are read side by side, the oldest first.
pub(crate) struct MergedReader {
    readers: Vec<FileReader>,
    /// The readers that are not at their end. The last has the least key, and of those with that key the newest file.
    order: Vec<usize>,
    sum: RecordSum,
    size: StateSize,
}

impl MergedReader {
    /// Opens all files.
    pub(crate) fn open(files: &mut dyn FileSource, directory: &str, names: &[String]) -> Result<Self, CorruptFile> {
        Self::open_to_index(files, directory, names, None)
    }

    /// The same. With a plan, the reader also makes the files' indexes.
    pub(crate) fn open_to_index(
        files: &mut dyn FileSource,
        directory: &str,
        names: &[String],
        plan: Option<IndexPlan>,
    ) -> Result<Self, CorruptFile> {
        let readers = names.iter().map(|name| FileReader::open_to_index(files, directory, name, plan));
        let readers = readers.collect::<Result<_, _>>()?;
        let mut merged = Self { readers, order: Vec::new(), sum: RecordSum::default(), size: StateSize::default() };
        (0..names.len()).for_each(|number| merged.insert_in_order(number));
        Ok(merged)
    }

    /// Takes the indexes of a whole chain that was read to its end, the oldest first.
    pub(crate) fn take_indexes(&mut self) -> Vec<StoredIndex> {
        let count = self.readers.len();
        let size = self.size;
        let readers = self.readers.iter_mut().zip(1..);
        readers.filter_map(|(reader, number)| reader.take_index((number == count).then_some(size))).collect()
    }

    /// The size of all live records returned so far.
    pub(crate) fn size(&self) -> StateSize {
        self.size
    }

    /// Checks that a whole chain, which was read to its end, holds the state of its newest footer.
    pub(crate) fn verify(&self) -> Result<(), CorruptFile> {
        match self.footer() {
            Some(footer) if self.digest(&footer.header) != footer.digest => {
                Err(CorruptFile(format!("the files of checkpoint {} do not add up to its digest", footer.header.index)))
            }
            _ => Ok(()),
        }
    }

    /// The footer of the newest file.
    pub(crate) fn footer(&self) -> Option<&Footer> {
        self.readers.last().map(|newest| &newest.end().footer.footer)
    }

    /// The files, the oldest first.
    pub(crate) fn readers(&self) -> &[FileReader] {
        &self.readers
    }

    /// Appends the next live records, up to the bound of the slice. Returns `true` at the end, when all files are
    /// verified.
    pub(crate) fn slice(
        &mut self,
        files: &mut dyn FileSource,
        slice: &mut Slice,
        live: &mut Vec<(Bytes, Bytes)>,
    ) -> Result<bool, CorruptFile> {
        let mut records = Vec::new();
        let is_end = self.slice_with_tombstones(files, slice, &mut records)?;
        live.extend(records.into_iter().filter_map(|(key, value)| Some((key, value?))));
        Ok(is_end)
    }

    /// The same, including tombstones: keys that the newest file with the key has deleted.
    pub(crate) fn slice_with_tombstones(
        &mut self,
        files: &mut dyn FileSource,
        slice: &mut Slice,
        records: &mut Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<bool, CorruptFile> {
        while !slice.is_full() {
            let Some((key, value)) = self.next(files)? else { return Ok(true) };

            // Dropped records count for the slice, so that a step stays short in a long run of them.
            slice.count(&key, value.as_deref());
            if self.footer().is_some_and(|footer| footer.header.is_dropped(&key)) {
                continue;
            }

            if let Some(value) = &value {
                self.sum.add(&key, value);
                self.size.add(&key, value.len());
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
    fn next(&mut self, files: &mut dyn FileSource) -> Result<Option<(Bytes, Option<Bytes>)>, CorruptFile> {
        let Some(newest) = self.order.pop() else { return Ok(None) };

        // The newest record hides those of the same key in older files, so their readers pass it too.
        while let Some(older) = self.order.last().copied().filter(|older| self.key(*older) == self.key(newest)) {
            self.order.pop();
            self.readers[older].advance(files)?;
            self.insert_in_order(older);
        }

        let record = self.readers[newest].advance(files)?;
        self.insert_in_order(newest);
        Ok(record)
    }

    fn key(&self, number: usize) -> Option<&[u8]> {
        self.readers[number].head().map(|(key, _)| &key[..])
    }

    /// Puts a reader into the order. Most records come from the largest file, which finds its place by one comparison.
    fn insert_in_order(&mut self, number: usize) {
        let key @ Some(_) = self.key(number) else { return };
        let later = self.order.iter().rposition(|other| (self.key(*other), number) > (key, *other));
        self.order.insert(later.map_or(0, |later| later + 1), number);
    }
}
