//! The index of one checkpoint file: a Bloom filter of its keys, and the lower bound, place and checksum of each
//! *section*.
//!
//! One read fetches a section, which is a part of a raw block, or whole compressed blocks. Its bound is the shortest
//! prefix of its first key that is above all keys before it, so long keys cost little. A section with one record keeps
//! its whole key. The index is made while the file is read and verified.
//!
//! Invariant: an index keeps to the memory of its [`IndexPlan`], by a smaller filter and longer sections. The exception
//! is one section for about 64 KiB of records, which it always has.

mod builder;
mod codec;

use std::ops::Range;

use fastbloom::BloomFilter;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) use self::builder::IndexBuilder;
use crate::model::{codec::CodecError, types::LogIndex};

/// Most bytes of a raw section with several records, where memory allows it.
pub const SECTION_BYTES: usize = 4 * 1024;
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
    places: Vec<PackedSectionHandle>,
    /// The decompressed size of each section, 0 for a raw one. Empty if all are raw.
    decompressed: Vec<u32>,
    /// Of the filter, the keys and the places.
    checksum: u64,
}

/// A [`SectionHandle`] in 16 bytes.
#[derive(Clone, Copy, Debug)]
struct PackedSectionHandle {
    /// From the lowest bit on: the offset, whether the section has one record, its length less one.
    extent: u64,
    /// Of its records, after decompression.
    crc: u32,
    /// The end of its bound in [`FileIndex::keys`], where that of the next section begins.
    key_end: u32,
}

impl PackedSectionHandle {
    fn new(extent: Range<u64>, is_single: bool, crc: u32, key_end: usize) -> Result<Self, CodecError> {
        let key_end = u32::try_from(key_end).ok().filter(|_| extent.start >> OFFSET_BITS == 0);
        let key_end = key_end.ok_or(CodecError("a file of at most 1 TiB, with at most 4 GiB of bounds"))?;

        // A block has at most 8 MiB, so the length fits into the 23 bits that are left.
        let rest = (extent.end - extent.start - 1) << 1 | u64::from(is_single);
        Ok(Self { extent: extent.start | rest << OFFSET_BITS, crc, key_end })
    }
}

/// The place of a section in its file.
#[derive(Clone, Copy, Debug)]
pub(super) struct SectionHandle {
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

    /// The size that the file would have without compression.
    #[must_use]
    pub fn logical_bytes(&self) -> u64 {
        let places = (0..self.decompressed.len()).map(|number| self.place(number));
        let saved_bytes: u64 = places.map(|place| u64::from(self.record_bytes(place) - place.bytes)).sum();
        self.file_bytes.saturating_add(saved_bytes)
    }

    /// The size of all compressed sections after decompression.
    #[must_use]
    pub fn decompressed_bytes(&self) -> u64 {
        self.decompressed.iter().copied().map(u64::from).sum()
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
        self.filter_bytes() + self.sections_bytes() > mul_div(self.file_bytes, plan.bytes_per_mib, 1 << 20)
    }

    /// Whether the filter and the keys are as they were made.
    pub(super) fn is_intact(&self) -> bool {
        self.compute_checksum() == self.checksum
    }

    fn compute_checksum(&self) -> u64 {
        let words = self.filter.iter().flat_map(BloomFilter::iter);
        let words = words.chain(self.places.iter().flat_map(|place| [place.extent, place.key_end.into()]));
        let words = words.chain(self.decompressed.iter().copied().map(u64::from));
        words.fold(xxh3_64_with_seed(&self.keys, self.seed), |sum, word| sum.rotate_left(1).wrapping_add(word))
    }

    fn sections_bytes(&self) -> u64 {
        (self.keys.len() + size_of_val(&self.places[..]) + size_of_val(&self.decompressed[..])) as u64
    }

    pub(super) fn place(&self, number: usize) -> SectionHandle {
        let PackedSectionHandle { extent, crc, .. } = self.places[number];
        let offset = extent & ((1 << OFFSET_BITS) - 1);
        let rest = (extent >> OFFSET_BITS) as u32;
        SectionHandle { offset, bytes: (rest >> 1) + 1, crc, number, is_single: rest & 1 == 1 }
    }

    /// The size of a section's records.
    pub(super) fn record_bytes(&self, place: SectionHandle) -> u32 {
        self.decompressed.get(place.number).map_or(place.bytes, |decompressed| place.bytes.max(*decompressed))
    }

    /// The key of a section with one record.
    pub(super) fn first_key(&self, place: SectionHandle) -> &[u8] {
        assert!(place.is_single, "other sections keep only a prefix of their first key");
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
    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.contains_hash(xxh3_64_with_seed(key, self.seed)))
    }

    /// The only section that may have the key; `None` if the file certainly lacks it.
    pub(super) fn section_for(&self, key: &[u8]) -> Option<usize> {
        if self.may_contain(key) { self.section_by_bounds(key) } else { None }
    }

    /// The same without asking the filter.
    pub(super) fn section_by_bounds(&self, key: &[u8]) -> Option<usize> {
        // The key can only be in the last section whose bound is not above it. If that section has one record, the
        // index alone tells whether it is this key.
        let number = self.count_while(|bound| bound <= key).checked_sub(1)?;
        let place = self.place(number);
        (!place.is_single || self.first_key(place) == key).then_some(number)
    }

    /// The sections that may have keys from `from` on and below `to`.
    pub(super) fn sections_within(&self, from: &[u8], to: &[u8]) -> Range<usize> {
        // The range begins one section early, with the one into which `from` falls.
        let first = self.count_while(|bound| bound <= from).saturating_sub(1);
        first..self.count_while(|bound| bound < to)
    }
}

/// `whole * numerator / denominator`, without overflow.
fn mul_div(whole: u64, numerator: u64, denominator: u64) -> u64 {
    u64::try_from(u128::from(whole) * u128::from(numerator) / u128::from(denominator.max(1))).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_change_of_the_filter_or_of_a_key_is_noticed() {
        let made = || {
            let plan = IndexPlan { bytes_per_mib: 1 << 20, section_bytes: SECTION_BYTES, seed: 1 };
            let mut builder = IndexBuilder::new(plan, None, LogIndex(2), 1_000, 1);
            builder.block(16, &Bytes::from_static(b"\x02ka\x00")).unwrap();
            builder.finish()
        };
        let mut without_bits = made();
        let mut other_key = made();
        without_bits.filter.as_mut().unwrap().clear();
        other_key.keys[1] ^= 1;
        assert!(made().is_intact());
        assert!(!without_bits.is_intact());
        assert!(!other_key.is_intact());
    }
}
