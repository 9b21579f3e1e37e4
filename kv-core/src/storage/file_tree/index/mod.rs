//! The index of one checkpoint file: a Bloom filter of its keys, and the lower bound, location and checksum of each
//! *section*.
//!
//! A section is the unit of a single read: either part of an uncompressed block, or one or more whole compressed
//! blocks. Its bound is the shortest prefix of its first key that sorts after all preceding keys, which saves memory
//! when keys are long. A single-record section keeps its full key. The index is built while the file is read and
//! verified.
//!
//! From level 7 on, the index also has the highest *place* among each section's records, so that a watch that catches up
//! can skip the sections without newer changes. Older files predate every catch-up, which skips them whole.
//!
//! Invariant: an index stays within the memory budget of its [`IndexPlan`], by using a smaller filter and larger
//! sections if necessary. The exception is that it always has one section per roughly 64 KiB of records.

mod builder;
mod codec;

use std::ops::Range;

use fastbloom::BloomFilter;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) use self::builder::IndexBuilder;
use crate::model::{
    codec::CodecError,
    types::{LogIndex, Revision},
};

/// Maximum size in bytes of an uncompressed file section that holds several records, if the index's memory budget
/// allows.
pub const SECTION_BYTES: usize = 4 * 1024;
/// Number of bits for the file offset in a `PackedSectionHandle`. This limits a file to 1 TiB.
const OFFSET_BITS: u32 = 40;
/// Maximum number of hash functions in a Bloom filter, that is, bits set per key.
const HASHES_MAX: u64 = 6;

/// The memory budget and other parameters for building a checkpoint file's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexPlan {
    /// The index's memory budget, in bytes per MiB of file size.
    pub bytes_per_mib: u64,
    /// The target size of a file section in bytes. This is [`SECTION_BYTES`], or less in simulations.
    pub section_bytes: usize,
    /// The seed with which keys are hashed for the Bloom filter.
    pub seed: u64,
}

/// The in-memory index of a checkpoint file: a Bloom filter, and a sparse key index of the file's sections.
#[derive(Debug)]
pub struct FileIndex {
    /// The log index of the state that this delta file builds on, or `None` for a base file.
    pub(super) based_on: Option<LogIndex>,
    /// The index of the last Raft log entry whose changes this checkpoint file includes.
    pub(super) state: LogIndex,
    file_bytes: u64,
    seed: u64,
    filter: Option<BloomFilter>,
    /// The lower-bound keys of all sections, concatenated.
    keys: Vec<u8>,
    handles: Vec<PackedSectionHandle>,
    /// The decompressed size of each section in bytes, or 0 for an uncompressed section. Empty if no section is
    /// compressed.
    decompressed: Vec<u32>,
    /// The highest place among the records of each section. Empty for a file below level 7.
    places: Vec<Revision>,
    /// The highest of `places`.
    place_max: Revision,
    /// Checksum of the Bloom filter and of the sections' bounds, locations, sizes and places, used to detect memory corruption.
    checksum: u64,
}

/// A [`SectionHandle`] packed into 16 bytes.
#[derive(Clone, Copy, Debug)]
struct PackedSectionHandle {
    /// Bit fields, starting from the least significant bit: the section's file offset, a single-record flag, and the
    /// section's length minus one.
    extent: u64,
    /// The CRC32 of the section's records, after decompression.
    crc: u32,
    /// The offset in [`FileIndex::keys`] at which this section's bound ends and the next section's bound starts.
    key_end: u32,
}

impl PackedSectionHandle {
    fn new(extent: Range<u64>, is_single: bool, crc: u32, key_end: usize) -> Result<Self, CodecError> {
        let key_end = u32::try_from(key_end).ok().filter(|_| extent.start >> OFFSET_BITS == 0);
        let key_end = key_end.ok_or(CodecError("a file of at most 1 TiB, with at most 4 GiB of bounds"))?;

        // A block is at most 8 MiB, so the length fits in the remaining 23 bits.
        let rest = (extent.end - extent.start - 1) << 1 | u64::from(is_single);
        Ok(Self { extent: extent.start | rest << OFFSET_BITS, crc, key_end })
    }
}

/// The location and checksum of a section in a checkpoint file.
#[derive(Clone, Copy, Debug)]
pub(super) struct SectionHandle {
    pub(super) offset: u64,
    pub(super) bytes: u32,
    pub(super) crc: u32,
    number: usize,
    /// Whether the section contains exactly one record, in which case the index holds its full key.
    pub(super) is_single: bool,
}

impl FileIndex {
    /// Returns the size of the indexed file on disk, in bytes.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns the size in bytes that the indexed file would have without compression.
    #[must_use]
    pub fn logical_bytes(&self) -> u64 {
        let handles = (0..self.decompressed.len()).map(|number| self.handle(number));
        let saved_bytes: u64 = handles.map(|handle| u64::from(self.record_bytes(handle) - handle.bytes)).sum();
        self.file_bytes.saturating_add(saved_bytes)
    }

    /// Returns the total decompressed size of the file's compressed sections, in bytes.
    #[must_use]
    pub fn decompressed_bytes(&self) -> u64 {
        self.decompressed.iter().copied().map(u64::from).sum()
    }

