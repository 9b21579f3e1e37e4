//! The log of a node: one stream of blocks for all its shards, in segments of equal size that are recycled.
//!
//! # Guarantees
//! When [`Log::append`] has returned `Ok`, the whole batch is on the disk, and so is every earlier one. When
//! [`Log::open`] has returned `Ok`, its result has all these batches. A batch whose append did not return `Ok` is
//! either there completely or not at all. A damaged log is not opened, and nothing of it is changed.
//!
//! # Design
//! - Each batch is one block ([`block`]): one write and one sync. The next block is written after the sync has
//!   returned. So only the last block of a log can be torn, and [`recover`] can distinguish a torn end from damage.
//! - A segment begins with a block that has the [`table`] of all shards, and ends with a block that names the next
//!   segment. Segments are prepared before they are needed, by writing and syncing zeros, so that an append never grows
//!   a file.
//! - A segment's number is its epoch, and is never used twice. A recycled segment gets a new number, which makes its
//!   old content invalid.
//! - Only the oldest segment is recycled, once it has no live entry: each shard's last entry in it is at or below a
//!   boundary that is stated in a later segment, at the latest in that segment's table. Every block names the oldest
//!   segment that must exist. A segment is given up only after a synced block has named a later one, so a missing
//!   segment is always noticed.
//!
//! The log's *level* is the level that a build needs to read it. A batch states the level of its records; from the
//! first batch on that needs a level, all blocks have its version. An older build refuses such a log, and changes
//! nothing.
//!
//! After a failed call the log refuses all further ones, because the content of the disk is unknown. The process must
//! stop, and open the log again.
//!
//! # Caveats
//! The log does not enforce the bound on its size, because votes must be written even beyond it. The report after each
//! batch has the size of the log, and the shards that keep it from shrinking. The caller has to write checkpoints, and
//! to refuse new entries.
//!
//! If the log needs a new segment and the disk is full, the append fails, and the process must stop.

mod block;
pub(crate) mod entry_data;
mod entry_sizes;
mod error;
pub mod record;
mod record_codec;
mod recover;
mod table;

use std::collections::VecDeque;

use crate::{
    model::{
        level::Level,
        types::{BatchNumber, META_SHARD, ShardId},
    },
    storage::disk::{LogDisk, SegmentNumber},
};

use self::{
    block::{BlockBuffer, BlockKind, SECTOR_BYTES, SectorStamp},
    record::{BLOCK_BYTES_MAX, LogBatch, LogReport, Recovered},
    recover::{begins_a_segment, close_payload},
    table::ShardTable,
};

pub use self::error::LogError;

/// The layout of a log. All starts of a node must use the same segment size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// Size of a segment in bytes, a multiple of 512. A batch and the table of all shards must fit into one.
    pub segment_bytes: usize,
    /// The size in bytes that all used segments together should not exceed. Past half of it, reports name the shards
    /// that still need the oldest segment.
    pub log_bytes_max: u64,
    /// Most segments that are kept for later use. A checkpoint frees many at a time, and a new segment costs as much as
    /// writing it once more. Any further recycled segment is removed, to free its space.
    pub spares_max: usize,
    /// The newest level whose blocks are read. Only simulations of older builds set another than the default.
    pub level_max: Level,
    /// A log whose segments have more bytes is read twice, so that only its live entries take memory.
    pub single_pass_bytes_max: u64,
    /// A log that is read twice is refused if its live entries would take more memory.
    pub entry_bytes_max: usize,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            segment_bytes: 16 * 1024 * 1024,
            log_bytes_max: 1024 * 1024 * 1024,
            spares_max: 8,
            level_max: Level::NEWEST,
            single_pass_bytes_max: u64::MAX,
            entry_bytes_max: usize::MAX,
        }
    }
}

