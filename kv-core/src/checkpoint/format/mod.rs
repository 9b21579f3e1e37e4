//! The checkpoint file format: a head, blocks of records, a footer, and a tail that is used to locate the footer and
//! verify the file.
//!
//! | part | bytes |
//! |---|---|
//! | head | `kvckpt`, format (1 or 2), kind: `b` for a base, `d` for a delta |
//! | block, repeated | see `file_tree/block.rs`; only format 2 has compressed blocks |
//! | footer | state header and digest; the state that the file is based on: 0, or 1 followed by index (varint) and digest (16); record count (varint); in format 2, the bytes saved by compression (varint) |
//! | tail, 32 bytes | footer offset (8), footer length (4), footer CRC32 seeded with the offset (4), xxh3-128 of all preceding bytes (16) |
//!
//! A file uses format 2 if and only if the state in its footer has reached [`Level::COMPRESSION`]. A chain may mix both
//! formats.
//!
//! A block holds records in ascending key order. Each record is a length-prefixed key, followed by either 0 for a
//! tombstone, or 1 and a length-prefixed value. A base has no tombstones. A delta identifies the state that it is based
//! on by index and digest rather than by file name, so that a compacted file with the same state can replace the
//! delta's predecessor.
//!
//! `file_tree/section.rs` also decodes records.

pub(crate) mod closing;
pub(crate) mod compression;
pub(crate) mod file_reader;
pub(crate) mod file_writer;
pub(crate) mod merged_reader;
pub(crate) mod stored_index;

use bytes::Bytes;

use crate::{
    model::{
        codec::{CodecError, Reader, put_bytes, put_option, put_u32, put_u64, put_u128, put_varint},
        level::Level,
        types::{Digest, LogIndex},
    },
    state::record::{
        Footer, SPACE_CHILD_SESSIONS, SPACE_DEADLINES, SPACE_DELETIONS, SPACE_ENTRIES, SPACE_SESSIONS,
        codec::{decode_footer, encode_footer},
        is_resident,
    },
    storage::file_tree::block::checksum,
};

const MAGIC: &[u8] = b"kvckpt";

/// Size of the file head, which precedes the first block.
pub(crate) const HEAD_BYTES: usize = 8;
/// Size of the file tail, which follows the footer.
pub(crate) const TAIL_BYTES: usize = 32;
/// Size of the hash at the very end of a file. These are the only bytes that the hash doesn't cover.
pub(crate) const HASH_BYTES: usize = 16;
/// Target size of an uncompressed block. The block is closed once it reaches this size.
pub(crate) const BLOCK_BYTES: usize = 64 * 1024;
/// Exclusive upper bound on the compression savings that a checkpoint file can plausibly declare, in bytes. The bound
/// keeps sums of these values from overflowing.
const SAVED_BYTES_LIMIT: u64 = 1 << 48;

/// Whether a checkpoint file is a base or a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileKind {
    /// A file with the changes since the previous file in the chain.
    Delta,
    /// A file with a replica's complete state.
    Base,
}

impl FileKind {
    fn byte(self) -> u8 {
        match self {
            Self::Base => b'b',
            Self::Delta => b'd',
        }
    }
}

/// The decoded footer of a checkpoint file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileFooter {
    /// The header and digest of the state formed by the chain up to and including this file.
    pub(crate) footer: Footer,
    /// The index and digest of the state that a delta is based on, or `None` for a base.
    pub(crate) based_on: Option<(LogIndex, Digest)>,
    /// Number of records in the file, including tombstones.
    pub(crate) records: u64,
    /// Number of bytes saved by compression: the size of the records in compressed blocks, minus the size of those
    /// blocks.
    pub(crate) saved_bytes: u64,
}

impl FileFooter {
    pub(crate) fn kind(&self) -> FileKind {
        if self.based_on.is_some() { FileKind::Delta } else { FileKind::Base }
    }

    pub(crate) fn index(&self) -> LogIndex {
        self.footer.header.index
    }
}

pub(crate) fn encode_head(kind: FileKind, level: Level) -> [u8; HEAD_BYTES] {
    let mut out = [0; HEAD_BYTES];
    out[..6].copy_from_slice(MAGIC);
    out[6] = if level >= Level::COMPRESSION { 2 } else { 1 };
    out[7] = kind.byte();
    out
}

pub(crate) fn check_head(bytes: &[u8], kind: FileKind, level: Level) -> Result<(), CodecError> {
    if bytes == encode_head(kind, level) { Ok(()) } else { Err(CodecError("the head of a checkpoint file")) }
}

pub(crate) fn put_record(out: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    put_bytes(out, key);
    put_option(out, value, put_bytes);
}

pub(crate) fn read_record(reader: &mut Reader) -> Result<(Bytes, Option<Bytes>), CodecError> {
    let key = reader.bytes()?;
    if !matches!(
        key.first(),
        Some(&(SPACE_DEADLINES | SPACE_ENTRIES | SPACE_SESSIONS | SPACE_CHILD_SESSIONS | SPACE_DELETIONS))
    ) && !is_resident(&key)
    {
        return Err(CodecError("a key of a known space"));
    }
    let value = if reader.bool()? { Some(reader.bytes()?) } else { None };
    Ok((key, value))
}

