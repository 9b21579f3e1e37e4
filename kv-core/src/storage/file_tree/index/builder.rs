//! Makes the index of a file from its blocks, within the memory of a plan.

use std::ops::Range;

use bytes::Bytes;
use crc32fast::Hasher;
use fastbloom::BloomFilter;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{FileIndex, HASHES_MAX, IndexPlan, PackedSectionHandle, mul_div};
use crate::{
    model::{codec::CodecError, types::LogIndex},
    storage::file_tree::section::Section,
};

/// Bits of a base's filter for each key, where memory allows it. With [`HASHES_MAX`] that gives 0.4 % false positives.
const BASE_BITS_PER_KEY: u64 = 12;
/// The same for a delta, with 0.1 %. Most lookups pass all deltas, so their false positives add up.
const DELTA_BITS_PER_KEY: u64 = 16;
/// Most bytes of records in compressed blocks that share a section. A raw block has about as many.
const SHARED_SECTION_BYTES: usize = 64 * 1024;

/// An index that is being made.
pub(crate) struct IndexBuilder {
    index: FileIndex,
    section_bytes: usize,
    /// The memory that the sections of the whole file may take.
    sections_bytes_max: u64,
    /// The last key of the sections so far.
    last_key: Vec<u8>,
}

impl IndexBuilder {
    /// Begins the index of a file with these states, of this size and with so many records.
    pub(crate) fn new(
        plan: IndexPlan,
        based_on: Option<LogIndex>,
        state: LogIndex,
        file_bytes: u64,
        records: u64,
    ) -> Self {
        // No index needs more than its file has, whatever number of records a footer claims.
        let bytes_max = mul_div(file_bytes, plan.bytes_per_mib, 1 << 20).min(file_bytes);

        // A lookup reads from every file whose filter passes it, so the filter comes first, above all in a delta.
        let bits = match based_on {
            None => records.saturating_mul(BASE_BITS_PER_KEY).min(mul_div(bytes_max, 2 * 8, 3)),
            Some(_) => records.saturating_mul(DELTA_BITS_PER_KEY).min(mul_div(bytes_max, 9 * 8, 10)),
        };
        // The best number of hashes is ln 2, about two thirds, times the bits for each key. If that gives none, the
        // file gets no filter and its sections get the memory.
        let hashes = mul_div(bits, 2, records.max(1).saturating_mul(3)).min(HASHES_MAX);
        let size = usize::try_from(bits).ok().filter(|_| hashes > 0);
        let filter = size.map(|bits| BloomFilter::with_num_bits(bits).seed(&0).hashes(hashes as u32));
        let sections_bytes_max = (bytes_max - size.map_or(0, |_| bits / 8)).min(u64::from(u32::MAX / 2));

        let index = FileIndex {
            based_on,
            state,
            file_bytes,
            seed: plan.seed,
            filter,
            keys: Vec::new(),
            places: Vec::new(),
            decompressed: Vec::new(),
            checksum: 0,
        };
        Self { index, section_bytes: plan.section_bytes, sections_bytes_max, last_key: Vec::new() }
    }

    /// Adds the payload of the next raw block, which begins at this offset of the file.
    pub(crate) fn block(&mut self, offset: u64, payload: &Bytes) -> Result<(), CodecError> {
        let block = Section::new(payload.clone());
        // The section that is still open: its first and its last key, and its beginning.
        let mut open: Option<(&[u8], &[u8], usize)> = None;
        for record in block.records() {
            let record = record?;
            let key = block.key(&record);
            self.add_to_filter(key);

            // A full section ends before this record only if the memory allows another section. Otherwise it grows on.
            if let Some((first, last, begin)) = open
                && record.whole.end - begin > self.section_bytes
                && self.fits_budget(offset + record.whole.start as u64, self.bound(first, last).len())
            {
                self.raw_section(offset + begin as u64, &payload[begin..record.whole.start], first, last)?;
                open = None;
            }
            open.get_or_insert((key, key, record.whole.start)).1 = key;
        }

        if let Some((first, last, begin)) = open {
            self.raw_section(offset + begin as u64, &payload[begin..], first, last)?;
        }
        Ok(())
    }