/// Least number of sectors of a segment: a table, a batch and the end.
const SEGMENT_SECTORS_MIN: usize = 4;
/// Bytes that are reserved in a segment for its last block.
const CLOSE_BYTES: usize = SECTOR_BYTES;
/// Segments in use to which the log shrinks on a full disk. With one, each new segment would force checkpoints.
const FULL_DISK_SEGMENTS: u64 = 2;

/// The meta shard gives up the oldest segment once the log has more segments than this. That shard writes too little to
/// reach its own limits, so it would keep the log at its largest, and then free more segments at once than can be reused.
const META_SEGMENTS_MAX: u64 = 3;

/// An append recycles segments of at most so many bytes, or one. Each takes a sync, for which all writes wait.
const RECYCLED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The log of a node on its disk.
#[derive(Debug)]
pub struct Log<D> {
    disk: D,
    settings: LogSettings,
    table: ShardTable,
    oldest: SegmentNumber,
    tail: Tail,
    /// Segments that are ready for use, with the numbers that follow the current one.
    spares: VecDeque<SegmentNumber>,
    block: BlockBuffer,
    /// A buffer for tables and ends of segments, used while `block` has a batch.
    control_block: BlockBuffer,
    scratch: Vec<u8>,
    failed: bool,
}

/// The end of the log: the position of the next block.
#[derive(Debug)]
struct Tail {
    segment: SegmentNumber,
    offset: usize,
    number: u32,
    /// The CRC of the previous block.
    previous_crc: u32,
    /// The level that a build needs to read the log up to here.
    level: Level,
}

impl<D: LogDisk> Log<D> {
    /// Creates the log of a new directory. Removes the remains of an interrupted creation.
    ///
    /// # Errors
    /// `Exists` if there is a log. `Disk` if it can't be created.
    pub fn create(mut disk: D, settings: LogSettings) -> Result<Self, LogError> {
        check(&settings)?;

        // An interrupted creation leaves only segments without a block. Anything else is a log, and must not be removed
        // even if it is damaged.
        let files = disk.segments()?;
        let mut bytes = Vec::new();
        for (number, size) in &files {
            bytes.resize(usize::try_from(*size).unwrap_or(usize::MAX).min(settings.segment_bytes), 0);
            disk.read(*number, 0, &mut bytes)?;
            if begins_a_segment(&bytes, *number, settings.level_max) {
                return Err(LogError::Exists);
            }
        }

        for (number, _) in files {
            disk.remove(number)?;
        }

        let first = SegmentNumber(1);
        disk.create(first, settings.segment_bytes as u64)?;
        let tail = Tail { segment: first, offset: 0, number: 1, previous_crc: 0, level: Level::FIRST };
        let mut log = Self::new(disk, settings, ShardTable::default(), first, tail, VecDeque::new());
        log.write_table()?;
        log.disk.sync_directory()?;
        Ok(log)
    }

    /// Opens an existing log, and returns its content.
    ///
    /// # Errors
    /// `Corrupt`, `Format` or `TooLarge`: nothing was changed, and the node must not start. `Disk`: the process must stop.
    pub fn open(mut disk: D, settings: LogSettings) -> Result<(Self, Recovered), LogError> {
        check(&settings)?;
        let read = recover::read(&mut disk, &settings);
        point!(CorruptLogRefused if matches!(read, Err(LogError::Corrupt { .. })));
        let (recovery, recovered) = read?;
        recover::repair(&mut disk, &recovery, settings.segment_bytes)?;

        let tail = Tail {
            segment: recovery.current,
            offset: recovery.offset,
            number: recovery.number,
            previous_crc: recovery.previous_crc,
            level: recovery.level,
        };
        let mut log = Self::new(disk, settings, recovery.table, recovery.oldest, tail, recovery.spares);

        // The process stopped after it had closed a segment, and before the next one got its table.
        if log.tail.offset == 0 {
            point!(SegmentOpenedAtStart);
            log.encode_table();
            log.write_table()?;
        }
        Ok((log, recovered))
    }

