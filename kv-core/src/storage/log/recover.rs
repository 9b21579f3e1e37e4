//! Recovery: reads a log to its end, distinguishes a torn end from damage, and combines the records.
//!
//! Only the last block of a log can be unsynced, because the next one is written after the sync has returned. A block
//! is the last one if and only if no later sector of its segment has a higher block number of this epoch, and no later
//! segment has a higher epoch.
//!
//! | content of the block | it is the last block | other blocks follow |
//! |---|---|---|
//! | CRCs correct (stamps may be damaged) | valid | valid |
//! | a CRC wrong, and a sector without its stamp | torn, never acknowledged: removed | corruption |
//! | a CRC wrong, and all stamps correct | corruption | corruption |
//!
//! A segment that is missing or has a wrong length is corruption. So is a record that contradicts earlier ones. One
//! case can't be detected from the log alone: if the disk loses whole sectors of the very last block after it was
//! synced, that block looks torn.
//!
//! There are two steps. [`read`] changes nothing and may fail. [`repair`] prepares the log for further writes. It
//! writes the last block again in place and syncs everything that was read, because after a failed sync or a kill the
//! page cache may have data that is not on the disk. It also writes zeros over everything behind the last block,
//! whatever the cache shows there: a torn block must be gone before its position and its block number are used again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::{
    model::{
        level::Level,
        types::{LogIndex, ShardId},
    },
    storage::disk::{LogDisk, SegmentNumber},
};

use super::{
    LogSettings,
    block::{self, BlockKind, BlockRead, Header, SECTOR_BYTES, SectorStamp},
    entry_data::EntryData,
    entry_sizes::EntrySizes,
    error::LogError,
    record::{LogEntry, Record, Recovered, RecoveredShard},
    record_codec::read_records,
    table::ShardTable,
};

/// A log that has been read and is intact.
pub(crate) struct Recovery {
    /// The state of the log for all shards.
    pub(crate) table: ShardTable,
    /// The lowest segment.
    pub(crate) oldest: SegmentNumber,
    /// The segment for the next write.
    pub(crate) current: SegmentNumber,
    /// The offset of the next write in it; 0 if it has no table yet.
    pub(crate) offset: usize,
    /// The number of the next block there.
    pub(crate) number: u32,
    /// The CRC of the last block.
    pub(crate) previous_crc: u32,
    /// The level that a build needs to read the log.
    pub(crate) level: Level,
    /// The newest level that this build reads.
    level_max: Level,
    /// The position of the last block.
    last_block: (SegmentNumber, usize),
    /// Its bytes, with correct stamps.
    last_block_bytes: Vec<u8>,
    /// Segments that are ready for use.
    pub(crate) spares: VecDeque<SegmentNumber>,
    /// Files to remove: segments whose creation was interrupted.
    unfinished: Vec<SegmentNumber>,
    entries: BTreeMap<ShardId, Entries>,
    /// The oldest segment that must exist, according to the last block.
    oldest_required: SegmentNumber,
    pass: Pass,
}

/// What a pass over the log does with the entries.
enum Pass {
    /// It only counts their sizes.
    Measure(EntrySizes),
    /// It loads them. If an earlier pass has found the table at the log's end, it skips those that are not live there.
    Load(Option<ShardTable>),
}

/// The entries of a shard that have been read.
struct Entries {
    /// The index of the first entry; if there is none, one above the shard's last index.
    first: u64,
    entries: VecDeque<LogEntry>,
    data: EntryData,
    /// Bytes of data that were read since entries were last given up.
    data_bytes: usize,
}