    /// Adds the records of the next compressed block, which takes these bytes of the file with its head.
    pub(crate) fn compressed_block(&mut self, extent: Range<u64>, records: &Bytes) -> Result<(), CodecError> {
        let block = Section::new(records.clone());
        let mut keys: Option<(&[u8], &[u8])> = None;
        for record in block.records() {
            let key = block.key(&record?);
            self.add_to_filter(key);
            keys.get_or_insert((key, key)).1 = key;
        }
        let (first, last) = keys.ok_or(CodecError("a block with records"))?;

        // Raw sections get their zero in this list only when a compressed one follows, or at the end.
        self.index.decompressed.resize(self.index.places.len(), 0);

        // A compressed block can't be read in parts. If memory is short, it joins the section before it, provided that
        // one is compressed too.
        let before = self.index.decompressed.last().map_or(0, |bytes| *bytes as usize);
        let can_share = before > 0 && before + records.len() <= SHARED_SECTION_BYTES;
        if can_share && !self.fits_budget(extent.start, self.bound(first, last).len()) {
            return self.extend_last_section(extent.end, records, last);
        }

        self.section(extent, records, first, last)?;
        self.index.decompressed.push(records.len() as u32);
        Ok(())
    }

    /// Lets the last section end with a further compressed block.
    fn extend_last_section(&mut self, end: u64, records: &[u8], last_key: &[u8]) -> Result<(), CodecError> {
        point!(CompressedBlocksShareASection);
        let number = self.index.places.len() - 1;
        let place = self.index.place(number);
        let mut crc = Hasher::new_with_initial(place.crc);
        crc.update(records);

        self.index.places[number] =
            PackedSectionHandle::new(place.offset..end, false, crc.finalize(), self.index.keys.len())?;
        self.index.decompressed[number] += records.len() as u32;
        last_key.clone_into(&mut self.last_key);
        Ok(())
    }

    fn add_to_filter(&mut self, key: &[u8]) {
        if let Some(filter) = &mut self.index.filter {
            filter.insert_hash(xxh3_64_with_seed(key, self.index.seed));
        }
    }

    /// Whether the file up to this offset has earned the memory for two more sections with a bound of so many bytes.
    fn fits_budget(&self, offset: u64, key_bytes: usize) -> bool {
        let needed = self.index.sections_bytes() + 2 * (key_bytes + size_of::<PackedSectionHandle>()) as u64;
        needed <= mul_div(self.sections_bytes_max, offset, self.index.file_bytes)
    }

    /// The bound of the next section, which has these keys.
    fn bound<'a>(&self, first: &'a [u8], last: &[u8]) -> &'a [u8] {
        // One byte more than the prefix shared with the key before is the shortest bound above that key. A section with
        // one record keeps its whole key, so that lookups and scans know the key without a read.
        let shared = first.iter().zip(&self.last_key).take_while(|(ours, theirs)| ours == theirs).count();
        first.get(..=shared).filter(|_| first != last).unwrap_or(first)
    }

    fn raw_section(&mut self, offset: u64, records: &[u8], first: &[u8], last: &[u8]) -> Result<(), CodecError> {
        self.section(offset..offset + records.len() as u64, records, first, last)
    }

    fn section(&mut self, extent: Range<u64>, records: &[u8], first: &[u8], last: &[u8]) -> Result<(), CodecError> {
        let bound = self.bound(first, last);
        self.index.keys.extend_from_slice(bound);
        last.clone_into(&mut self.last_key);

        let place = PackedSectionHandle::new(extent, first == last, crc32fast::hash(records), self.index.keys.len())?;
        self.index.places.push(place);
        Ok(())
    }

    pub(crate) fn finish(mut self) -> FileIndex {
        if !self.index.decompressed.is_empty() {
            self.index.decompressed.resize(self.index.places.len(), 0);
        }
        self.index.decompressed.shrink_to_fit();
        self.index.keys.shrink_to_fit();
        self.index.places.shrink_to_fit();
        self.index.checksum = self.index.compute_checksum();
        self.index
    }
}