    /// Reads the content of an existing log without changing anything.
    ///
    /// # Errors
    /// `Corrupt` or `Format`: it can't be used. `Disk`: it can't be read.
    pub fn read(disk: &mut D, settings: &LogSettings) -> Result<Recovered, LogError> {
        check(settings)?;
        recover::read(disk, settings).map(|(_, recovered)| recovered)
    }

    /// Writes a batch as one block and syncs it. A batch without records is written too.
    ///
    /// # Errors
    /// After any error the process must stop: the content of the disk is unknown, and all further calls fail.
    pub fn append(&mut self, batch: &LogBatch) -> Result<LogReport, LogError> {
        if self.failed {
            return Err(LogError::Refused("the log failed earlier and accepts no more writes".to_owned()));
        }

        // The flag is cleared only at the end, so any error below leaves the log refusing further batches.
        self.failed = true;
        self.encode(batch)?;

        // A block never spans two segments, and each segment keeps room for the block that closes it.
        let begins_segment = self.tail.offset + self.block.block_bytes() + CLOSE_BYTES > self.settings.segment_bytes;
        if begins_segment {
            self.rotate()?;
        }

        // Usually one of the first shards still holds the oldest segment, which saves a walk over all shards for each
        // block.
        let oldest = if self.table.shards_with_entries_in(self.oldest).next().is_some() {
            self.oldest
        } else if batch.is_disk_full {
            self.oldest_needed()
        } else {
            self.oldest_kept()
        };
        let applied = self.table.apply(&batch.records, self.tail.segment);
        applied.map_err(|what| LogError::Refused(what.to_owned()))?;
        assert!(oldest >= self.oldest, "no entry is needed from a segment that was recycled");

        self.tail.level = self.tail.level.max(batch.level);
        self.tail.write(&mut self.disk, &mut self.block, BlockKind::Batch, oldest)?;

        // Older segments may go only now that a synced block names this one as the oldest. Otherwise recovery would
        // report them as missing.
        self.recycle(oldest)?;
        if batch.is_disk_full {
            self.remove_spares()?;
        }

        assert!(
            self.tail.offset + CLOSE_BYTES <= self.settings.segment_bytes,
            "a segment keeps room for the block that closes it"
        );
        self.failed = false;
        Ok(self.report(batch, begins_segment))
    }

    /// Prepares the next segment if none is ready, so that no append has to do it. To be called in idle moments.
    /// Returns `true` if one is ready; until then it must be called again after each append.
    ///
    /// # Errors
    /// `Disk`. If the disk is full, the log can still be used until its current segment is full.
    pub fn prepare_next(&mut self) -> Result<bool, LogError> {
        let is_ready = !self.spares.is_empty() || self.disk.prepare(self.settings.segment_bytes as u64)?;
        if is_ready {
            self.make_next()?;
        }
        Ok(is_ready)
    }

    /// Works towards a log without the segments up to `last`, whose content was destroyed while the node ran. Returns the
    /// shards that still have entries there. The caller has them make checkpoints, and calls again. Once none is left,
    /// the segments are recycled, and the log can be opened again.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub fn vacate(&mut self, last: SegmentNumber) -> Result<Vec<ShardId>, LogError> {
        // A new segment begins with the table, which restores all votes and boundaries from memory.
        if self.tail.segment <= last && !self.spares.is_empty() && !self.failed {
            self.failed = true;
            self.block.clear();
            self.rotate()?;
            self.failed = false;
        }

        // Only an append recycles, and an idle node has none.
        let empty = LogBatch { number: BatchNumber(0), records: Vec::new(), level: Level::FIRST, is_disk_full: false };
        while self.oldest <= last && self.oldest < self.oldest_needed() {
            self.append(&empty)?;
        }

