//! The serialized form of a file index.
//!
//! | part | contents (size in bytes) |
//! |---|---|
//! | log indexes | the index that the file is based on plus one, or 0 for a base file; the index of the file's own state (varints) |
//! | file | file size (varint) |
//! | Bloom filter | [`filter_fingerprint`] (8), seed (8), number of hashes (1), word count (varint), words (8 each) |
//! | section bounds | total length (varint), concatenated bytes |
//! | section handles | count (varint); for each, the extent (8), CRC32 (4) and end offset of its bound (4) |
//! | decompressed sizes | only if any section is compressed: one per section (4), 0 if it is uncompressed |
//! | places | only from level 7 on: the highest of each section (varint) |

use fastbloom::BloomFilter;

use super::{FileIndex, HASHES_MAX, PackedSectionHandle};
use crate::{
    model::{
        codec::{CodecError, Reader, put_bytes, put_list, put_u8, put_u32, put_u64, put_varint},
        types::{LogIndex, Revision},
    },
    storage::file_tree::block::BLOCK_BYTES_MAX,
};

/// Returns a fingerprint of the Bloom filter implementation. It changes if the library sets different bits for the same
/// hash, in which case stored filters would give false negatives.
fn filter_fingerprint() -> u64 {
    let mut filter = BloomFilter::with_num_bits(64 * 37).seed(&0).hashes(HASHES_MAX as u32);
    filter.insert_hash(0x9e37_79b9_7f4a_7c15);
    filter.iter().fold(0, |sum, word| sum.wrapping_mul(31).wrapping_add(word))
}

impl FileIndex {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.based_on.map_or(0, |index| index.0 + 1));
        put_varint(out, self.state.0);
        put_varint(out, self.file_bytes);
        put_u64(out, filter_fingerprint());
        put_u64(out, self.seed);
        put_u8(out, self.filter.as_ref().map_or(0, |filter| filter.num_hashes() as u8));
        put_varint(out, self.filter_bytes() / 8);
        self.filter.iter().flat_map(BloomFilter::iter).for_each(|word| put_u64(out, word));
        put_bytes(out, &self.keys);
        put_list(out, &self.handles, |out, handle| {
            put_u64(out, handle.extent);
            put_u32(out, handle.crc);
            put_u32(out, handle.key_end);
        });
        self.decompressed.iter().for_each(|bytes| put_u32(out, *bytes));
        self.places.iter().for_each(|place| put_varint(out, place.0));
    }

    pub(crate) fn has_places(&self) -> bool {
        !self.places.is_empty()
    }

    pub(crate) fn has_compressed_sections(&self) -> bool {
        !self.decompressed.is_empty()
    }

    pub(crate) fn decode(
        reader: &mut Reader,
        has_compressed_sections: bool,
        has_places: bool,
    ) -> Result<Self, CodecError> {
        let based_on = reader.varint()?.checked_sub(1).map(LogIndex);
        let state = LogIndex(reader.varint()?);
        let file_bytes = reader.varint()?;
        if reader.u64()? != filter_fingerprint() {
            return Err(CodecError("a filter of this build"));
        }
        let seed = reader.u64()?;
        let hashes = reader.u8()?;
        let words = reader.unbounded_list(size_of::<u64>(), Reader::u64)?;
        let filter =
            (hashes > 0 && !words.is_empty()).then(|| BloomFilter::from_vec(words).seed(&0).hashes(hashes.into()));

        let keys = reader.bytes()?.to_vec();
        let handles = reader.unbounded_list(size_of::<PackedSectionHandle>(), |reader| {
            Ok(PackedSectionHandle { extent: reader.u64()?, crc: reader.u32()?, key_end: reader.u32()? })
        })?;

        // Validate the offsets here, because lookups slice the bounds with them without checking again.
        let keys_end = handles.last().map_or(0, |last| last.key_end as usize);
        if based_on >= Some(state) || keys_end != keys.len() || !handles.is_sorted_by_key(|handle| handle.key_end) {
            return Err(CodecError("states and bounds that follow each other"));
        }

        let count = if has_compressed_sections { handles.len() } else { 0 };
        let mut decompressed = Vec::with_capacity(count);
        for _ in 0..count {
            decompressed.push(reader.u32()?);
        }
        let largest = decompressed.iter().max().map_or(0, |bytes| *bytes as usize);
        if has_compressed_sections && !(1..=BLOCK_BYTES_MAX).contains(&largest) {
            return Err(CodecError("compressed sections of at most 8 MiB"));
        }

        let mut places = Vec::with_capacity(if has_places { handles.len() } else { 0 });
        for _ in handles.iter().filter(|_| has_places) {
            places.push(Revision(reader.varint()?));
        }
        if has_places && places.is_empty() {
            return Err(CodecError("a section with a place"));
        }

        let index = Self {
            based_on,
            state,
            file_bytes,
            seed,
            filter,
            keys,
            handles,
            decompressed,
            places,
            place_max: Revision(0),
            checksum: 0,
        };
        Ok(index.completed())
    }
}
