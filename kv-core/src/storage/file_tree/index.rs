//! The index of one checkpoint file: a Bloom filter of its keys, and the first key, place and checksum of each
//! *section*.
//!
//! A section is a part of a block that one read fetches. The index is made while the file is read and verified, and is
//! never stored.
//!
//! Invariant: an index keeps to the memory of its [`IndexPlan`], by a smaller filter and longer sections. The exception
//! is one section for each block, which it always has.

use std::ops::Range;

use bytes::Bytes;
use fastbloom::BloomFilter;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::section::Section;
use crate::model::{codec::CodecError, types::LogIndex};

/// Most bytes of a section with several records, where memory allows it.
pub const SECTION_BYTES: usize = 4 * 1024;
/// Bits of a filter for each key, where memory allows it. With [`HASHES_MAX`] that gives 0.4 % false positives.
const BITS_PER_KEY: u64 = 12;
/// Most bits that a key sets.
const HASHES_MAX: u64 = 6;

/// How to make the index of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexPlan {
    /// Most bytes of memory for each MiB of the file.
    pub bytes_per_mib: u64,
    /// [`SECTION_BYTES`], or fewer in simulations.
    pub section_bytes: usize,
    /// The seed of the filter's hashes.
    pub seed: u64,
}

/// The index of a file.
#[derive(Debug)]
pub struct FileIndex {
    /// The log index of the state that the file is based on; `None` for a base.
    pub(super) based_on: Option<LogIndex>,
    /// The log index of the state that it leads to.
    pub(super) state: LogIndex,
    file_bytes: u64,
    seed: u64,
    filter: Option<BloomFilter>,
    /// The first keys of all sections, one after the other.
    keys: Vec<u8>,
    places: Vec<Place>,
    /// Of the filter and the keys.
    checksum: u64,
}

/// The place of a section in its file.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) offset: u64,
    pub(super) bytes: u32,
    pub(super) crc: u32,
    /// The position of its first key in [`FileIndex::keys`].
    key_offset: usize,
    key_bytes: u32,
    /// Whether it has one record only. The index then knows all its keys.
    pub(super) is_single: bool,
}

impl FileIndex {
    /// The size of the file.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Whether the file is a base.
    #[must_use]
    pub fn is_of_base(&self) -> bool {
        self.based_on.is_none()
    }

    /// The memory that the index takes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        let filter = self.filter.as_ref().map_or(0, |filter| filter.num_bits() / 8);
        (size_of::<Self>() + filter) as u64 + self.sections_bytes()
    }

    /// Whether the filter and the keys are as they were made.
    pub(super) fn is_intact(&self) -> bool {
        self.sum() == self.checksum
    }

    fn sum(&self) -> u64 {
        let words = self.filter.iter().flat_map(BloomFilter::as_slice);
        words.fold(xxh3_64_with_seed(&self.keys, self.seed), |sum, word| sum.rotate_left(1).wrapping_add(*word))
    }

    fn sections_bytes(&self) -> u64 {
        (self.keys.len() + self.places.len() * size_of::<Place>()) as u64
    }

    pub(super) fn place(&self, number: usize) -> &Place {
        &self.places[number]
    }

    pub(super) fn first_key(&self, place: &Place) -> &[u8] {
        &self.keys[place.key_offset..][..place.key_bytes as usize]
    }

    /// False if the file certainly lacks the key.
    pub(super) fn may_have(&self, key: &[u8]) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.contains_hash(xxh3_64_with_seed(key, self.seed)))
    }

    /// The only section that may have the key; `None` if the file certainly lacks it.
    pub(super) fn section_for(&self, key: &[u8]) -> Option<usize> {
        if !self.may_have(key) {
            return None;
        }
        let number = self.places.partition_point(|place| self.first_key(place) <= key).checked_sub(1)?;
        let place = &self.places[number];
        (!place.is_single || self.first_key(place) == key).then_some(number)
    }

    /// The sections that may have keys from `from` on and below `to`.
    pub(super) fn sections_within(&self, from: &[u8], to: &[u8]) -> Range<usize> {
        let first = self.places.partition_point(|place| self.first_key(place) <= from).saturating_sub(1);
        first..self.places.partition_point(|place| self.first_key(place) < to)
    }
}

/// Makes the index of a file from its blocks.
pub(crate) struct IndexBuilder {
    index: FileIndex,
    section_bytes: usize,
    /// The memory that the sections of the whole file may take.
    sections_bytes_max: u64,
}

