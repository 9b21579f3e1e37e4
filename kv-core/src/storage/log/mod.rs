//! A node's write-ahead log (WAL): a single stream of blocks shared by all of the node's shards, stored in fixed-size
//! segments that are recycled.
//!
//! # Guarantees
//! Once [`Log::append`] returns `Ok`, the whole batch and all earlier batches are durable. A successful [`Log::open`]
//! recovers all such batches. A batch whose append did not return `Ok` is recovered either completely or not at all. A
//! corrupt WAL fails to open, and is left unmodified.
//!
//! # Design
//! - Each batch is one block ([`block`]), which takes one write and one fsync. The next block is only written after the
//!   fsync returns. Only the last block of the WAL can therefore be torn, which lets [`recover`] distinguish a torn
//!   tail from corruption.
//! - A segment starts with a block that holds the [`table`] of all shards, and ends with a block that names the next
//!   segment. Segments are preallocated by writing and syncing zeros, so that an append never extends a file.
//! - A segment's number is its epoch, and is never reused. A recycled segment gets a new number, which invalidates its
//!   old contents.
//! - Only the oldest segment is recycled, once it has no live entries. That is the case when each shard's last entry in
//!   it is at or below a truncation point (boundary) that is recorded in a later segment, at the latest in that
//!   segment's table. Every block names the oldest segment that must exist. A segment is only recycled after a synced
//!   block has named a later one, so a missing segment is always detected.
//! - Entries that their shard can't release are [copied](copy_forward) into the newest segment.
//!
//! The WAL's *level* is the feature level that a build needs in order to read it. Each batch declares the level of its
//! records. Starting with the first batch that needs a level, all blocks carry that level as their format version. An
//! older build refuses to open such a WAL, and leaves it unmodified.
//!
//! After a failed call, the WAL rejects all further calls, because the disk's contents are unknown. The process must
//! exit and reopen the WAL.
//!
//! # Caveats
//! The WAL does not enforce its size limit, because votes must be written even when it is exceeded. Instead, the report
//! for each batch includes the WAL's size and the shards that prevent it from shrinking. The caller is responsible for
//! writing checkpoints and rejecting new entries.
//!
//! If the WAL needs a new segment and the disk is full, the append fails and the process must exit.
//!
//! The WAL and replicated entries are not compressed. Only large batches would shrink significantly, but every commit
//! would have to wait for the compression.

mod block;
mod copy_forward;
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

/// Configuration of a node's WAL. The segment size must stay the same across restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// Size of a WAL segment in bytes. It must be a multiple of 512, and large enough to hold one batch and the table
    /// of all shards.
    pub segment_bytes: usize,
    /// Soft limit on the total size of the WAL segments in use, in bytes. Above half of this limit, each `LogReport`
    /// lists the shards that still need the old segments. Above three quarters, the WAL copies their entries.
    pub log_bytes_max: u64,
    /// Maximum number of spare WAL segments kept for reuse. Spares are useful because a checkpoint frees many segments
    /// at a time, and creating a segment costs as much as an extra write of its full size. Additional freed segments
    /// are deleted to release their space.
    pub spares_max: usize,
    /// The highest feature level whose WAL blocks can be read. Only simulations of older builds change the default.
    pub level_max: Level,
    /// Maximum WAL size in bytes that is recovered in a single pass. A larger WAL is read twice, so that only its live
    /// entries are loaded into memory.
    pub single_pass_bytes_max: u64,
    /// Maximum memory in bytes for the live entries of a WAL that is recovered in two passes. If they would need more,
    /// opening the WAL fails.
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

/// Minimum size of a WAL segment in sectors: enough for a shard table, a batch and the closing block.
const SEGMENT_SECTORS_MIN: usize = 4;
/// Space reserved at the end of each WAL segment for its closing block, in bytes.
const CLOSE_BYTES: usize = SECTOR_BYTES;
/// Number of in-use segments to which the WAL shrinks when the disk is full. If this were 1, shards would have to
/// checkpoint every time a new segment is started.
const FULL_DISK_SEGMENTS: u64 = 2;