/// Encodes the footer and tail of a file whose footer starts at `offset`. The caller appends the final file hash.
pub(crate) fn encode_trailer(offset: u64, footer: &FileFooter) -> Vec<u8> {
    let mut out = Vec::new();
    encode_footer(&footer.footer, &mut out);
    put_option(&mut out, footer.based_on, |out, (index, digest)| {
        put_varint(out, index.0);
        put_u128(out, digest.0);
    });
    put_varint(&mut out, footer.records);
    if footer.footer.header.level >= Level::COMPRESSION {
        put_varint(&mut out, footer.saved_bytes);
    }

    let length = out.len();
    let crc = checksum(offset, &out);
    put_u64(&mut out, offset);
    put_u32(&mut out, u32::try_from(length).expect("a footer has some 100 KiB"));
    put_u32(&mut out, crc);
    out
}

/// The fixed-size tail of a checkpoint file, which locates the footer and holds the checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tail {
    pub(crate) footer_offset: u64,
    pub(crate) footer_bytes: usize,
    pub(crate) footer_crc: u32,
    pub(crate) hash: u128,
}

/// Decodes the tail of a file of `file_bytes` bytes, and checks that the footer and tail end exactly at the end of the
/// file.
pub(crate) fn decode_tail(bytes: Bytes, file_bytes: u64) -> Result<Tail, CodecError> {
    let mut reader = Reader::new(bytes);
    let footer_offset = reader.u64()?;
    let footer_bytes = reader.u32()?;
    let tail =
        Tail { footer_offset, footer_bytes: footer_bytes as usize, footer_crc: reader.u32()?, hash: reader.u128()? };
    reader.finish()?;
    let end = footer_offset.checked_add(u64::from(footer_bytes) + TAIL_BYTES as u64);
    if footer_offset < HEAD_BYTES as u64 || end != Some(file_bytes) {
        return Err(CodecError("a tail that fits the file"));
    }
    Ok(tail)
}

pub(crate) fn decode_file_footer(bytes: Bytes) -> Result<FileFooter, CodecError> {
    let mut reader = Reader::new(bytes);
    let footer = decode_footer(&mut reader)?;
    let based_on = reader.option(|reader| Ok((LogIndex(reader.varint()?), Digest(reader.u128()?))))?;
    let records = reader.varint()?;
    let saved_bytes = if footer.header.level >= Level::COMPRESSION { reader.varint()? } else { 0 };
    reader.finish()?;

    if saved_bytes >= SAVED_BYTES_LIMIT {
        return Err(CodecError("a file of less than 256 TiB"));
    }
    if based_on.is_some_and(|(index, _)| index >= footer.header.index) {
        return Err(CodecError("a delta above its base state"));
    }
    Ok(FileFooter { footer, based_on, records, saved_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{state::record::StateHeader, storage::file_tree::block::BlockHead};

    #[test]
    fn file_parts_match_golden_bytes() {
        assert_eq!(&encode_head(FileKind::Base, Level::THIRD), b"kvckpt\x01b");
        assert_eq!(&encode_head(FileKind::Delta, Level::COMPRESSION), b"kvckpt\x02d");
        let mut block = Vec::new();
        put_record(&mut block, b"ka", Some(b"xy"));
        put_record(&mut block, b"kb", None);
        assert_eq!(block, b"\x02ka\x01\x02xy\x02kb\x00");
        assert_eq!(BlockHead::of(8, &block, false).encode(), [11, 0, 0, 0, 0x81, 0xfe, 0x1c, 0x18]);
        let mut reader = Reader::new(block.into());
        assert_eq!(read_record(&mut reader).unwrap(), (Bytes::from("ka"), Some(Bytes::from("xy"))));
        assert_eq!(read_record(&mut reader).unwrap(), (Bytes::from("kb"), None));
    }

    #[test]
    fn the_footer_and_tail_round_trip() {
        let header = StateHeader { index: LogIndex(5), ..StateHeader::default() };
        let footer = FileFooter {
            footer: Footer { header, digest: Digest(7) },
            based_on: Some((LogIndex(4), Digest(6))),
            records: 3,
            saved_bytes: 0,
        };
        let mut end = encode_trailer(100, &footer);
        put_u128(&mut end, 99);
        let split = end.len() - TAIL_BYTES;
        let end = Bytes::from(end);
        let size = 100 + end.len() as u64;
        let tail = decode_tail(end.slice(split..), size).unwrap();
        assert_eq!((tail.footer_offset, tail.footer_bytes, tail.hash), (100, split, 99));
        assert_eq!(tail.footer_crc, checksum(100, &end[..split]));
        assert_eq!(decode_file_footer(end.slice(..split)), Ok(footer.clone()));
        assert!(decode_tail(end.slice(split..), size + 1).is_err());
        let itself = FileFooter { based_on: Some((LogIndex(5), Digest(7))), ..footer };
        let end = Bytes::from(encode_trailer(100, &itself));
        assert!(decode_file_footer(end.slice(..end.len() - 16)).is_err(), "a file can't stand on itself");
    }

    #[test]
    fn a_footer_of_format_2_ends_with_the_saved_bytes() {
        let encode = |saved_bytes| {
            let header = StateHeader { level: Level::COMPRESSION, ..StateHeader::default() };
            let footer = Footer { header, digest: Digest(7) };
            let end = Bytes::from(encode_trailer(100, &FileFooter { footer, based_on: None, records: 3, saved_bytes }));
            end.slice(..end.len() - (TAIL_BYTES - HASH_BYTES))
        };
        assert!(encode(300).ends_with(&[0, 3, 0xac, 2]));
        assert_eq!(decode_file_footer(encode(300)).unwrap().saved_bytes, 300);
        assert!(decode_file_footer(encode(SAVED_BYTES_LIMIT)).is_err());
    }
}
