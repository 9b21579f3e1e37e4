//! WAL recovery: reads the WAL to its end, distinguishes a torn tail from corruption, and replays the records.
//!
//! Only the last block of the WAL can be unsynced, because a block is only written after the previous one's fsync has
//! returned. A block is the last one if and only if no later sector in its segment has a higher block number in the
//! same epoch, and no later segment has a stamp with a higher epoch.
//!
//! | state of the block | if it is the last block | if other blocks follow |
//! |---|---|---|
//! | CRCs are valid (stamps may be corrupt) | valid | valid |
//! | a CRC is invalid, and a sector is missing its stamp | torn and never acknowledged: discarded | corruption |
//! | a CRC is invalid, and all stamps are valid | corruption | corruption |
//!
//! A segment that is missing or has the wrong size counts as corruption, and so does a record that contradicts earlier
//! ones. One case can't be detected from the WAL alone: if the disk loses whole sectors of the very last block after it
//! was synced, that block looks torn.
//!
//! Recovery has two phases. [`read`] modifies nothing and may fail. [`repair`] then prepares the WAL for further
//! writes. It rewrites the last block in place and fsyncs everything that was read, because after a failed fsync or a
//! killed process, the page cache may hold data that is not on disk. It also zeroes everything after the last block,
//! regardless of what the page cache shows there, because a torn block must be erased before its position and block
//! number are reused.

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

/// The state built up while reading the WAL. After a successful read, it describes an intact WAL and where writing
/// resumes.
pub(crate) struct Recovery {
    /// The per-shard state according to the records read so far.
    pub(crate) table: ShardTable,
    /// The lowest-numbered segment on disk.
    pub(crate) oldest: SegmentNumber,
    /// The segment being read. After recovery, the next block is written to it.
    pub(crate) current: SegmentNumber,
    /// The byte offset of the next block in the current segment. It is 0 if the segment has no shard table yet.
    pub(crate) offset: usize,
    /// The number of the next block in the current segment.
    pub(crate) number: u32,
    /// The header CRC of the last valid block.
    pub(crate) previous_crc: u32,
    /// The feature level that a build needs in order to read the WAL.
    pub(crate) level: Level,
    /// The highest feature level that this build can read.
    level_max: Level,
    /// The segment and byte offset of the last valid block.
    last_block: (SegmentNumber, usize),
    /// A copy of the last valid WAL block, with the identifying stamp in each sector corrected. `repair` writes this
    /// copy back to disk.
    last_block_bytes: Vec<u8>,
    /// The preallocated segments after the end of the WAL that are ready for use.
    pub(crate) spares: VecDeque<SegmentNumber>,
    /// Segments whose creation was interrupted, which `repair` deletes.
    unfinished: Vec<SegmentNumber>,
    entries: BTreeMap<ShardId, Entries>,
    /// The oldest segment that must exist, according to the header of the last valid block.
    oldest_required: SegmentNumber,
    pass: Pass,
}

/// How a recovery pass over the WAL handles Raft log entries.
enum Pass {
    /// Only measures the sizes of the entries, without loading them.
    Measure(EntrySizes),
    /// Loads the Raft log entries into memory. If an earlier pass already found each shard's final state (the
    /// `ShardTable`), this pass skips the entries that are no longer live in that state.
    Load(Option<ShardTable>),
}

/// The Raft log entries of one shard that recovery has read so far.
struct Entries {
    /// The index of the first entry in `entries`. If there are none, this is the shard's last index plus one.
    first: u64,
    entries: VecDeque<LogEntry>,
    /// The copies of entries below `first`, whose originals were in segments that no longer exist.
    copies: BTreeMap<LogIndex, LogEntry>,
    data: EntryData,
    /// Number of bytes of entry data read since the shard's log was last truncated.
    data_bytes: usize,
}