/// Number of WAL segments above which the meta shard is asked to checkpoint, so that the oldest segment can be
/// released. The meta shard writes too little to reach its own checkpoint thresholds. Without this limit, it would keep
/// the WAL at its maximum size, and then free more segments in one go than can be reused.
const META_SEGMENTS_MAX: u64 = 3;

/// Maximum total size in bytes of the segments that one append recycles, although one segment is always allowed.
/// Recycling a segment takes an fsync, which blocks all writes.
const RECYCLED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A node's write-ahead log, which stores the Raft logs and hard states of all its shards.
#[derive(Debug)]
pub struct Log<D> {
    disk: D,
    settings: LogSettings,
    table: ShardTable,
    oldest: SegmentNumber,
    tail: Tail,
    /// Preallocated segments that are ready for use, numbered consecutively after the current segment.
    spares: VecDeque<SegmentNumber>,
    block: BlockBuffer,
    /// A separate buffer for the first and last block of each segment (the shard table and the closing block). They are
    /// written while the main buffer, `block`, holds a pending batch.
    control_block: BlockBuffer,
    scratch: Vec<u8>,
    /// After a failure to read the oldest segment, no entries are copied until the WAL has reached this segment.
    copying_resumes_at: SegmentNumber,
    failed: bool,
}

/// The end of the WAL, where the next block will be written.
#[derive(Debug)]
struct Tail {
    segment: SegmentNumber,
    offset: usize,
    number: u32,
    /// The header CRC of the last block written, which the next block's header repeats.
    previous_crc: u32,
    /// The feature level that a build needs in order to read the WAL up to this point.
    level: Level,
}

impl<D: LogDisk> Log<D> {
    /// Creates an empty WAL in a new data directory. Any files left by an interrupted earlier attempt are removed.
    ///
    /// # Errors
    /// Returns `Exists` if there already is a WAL, or `Disk` if a disk operation fails.
    pub fn create(mut disk: D, settings: LogSettings) -> Result<Self, LogError> {
        check(&settings)?;

        // An interrupted creation only leaves segments that contain no block. Anything else is a real WAL, and must not
        // be removed even if it is corrupt.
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

    /// Opens an existing WAL, repairing a torn tail, and returns it with its recovered contents.
    ///
    /// # Errors
    /// After `Corrupt`, `Format` or `TooLarge`, nothing was modified and the node must not start. After `Disk`, the
    /// process must exit.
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

        // The process stopped after closing a segment, but before writing the next segment's table.
        if log.tail.offset == 0 {
            point!(SegmentOpenedAtStart);
            log.encode_table();
            log.write_table()?;
        }
        Ok((log, recovered))
    }

    /// Recovers the contents of an existing WAL without modifying it.
    ///
    /// # Errors
    /// Returns `Corrupt`, `Format` or `TooLarge` if the WAL is unusable, or `Disk` if it can't be read.
    pub fn read(disk: &mut D, settings: &LogSettings) -> Result<Recovered, LogError> {
        check(settings)?;
        recover::read(disk, settings).map(|(_, recovered)| recovered)
    }

    /// Appends a batch to the WAL as one block and fsyncs it. An empty batch is also written.
    ///
    /// # Errors
    /// After any error, the process must exit: the disk's contents are unknown, and all further calls fail.
    pub fn append(&mut self, batch: &LogBatch) -> Result<LogReport, LogError> {
        if self.failed {
            return Err(LogError::Refused("the log failed earlier and accepts no more writes".to_owned()));
        }

        // The flag is only cleared at the end, so any error below makes the WAL reject further batches.
        self.failed = true;
        self.copy_forward()?;
        let begins_segment = self.write_batch(batch)?;
        self.failed = false;
        Ok(self.report(batch, begins_segment))
    }

