//! Merges the records of a base and its deltas into a single stream in key order. For each key, the newest file wins.
//!
//! Reading the stream to its end verifies every file. The sum of the record hashes then shows whether the files
//! together form the state described by the newest footer. The stream omits the records that this footer lists as
//! [dropped](crate::state::record::dropped).

use bytes::Bytes;

use crate::{
    checkpoint::{
        format::{
            file_reader::FileReader,
            stored_index::{StateSize, StoredIndex},
        },
        step::{CorruptFile, StepBudget},
    },
    model::types::Digest,
    state::record::{Footer, StateHeader, digest::RecordSum},
    storage::{disk::FileSource, file_tree::IndexPlan},
};

/// The newest record of one key in the files that a [`MergedReader`] reads.
pub(crate) struct MergedRecord {
    pub(crate) key: Bytes,
    /// The key's newest value, or `None` for a tombstone.
    pub(crate) value: Option<Bytes>,
    /// Whether the newest record is a tombstone and the oldest is a value. The key may then have been both created and
    /// deleted within these files.
    pub(crate) may_be_short_lived: bool,
}

/// A merging iterator over several checkpoint files, which are given oldest first.
pub(crate) struct MergedReader {
    readers: Vec<FileReader>,
    /// Indexes of the readers that still have records, sorted so that the last one has the smallest key. Among readers
    /// at the same key, the newest file comes last.
    order: Vec<usize>,
    sum: RecordSum,
    size: StateSize,
}

impl MergedReader {
    /// Opens the named files for a merged read. `names` must be ordered oldest first.
    pub(crate) fn open(files: &mut dyn FileSource, directory: &str, names: &[String]) -> Result<Self, CorruptFile> {
        Self::open_to_index(files, directory, names, None)
    }

    /// Like `open`, but if `plan` is given, the reader also builds each file's key index.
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

    /// Takes the key indexes that were built while reading the files, oldest file first. The reader must have been
    /// opened on a base file and all its deltas, and read to the end.
    pub(crate) fn take_indexes(&mut self) -> Vec<StoredIndex> {
        let count = self.readers.len();
        let size = self.size;
        let readers = self.readers.iter_mut().zip(1..);
        readers.filter_map(|(reader, number)| reader.take_index((number == count).then_some(size))).collect()
    }

    /// Returns the total size of the live records returned so far.
    pub(crate) fn size(&self) -> StateSize {
        self.size
    }

    /// Checks the records that were read against the state digest in the newest file's footer. The reader must have
    /// been opened on a base file and all its deltas, and read to the end.
    pub(crate) fn verify(&self) -> Result<(), CorruptFile> {
        match self.footer() {
            Some(footer) if self.digest(&footer.header) != footer.digest => {
                Err(CorruptFile(format!("the files of checkpoint {} do not match its digest", footer.header.index)))
            }
            _ => Ok(()),
        }
    }

    /// Returns the footer of the newest file.
    pub(crate) fn footer(&self) -> Option<&Footer> {
        self.readers.last().map(|newest| &newest.trailer().footer.footer)
    }

    /// Returns the readers of the individual files, oldest first.
    pub(crate) fn readers(&self) -> &[FileReader] {
        &self.readers
    }

    /// Appends the next batch of live records to `live`, stopping when the work budget `budget` is used up. Returns
    /// `true` once all files have been read and verified.
    pub(crate) fn read_batch(
        &mut self,
        files: &mut dyn FileSource,
        budget: &mut StepBudget,
        live: &mut Vec<(Bytes, Bytes)>,
    ) -> Result<bool, CorruptFile> {
        self.visit_batch(files, budget, |record| live.extend(record.value.map(|value| (record.key, value))))
    }

    /// Appends the next batch of records to `records`, stopping when the work budget `budget` is used up. A deleted key
    /// appears as a tombstone. Returns `true` once all files have been read and verified.
    pub(crate) fn read_batch_with_tombstones(
        &mut self,
        files: &mut dyn FileSource,
        budget: &mut StepBudget,
        records: &mut Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<bool, CorruptFile> {
        self.visit_batch(files, budget, |record| records.push((record.key, record.value)))
    }

    /// Calls `visit` with each record of the next batch, including tombstones, until the work budget `budget` is used
    /// up. Returns `true` once all files have been read and verified.
    pub(crate) fn visit_batch(
        &mut self,
        files: &mut dyn FileSource,
        budget: &mut StepBudget,
        mut visit: impl FnMut(MergedRecord),
    ) -> Result<bool, CorruptFile> {
        while !budget.is_full() {
            let Some(record) = self.next(files)? else { return Ok(true) };
            let MergedRecord { key, value, .. } = &record;

            // Dropped records count towards the budget, so that a long run of them doesn't prolong the step.
            budget.count(key, value.as_deref());
            if self.footer().is_some_and(|footer| footer.header.is_dropped(key)) {
                continue;
            }

            if let Some(value) = value {
                self.sum.add(key, value);
                self.size.add(key, value.len());
            }
            visit(record);
        }
        Ok(false)
    }

    /// Returns the digest of the state formed by `header` and the live records returned so far.
    pub(crate) fn digest(&self, header: &StateHeader) -> Digest {
        self.sum.digest(header)
    }

    /// Returns the newest record of the next key.
    fn next(&mut self, files: &mut dyn FileSource) -> Result<Option<MergedRecord>, CorruptFile> {
        let Some(newest) = self.order.pop() else { return Ok(None) };

        // The newest record shadows records with the same key in older files, so advance those readers too. They
        // are visited from newest to oldest.
        let mut is_oldest_a_value = false;
        while let Some(older) = self.order.last().copied().filter(|older| self.key(*older) == self.key(newest)) {
            self.order.pop();
            is_oldest_a_value = matches!(self.readers[older].advance(files)?, Some((_, Some(_))));
            self.insert_in_order(older);
        }

        let record = self.readers[newest].advance(files)?;
        self.insert_in_order(newest);
        Ok(record.map(|(key, value)| MergedRecord {
            may_be_short_lived: value.is_none() && is_oldest_a_value,
            key,
            value,
        }))
    }

    fn key(&self, number: usize) -> Option<&[u8]> {
        self.readers[number].head().map(|(key, _)| &key[..])
    }

    /// Inserts the file reader at index `number` into `order`, which is sorted by each reader's next key. An exhausted
    /// reader is left out. Most records come from the largest file, so its reader usually needs only one comparison.
    fn insert_in_order(&mut self, number: usize) {
        let key @ Some(_) = self.key(number) else { return };
        let later = self.order.iter().rposition(|other| (self.key(*other), number) > (key, *other));
        self.order.insert(later.map_or(0, |later| later + 1), number);
    }
}
