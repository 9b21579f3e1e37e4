//! Builds the index of a checkpoint file from its blocks, within the memory budget of an `IndexPlan`.

use std::ops::Range;

use bytes::Bytes;
use crc32fast::Hasher;
use fastbloom::BloomFilter;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{FileIndex, HASHES_MAX, IndexPlan, PackedSectionHandle, mul_div};
use crate::{
    model::{
        codec::CodecError,
        types::{LogIndex, Revision},
    },
    storage::file_tree::section::{Record, Section},
};

/// Bloom filter bits per key for a base file, if the memory budget allows. With [`HASHES_MAX`] hashes, the false
/// positive rate is 0.4%.
const BASE_BITS_PER_KEY: u64 = 12;
/// Bloom filter bits per key for a delta file, if the memory budget allows. This gives a false positive rate of 0.1%.
/// Deltas get more bits than a base file because most lookups check every delta, so their false positives add up.
const DELTA_BITS_PER_KEY: u64 = 16;
/// Maximum uncompressed size in bytes of a file section (the unit of a single read) that spans several compressed
/// blocks. This is about the size of one uncompressed block.
const SHARED_SECTION_BYTES: usize = 64 * 1024;

/// A function that returns the place of a record, given its key and value.
type PlaceOf = fn(&[u8], &[u8]) -> Revision;

/// Builds a `FileIndex` incrementally from the blocks of a checkpoint file.
pub(crate) struct IndexBuilder {
    index: FileIndex,
    section_bytes: usize,
    /// The memory budget in bytes for the index's sparse keys and section locations, for the whole file.
    sections_bytes_max: u64,
    /// The last key of the most recently added section.
    last_key: Vec<u8>,
    place_of: Option<PlaceOf>,
    /// The highest place among the records that are not in a section yet.
    open_place: Revision,
}

