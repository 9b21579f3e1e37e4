//! The stored form of a checkpoint file's key index. The worker saves each index for the next startup, together with
//! the size of the state at that file's checkpoint.
//!
//! | part | bytes |
//! |---|---|
//! | format | 2 if the file has compressed blocks, otherwise 1; plus 2 if the index has places |
//! | size | 0 if unknown, or 1 followed by the size of the user data and of all live records (varints) |
//! | index | see `file_tree/index/codec.rs` |
//! | checksum | xxh3-128 of all preceding bytes, XORed with the file's hash (16) |
//!
//! Invariant: a stored index is only a cache. An index that is missing, corrupt or belongs to another file is never
//! used, and is rebuilt.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    model::{
        codec::{CodecError, Reader, put_option, put_u8, put_u128, put_varint},
        shard_map::DroppedChild,
        types::ReplicaId,
    },
    state::record::{data_bytes, is_deletion_row},
    storage::file_tree::{FileIndex, FileTrees},
};

const FORMAT_RAW: u8 = 1;
const FORMAT_COMPRESSED: u8 = 2;
/// What is added to the format of an index that has the highest place of each section.
const FORMAT_PLACES: u8 = 2;
/// Encoding overhead of a typical record in a file, in addition to its key and value.
const RECORD_OVERHEAD_BYTES: usize = 4;

/// The size of a replica's state at a checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateSize {
    /// Total size of the users' keys and values in bytes, excluding internal records.
    pub(crate) data_bytes: u64,
    /// The size in bytes that the replica's live records would take in a single uncompressed file. Any space that the
    /// actual files use beyond this and the deletion rows is obsolete data, which a major compaction frees.
    pub(crate) live_bytes: u64,
}

impl StateSize {
    /// Returns the total size of the records that a parent shard dropped after splits moved them to the given child
    /// shards.
    pub(crate) fn of_dropped(children: &[DroppedChild]) -> Self {
        children.iter().fold(Self::default(), |size, child| {
            let overhead = child.records.saturating_mul(RECORD_OVERHEAD_BYTES as u64);
            Self {
                data_bytes: size.data_bytes.saturating_add(child.data_bytes),
                live_bytes: size.live_bytes.saturating_add(child.bytes).saturating_add(overhead),
            }
        })
    }

    pub(crate) fn subtract_dropped(&mut self, children: &[DroppedChild]) {
        let dropped = Self::of_dropped(children);
        self.data_bytes = self.data_bytes.saturating_sub(dropped.data_bytes);
        self.live_bytes = self.live_bytes.saturating_sub(dropped.live_bytes);
    }

    fn of_record(key: &[u8], value_bytes: usize) -> Self {
        if is_deletion_row(key) {
            return Self::default();
        }
        let bytes = (key.len() + value_bytes) as u64;
        Self { data_bytes: data_bytes(key, value_bytes), live_bytes: bytes + RECORD_OVERHEAD_BYTES as u64 }
    }

    pub(crate) fn add(&mut self, key: &[u8], value_bytes: usize) {
        let record = Self::of_record(key, value_bytes);
        self.data_bytes += record.data_bytes;
        self.live_bytes += record.live_bytes;
    }

    pub(crate) fn subtract(&mut self, key: &[u8], value_bytes: usize) {
        let record = Self::of_record(key, value_bytes);
        self.data_bytes = self.data_bytes.saturating_sub(record.data_bytes);
        self.live_bytes = self.live_bytes.saturating_sub(record.live_bytes);
    }
}

/// A checkpoint file's key index, together with the metadata stored alongside it.
#[derive(Debug)]
pub(crate) struct StoredIndex {
    pub(crate) file_hash: u128,
    pub(crate) index: FileIndex,
    /// The size of the replica's state at this file's checkpoint, if known. When a base and its deltas are indexed in
    /// one pass, only the newest file gets a size.
    pub(crate) size: Option<StateSize>,
}

impl StoredIndex {
    pub(crate) fn store(&self, store: &dyn FileTrees, tree: ReplicaId) {
        store.store_index(tree, self.file_hash, &self.encode());
    }

