//! The on-disk format of a WAL block: stamped sectors, a header, and CRCs that are only valid at one position in one
//! segment.
//!
//! A block is a run of 512-byte sectors that are written and synced together. A disk writes each sector atomically, but
//! not the whole block, so every sector starts with a stamp that identifies its segment and block:
//!
//! ```text
//! sector 0:  stamp 16 | header 32 | payload 464
//! sector 1+: stamp 16 |             payload 496        (zeros after the end of the payload)
//!
//! stamp:  epoch u64 | block number u32 | check u32
//! header: magic u32 | version u16 | kind u8 | 0 | payload bytes u32 | oldest segment u64 | CRC of the block before u32 |
//!         CRC of the payload u32 | CRC of the header u32
//! ```
//!
//! The epoch is the segment number, which is never reused. Block numbers start at 1 in each segment. Both CRCs are
//! seeded with the stamp, so that stale data in a recycled segment is never mistaken for new data. The header CRC
//! covers the payload CRC, and therefore the whole block, and is repeated in the next block's header. The CRCs do not
//! cover the stored stamps, so that an intact block with a corrupt stamp can be distinguished from a torn block. Each
//! stamp has its own checksum, so that a single flipped bit in free space does not look like a stamp.
//!
//! Future versions must keep the magic, the version and the header CRC at the same positions, so that an unknown
//! version can be distinguished from corruption.

use bytes::Bytes;

use crate::{model::level::Level, storage::disk::SegmentNumber};

/// Size of a disk sector in bytes. A disk writes each sector either completely or not at all.
pub(crate) const SECTOR_BYTES: usize = 512;
const STAMP_BYTES: usize = 16;
const HEADER_BYTES: usize = 32;
const PAYLOAD_START: usize = STAMP_BYTES + HEADER_BYTES;
const MAGIC: [u8; 4] = *b"kvlg";
/// The format version with which an empty WAL starts. A block's version is the feature level that a build needs in
/// order to read the WAL up to and including that block, so versions never decrease.
const FORMAT_VERSION_FIRST: u16 = 1;

/// The label at the start of every WAL sector, which identifies the segment and block that the sector belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SectorStamp {
    /// The number of the WAL segment that the sector belongs to. This number is also called the segment's epoch.
    pub(crate) epoch: SegmentNumber,
    /// The number of the sector's block within its segment, starting at 1.
    pub(crate) number: u32,
}

impl SectorStamp {
    fn encode(self) -> [u8; STAMP_BYTES] {
        let mut out = [0; STAMP_BYTES];
        out[..8].copy_from_slice(&self.epoch.0.to_le_bytes());
        out[8..12].copy_from_slice(&self.number.to_le_bytes());
        let check = crc32fast::hash(&out[..12]);
        out[12..].copy_from_slice(&check.to_le_bytes());
        out
    }

    /// Parses the stamp at the start of a sector. Returns `None` if there is no valid stamp, because the sector was
    /// never written or is corrupt.
    pub(crate) fn read(sector: &[u8]) -> Option<Self> {
        let stamp = Self { epoch: SegmentNumber(u64_at(sector, 0)), number: u32_at(sector, 8) };
        (sector[..STAMP_BYTES] == stamp.encode()).then_some(stamp)
    }

    /// Returns a CRC hasher seeded with the WAL segment number and block number, so that a block's CRC is only valid at
    /// that position.
    fn seed(self) -> crc32fast::Hasher {
        let mut hasher = crc32fast::Hasher::new();
        // Exclude the stamp's own checksum, because the CRC of any bytes followed by their CRC is a constant.
        hasher.update(&self.encode()[..12]);
        hasher
    }
}

/// The type of a WAL block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockKind {
    /// A snapshot of the WAL's per-shard state (`ShardTable`). Every segment has exactly one, as its first block.
    Table,
    /// The records of one write batch.
    Batch,
    /// The last block of a segment. Its payload is the number of the next segment.
    Close,
}