    /// Writes and fsyncs one block, and recycles segments that are no longer needed. Returns whether the block starts a
    /// new segment.
    fn write_batch(&mut self, batch: &LogBatch) -> Result<bool, LogError> {
        self.encode(batch)?;

        // A block never spans two segments, and each segment reserves space for its closing block.
        let begins_segment = self.tail.offset + self.block.block_bytes() + CLOSE_BYTES > self.settings.segment_bytes;
        if begins_segment {
            self.rotate()?;
        }

        // Fast path: usually one of the first shards still needs the oldest segment, which avoids iterating over all
        // shards for each block.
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

        // Older segments can only be recycled now that a synced block names `oldest` as the oldest segment. Otherwise
        // recovery would report them as missing.
        self.recycle(oldest)?;
        if batch.is_disk_full {
            self.remove_spares()?;
        }

        assert!(
            self.tail.offset + CLOSE_BYTES <= self.settings.segment_bytes,
            "a segment keeps room for the block that closes it"
        );
        Ok(begins_segment)
    }

    /// Preallocates the next WAL segment if there is no spare, so that an append doesn't have to. Call this when idle.
    /// Returns `true` once a segment is ready. Until then, call it again after each append.
    ///
    /// # Errors
    /// Returns `Disk` if a disk operation fails. If the disk is full, the WAL remains usable until its current segment
    /// fills up.
    pub fn prepare_next(&mut self) -> Result<bool, LogError> {
        let is_ready = !self.spares.is_empty() || self.disk.prepare(self.settings.segment_bytes as u64)?;
        if is_ready {
            self.make_next()?;
        }
        Ok(is_ready)
    }

    /// Works towards removing all segments up to `last` from the WAL. This is used when their contents were destroyed
    /// while the node was running.
    ///
    /// Returns the shards that still have live entries in those segments. The caller should checkpoint these shards and
    /// call this again. Once no shard is left, the segments are recycled and the WAL can be reopened.
    ///
    /// # Errors
    /// Fails like [`Self::append`].
    pub fn vacate(&mut self, last: SegmentNumber) -> Result<Vec<ShardId>, LogError> {
        // Start a new segment. It begins with the shard table, which rewrites all votes and truncation points from
        // memory.
        if self.tail.segment <= last && !self.spares.is_empty() && !self.failed {
            self.failed = true;
            self.block.clear();
            self.rotate()?;
            self.failed = false;
        }

        // Only appends recycle segments, and an idle node makes no appends, so append empty batches.
        let empty = LogBatch { number: BatchNumber(0), records: Vec::new(), level: Level::FIRST, is_disk_full: false };
        while self.oldest <= last && self.oldest < self.oldest_needed() {
            self.append(&empty)?;
        }

        // Checkpoints would free nothing until there is disk space for the next segment.
        Ok(self.table.shards_with_entries_in(last).filter(|_| self.tail.segment > last).collect())
    }

    /// Returns the underlying disk, for maintenance that does not change the WAL's contents.
    pub fn disk_mut(&mut self) -> &mut D {
        &mut self.disk
    }

    /// Creates the next segment if there is no spare, blocking until it is ready.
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
        let mut log = Self {
            disk,
            settings,
            table,
            oldest,
            tail,
            spares,
            block: BlockBuffer::default(),
            control_block: BlockBuffer::default(),
            scratch: Vec::new(),
            copying_resumes_at: oldest,
            failed: false,
        };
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

