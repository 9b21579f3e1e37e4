//! The index of one checkpoint file: a Bloom filter of its keys, and the lower bound, place and checksum of each
//! *section*.
//!
//! A section is a part of a block that one read fetches. Its bound is the shortest prefix of its first key that is above
//! all keys before it, so long keys cost little. A section with one record keeps its whole key. The index is made while
//! the file is read and verified.
//!
//! Invariant: an index keeps to the memory of its [`IndexPlan`], by a smaller filter and longer sections. The exception
//! is one section for each block, which it always has.

mod codec;

use std::ops::Range;

use bytes::Bytes;
use fastbloom::BloomFilter;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::section::Section;
use crate::model::{codec::CodecError, types::LogIndex};

/// Most bytes of a section with several records, where memory allows it.
pub const SECTION_BYTES: usize = 4 * 1024;
/// Bits of a base's filter for each key, where memory allows it. With [`HASHES_MAX`] that gives 0.4 % false positives.
const BASE_BITS_PER_KEY: u64 = 12;
/// The same for a delta, with 0.1 %. Most lookups pass all deltas, so their false positives add up.
const DELTA_BITS_PER_KEY: u64 = 16;
/// A place has so many bits for its offset, which limits a file to 1 TiB.
const OFFSET_BITS: u32 = 40;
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
    /// The bounds of all sections, one after the other.
    keys: Vec<u8>,
    places: Vec<PackedPlace>,
    /// Of the filter, the keys and the places.
    checksum: u64,
}

/// A [`Place`] in 16 bytes.
#[derive(Clone, Copy, Debug)]
struct PackedPlace {
    /// From the lowest bit on: the offset, whether the section has one record, its length less one.
    extent: u64,
    crc: u32,
    /// The end of its bound in [`FileIndex::keys`], where that of the next section begins.
    key_end: u32,
}

/// The place of a section in its file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) offset: u64,
    pub(super) bytes: u32,
    pub(super) crc: u32,
    number: usize,
    /// Whether it has one record only. The index then knows all its keys.
    pub(super) is_single: bool,
}

impl FileIndex {
    /// The size of the file.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The memory that the index takes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        size_of::<Self>() as u64 + self.filter_bytes() + self.sections_bytes()
    }

    /// The part of it that the filter takes.
    #[must_use]
    pub fn filter_bytes(&self) -> u64 {
        self.filter.as_ref().map_or(0, |filter| filter.num_bits() as u64 / 8)
    }

    /// Whether the index takes more memory than a plan gives to its file.
    pub(crate) fn exceeds(&self, plan: IndexPlan) -> bool {
        self.filter_bytes() + self.sections_bytes() > part(self.file_bytes, plan.bytes_per_mib, 1 << 20)
    }

    /// Whether the filter and the keys are as they were made.
    pub(super) fn is_intact(&self) -> bool {
        self.sum() == self.checksum
    }

    fn sum(&self) -> u64 {
        let words = self.filter.iter().flat_map(BloomFilter::iter);
        let words = words.chain(self.places.iter().flat_map(|place| [place.extent, place.key_end.into()]));
        words.fold(xxh3_64_with_seed(&self.keys, self.seed), |sum, word| sum.rotate_left(1).wrapping_add(word))
    }

    fn sections_bytes(&self) -> u64 {
        (self.keys.len() + self.places.len() * size_of::<PackedPlace>()) as u64
    }

    pub(super) fn place(&self, number: usize) -> Place {
        let PackedPlace { extent, crc, .. } = self.places[number];
        let (offset, rest) = (extent & ((1 << OFFSET_BITS) - 1), (extent >> OFFSET_BITS) as u32);
        Place { offset, bytes: (rest >> 1) + 1, crc, number, is_single: rest & 1 == 1 }
    }

    /// The key of a section with one record.
    pub(super) fn first_key(&self, place: Place) -> &[u8] {
        debug_assert!(place.is_single, "other sections keep only a prefix of their first key");
        self.bound(place.number)
    }

    fn bound(&self, number: usize) -> &[u8] {
        let begin = number.checked_sub(1).map_or(0, |before| self.places[before].key_end);
        &self.keys[begin as usize..self.places[number].key_end as usize]
    }

    /// The number of sections from the first on whose bounds fulfil a condition.
    fn count_while(&self, holds: impl Fn(&[u8]) -> bool) -> usize {
        let (mut low, mut high) = (0, self.places.len());
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if holds(self.bound(middle)) { (middle + 1, high) } else { (low, middle) };
        }
        low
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
        let number = self.count_while(|bound| bound <= key).checked_sub(1)?;
        let place = self.place(number);
        (!place.is_single || self.first_key(place) == key).then_some(number)
    }

    /// The sections that may have keys from `from` on and below `to`.
    pub(super) fn sections_within(&self, from: &[u8], to: &[u8]) -> Range<usize> {
        let first = self.count_while(|bound| bound <= from).saturating_sub(1);
        first..self.count_while(|bound| bound < to)
    }
}

