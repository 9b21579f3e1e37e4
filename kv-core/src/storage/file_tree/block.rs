//! The block format of checkpoint files, used both for reading whole files and for lookups.
//!
//! | part | contents (size in bytes) |
//! |---|---|
//! | header | payload length, with the top bit set if the payload is compressed (4); CRC32 of the payload (4) |
//! | uncompressed payload | records |
//! | compressed payload | uncompressed length of the records (4); a single zstd frame with a content checksum |
//!
//! The CRC is seeded with the block's file offset, plus 2^63 if the block is compressed. It therefore also detects a
//! misplaced block and a flipped compression bit.
//!
//! Invariant: zstd only receives frames that passed their CRC check, and outputs at most [`BLOCK_BYTES_MAX`] bytes.
//!
//! Blocks use Zstandard at compression level 1. LZ4 compresses JSON noticeably less well. Dictionaries would need
//! training and memory, and prefix-encoding the keys would save no additional space.

use std::cell::RefCell;

use bytes::Bytes;
use crc32fast::Hasher;
use zstd::{
    bulk::{Compressor, Decompressor},
    zstd_safe::{CParameter, find_frame_compressed_size},
};

use crate::model::codec::{CodecError, Reader};

/// Size of a block header in bytes: the payload length and the CRC.
pub(crate) const BLOCK_HEAD_BYTES: usize = 8;
/// Maximum uncompressed size of a block's records, in bytes. Larger blocks are rejected. A record is never split across
/// blocks, and the largest possible record is a session of about 4.2 MiB.
pub(crate) const BLOCK_BYTES_MAX: usize = 8 * 1024 * 1024;

const COMPRESSED_FLAG: u32 = 1 << 31;
/// Size in bytes of the length prefix that precedes the zstd frame in a compressed payload.
const LENGTH_BYTES: usize = 4;
/// The zstd compression level. This is the fastest level that still entropy-codes literals, which matters for
/// compressing text.
const ZSTD_LEVEL: i32 = 1;

// Creating a zstd context costs more than decoding a block, so reuse one per thread. A context is only scratch memory:
// results never depend on its earlier use.
thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::new(new_compressor());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

fn new_compressor() -> Compressor<'static> {
    let mut compressor = Compressor::new(ZSTD_LEVEL).expect("zstd has this level");
    // A faulty compressor would corrupt all replicas identically. With this checksum, the corruption is detected when
    // the file is read back.
    compressor.set_parameter(CParameter::ChecksumFlag(true)).expect("zstd has content checksums");
    compressor
}

/// Returns the CRC32 of `bytes`, seeded with their offset in the file.
pub(crate) fn checksum(offset: u64, bytes: &[u8]) -> u32 {
    let mut hasher = Hasher::new();
    hasher.update(&offset.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

/// The header of a block in a checkpoint file: the payload's length, compression flag and CRC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockHead {
    pub(crate) payload_bytes: usize,
    pub(crate) is_compressed: bool,
    crc: u32,
}

impl BlockHead {
    /// Builds the header for a block with the given payload that starts at `offset` in its file.
    pub(crate) fn of(offset: u64, payload: &[u8], is_compressed: bool) -> Self {
        let seed = offset | u64::from(is_compressed) << 63;
        Self { payload_bytes: payload.len(), is_compressed, crc: checksum(seed, payload) }
    }

    pub(crate) fn encode(self) -> [u8; BLOCK_HEAD_BYTES] {
        let length = u32::try_from(self.payload_bytes).expect("a block has at most 8 MiB");
        let flag = if self.is_compressed { COMPRESSED_FLAG } else { 0 };
        (u64::from(length | flag) | u64::from(self.crc) << 32).to_le_bytes()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(bytes);
        let length = reader.u32()?;
        let payload_bytes = (length & !COMPRESSED_FLAG) as usize;
        if !(1..=BLOCK_BYTES_MAX).contains(&payload_bytes) {
            return Err(CodecError("a block of 1 byte to 8 MiB"));
        }
        Ok(Self { payload_bytes, is_compressed: length & COMPRESSED_FLAG != 0, crc: reader.u32()? })
    }

    /// Returns the block's size on disk in bytes, including the header.
    pub(crate) fn block_bytes(self) -> usize {
        BLOCK_HEAD_BYTES + self.payload_bytes
    }

    /// Verifies the payload of the block at `offset` and returns its records, decompressing them if necessary. Rejects
    /// a compressed block whose uncompressed size exceeds its stored size by more than `saved_bytes_max` bytes.
    pub(crate) fn records(self, offset: u64, payload: Bytes, saved_bytes_max: u64) -> Result<Bytes, CodecError> {
        if Self::of(offset, &payload, self.is_compressed) != self {
            return Err(CodecError("the checksum of a block"));
        }
        if !self.is_compressed {
            return Ok(payload);
        }

        // Validate the length before allocating memory for it. Writers never store a compressed block that saves no
        // space.
        let length = Reader::new(payload.clone()).u32()? as usize;
        let saved_bytes = length.saturating_sub(self.block_bytes()) as u64;
        if length > BLOCK_BYTES_MAX || !(1..=saved_bytes_max).contains(&saved_bytes) {
            return Err(CodecError("a compressed block with a possible length"));
        }

        // By default, zstd would also decompress any frames that follow the first.
        let frame = &payload[LENGTH_BYTES..];
        if find_frame_compressed_size(frame) != Ok(frame.len()) {
            return Err(CodecError("a compressed block of one frame"));
        }

        let mut records = Vec::with_capacity(length);
        match DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress_to_buffer(frame, &mut records)) {
            Ok(written) if written == length => Ok(records.into()),
            _ => Err(CodecError("a frame that decompresses to the length of its block")),
        }
    }
}