    /// Returns the memory used by the index, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        size_of::<Self>() as u64 + self.filter_bytes() + self.sections_bytes()
    }

    /// Returns the memory used by the index's Bloom filter, in bytes.
    #[must_use]
    pub fn filter_bytes(&self) -> u64 {
        self.filter.as_ref().map_or(0, |filter| filter.num_bits() as u64 / 8)
    }

    /// Returns whether the index uses more memory than `plan` allows for a file of this size.
    pub(crate) fn exceeds(&self, plan: IndexPlan) -> bool {
        self.filter_bytes() + self.sections_bytes() > mul_div(self.file_bytes, plan.bytes_per_mib, 1 << 20)
    }

    /// Returns whether the index still matches its checksum, that is, it has not been corrupted in memory.
    pub(super) fn is_intact(&self) -> bool {
        self.compute_checksum() == self.checksum
    }

    fn compute_checksum(&self) -> u64 {
        let words = self.filter.iter().flat_map(BloomFilter::iter);
        let words = words.chain(self.handles.iter().flat_map(|handle| [handle.extent, handle.key_end.into()]));
        let words = words.chain(self.decompressed.iter().copied().map(u64::from));
        let words = words.chain(self.places.iter().chain([&self.place_max]).map(|place| place.0));
        words.fold(xxh3_64_with_seed(&self.keys, self.seed), |sum, word| sum.rotate_left(1).wrapping_add(word))
    }

    fn sections_bytes(&self) -> u64 {
        (self.keys.len()
            + size_of_val(&self.handles[..])
            + size_of_val(&self.decompressed[..])
            + size_of_val(&self.places[..])) as u64
    }

    pub(super) fn handle(&self, number: usize) -> SectionHandle {
        let PackedSectionHandle { extent, crc, .. } = self.handles[number];
        let offset = extent & ((1 << OFFSET_BITS) - 1);
        let rest = (extent >> OFFSET_BITS) as u32;
        SectionHandle { offset, bytes: (rest >> 1) + 1, crc, number, is_single: rest & 1 == 1 }
    }

    /// Returns the uncompressed size of a section's records, in bytes.
    pub(super) fn record_bytes(&self, handle: SectionHandle) -> u32 {
        self.decompressed.get(handle.number).map_or(handle.bytes, |decompressed| handle.bytes.max(*decompressed))
    }

    /// Returns the key of a single-record section. Panics for any other section.
    pub(super) fn first_key(&self, handle: SectionHandle) -> &[u8] {
        assert!(handle.is_single, "other sections keep only a prefix of their first key");
        self.bound(handle.number)
    }

    fn bound(&self, number: usize) -> &[u8] {
        let begin = number.checked_sub(1).map_or(0, |before| self.handles[before].key_end);
        &self.keys[begin as usize..self.handles[number].key_end as usize]
    }

    /// Returns the number of leading sections whose lower bound satisfies `holds`, using binary search.
    fn count_while(&self, holds: impl Fn(&[u8]) -> bool) -> usize {
        let (mut low, mut high) = (0, self.handles.len());
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if holds(self.bound(middle)) { (middle + 1, high) } else { (low, middle) };
        }
        low
    }

    /// Checks the Bloom filter, and returns `false` if the file definitely does not contain the key.
    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.contains_hash(xxh3_64_with_seed(key, self.seed)))
    }

    /// Returns the number of the only section that may contain the key, or `None` if the Bloom filter or the section
    /// bounds rule the key out.
    pub(super) fn section_for(&self, key: &[u8]) -> Option<usize> {
        if self.may_contain(key) { self.section_by_bounds(key) } else { None }
    }

    /// Returns the number of the only section that may contain the key, based on the section bounds alone. Unlike
    /// `section_for`, this does not check the Bloom filter.
    pub(super) fn section_by_bounds(&self, key: &[u8]) -> Option<usize> {
        // The key can only be in the last section whose bound is at or below it. If that section has a single record,
        // the index alone shows whether the key matches.
        let number = self.count_while(|bound| bound <= key).checked_sub(1)?;
        let handle = self.handle(number);
        (!handle.is_single || self.first_key(handle) == key).then_some(number)
    }

    /// Returns whether any record in the file has a place above `revision`.
    pub(super) fn has_changed_after(&self, revision: Revision) -> bool {
        self.place_max > revision
    }

    /// Returns whether any record in a section has a place above `revision`.
    pub(super) fn has_section_changed_after(&self, number: usize, revision: Revision) -> bool {
        self.places.get(number).is_some_and(|place| *place > revision)
    }

    /// Computes the fields that are derived from the others.
    fn completed(mut self) -> Self {
        self.place_max = self.places.iter().copied().max().unwrap_or_default();
        Self { checksum: self.compute_checksum(), ..self }
    }

    /// Returns the numbers of the sections that may contain keys in the range `from..to`.
    pub(super) fn sections_within(&self, from: &[u8], to: &[u8]) -> Range<usize> {
        // Start one section early, with the section that `from` falls into.
        let first = self.count_while(|bound| bound <= from).saturating_sub(1);
        first..self.count_while(|bound| bound < to)
    }
}

/// Computes `whole * numerator / denominator` without intermediate overflow, saturating at `u64::MAX`.
fn mul_div(whole: u64, numerator: u64, denominator: u64) -> u64 {
    u64::try_from(u128::from(whole) * u128::from(numerator) / u128::from(denominator.max(1))).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_change_of_the_filter_or_of_a_key_is_noticed() {
        let build_index = || {
            let plan = IndexPlan { bytes_per_mib: 1 << 20, section_bytes: SECTION_BYTES, seed: 1 };
            let mut builder = IndexBuilder::new(plan, None, LogIndex(2), 1_000, 1);
            builder.block(16, &Bytes::from_static(b"\x02ka\x00")).unwrap();
            builder.finish()
        };
        let mut without_bits = build_index();
        let mut other_key = build_index();
        without_bits.filter.as_mut().unwrap().clear();
        other_key.keys[1] ^= 1;
        assert!(build_index().is_intact());
        assert!(!without_bits.is_intact());
        assert!(!other_key.is_intact());
    }
}