/// The header of a WAL block, stored in the block's first sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The type of the block, which determines what its payload contains.
    pub(crate) kind: BlockKind,
    /// The feature level that a build needs in order to read this block and all earlier ones.
    pub(crate) level: Level,
    /// The length of the block's payload, in bytes.
    pub(crate) payload_bytes: usize,
    /// The oldest segment that was part of the WAL when the block was written. That segment and all later ones must
    /// exist.
    pub(crate) oldest: SegmentNumber,
    /// The header CRC of the previous block, or 0 for the first block of a WAL.
    pub(crate) previous: u32,
    /// The CRC32 of the block's payload.
    payload_crc: u32,
    /// The CRC32 of the header. It includes the payload CRC, so it covers the whole block.
    pub(crate) crc: u32,
}

/// A reusable buffer for building WAL blocks. The payload is appended first. `finish` then fills in the header, and
/// labels each sector with the segment and block number.
#[derive(Debug, Default)]
pub(crate) struct BlockBuffer {
    bytes: Vec<u8>,
    payload_bytes: usize,
}

impl BlockBuffer {
    /// Resets the buffer to start a new block.
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.resize(PAYLOAD_START, 0);
        self.payload_bytes = 0;
    }

    /// Appends bytes to the block's payload, leaving space at the start of each sector for the stamp that identifies
    /// its block.
    pub(crate) fn put(&mut self, mut bytes: &[u8]) {
        self.payload_bytes += bytes.len();
        while !bytes.is_empty() {
            let used = self.bytes.len() % SECTOR_BYTES;
            if used == 0 {
                self.bytes.extend_from_slice(&[0; STAMP_BYTES]);
                continue;
            }
            let (now, later) = bytes.split_at(bytes.len().min(SECTOR_BYTES - used));
            self.bytes.extend_from_slice(now);
            bytes = later;
        }
    }

    /// Returns the number of payload bytes appended so far.
    pub(crate) fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// Returns the block's size on disk in bytes, rounded up to whole sectors.
    pub(crate) fn block_bytes(&self) -> usize {
        block_bytes(self.payload_bytes)
    }

    /// Completes the WAL block by filling in its header and writing `stamp` at the start of each sector. Returns the
    /// bytes to write and the block's CRC.
    pub(crate) fn finish(
        &mut self,
        stamp: SectorStamp,
        kind: BlockKind,
        level: Level,
        oldest: SegmentNumber,
        previous: u32,
    ) -> (&[u8], u32) {
        assert!(self.bytes.len() <= self.block_bytes(), "the payload fits the sectors that the header announces");
        self.bytes.resize(self.block_bytes(), 0);
        restamp(&mut self.bytes, stamp);
        let payload_crc = payload_crc(&self.bytes, stamp);
        let length = u32::try_from(self.payload_bytes).expect("a payload is bounded far below 4 GiB before it is put");

        let header = &mut self.bytes[STAMP_BYTES..PAYLOAD_START];
        header[..4].copy_from_slice(&MAGIC);
        let version = u16::try_from(level.0).expect("levels are few");
        header[4..6].copy_from_slice(&version.to_le_bytes());
        header[6] = kind as u8 + 1;
        header[7] = 0;
        header[8..12].copy_from_slice(&length.to_le_bytes());
        header[12..20].copy_from_slice(&oldest.0.to_le_bytes());
        header[20..24].copy_from_slice(&previous.to_le_bytes());
        header[24..28].copy_from_slice(&payload_crc.to_le_bytes());

        let mut hasher = stamp.seed();
        hasher.update(&header[..28]);
        let crc = hasher.finalize();
        header[28..].copy_from_slice(&crc.to_le_bytes());
        (&self.bytes, crc)
    }
}

/// The result of reading a WAL block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockRead {
    /// The WAL block's CRCs are valid. They don't cover the identifying stamp at the start of each sector, so a stamp
    /// may still be corrupt.
    Good {
        /// The block's decoded header.
        header: Header,
        /// The block's size on disk, in bytes.
        bytes: usize,
    },
    /// There is no valid WAL block at this position, and at least one sector is not stamped with the expected segment
    /// and block number. The block was either never written or only partially written.
    Torn,
    /// The WAL block is corrupt rather than torn: all its sectors are stamped with the expected segment and block
    /// number, but its contents are invalid. The string describes the corruption.
    Corrupt(&'static str),
    /// The block has a format version that this build does not support.
    UnknownVersion(u16),
}