/// Makes the index of a file from its blocks.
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
        (based_on, state): (Option<LogIndex>, LogIndex),
        file_bytes: u64,
        records: u64,
    ) -> Self {
        // No index needs more than its file has, whatever number of records a footer claims.
        let bytes_max = part(file_bytes, plan.bytes_per_mib, 1 << 20).min(file_bytes);
        // A lookup reads from every file whose filter passes it, so the filter comes first, above all in a delta.
        let bits = match based_on {
            None => records.saturating_mul(BASE_BITS_PER_KEY).min(part(bytes_max, 2 * 8, 3)),
            Some(_) => records.saturating_mul(DELTA_BITS_PER_KEY).min(part(bytes_max, 9 * 8, 10)),
        };
        let hashes = part(bits, 2, records.max(1).saturating_mul(3)).min(HASHES_MAX);
        let size = usize::try_from(bits).ok().filter(|_| hashes > 0);
        let filter = size.map(|bits| BloomFilter::with_num_bits(bits).seed(&0).hashes(hashes as u32));
        let sections_bytes_max = (bytes_max - size.map_or(0, |_| bits / 8)).min(u64::from(u32::MAX / 2));
        let (keys, places) = (Vec::new(), Vec::new());
        let index = FileIndex { based_on, state, file_bytes, seed: plan.seed, filter, keys, places, checksum: 0 };
        Self { index, section_bytes: plan.section_bytes, sections_bytes_max, last_key: Vec::new() }
    }

    /// Adds the payload of the next block, which begins at this offset of the file.
    pub(crate) fn block(&mut self, offset: u64, payload: &Bytes) -> Result<(), CodecError> {
        let block = Section::new(payload.clone());
        // The section that is still open: its first and its last key, and its beginning.
        let mut open: Option<(&[u8], &[u8], usize)> = None;
        for record in block.records() {
            let record = record?;
            let key = block.key(&record);
            if let Some(filter) = &mut self.index.filter {
                filter.insert_hash(xxh3_64_with_seed(key, self.index.seed));
            }
            if let Some((first, last, begin)) = open
                && record.whole.end - begin > self.section_bytes
                && self.has_room(offset + record.whole.start as u64, self.bound(first, last).len())
            {
                self.section(offset + begin as u64, &payload[begin..record.whole.start], first, last)?;
                open = None;
            }
            open.get_or_insert((key, key, record.whole.start)).1 = key;
        }
        if let Some((first, last, begin)) = open {
            self.section(offset + begin as u64, &payload[begin..], first, last)?;
        }
        Ok(())
    }

    /// Whether the file up to this offset has earned the memory for two more sections with a bound of so many bytes.
    fn has_room(&self, offset: u64, key_bytes: usize) -> bool {
        let needed = self.index.sections_bytes() + 2 * (key_bytes + size_of::<PackedPlace>()) as u64;
        needed <= part(self.sections_bytes_max, offset, self.index.file_bytes)
    }

    /// The bound of the next section, which has these keys.
    fn bound<'a>(&self, first: &'a [u8], last: &[u8]) -> &'a [u8] {
        let shared = first.iter().zip(&self.last_key).take_while(|(ours, theirs)| ours == theirs).count();
        first.get(..=shared).filter(|_| first != last).unwrap_or(first)
    }

    fn section(&mut self, offset: u64, bytes: &[u8], first: &[u8], last: &[u8]) -> Result<(), CodecError> {
        let bound = self.bound(first, last);
        self.index.keys.extend_from_slice(bound);
        last.clone_into(&mut self.last_key);
        let key_end = u32::try_from(self.index.keys.len()).ok().filter(|_| offset >> OFFSET_BITS == 0);
        let key_end = key_end.ok_or(CodecError("a file of at most 1 TiB, with at most 4 GiB of bounds"))?;
        // A block has at most 8 MiB, so the length fits into the 23 bits that are left.
        let extent = offset | ((bytes.len() as u64 - 1) << 1 | u64::from(first == last)) << OFFSET_BITS;
        self.index.places.push(PackedPlace { extent, crc: crc32fast::hash(bytes), key_end });
        Ok(())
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