/// Compresses records into a block payload. Returns `None` unless the resulting block is at least 25% smaller than the
/// records.
pub(crate) fn compress(records: &[u8]) -> Option<Vec<u8>> {
    let frame = COMPRESSOR.with_borrow_mut(|zstd| zstd.compress(records)).ok()?;
    let length = u32::try_from(records.len()).ok()?;

    let block_bytes = BLOCK_HEAD_BYTES + LENGTH_BYTES + frame.len();
    (4 * block_bytes <= 3 * records.len()).then(|| [&length.to_le_bytes()[..], &frame].concat())
}

/// Verifies and decompresses consecutive compressed blocks that start at file offset `offset`, and returns their
/// concatenated records. `record_bytes` is the expected uncompressed size.
pub(super) fn decompress_all(mut offset: u64, mut blocks: Bytes, record_bytes: usize) -> Result<Bytes, CodecError> {
    let mut saved_bytes_left = record_bytes.saturating_sub(blocks.len());
    let mut parts = Vec::new();
    while !blocks.is_empty() {
        let head = BlockHead::decode(blocks.slice(..BLOCK_HEAD_BYTES.min(blocks.len())))?;
        if !head.is_compressed || head.block_bytes() > blocks.len() {
            return Err(CodecError("compressed blocks that fill their section"));
        }

        let payload = blocks.split_to(head.block_bytes()).slice(BLOCK_HEAD_BYTES..);
        let records = head.records(offset, payload, saved_bytes_left as u64)?;
        saved_bytes_left -= records.len() - head.block_bytes();
        offset += head.block_bytes() as u64;
        parts.push(records);
    }
    Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::codec::hex;

    const RECORDS: [u8; 100] = [b'a'; 100];

    /// Decodes an arbitrary compressed payload with a valid CRC, as an attacker could craft it.
    fn decode_forged(payload: Vec<u8>, saved_bytes_max: u64) -> Result<Bytes, CodecError> {
        BlockHead::of(8, &payload, true).records(8, payload.into(), saved_bytes_max)
    }

    fn payload_with_length(length: u32) -> Vec<u8> {
        [&length.to_le_bytes()[..], &compress(&RECORDS).unwrap()[LENGTH_BYTES..]].concat()
    }

    #[test]
    fn the_bytes_of_a_compressed_block() {
        let payload = compress(&RECORDS).unwrap();
        assert_eq!(hex(&payload), "6400000028b52ffd246445000010616101003f012cb3cfdeb1");
        assert_eq!(hex(&BlockHead::of(8, &payload, true).encode()), "1900008095a73e17");
        assert_eq!(decode_forged(payload, 100).unwrap(), RECORDS[..]);
    }

    #[test]
    fn every_flipped_bit_is_refused_before_zstd_sees_it() {
        let payload = compress(&RECORDS).unwrap();
        let block = [&BlockHead::of(8, &payload, true).encode()[..], &payload].concat();
        assert_eq!(decompress_all(8, block.clone().into(), 100).unwrap(), RECORDS[..]);

        for bit in 0..block.len() * 8 {
            let mut corrupt = block.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let CodecError(expected) = decompress_all(8, corrupt.into(), 100).unwrap_err();
            assert!(!expected.contains("frame"), "bit {bit}: {expected}");
        }
        assert_eq!(decompress_all(9, block.into(), 100), Err(CodecError("the checksum of a block")));
    }

    #[test]
    fn a_false_length_is_refused() {
        let impossible = Err(CodecError("a compressed block with a possible length"));
        for length in [0, 20, 8 * 1024 * 1024 + 1, u32::MAX] {
            assert_eq!(decode_forged(payload_with_length(length), u64::MAX), impossible, "{length}");
        }
        assert_eq!(decode_forged(payload_with_length(100), 10), impossible, "the footer admits no such saving");

        let another = Err(CodecError("a frame that decompresses to the length of its block"));
        for length in [99, 101] {
            assert_eq!(decode_forged(payload_with_length(length), u64::MAX), another, "{length}");
        }
    }

    #[test]
    fn a_truncated_or_doubled_frame_is_refused() {
        let payload = payload_with_length(100);
        for end in 1..payload.len() {
            assert!(decode_forged(payload[..end].to_vec(), u64::MAX).is_err(), "{end} bytes");
        }

        let doubled = [&payload_with_length(200)[..], &payload[LENGTH_BYTES..]].concat();
        assert_eq!(decode_forged(doubled, u64::MAX), Err(CodecError("a compressed block of one frame")));
    }

    #[test]
    fn a_frame_of_other_content_fails_its_content_checksum() {
        let mut payload = payload_with_length(100);
        let literal = payload.iter().position(|byte| *byte == b'a').unwrap();
        payload[literal] = b'b';
        assert!(decode_forged(payload, u64::MAX).is_err());
    }

    #[test]
    fn a_block_does_not_depend_on_those_before_it() {
        let text = |seed: u32| (0..500).flat_map(|number| (number * seed % 97).to_string().into_bytes()).collect();
        let records: Vec<u8> = text(7);
        let first = compress(&records).unwrap();
        for seed in 1..20 {
            compress(&text(seed));
            assert_eq!(compress(&records).unwrap(), first);
        }
    }
}