/// Reads the whole log without changing anything.
///
/// # Errors
/// If it can't be read, is damaged, or needs too much memory.
pub(crate) fn read<D: LogDisk>(disk: &mut D, settings: &LogSettings) -> Result<(Recovery, Recovered), LogError> {
    let files = disk.segments()?;
    let Some((oldest, _)) = files.first().copied() else {
        return Err(LogError::corrupt(SegmentNumber(0), 0, "there is no segment at all, though there must be a log"));
    };
    if let Some((number, _)) = files.iter().find(|(number, _)| number.0 > SEGMENT_NUMBER_MAX) {
        return Err(LogError::corrupt(*number, 0, "the log has an impossible number of segments"));
    }

    // A single pass holds each entry until it meets the boundary that gives it up. That takes as much memory as the
    // writer of the log had, which may be far more than there is now.
    let mut segment = vec![0; settings.segment_bytes];
    let mut last_table = None;
    if files.len() as u64 * settings.segment_bytes as u64 > settings.single_pass_bytes_max {
        let mut measured = Recovery::new(oldest, settings.level_max, Pass::Measure(EntrySizes::default()));
        measured.read_segments(disk, &files, &mut segment)?;
        if let Pass::Measure(sizes) = &measured.pass
            && sizes.bytes() > settings.entry_bytes_max
        {
            return Err(LogError::TooLarge { bytes: sizes.bytes() });
        }
        last_table = Some(measured.table);
    }

    let mut recovery = Recovery::new(oldest, settings.level_max, Pass::Load(last_table));
    recovery.read_segments(disk, &files, &mut segment)?;

    // A crash tears only the last block. If a later segment has been written, the end that was found is damage.
    let end = recovery.current;
    for (number, bytes) in files.into_iter().filter(|(number, _)| *number > end) {
        recovery.read_spare(disk, number, bytes, &mut segment)?;
    }

    let recovered = recovery.finish()?;
    Ok((recovery, recovered))
}

/// Prepares a log that was read for further writes.
///
/// # Errors
/// If the disk fails; then the process must stop.
pub(crate) fn repair<D: LogDisk>(disk: &mut D, recovery: &Recovery, segment_bytes: usize) -> Result<(), LogError> {
    // A torn block must be gone before its position and its block number are used again.
    let zeros = vec![0; (segment_bytes - recovery.offset).min(ZEROS_BYTES)];
    let mut offset = recovery.offset;
    while offset < segment_bytes {
        let bytes = zeros.len().min(segment_bytes - offset);
        disk.write(recovery.current, offset as u64, &zeros[..bytes])?;
        offset += bytes;
    }

    // After a failed sync or a kill, the page cache may hold data that was read but is not on the disk.
    let (segment, offset) = recovery.last_block;
    disk.write(segment, offset as u64, &recovery.last_block_bytes)?;
    for number in recovery.oldest.0..=recovery.current.0 {
        disk.sync(SegmentNumber(number))?;
    }
    for spare in &recovery.spares {
        disk.sync(*spare)?;
    }
    disk.sync_directory()?;

    for unfinished in &recovery.unfinished {
        disk.remove(*unfinished)?;
    }
    Ok(())
}

/// Far more segments than any log reaches, and far below the greatest u64, so that there is always a next number.
const SEGMENT_NUMBER_MAX: u64 = u64::MAX / 2;
/// Number of zeros in one write.
const ZEROS_BYTES: usize = 1024 * 1024;

impl Recovery {
    fn new(oldest: SegmentNumber, level_max: Level, pass: Pass) -> Self {
        Self {
            table: ShardTable::default(),
            oldest,
            current: oldest,
            offset: 0,
            number: 1,
            previous_crc: 0,
            level: Level::FIRST,
            level_max,
            last_block: (oldest, 0),
            last_block_bytes: Vec::new(),
            spares: VecDeque::new(),
            unfinished: Vec::new(),
            entries: BTreeMap::new(),
            oldest_required: oldest,
            pass,
        }
    }

    /// Reads the segments up to the log's end, each into the buffer `segment`.
    fn read_segments<D: LogDisk>(
        &mut self,
        disk: &mut D,
        files: &[(SegmentNumber, u64)],
        segment: &mut [u8],
    ) -> Result<(), LogError> {
        let segment_bytes = segment.len();
        loop {
            let current = self.current;
            match files.iter().find(|(number, _)| *number == current) {
                None => return Err(LogError::corrupt(current, 0, "the segment is missing")),
                Some((_, bytes)) if *bytes != segment_bytes as u64 => {
                    let what = format!("the segment has {bytes} bytes instead of {segment_bytes}");
                    return Err(LogError::corrupt(current, 0, what));
                }
                Some(_) => disk.read(current, 0, segment)?,
            }
            if !self.read_segment(segment)? {
                return Ok(());
            }
        }
    }