    /// Closes the current segment and starts the next one, to make space for the pending block.
    fn rotate(&mut self) -> Result<(), LogError> {
        // Before writing anything, reject a batch that would not fit into a fresh segment either.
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

        // The closing block overwrote the table in their shared buffer, so encode the table again.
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

    /// Writes the shard table, already encoded in `control_block`, as the first block of the current segment.
    fn write_table(&mut self) -> Result<(), LogError> {
        let oldest = self.oldest_kept();
        self.tail.write(&mut self.disk, &mut self.control_block, BlockKind::Table, oldest)
    }

    /// Returns the oldest WAL segment that holds a live Raft log entry, or the current segment if no older one does.
    /// Only records that are already synced are considered.
    fn oldest_needed(&self) -> SegmentNumber {
        self.table.oldest_live_segment().map_or(self.tail.segment, |held| held.min(self.tail.segment))
    }

    /// Returns the oldest WAL segment that will remain after the next append. Each append recycles only a limited
    /// number of unneeded segments, and leaves the rest to later appends.
    fn oldest_kept(&self) -> SegmentNumber {
        let recycled_max = (RECYCLED_BYTES_MAX / self.settings.segment_bytes).max(1);
        self.oldest_needed().min(SegmentNumber(self.oldest.0 + recycled_max as u64))
    }

    /// Recycles or deletes all segments before `oldest`. A synced block must already have named `oldest` as the oldest
    /// segment.
    fn recycle(&mut self, oldest: SegmentNumber) -> Result<(), LogError> {
        assert!(oldest <= self.tail.segment, "the current segment is never recycled");
        while self.oldest < oldest {
            let last = self.spares.back().map_or(self.tail.segment, |spare| *spare);
            if self.spares.len() < self.settings.spares_max {
                // The new number invalidates all stamps in the segment, so it doesn't need to be zeroed.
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

    /// Deletes all spare segments except the next one, which the WAL needs in order to continue. They are deleted from
    /// last to first, so that a crash leaves no gap in the segment numbers.
    fn remove_spares(&mut self) -> Result<(), LogError> {
        while self.spares.len() > 1
            && let Some(spare) = self.spares.pop_back()
        {
            point!(SpareSegmentRemoved);
            self.disk.remove(spare)?;
        }
        Ok(())
    }

    /// Returns the total size in bytes of the segments from `first` to the current one.
    fn bytes_from(&self, first: SegmentNumber) -> u64 {
        (self.tail.segment.0 - first.0 + 1) * self.settings.segment_bytes as u64
    }

    /// Returns the shards that need the oldest segment, followed by all others that keep the WAL above half of its
    /// limit. Asking only the former to release their entries would never reach the others if one of them is stuck.
    fn shards_with_old_entries(&self) -> Vec<ShardId> {
        let young_segments = (self.settings.log_bytes_max / 2 / self.settings.segment_bytes as u64).max(1);
        let last_old = SegmentNumber(self.tail.segment.0.saturating_sub(young_segments)).max(self.oldest);
        let mut shards: Vec<_> = self.table.shards_with_entries_in(last_old).collect();
        shards.sort_by_key(|shard| self.table.rows[shard].oldest_segment());
        shards
    }

    fn report(&self, batch: &LogBatch, begins_segment: bool) -> LogReport {
        let segments = self.tail.segment.0 - self.oldest.0 + 1;
        let bytes = self.bytes_from(self.oldest);
        let is_too_large =
            bytes > self.settings.log_bytes_max / 2 || (batch.is_disk_full && segments > FULL_DISK_SEGMENTS);

        // Checkpoints can't free the current segment, so don't request any if it is the only one.
        let pinned = is_too_large && self.oldest < self.tail.segment;
        let pinned_by = if pinned { self.shards_with_old_entries() } else { Vec::new() };
        let wants_meta_checkpoint = begins_segment
            && segments > META_SEGMENTS_MAX
            && self.table.shards_with_entries_in(self.oldest).any(|shard| shard == META_SHARD);

        // Shards that were asked to release the oldest segment will write a record once they have. Writing empty blocks
        // until then would only use up the last segment.
        let waits_for_shards =
            batch.is_disk_full && pinned && self.table.shards_with_entries_in(self.oldest).next().is_some();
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
    /// Writes a block at the end of the WAL, fsyncs it, and advances the write position.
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
        // Recovery relies on this fsync, which ensures that only the last block of the WAL can be torn.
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