impl IndexBuilder {
    /// Creates a builder for a file of `file_bytes` bytes and `records` records that holds the state at log index
    /// `state`. `based_on` is the log index that a delta file builds on, or `None` for a base file.
    pub(crate) fn new(
        plan: IndexPlan,
        based_on: Option<LogIndex>,
        state: LogIndex,
        file_bytes: u64,
        records: u64,
    ) -> Self {
        // An index never needs to be larger than its file, no matter how many records the footer claims.
        let bytes_max = mul_div(file_bytes, plan.bytes_per_mib, 1 << 20).min(file_bytes);

        // A lookup reads from every file whose Bloom filter matches, so the filter gets priority in the budget,
        // especially for a delta.
        let bits = match based_on {
            None => records.saturating_mul(BASE_BITS_PER_KEY).min(mul_div(bytes_max, 2 * 8, 3)),
            Some(_) => records.saturating_mul(DELTA_BITS_PER_KEY).min(mul_div(bytes_max, 9 * 8, 10)),
        };
        // The optimal number of hashes is ln 2 (about two thirds) times the bits per key. If that rounds down to zero,
        // the file gets no filter, and the memory goes to the sections instead.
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
            handles: Vec::new(),
            decompressed: Vec::new(),
            places: Vec::new(),
            place_max: Revision(0),
            checksum: 0,
        };
        Self {
            index,
            section_bytes: plan.section_bytes,
            sections_bytes_max,
            last_key: Vec::new(),
            place_of: None,
            open_place: Revision(0),
        }
    }

    /// Makes the index keep the highest place of each section.
    pub(crate) fn with_places(self, place_of: PlaceOf) -> Self {
        Self { place_of: Some(place_of), ..self }
    }

    /// Indexes the next uncompressed block, whose payload starts at file offset `offset`.
    pub(crate) fn block(&mut self, offset: u64, payload: &Bytes) -> Result<(), CodecError> {
        let block = Section::new(payload.clone());
        // The section being built: its first key, its last key, and its start offset in the payload.
        let mut open: Option<(&[u8], &[u8], usize)> = None;
        for record in block.records() {
            let record = record?;
            let key = block.key(&record);
            self.add_to_filter(key);

            // Close a full section before this record only if the budget allows another section. Otherwise the section
            // keeps growing.
            if let Some((first, last, begin)) = open
                && record.whole.end - begin > self.section_bytes
                && self.fits_budget(offset + record.whole.start as u64, self.bound(first, last).len())
            {
                self.raw_section(offset + begin as u64, &payload[begin..record.whole.start], first, last)?;
                open = None;
            }
            open.get_or_insert((key, key, record.whole.start)).1 = key;
            self.add_place(&block, &record);
        }

        if let Some((first, last, begin)) = open {
            self.raw_section(offset + begin as u64, &payload[begin..], first, last)?;
        }
        Ok(())
    }

    /// Indexes the decompressed records of the next compressed block. `extent` is the block's byte range in the file,
    /// including its header.
    pub(crate) fn compressed_block(&mut self, extent: Range<u64>, records: &Bytes) -> Result<(), CodecError> {
        let block = Section::new(records.clone());
        let mut keys: Option<(&[u8], &[u8])> = None;
        for record in block.records() {
            let record = record?;
            let key = block.key(&record);
            self.add_to_filter(key);
            self.add_place(&block, &record);
            keys.get_or_insert((key, key)).1 = key;
        }
        let (first, last) = keys.ok_or(CodecError("a block with records"))?;

        // The zero entries for uncompressed sections are added lazily, when a compressed section follows or in
        // `finish`.
        self.index.decompressed.resize(self.index.handles.len(), 0);

        // A compressed block can't be read partially. If the budget is tight, append it to the previous section,
        // provided that section is also compressed.
        let before = self.index.decompressed.last().map_or(0, |bytes| *bytes as usize);
        let can_share = before > 0 && before + records.len() <= SHARED_SECTION_BYTES;
        if can_share && !self.fits_budget(extent.start, self.bound(first, last).len()) {
            return self.extend_last_section(extent.end, records, last);
        }

        self.section(extent, records, first, last)?;
        self.index.decompressed.push(records.len() as u32);
        Ok(())
    }

    /// Appends a compressed block that ends at file offset `end` to the last section.
    fn extend_last_section(&mut self, end: u64, records: &[u8], last_key: &[u8]) -> Result<(), CodecError> {
        point!(CompressedBlocksShareASection);
        let number = self.index.handles.len() - 1;
        let handle = self.index.handle(number);
        let mut crc = Hasher::new_with_initial(handle.crc);
        crc.update(records);

        self.index.handles[number] =
            PackedSectionHandle::new(handle.offset..end, false, crc.finalize(), self.index.keys.len())?;
        self.index.decompressed[number] += records.len() as u32;
        if let Some(place) = self.index.places.last_mut() {
            *place = std::mem::take(&mut self.open_place).max(*place);
        }
        last_key.clone_into(&mut self.last_key);
        Ok(())
    }

    #[inline]
    fn add_place(&mut self, block: &Section, record: &Record) {
        if let Some((place_of, value)) = self.place_of.zip(block.value_slice(record)) {
            self.open_place = self.open_place.max(place_of(block.key(record), value));
        }
    }

    fn add_to_filter(&mut self, key: &[u8]) {
        if let Some(filter) = &mut self.index.filter {
            filter.insert_hash(xxh3_64_with_seed(key, self.index.seed));
        }
    }

    /// Returns whether two more file sections, each with a key of `key_bytes` bytes, would fit in the index's memory
    /// budget. The available budget is proportional to how much of the file has been indexed, which is `offset` bytes.
    fn fits_budget(&self, offset: u64, key_bytes: usize) -> bool {
        let place_bytes = self.place_of.map_or(0, |_| size_of::<Revision>());
        let needed =
            self.index.sections_bytes() + 2 * (key_bytes + size_of::<PackedSectionHandle>() + place_bytes) as u64;
        needed <= mul_div(self.sections_bytes_max, offset, self.index.file_bytes)
    }

    /// Returns the key that the index stores as the lower bound of the next file section, given that section's first
    /// and last keys.
    fn bound<'a>(&self, first: &'a [u8], last: &[u8]) -> &'a [u8] {
        // The shortest bound above the previous key is the shared prefix plus one byte. A single-record section keeps
        // its full key, so that lookups and scans can get the key without a read.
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

        let handle = PackedSectionHandle::new(extent, first == last, crc32fast::hash(records), self.index.keys.len())?;
        self.index.handles.push(handle);
        if self.place_of.is_some() {
            self.index.places.push(std::mem::take(&mut self.open_place));
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> FileIndex {
        if !self.index.decompressed.is_empty() {
            self.index.decompressed.resize(self.index.handles.len(), 0);
        }
        self.index.decompressed.shrink_to_fit();
        self.index.keys.shrink_to_fit();
        self.index.handles.shrink_to_fit();
        self.index.places.shrink_to_fit();
        self.index.completed()
    }
}