    /// Reads the current segment from its start. Returns `true` if it is closed, and the next segment is now the
    /// current one.
    fn read_segment(&mut self, segment: &[u8]) -> Result<bool, LogError> {
        let mut last = None;
        loop {
            let stamp = SectorStamp { epoch: self.current, number: self.number };
            match block::read_block(segment, self.offset, stamp, self.level_max) {
                BlockRead::Good { header, bytes } => {
                    let block = &segment[self.offset..self.offset + bytes];
                    point!(CorruptStampTolerated if !block::is_stamped(block, stamp));
                    let closed = self.read_good_block(block, &header)?;

                    if closed {
                        self.keep_last_block(self.offset, block, stamp);
                        self.current.0 += 1;
                        self.offset = 0;
                        self.number = 1;
                        return Ok(true);
                    }

                    last = Some((self.offset, block, stamp));
                    self.offset += bytes;
                    self.number += 1;
                }
                BlockRead::Torn => {
                    // An intact log ends in this way too, since the free space behind it lacks the expected stamp.
                    self.check_that_none_follows(segment)?;
                    if let Some((offset, block, stamp)) = last {
                        self.keep_last_block(offset, block, stamp);
                    }
                    return Ok(false);
                }
                BlockRead::Corrupt(what) => return Err(self.corrupt(what)),
                BlockRead::UnknownVersion(version) => return Err(LogError::Format { segment: self.current, version }),
            }
        }
    }

    fn keep_last_block(&mut self, offset: usize, block: &[u8], stamp: SectorStamp) {
        self.last_block = (self.current, offset);
        self.last_block_bytes = block.to_vec();
        block::restamp(&mut self.last_block_bytes, stamp);
    }

    /// Takes in a valid block. Returns whether it closes the segment.
    fn read_good_block(&mut self, block: &[u8], header: &Header) -> Result<bool, LogError> {
        // The log's first block has no predecessor on the disk, so the check of the chain begins with the second.
        let first_of_log = self.current == self.oldest && self.number == 1;
        if !first_of_log && header.previous != self.previous_crc {
            return Err(self.corrupt("a block does not follow the one before it"));
        }
        if header.oldest > self.current {
            return Err(self.corrupt("a block says that its own segment is no longer part of the log"));
        }
        if header.level < self.level {
            return Err(self.corrupt("the version of a block is below that of the one before it"));
        }

        self.level = header.level;
        self.previous_crc = header.crc;
        self.oldest_required = header.oldest;

        let payload = block::payload(block, header);
        match (header.kind, self.number) {
            (BlockKind::Table, 1) => {
                let table = ShardTable::decode(payload).map_err(|error| self.corrupt(error.0))?;
                // Only the first table seeds the state. Each later one must agree with the records that were read
                // since.
                if first_of_log {
                    // The entries up to the table's last indexes were in segments that are gone, so each shard's
                    // entries begin behind those.
                    let first = |row: &super::table::Row| row.last.0.saturating_add(1);
                    let entries = table.rows.iter();
                    self.entries = entries.map(|(shard, row)| (*shard, Entries::new(first(row)))).collect();
                    self.table = table;
                } else if !self.table.has_same_content(&table) {
                    return Err(self.corrupt("the segment's table is not what the log says before it"));
                }
                Ok(false)
            }
            (BlockKind::Batch, 2..) => {
                self.read_batch(payload)?;
                Ok(false)
            }
            (BlockKind::Close, 2..) => {
                if payload[..] != close_payload(self.current) {
                    return Err(self.corrupt("the segment's end does not name the next segment"));
                }
                Ok(true)
            }
            _ => Err(self.corrupt("a block of this kind has no place here")),
        }
    }