        // Until the disk has room for the next segment, checkpoints would free nothing.
        Ok(self.table.shards_with_entries_in(last).filter(|_| self.tail.segment > last).collect())
    }

    /// The disk, for upkeep that changes no content.
    pub fn disk_mut(&mut self) -> &mut D {
        &mut self.disk
    }

    /// Makes the next segment if none is ready, however long it takes.
    fn make_next(&mut self) -> Result<(), LogError> {
        if self.spares.is_empty() {
            let next = SegmentNumber(self.tail.segment.0 + 1);
            self.disk.create(next, self.settings.segment_bytes as u64)?;
            self.spares.push_back(next);
        }
        Ok(())
    }

    fn new(
        disk: D,
        settings: LogSettings,
        table: ShardTable,
        oldest: SegmentNumber,
        tail: Tail,
        spares: VecDeque<SegmentNumber>,
    ) -> Self {
        let block = BlockBuffer::default();
        let control_block = BlockBuffer::default();
        let scratch = Vec::new();
        let mut log =
            Self { disk, settings, table, oldest, tail, spares, block, control_block, scratch, failed: false };
        log.encode_table();
        log
    }

    fn encode(&mut self, batch: &LogBatch) -> Result<(), LogError> {
        self.block.clear();
        for record in &batch.records {
            record_codec::put_record(record, &mut self.block, &mut self.scratch);
            if self.block.payload_bytes() > BLOCK_BYTES_MAX {
                return Err(LogError::Refused(format!("a batch of more than {BLOCK_BYTES_MAX} bytes")));
            }
        }
        Ok(())
    }

    /// Closes the segment and begins the next one, so that the waiting block fits.
    fn rotate(&mut self) -> Result<(), LogError> {
        // A batch that would not fit into a fresh segment either is refused before anything is written.
        self.encode_table();
        let needed = self.control_block.block_bytes() + self.block.block_bytes() + CLOSE_BYTES;
        if needed > self.settings.segment_bytes {
            let segment_bytes = self.settings.segment_bytes;
            return Err(LogError::Refused(format!("table and batch take {needed} bytes of {segment_bytes}")));
        }

        // The next segment must exist before the closing block names it, or recovery would report it as missing.
        self.make_next()?;
        self.control_block.clear();
        self.control_block.put(&close_payload(self.tail.segment));
        let oldest = self.oldest_kept();
        self.tail.write(&mut self.disk, &mut self.control_block, BlockKind::Close, oldest)?;

        // The closing block has overwritten the table in their shared buffer, so the table is encoded again.
        let next = self.spares.pop_front().expect("a segment was prepared above");
        assert_eq!(next.0, self.tail.segment.0 + 1, "the closing block has named this segment");
        self.tail = Tail { segment: next, offset: 0, number: 1, ..self.tail };
        self.encode_table();
        self.write_table()
    }

    fn encode_table(&mut self) {
        self.scratch.clear();
        self.table.encode(&mut self.scratch);
        self.control_block.clear();
        self.control_block.put(&self.scratch);
    }

    /// Begins the segment with the table that has been encoded.
    fn write_table(&mut self) -> Result<(), LogError> {
        let oldest = self.oldest_kept();
        self.tail.write(&mut self.disk, &mut self.control_block, BlockKind::Table, oldest)
    }

    /// The oldest segment with a live entry, according to the synced blocks; at most the current one.
    fn oldest_needed(&self) -> SegmentNumber {
        self.table.oldest_live_segment().map_or(self.tail.segment, |held| held.min(self.tail.segment))
    }

    /// The oldest segment that the next append leaves. Later appends recycle the other free ones.
    fn oldest_kept(&self) -> SegmentNumber {
        let recycled_max = (RECYCLED_BYTES_MAX / self.settings.segment_bytes).max(1);
        self.oldest_needed().min(SegmentNumber(self.oldest.0 + recycled_max as u64))
    }

    /// Recycles all segments below this one. A synced block must have named it as the oldest.
    fn recycle(&mut self, oldest: SegmentNumber) -> Result<(), LogError> {
        assert!(oldest <= self.tail.segment, "the current segment is never recycled");
        while self.oldest < oldest {
            let last = self.spares.back().map_or(self.tail.segment, |spare| *spare);
            if self.spares.len() < self.settings.spares_max {
                // The new number invalidates all stamps in the segment, so it need not be zeroed.
                let next = SegmentNumber(last.0 + 1);
                self.disk.rename(self.oldest, next)?;
                self.spares.push_back(next);
            } else {
                point!(SegmentRemoved);
                self.disk.remove(self.oldest)?;
            }
            self.oldest.0 += 1;
        }
        Ok(())
    }

    /// Removes all spares but the next, without which the log could not go on. The last goes first, so that the
    /// numbers of those that a crash leaves have no gap.
    fn remove_spares(&mut self) -> Result<(), LogError> {
        while self.spares.len() > 1
            && let Some(spare) = self.spares.pop_back()
        {
            point!(SpareSegmentRemoved);
            self.disk.remove(spare)?;
        }
        Ok(())
    }

    fn report(&self, batch: &LogBatch, begins_segment: bool) -> LogReport {
        let segments = self.tail.segment.0 - self.oldest.0 + 1;
        let bytes = segments * self.settings.segment_bytes as u64;
        let is_too_large =
            bytes > self.settings.log_bytes_max / 2 || (batch.is_disk_full && segments > FULL_DISK_SEGMENTS);

        // Checkpoints can't free the current segment, so no shard is asked for one if that is all there is.
        let pinned = is_too_large && self.oldest < self.tail.segment;
        let pinned_by = if pinned { self.table.shards_with_entries_in(self.oldest).collect() } else { Vec::new() };
        let wants_meta_checkpoint = begins_segment
            && segments > META_SEGMENTS_MAX
            && self.table.shards_with_entries_in(self.oldest).any(|shard| shard == META_SHARD);

        // Shards that were told to let go will write a record when they have. Empty blocks until then would only use
        // up the last segment.
        let waits_for_shards = batch.is_disk_full && !pinned_by.is_empty();
        let can_shrink = self.spares.len() > 1 || (segments > FULL_DISK_SEGMENTS && !waits_for_shards);

        LogReport {
            number: batch.number,
            block_bytes: self.block.block_bytes() as u64,
            bytes,
            spare_bytes: (self.spares.len() * self.settings.segment_bytes) as u64,
            usual_bytes: ((1 + self.settings.spares_max) * self.settings.segment_bytes) as u64,
            can_shrink,
            pinned_by,
            wants_meta_checkpoint,
            sync_micros: 0,
        }
    }
}