    /// Loads the stored key index of the file with hash `file_hash`. Returns `None` if the index is missing or corrupt.
    pub(crate) fn load(store: &dyn FileTrees, tree: ReplicaId, file_hash: u128) -> Option<Self> {
        let decoded = Self::decode(store.stored_index(tree, file_hash)?, file_hash);
        point!(StoredIndexWrong if decoded.is_err());
        decoded.ok()
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(usize::try_from(self.index.memory_bytes()).unwrap_or(0));
        let format = if self.index.has_compressed_sections() { FORMAT_COMPRESSED } else { FORMAT_RAW };
        put_u8(&mut out, if self.index.has_places() { format + FORMAT_PLACES } else { format });
        put_option(&mut out, self.size, |out, size| {
            put_varint(out, size.data_bytes);
            put_varint(out, size.live_bytes);
        });
        self.index.encode(&mut out);

        // Mixing in the file's hash makes an intact index of a different file fail the check too.
        let checksum = xxh3_128(&out) ^ self.file_hash;
        put_u128(&mut out, checksum);
        out
    }

    fn decode(mut bytes: Bytes, file_hash: u128) -> Result<Self, CodecError> {
        let checksum = Reader::new(bytes.split_off(bytes.len().saturating_sub(size_of::<u128>()))).u128()?;
        if checksum != xxh3_128(&bytes) ^ file_hash {
            return Err(CodecError("the checksum of a stored index"));
        }

        let mut reader = Reader::new(bytes);
        let first_byte = reader.u8()?;
        let has_places = first_byte > FORMAT_COMPRESSED;
        let format = if has_places { first_byte - FORMAT_PLACES } else { first_byte };
        if ![FORMAT_RAW, FORMAT_COMPRESSED].contains(&format) {
            return Err(CodecError("a stored index of format 1 to 4"));
        }
        let size =
            reader.option(|reader| Ok(StateSize { data_bytes: reader.varint()?, live_bytes: reader.varint()? }))?;
        let index = FileIndex::decode(&mut reader, format == FORMAT_COMPRESSED, has_places)?;
        reader.finish()?;
        Ok(Self { file_hash, index, size })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{codec::hex, types::LogIndex},
        storage::file_tree::{IndexBuilder, IndexPlan},
    };

    fn sample() -> Vec<u8> {
        let plan = IndexPlan { bytes_per_mib: 1 << 20, section_bytes: 12, seed: 1 };
        let mut builder = IndexBuilder::new(plan, Some(LogIndex(2)), LogIndex(5), 1_000, 5);
        builder.block(500, &Bytes::from_static(b"\x04kaaa\0\x04kabb\0\x04kbcc\0\x04kbdd\0\x04kcee\0")).unwrap();
        let size = Some(StateSize { data_bytes: 7, live_bytes: 9 });
        StoredIndex { file_hash: 77, index: builder.finish(), size }.encode()
    }

    #[test]
    fn the_bytes_of_a_stored_index() {
        assert_eq!(
            hex(&sample()),
            concat!(
                "01010709",
                "0305e807",
                "3e8500a134785dfd0100000000000000060200022800908201020084a8020123e300",
                "076b6b626b636565",
                "03f401000000160000a7342b8801000000000200000016000085d4ad4f030000000c020000000b00002d6bb4bb07000000",
                "18b0d39cd01443a62a2306ad80cdac5c"
            )
        );
        assert_eq!(StoredIndex::decode(sample().into(), 77).unwrap().encode(), sample());
    }

    #[test]
    fn the_bytes_of_a_stored_index_with_a_compressed_block() {
        let plan = IndexPlan { bytes_per_mib: 1 << 20, section_bytes: 12, seed: 1 };
        let mut builder = IndexBuilder::new(plan, None, LogIndex(5), 1_000, 3);
        builder.compressed_block(500..509, &Bytes::from_static(b"\x04kaaa\0\x04kabb\0")).unwrap();
        builder.block(517, &Bytes::from_static(b"\x04kbcc\0")).unwrap();
        let bytes = StoredIndex { file_hash: 77, index: builder.finish(), size: None }.encode();
        assert_eq!(
            hex(&bytes),
            concat!(
                "0200",
                "0005e807",
                "3e8500a134785dfd0100000000000000060110068c01200e410d",
                "056b6b626363",
                "02f401000000100000a7342b880100000005020000000b00007cd7df5105000000",
                "0c00000000000000",
                "a50e4279f9f0af70bed1a9bcb498527e"
            )
        );

        let decoded = StoredIndex::decode(bytes.clone().into(), 77).unwrap();
        assert_eq!(decoded.index.logical_bytes(), 1_003);
        assert_eq!(decoded.encode(), bytes);
    }

    #[test]
    fn a_corrupt_truncated_or_mismatched_index_is_rejected() {
        assert!(StoredIndex::decode(sample().into(), 78).is_err());
        for bit in 0..sample().len() * 8 {
            let mut bytes = sample();
            assert!(StoredIndex::decode(bytes[..bit / 8].to_vec().into(), 77).is_err());
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(StoredIndex::decode(bytes.into(), 77).is_err());
        }
    }
}