    /// Takes in the records of a block. If a later record of the block turns out to be invalid, the whole recovery
    /// fails, so no changes need to be undone.
    fn read_batch(&mut self, payload: Bytes) -> Result<(), LogError> {
        let mut shards = BTreeSet::new();
        for record in read_records(payload) {
            let record = record.map_err(|error| self.corrupt(error.0))?;
            self.table.apply_record(&record, self.current).map_err(|what| self.corrupt(what))?;
            shards.insert(record.shard());
            self.fold(record);
        }
        self.table.check_commits(shards.into_iter()).map_err(|what| self.corrupt(what))
    }

    /// Takes the entry out of a record that the table has accepted.
    fn fold(&mut self, record: Record) {
        let last_table = match &mut self.pass {
            Pass::Measure(sizes) => return sizes.count_record(&record, &self.table),
            Pass::Load(last_table) => last_table.as_ref(),
        };
        let is_given_up = |shard: ShardId, index: LogIndex| {
            last_table.is_some_and(|table| table.rows.get(&shard).is_none_or(|row| index <= row.boundary.index))
        };

        match record {
            Record::Create { shard, boundary, .. } => {
                self.entries.insert(shard, Entries::new(boundary.index.0.saturating_add(1)));
            }
            Record::Tombstone { shard, .. } => {
                self.entries.remove(&shard);
            }
            // The entries before this one are given up too, and it overwrites those behind it.
            Record::Entry { shard, entry } if is_given_up(shard, entry.index) => {
                self.entries.insert(shard, Entries::new(entry.index.0.saturating_add(1)));
            }
            Record::Entry { shard, entry } => {
                if let Some(entries) = self.entries.get_mut(&shard) {
                    entries.push(entry);
                }
            }
            Record::Boundary { shard, boundary } => {
                if let Some(entries) = self.entries.get_mut(&shard) {
                    entries.truncate_prefix(boundary.index);
                }
            }
            Record::Install { shard, install } => {
                self.entries.insert(shard, Entries::new(install.index.0.saturating_add(1)));
            }
            Record::HardState { .. } => {}
        }
    }

    /// Checks that no block follows. If one does, the current block should not be torn or missing.
    fn check_that_none_follows(&self, segment: &[u8]) -> Result<(), LogError> {
        // Stamps of earlier epochs are the old content of a recycled segment, and this block's own are its torn
        // remains. Only a later stamp proves that this block was synced.
        let later = |stamp: &SectorStamp| {
            stamp.epoch > self.current || stamp.epoch == self.current && stamp.number > self.number
        };
        let own = SectorStamp { epoch: self.current, number: self.number };
        let mut is_torn = false;
        let mut stamps = block::stamps(&segment[self.offset..]).inspect(|(_, stamp)| is_torn |= *stamp == own);
        let follows = stamps.find(|(_, stamp)| later(stamp));
        drop(stamps);

        point!(TornBlockCut if is_torn && follows.is_none());
        match follows {
            Some((distance, stamp)) => Err(self.corrupt(format!(
                "block {} is damaged or missing, and block {} follows it at offset {}",
                self.number,
                stamp.number,
                self.offset + distance
            ))),
            None => Ok(()),
        }
    }