/// Reads and verifies the block at `offset` in a WAL segment. `stamp` is the stamp that the block should have, and
/// `level_max` is the highest feature level that this build supports.
pub(crate) fn read_block(segment: &[u8], offset: usize, stamp: SectorStamp, level_max: Level) -> BlockRead {
    let Some(first) = segment.get(offset..offset + SECTOR_BYTES) else {
        return BlockRead::Corrupt("no room is left for the block that closes the segment");
    };

    // Sector writes are atomic, so a bad header in a correctly stamped sector means corruption rather than a torn
    // write.
    let header = match read_header(first, stamp, level_max) {
        Ok(Some(header)) => header,
        Ok(None) if SectorStamp::read(first) == Some(stamp) => {
            return BlockRead::Corrupt("the header of a block is damaged");
        }
        Ok(None) => return BlockRead::Torn,
        Err(version) => return BlockRead::UnknownVersion(version),
    };

    let bytes = block_bytes(header.payload_bytes);
    let Some(block) = segment.get(offset..offset + bytes) else {
        return BlockRead::Corrupt("a block is longer than its segment");
    };
    if payload_crc(block, stamp) == header.payload_crc {
        return BlockRead::Good { header, bytes };
    }

    // Sector writes are atomic. If all sectors have the stamp, the block was written completely and may have been
    // acknowledged, so it must not be discarded as torn.
    if block.as_chunks::<SECTOR_BYTES>().0.iter().any(|sector| SectorStamp::read(sector) != Some(stamp)) {
        return BlockRead::Torn;
    }
    BlockRead::Corrupt("the content of a block is damaged")
}

/// Extracts the payload of a valid WAL block, removing the header and the identifying stamp at the start of each
/// sector.
pub(crate) fn payload(block: &[u8], header: &Header) -> Bytes {
    let mut out = Vec::with_capacity(block.len());
    for (position, sector) in block.as_chunks::<SECTOR_BYTES>().0.iter().enumerate() {
        out.extend_from_slice(&sector[if position == 0 { PAYLOAD_START } else { STAMP_BYTES }..]);
    }
    out.truncate(header.payload_bytes);
    out.into()
}

/// Writes `stamp` at the start of every sector of a WAL block.
pub(crate) fn restamp(block: &mut [u8], stamp: SectorStamp) {
    let stamp = stamp.encode();
    for sector in block.as_chunks_mut::<SECTOR_BYTES>().0 {
        sector[..STAMP_BYTES].copy_from_slice(&stamp);
    }
}

/// Returns whether every sector of a WAL block starts with `stamp`.
pub(crate) fn is_stamped(block: &[u8], stamp: SectorStamp) -> bool {
    let stamp = stamp.encode();
    block.as_chunks::<SECTOR_BYTES>().0.iter().all(|sector| sector.starts_with(&stamp))
}

/// Iterates over the complete WAL sectors in `bytes` that start with a valid stamp (a segment and block number), and
/// yields each one's byte offset and stamp.
pub(crate) fn stamps(bytes: &[u8]) -> impl Iterator<Item = (usize, SectorStamp)> {
    let sectors = bytes.as_chunks::<SECTOR_BYTES>().0.iter().enumerate();
    sectors.filter_map(|(position, sector)| Some((position * SECTOR_BYTES, SectorStamp::read(sector)?)))
}

/// Returns the on-disk size in bytes of a WAL block with a payload of `payload_bytes` bytes.
pub(crate) fn block_bytes(payload_bytes: usize) -> usize {
    (HEADER_BYTES + payload_bytes).div_ceil(SECTOR_BYTES - STAMP_BYTES) * SECTOR_BYTES
}