/// Reads and validates the entire WAL without modifying it.
///
/// # Errors
/// Fails if the WAL can't be read, is corrupt, or needs too much memory.
pub(crate) fn read<D: LogDisk>(disk: &mut D, settings: &LogSettings) -> Result<(Recovery, Recovered), LogError> {
    let files = disk.segments()?;
    let Some((oldest, _)) = files.first().copied() else {
        return Err(LogError::corrupt(SegmentNumber(0), 0, "there is no segment at all, though there must be a log"));
    };
    if let Some((number, _)) = files.iter().find(|(number, _)| number.0 > SEGMENT_NUMBER_MAX) {
        return Err(LogError::corrupt(*number, 0, "the log has an impossible number of segments"));
    }

    // A single pass keeps each entry in memory until it reaches the record that truncates it. That needs as much memory
    // as the process that wrote the WAL had, which may be far more than is available now.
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

    // A crash can only tear the last block. If a later segment was written to, the apparent end of the WAL is actually
    // corruption.
    let end = recovery.current;
    for (number, bytes) in files.into_iter().filter(|(number, _)| *number > end) {
        recovery.read_spare(disk, number, bytes, &mut segment)?;
    }

    let recovered = recovery.finish()?;
    Ok((recovery, recovered))
}

/// Prepares a recovered WAL for further writes, by erasing a torn tail and making everything that was read durable.
///
/// # Errors
/// Fails if a disk operation fails, in which case the process must exit.
pub(crate) fn repair<D: LogDisk>(disk: &mut D, recovery: &Recovery, segment_bytes: usize) -> Result<(), LogError> {
    // A torn block must be erased before its position and block number are reused.
    let zeros = vec![0; (segment_bytes - recovery.offset).min(ZEROS_BYTES)];
    let mut offset = recovery.offset;
    while offset < segment_bytes {
        let bytes = zeros.len().min(segment_bytes - offset);
        disk.write(recovery.current, offset as u64, &zeros[..bytes])?;
        offset += bytes;
    }

    // After a failed fsync or a killed process, recovery may have read data from the page cache that is not on disk.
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

/// The highest valid WAL segment number. It is far above anything that a real WAL reaches, and far enough below
/// `u64::MAX` that incrementing it never overflows.
const SEGMENT_NUMBER_MAX: u64 = u64::MAX / 2;
/// Number of zero bytes per write when erasing the tail of a WAL segment.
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

    /// Reads all segments up to the end of the WAL, using `segment` as the read buffer.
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

    /// Replays the blocks of the current segment from its start. Returns `true` if the segment is closed, in which case
    /// the next segment becomes the current one.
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
                    // An intact WAL also ends here, since the free space after it doesn't have the expected stamp.
                    self.check_no_later_block(segment)?;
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

    /// Replays a block whose CRCs are valid. Returns whether it is the segment's closing block.
    fn read_good_block(&mut self, block: &[u8], header: &Header) -> Result<bool, LogError> {
        // The WAL's first block has no predecessor on disk, so checking the CRC chain starts with the second block.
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
                // Only the first table initializes the state. Every later table must match the result of replaying the
                // records.
                if first_of_log {
                    // The entries up to each shard's last index in the table were in segments that no longer exist, so
                    // the recovered entries start after that index.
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

    /// Replays the records of a batch block. If any record is invalid, the whole recovery fails, so earlier records
    /// need no rollback.
    fn read_batch(&mut self, payload: Bytes) -> Result<(), LogError> {
        let mut shards = BTreeSet::new();
        for record in read_records(payload) {
            let record = record.map_err(|error| self.corrupt(error.0))?;
            self.table.apply_record(&record, self.current).map_err(|what| self.corrupt(what))?;
            shards.insert(record.shard());
            self.update_entries(record);
        }
        self.table.check_commits(shards.into_iter()).map_err(|what| self.corrupt(what))
    }

    /// Updates the recovered Raft log entries for a record that was already applied to the shard table.
    fn update_entries(&mut self, record: Record) {
        let last_table = match &mut self.pass {
            Pass::Measure(sizes) => return sizes.count_record(&record, &self.table),
            Pass::Load(last_table) => last_table.as_ref(),
        };
        let is_discarded = |shard: ShardId, index: LogIndex| {
            last_table.is_some_and(|table| table.rows.get(&shard).is_none_or(|row| index <= row.boundary.index))
        };

        match record {
            Record::Create { shard, boundary, .. } => {
                self.entries.insert(shard, Entries::new(boundary.index.0.saturating_add(1)));
            }
            Record::Tombstone { shard, .. } => {
                self.entries.remove(&shard);
            }
            // This entry gets truncated later, and so do the entries before it. It also overwrites any entries after
            // it.
            Record::Entry { shard, entry } if is_discarded(shard, entry.index) => {
                self.entries.insert(shard, Entries::new(entry.index.0.saturating_add(1)));
            }
            Record::Entry { shard, entry } => {
                if let Some(entries) = self.entries.get_mut(&shard) {
                    entries.push(entry);
                }
            }
            Record::EntryCopy { shard, entry } => {
                if let Some(entries) = self.entries.get_mut(&shard).filter(|_| !is_discarded(shard, entry.index)) {
                    entries.add_copy(entry);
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

    /// Checks that no later block follows the current position in the segment. If one does, the torn or missing block
    /// at this position means that the WAL is corrupt.
    fn check_no_later_block(&self, segment: &[u8]) -> Result<(), LogError> {
        // Stamps from earlier epochs are stale data in a recycled segment, and this block's own stamps are its torn
        // remains. Only a later stamp shows that this block was synced.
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

    /// Checks that a segment after the end of the WAL is unused, and classifies it as a spare or as an unfinished file
    /// to delete.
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
        // A wrong size is not corruption here. It means that the segment's creation was interrupted.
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

        // The last block names the oldest segment that must exist. Even older segments are harmless: the process
        // stopped before recycling them.
        if self.oldest_required < self.oldest {
            return Err(LogError::corrupt(self.oldest_required, 0, "the segment is missing"));
        }

        let mut shards = BTreeMap::new();
        for (shard, row) in &self.table.rows {
            let mut entries = self.entries.remove(shard).unwrap_or_else(|| Entries::new(0));
            entries.prepend_copies();

            // Every entry from the truncation point to the last index must have been read. Otherwise an entry that is
            // still needed was in a segment that no longer exists.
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
        Self { first, entries: VecDeque::new(), copies: BTreeMap::new(), data: EntryData::default(), data_bytes: 0 }
    }

    /// Appends an entry, first removing any entries at or above its index. The entry must not leave a gap in the log.
    fn push(&mut self, mut entry: LogEntry) {
        self.detach_data(&mut entry);
        match entry.index.0.checked_sub(self.first).and_then(|position| usize::try_from(position).ok()) {
            // Remove any entries from this index on, which a later leader overwrote.
            Some(position) => self.entries.truncate(position),
            None => {
                // The entry overwrites one from a segment that no longer exists, and therefore all entries read so far.
                self.first = entry.index.0;
                self.entries.clear();
                self.copies.split_off(&entry.index);
            }
        }
        self.entries.push_back(entry);
    }

    /// Keeps the copy of an entry, unless its original was read.
    fn add_copy(&mut self, mut entry: LogEntry) {
        if entry.index.0 < self.first {
            self.detach_data(&mut entry);
            self.copies.insert(entry.index, entry);
        }
    }

    /// Moves the copies that directly precede the first entry to the start of the log.
    fn prepend_copies(&mut self) {
        while let Some(entry) = self.first.checked_sub(1).and_then(|index| self.copies.remove(&LogIndex(index))) {
            point!(EntryCopyRecovered);
            self.first = entry.index.0;
            self.entries.push_front(entry);
        }
    }

    /// Copies an entry's data out of its block's payload, so that a single entry does not keep the whole block in
    /// memory.
    fn detach_data(&mut self, entry: &mut LogEntry) {
        entry.data = self.data.copy(&entry.data, self.data_bytes);
        self.data_bytes += entry.data.len();
    }

    /// Removes all entries with an index at or below `boundary`.
    fn truncate_prefix(&mut self, boundary: LogIndex) {
        let gone = usize::try_from(boundary.0.saturating_add(1).saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.entries.drain(..gone.min(self.entries.len()));
        self.copies.extract_if(..=boundary, |_, _| true).for_each(drop);

        // Start a new chunk, so that later entries don't keep the removed ones in memory.
        self.data = EntryData::default();
        self.data_bytes = 0;
        self.first = self.first.max(boundary.0.saturating_add(1));
    }
}

/// Returns the payload of the block that closes WAL segment `segment`. The payload is the number of the next segment,
/// which is also that segment's epoch.
pub(crate) fn close_payload(segment: SegmentNumber) -> [u8; 8] {
    (segment.0 + 1).to_le_bytes()
}

/// Returns whether `bytes`, read from the start of segment `number`, begin with a WAL block, even a corrupt one.
pub(crate) fn begins_a_segment(bytes: &[u8], number: SegmentNumber, level_max: Level) -> bool {
    bytes.len() >= SECTOR_BYTES
        && !matches!(block::read_block(bytes, 0, SectorStamp { epoch: number, number: 1 }, level_max), BlockRead::Torn)
}