    /// Checks that a segment behind the end of the log is unused.
    fn read_spare<D: LogDisk>(
        &mut self,
        disk: &mut D,
        number: SegmentNumber,
        bytes: u64,
        buffer: &mut [u8],
    ) -> Result<(), LogError> {
        let mut offset = 0;
        while offset < bytes {
            let part = buffer.len().min(usize::try_from(bytes - offset).unwrap_or(usize::MAX));
            disk.read(number, offset, &mut buffer[..part])?;
            let later = block::stamps(&buffer[..part]).find(|(_, stamp)| stamp.epoch > self.current);
            if later.is_some() {
                return Err(self.corrupt(format!("the log ends here, and yet segment {} has been written", number.0)));
            }
            offset += part as u64;
        }

        let next = self.spares.back().map_or(self.current.0, |spare| spare.0) + 1;
        // A wrong length is not damage here: the creation of the segment was interrupted.
        if bytes == buffer.len() as u64 && next == number.0 {
            self.spares.push_back(number);
        } else {
            point!(SegmentHalfMade);
            self.unfinished.push(number);
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<Recovered, LogError> {
        if self.last_block_bytes.is_empty() {
            return Err(LogError::corrupt(self.oldest, 0, "the first block of the log is missing"));
        }

        // The last block names the oldest segment that must exist. Still older ones do no harm: the process stopped
        // before it had recycled them.
        if self.oldest_required < self.oldest {
            return Err(LogError::corrupt(self.oldest_required, 0, "the segment is missing"));
        }

        let mut shards = BTreeMap::new();
        for (shard, row) in &self.table.rows {
            let entries = self.entries.remove(shard).unwrap_or_else(|| Entries::new(0));
            // Every entry from the boundary to the last index must have been read. Otherwise one that is still needed
            // was in a segment that is gone.
            let complete = entries.first.checked_sub(1) == Some(row.boundary.index.0)
                && entries.entries.len() as u64 == row.last.0 - row.boundary.index.0;
            if !complete {
                return Err(self.corrupt(format!("entries of shard {shard} are missing")));
            }

            let mut term = row.boundary.term;
            for entry in &entries.entries {
                if entry.term < term {
                    return Err(self.corrupt(format!("the terms of shard {shard} fall at index {}", entry.index)));
                }
                term = entry.term;
            }

            shards.insert(
                *shard,
                RecoveredShard {
                    replica: row.replica,
                    hard_state: row.hard_state,
                    boundary: row.boundary.clone(),
                    entries: entries.entries.into(),
                    install: row.install.clone(),
                },
            );
        }

        Ok(Recovered { shards, tombstones: self.table.tombstones.clone(), level: self.level })
    }

    fn corrupt(&self, what: impl Into<String>) -> LogError {
        LogError::corrupt(self.current, self.offset, what)
    }
}

impl Entries {
    fn new(first: u64) -> Self {
        Self { first, entries: VecDeque::new(), data: EntryData::default(), data_bytes: 0 }
    }

    /// Adds an entry, and removes all entries at or above its index. It must not leave a gap.
    fn push(&mut self, mut entry: LogEntry) {
        // The data is a slice of its block's payload. A copy keeps a single entry from holding that whole block in
        // memory.
        entry.data = self.data.copy(&entry.data, self.data_bytes);
        self.data_bytes += entry.data.len();

        match entry.index.0.checked_sub(self.first).and_then(|position| usize::try_from(position).ok()) {
            // A later leader has overwritten the entries from here on.
            Some(position) => self.entries.truncate(position),
            None => {
                // The entry overwrites one from a segment that is gone, and with it all that were read since.
                self.first = entry.index.0;
                self.entries.clear();
            }
        }
        self.entries.push_back(entry);
    }

    /// Removes all entries at or below a boundary.
    fn truncate_prefix(&mut self, boundary: LogIndex) {
        let gone = usize::try_from(boundary.0.saturating_add(1).saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.entries.drain(..gone.min(self.entries.len()));

        // Later entries get a new chunk, so that they don't keep the removed ones in memory.
        self.data = EntryData::default();
        self.data_bytes = 0;
        self.first = self.first.max(boundary.0.saturating_add(1));
    }
}

/// The payload of a segment's last block: the number of the next segment, which is also its epoch.
pub(crate) fn close_payload(segment: SegmentNumber) -> [u8; 8] {
    (segment.0 + 1).to_le_bytes()
}

/// Whether these bytes, the start of a segment, begin with a block. The block may be damaged.
pub(crate) fn begins_a_segment(bytes: &[u8], number: SegmentNumber, level_max: Level) -> bool {
    bytes.len() >= SECTOR_BYTES
        && !matches!(block::read_block(bytes, 0, SectorStamp { epoch: number, number: 1 }, level_max), BlockRead::Torn)
}