/// Parses the header in a block's first sector. Returns `Ok(None)` if its CRC, magic or block type is invalid, and
/// `Err` with the version if that is unsupported.
fn read_header(sector: &[u8], stamp: SectorStamp, level_max: Level) -> Result<Option<Header>, u16> {
    let header = &sector[STAMP_BYTES..PAYLOAD_START];
    let mut hasher = stamp.seed();
    hasher.update(&header[..28]);
    let crc = u32_at(header, 28);
    if hasher.finalize() != crc || header[..4] != MAGIC {
        return Ok(None);
    }

    let version = u16::from_le_bytes([header[4], header[5]]);
    let level = Level(u32::from(version));
    if version < FORMAT_VERSION_FIRST || level > level_max {
        return Err(version);
    }

    let kind = match header[6] {
        1 => BlockKind::Table,
        2 => BlockKind::Batch,
        3 => BlockKind::Close,
        _ => return Ok(None),
    };
    Ok(Some(Header {
        kind,
        level,
        payload_bytes: u32_at(header, 8) as usize,
        oldest: SegmentNumber(u64_at(header, 12)),
        previous: u32_at(header, 20),
        payload_crc: u32_at(header, 24),
        crc,
    }))
}

fn payload_crc(block: &[u8], stamp: SectorStamp) -> u32 {
    let mut hasher = stamp.seed();
    for (position, sector) in block.as_chunks::<SECTOR_BYTES>().0.iter().enumerate() {
        hasher.update(&sector[if position == 0 { PAYLOAD_START } else { STAMP_BYTES }..]);
    }
    hasher.finalize()
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes were sliced"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes were sliced"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const STAMP: SectorStamp = SectorStamp { epoch: SegmentNumber(7), number: 3 };

    fn block(payload: &[u8]) -> Vec<u8> {
        let mut buffer = BlockBuffer::default();
        buffer.clear();
        buffer.put(payload);
        buffer.finish(STAMP, BlockKind::Batch, Level::FIRST, SegmentNumber(5), 99).0.to_vec()
    }

    #[test]
    fn blocks_of_every_length_are_read_as_written() {
        for length in (0..40).chain(450..520).chain(950..1_000).chain([5_000]) {
            let content: Vec<u8> = (0..length).map(|byte| byte as u8).collect();
            let block = block(&content);
            let BlockRead::Good { header, bytes } = read_block(&block, 0, STAMP, Level::NEWEST) else {
                panic!("{length} bytes")
            };
            assert_eq!(bytes, block.len());
            assert_eq!((header.kind, header.oldest, header.previous), (BlockKind::Batch, SegmentNumber(5), 99));
            assert_eq!(payload(&block, &header), content);
        }
    }

    #[test]
    fn a_block_is_valid_only_at_its_own_position() {
        let block = block(b"content");
        for other in [SectorStamp { epoch: SegmentNumber(8), ..STAMP }, SectorStamp { number: 4, ..STAMP }] {
            assert_eq!(read_block(&block, 0, other, Level::NEWEST), BlockRead::Torn);
            let mut moved = block.clone();
            restamp(&mut moved, other);
            assert_matches!(read_block(&moved, 0, other, Level::NEWEST), BlockRead::Corrupt(_));
        }
    }

    #[test]
    fn an_unknown_version_is_distinguished_from_corruption() {
        let mut block = block(b"content");
        block[STAMP_BYTES + 4] = 9;
        assert_matches!(read_block(&block, 0, STAMP, Level::NEWEST), BlockRead::Corrupt(_));
        let mut hasher = STAMP.seed();
        hasher.update(&block[STAMP_BYTES..PAYLOAD_START - 4]);
        block[PAYLOAD_START - 4..PAYLOAD_START].copy_from_slice(&hasher.finalize().to_le_bytes());
        assert_eq!(read_block(&block, 0, STAMP, Level::NEWEST), BlockRead::UnknownVersion(9));
    }

    #[test]
    fn the_bytes_of_a_block_are_pinned() {
        let block = block(b"golden");
        assert_eq!(block.len(), SECTOR_BYTES);
        let expected = concat!(
            "0700000000000000030000000e80f81d",
            "6b766c6701000200060000000500000000000000630000009920af1a88796aa0",
            "676f6c64656e",
        );
        let shown = crate::model::codec::hex(&block[..PAYLOAD_START + 6]);
        assert_eq!(shown, expected);
    }
}