impl Tail {
    /// Writes a block at this position, syncs it, and moves on.
    fn write<D: LogDisk>(
        &mut self,
        disk: &mut D,
        block: &mut BlockBuffer,
        kind: BlockKind,
        oldest: SegmentNumber,
    ) -> Result<(), LogError> {
        assert_eq!(kind == BlockKind::Table, self.number == 1, "a segment begins with the table, and has no other");
        assert!(self.offset.is_multiple_of(SECTOR_BYTES), "a write never touches a sector of a synced block");
        let stamp = SectorStamp { epoch: self.segment, number: self.number };
        let (bytes, crc) = block.finish(stamp, kind, self.level, oldest, self.previous_crc);
        disk.write(self.segment, self.offset as u64, bytes)?;
        // Recovery relies on this sync: only the last block of a log can be torn.
        disk.sync(self.segment)?;
        self.offset += bytes.len();
        self.number += 1;
        self.previous_crc = crc;
        Ok(())
    }
}

fn check(settings: &LogSettings) -> Result<(), LogError> {
    let bytes = settings.segment_bytes;
    if !bytes.is_multiple_of(SECTOR_BYTES) || bytes < SEGMENT_SECTORS_MIN * SECTOR_BYTES {
        return Err(LogError::Refused(format!("segments of {bytes} bytes; they must be multiples of {SECTOR_BYTES}")));
    }
    Ok(())
}
