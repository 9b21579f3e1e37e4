//! Parses fuzzed checkpoint files leniently, and fixes up their checksums and digests so that they pass validation.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use kv_core::{
    codec::Reader,
    state::record::{
        Footer,
        codec::{decode_footer, encode_footer},
        digest::RecordSum,
    },
};
use xxhash_rust::xxh3::xxh3_128;

/// The bit in a block's length field that marks the block as compressed.
pub(super) const COMPRESSED_FLAG: u32 = 1 << 31;
/// Maximum size of the records in one block of a checkpoint file, in bytes.
pub(super) const BLOCK_BYTES_MAX: u32 = 8 * 1024 * 1024;
/// Maximum size in bytes to which the fuzz target decompresses a block when it recomputes a mutated checkpoint file's
/// digest. If a block is larger, the file's digest is left uncorrected. The blocks in all seed inputs are far smaller.
const SEALED_RECORD_BYTES_MAX: usize = 64 * 1024;

/// The location of a block in a checkpoint file, parsed without verifying its checksum.
struct Block {
    offset: usize,
    is_compressed: bool,
    /// The byte range of the block's payload. It is cut off at the footer if the length field points beyond it.
    payload: Range<usize>,
}

impl Block {
    /// Returns the byte range of this block's checksum in the file.
    fn checksum_place(&self) -> Range<usize> {
        self.offset + 4..self.offset + 8
    }

    /// Computes the correct checksum for this block.
    fn checksum(&self, file: &[u8]) -> [u8; 4] {
        let flag = u64::from(self.is_compressed) << 63;
        checksum(self.offset as u64 + flag, &file[self.payload.clone()])
    }
}

fn checksum(seed: u64, bytes: &[u8]) -> [u8; 4] {
    crc32fast::hash(&[&seed.to_le_bytes()[..], bytes].concat()).to_le_bytes()
}

fn first_u32(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_le_bytes)
}

/// Returns the blocks of a checkpoint file whose footer starts at offset `end`.
fn blocks(file: &[u8], end: usize) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut offset = 8;
    while offset + 8 < end {
        let length = first_u32(&file[offset..]).unwrap();
        let next = (offset + 8 + (length & !COMPRESSED_FLAG) as usize).min(end);
        blocks.push(Block { offset, is_compressed: length & COMPRESSED_FLAG != 0, payload: offset + 8..next });
        offset = next;
    }
    blocks
}

/// Returns the file's size plus the uncompressed sizes that its compressed blocks declare. Like the real reader, it
/// trusts a declared size only if the block's checksum is valid and the size is within the block limit.
pub(super) fn logical_bytes(file: &[u8]) -> usize {
    let blocks = blocks(file, footer_start(file).unwrap_or(0));
    let believed =
        blocks.iter().filter(|block| block.is_compressed && file[block.checksum_place()] == block.checksum(file));
    let claims = believed.filter_map(|block| first_u32(&file[block.payload.clone()]));
    let claimed: usize = claims.filter(|bytes| *bytes <= BLOCK_BYTES_MAX).map(|bytes| bytes as usize).sum();
    file.len() + claimed
}

/// Returns the offset of a checkpoint file's footer, according to the footer length in the file's tail.
pub(super) fn footer_start(file: &[u8]) -> Option<usize> {
    let tail = file.len().checked_sub(32)?;
    let length = u32::from_le_bytes(file[tail + 8..tail + 12].try_into().ok()?) as usize;
    tail.checked_sub(length).filter(|start| *start >= 8)
}

pub(super) fn footer(file: &[u8]) -> Option<(usize, Footer)> {
    let start = footer_start(file)?;
    let footer = decode_footer(&mut Reader::new(Bytes::copy_from_slice(&file[start..]))).ok()?;
    Some((start, footer))
}

/// Decodes the records of a checkpoint file, ignoring its checksums.
fn records(file: &[u8], end: usize) -> Option<Vec<(Bytes, Option<Bytes>)>> {
    let mut records = Vec::new();
    for block in blocks(file, end) {
        let payload = &file[block.payload];
        let bytes = if block.is_compressed {
            zstd::bulk::decompress(payload.get(4..)?, SEALED_RECORD_BYTES_MAX).ok()?
        } else {
            payload.to_vec()
        };

        let mut reader = Reader::new(bytes.into());
        while reader.remaining() > 0 {
            let key = reader.bytes().ok()?;
            let value = if reader.bool().ok()? { Some(reader.bytes().ok()?) } else { None };
            records.push((key, value));
        }
    }
    Some(records)
}

/// Corrects the digests of a base checkpoint file and its deltas, so that they match the files' contents. Each file's
/// digest also covers the records of the preceding files.
pub(super) fn seal_digests(files: &mut [Vec<u8>]) -> Option<()> {
    let mut state = BTreeMap::new();
    let mut before: Option<Footer> = None;
    for file in files {
        let (start, mut footer) = footer(file)?;
        for (key, value) in records(file, start)? {
            match value {
                Some(value) => state.insert(key, value),
                None => state.remove(&key),
            };
        }

        let mut sum = RecordSum::default();
        state.iter().for_each(|(key, value)| sum.add(key, value));
        footer.digest = sum.digest(&footer.header);
        let mut end = Vec::new();
        encode_footer(&footer, &mut end);
        file[start..start + end.len()].copy_from_slice(&end);

        if let Some(before) = &before {
            let mut reader = Reader::new(Bytes::copy_from_slice(&file[start + end.len()..]));
            if reader.bool().ok()? && reader.varint().ok()? == before.header.index.0 {
                let at = file.len() - reader.remaining();
                file.get_mut(at..at + 16)?.copy_from_slice(&before.digest.0.to_le_bytes());
            }
        }
        before = Some(footer);
    }
    Some(())
}

/// Fixes up the checksums and the trailing hash of a checkpoint file.
pub(super) fn seal(file: &mut [u8]) -> Option<()> {
    let start = footer_start(file)?;
    for block in blocks(file, start) {
        let right = block.checksum(file);
        file[block.checksum_place()].copy_from_slice(&right);
    }

    let tail = file.len() - 32;
    let right = checksum(start as u64, &file[start..tail]);
    file[tail..tail + 8].copy_from_slice(&(start as u64).to_le_bytes());
    file[tail + 12..tail + 16].copy_from_slice(&right);

    let hash = xxh3_128(&file[..tail + 16]);
    file[tail + 16..].copy_from_slice(&hash.to_le_bytes());
    Some(())
}