impl IndexBuilder {
    /// Begins the index of a file with these states, of this size and with so many records.
    pub(crate) fn new(
        plan: IndexPlan,
        (based_on, state): (Option<LogIndex>, LogIndex),
        file_bytes: u64,
        records: u64,
    ) -> Self {
        // No index needs more than its file has, whatever number of records a footer claims.
        let bytes_max = part(file_bytes, plan.bytes_per_mib, 1 << 20).min(file_bytes);
        // A lookup reads from every file whose filter passes it, so the filter comes first.
        let bits = records.saturating_mul(BITS_PER_KEY).min(part(bytes_max, 2 * 8, 3));
        let hashes = part(bits, 2, records.max(1).saturating_mul(3)).min(HASHES_MAX);
        let size = usize::try_from(bits).ok().filter(|_| hashes > 0);
        let filter = size.map(|bits| BloomFilter::with_num_bits(bits).seed(&0).hashes(hashes as u32));
        let sections_bytes_max = bytes_max - size.map_or(0, |_| bits / 8);
        let (keys, places) = (Vec::new(), Vec::new());
        let index = FileIndex { based_on, state, file_bytes, seed: plan.seed, filter, keys, places, checksum: 0 };
        Self { index, section_bytes: plan.section_bytes, sections_bytes_max }
    }

    /// Adds the payload of the next block, which begins at this offset of the file.
    pub(crate) fn block(&mut self, offset: u64, payload: &Bytes) -> Result<(), CodecError> {
        let block = Section::new(payload.clone());
        // The section that is still open: its first key, its beginning, and the number of its records.
        let mut open: Option<(&[u8], usize, usize)> = None;
        for record in block.records() {
            let record = record?;
            let key = block.key(&record);
            if let Some(filter) = &mut self.index.filter {
                filter.insert_hash(xxh3_64_with_seed(key, self.index.seed));
            }
            if let Some((first, begin, count)) = open
                && record.whole.end - begin > self.section_bytes
                && self.has_room(offset + record.whole.start as u64, first.len() + key.len())
            {
                self.section(offset + begin as u64, &payload[begin..record.whole.start], first, count);
                open = None;
            }
            open.get_or_insert((key, record.whole.start, 0)).2 += 1;
        }
        if let Some((first, begin, count)) = open {
            self.section(offset + begin as u64, &payload[begin..], first, count);
        }
        Ok(())
    }

    /// Whether the file up to this offset has earned the memory for two more sections, whose keys have so many bytes.
    fn has_room(&self, offset: u64, key_bytes: usize) -> bool {
        let needed = self.index.sections_bytes() + (key_bytes + 2 * size_of::<Place>()) as u64;
        needed <= part(self.sections_bytes_max, offset, self.index.file_bytes)
    }

    fn section(&mut self, offset: u64, bytes: &[u8], first_key: &[u8], records: usize) {
        let length = |part: &[u8]| u32::try_from(part.len()).expect("a block has at most 8 MiB");
        self.index.places.push(Place {
            offset,
            bytes: length(bytes),
            crc: crc32fast::hash(bytes),
            key_offset: self.index.keys.len(),
            key_bytes: length(first_key),
            is_single: records == 1,
        });
        self.index.keys.extend_from_slice(first_key);
    }

    pub(crate) fn finish(mut self) -> FileIndex {
        self.index.keys.shrink_to_fit();
        self.index.places.shrink_to_fit();
        self.index.checksum = self.index.sum();
        self.index
    }
}

/// `whole * numerator / denominator`, without overflow.
fn part(whole: u64, numerator: u64, denominator: u64) -> u64 {
    u64::try_from(u128::from(whole) * u128::from(numerator) / u128::from(denominator.max(1))).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_the_filter_or_of_a_key_is_noticed() {
        let made = || {
            let plan = IndexPlan { bytes_per_mib: 1 << 20, section_bytes: SECTION_BYTES, seed: 1 };
            let mut builder = IndexBuilder::new(plan, (None, LogIndex(2)), 1_000, 1);
            builder.block(16, &Bytes::from_static(b"\x02ka\x00")).unwrap();
            builder.finish()
        };
        let (mut without_bits, mut other_key) = (made(), made());
        without_bits.filter.as_mut().unwrap().clear();
        other_key.keys[1] ^= 1;
        assert!(made().is_intact() && !without_bits.is_intact() && !other_key.is_intact());
    }
}
