//! Frees the oldest WAL segment by copying its live entries into the newest one.
//!
//! A shard normally releases its entries by taking a checkpoint, which a quorum must confirm. A shard that can't, for
//! example because it has no quorum, would keep its oldest segment and all later ones. The WAL would then reach its
//! limit, and stop the writes of all other shards.
//!
//! Shards are asked to release their entries when the WAL reaches half of its limit. Whatever remains at three quarters
//! is copied. The entries come from the segment itself, so this works whatever the state of their replica is.
//!
//! # Costs
//! - An append copies at most one segment.
//! - An entry is copied at most once while the WAL advances by three quarters of its limit.
//! - Copying stops while the live copies take more than half of the limit, because the WAL would do little else than
//!   copy them again. It resumes when their shards release them.
//!
//! Invariant: a copy never changes a Raft log, and the original's segment is only recycled after the copy is synced. A
//! crash may therefore interrupt the copying at any point.

use std::collections::BTreeMap;

use super::{
    Log, LogError,
    block::{self, BlockKind, BlockRead, SectorStamp},
    record::{BLOCK_BYTES_MAX, LogBatch, LogEntry, Record},
    record_codec::read_records,
};
use crate::{
    model::{
        level::Level,
        types::{LogIndex, ShardId},
    },
    storage::disk::{DiskErrorKind, LogDisk, SegmentNumber},
};

impl<D: LogDisk> Log<D> {
    /// Copies the live entries out of the oldest segment that has any, if the WAL is close to its limit.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub(super) fn copy_forward(&mut self) -> Result<(), LogError> {
        let Some(segment) = self.segment_to_copy() else { return Ok(()) };

        // On a full disk, the rest of the current segment must remain for votes and truncations, which can free space.
        match self.make_next() {
            Err(LogError::Disk(error)) if error.kind == DiskErrorKind::Full => return Ok(()),
            made => made?,
        }

        // The segment may have been damaged while the node was running. Stopping now would lose the node, whereas the
        // shards still have the entries in memory, and may yet release them.
        let Some(entries) = self.read_live_entries(segment) else {
            self.copying_resumes_at = SegmentNumber(self.tail.segment.0 + 1);
            return Ok(());
        };
        point!(EntriesCopied);

        // Small blocks waste little space at the end of a segment.
        let block_bytes_max = BLOCK_BYTES_MAX.min(self.settings.segment_bytes / 4);
        let mut batch = LogBatch { level: Level::ENTRY_COPIES, ..LogBatch::default() };
        let mut bytes = 0;
        for ((shard, _), entry) in entries {
            let record = Record::EntryCopy { shard, entry };
            if bytes > 0 && bytes + record.bytes_about() > block_bytes_max {
                self.write_batch(&batch)?;
                batch.records.clear();
                bytes = 0;
            }
            bytes += record.bytes_about();
            batch.records.push(record);
        }
        self.write_batch(&batch).map(drop)
    }

    /// Returns the segment whose entries must be copied now, if any.
    fn segment_to_copy(&self) -> Option<SegmentNumber> {
        let bytes_max = self.settings.log_bytes_max;
        let is_too_old =
            |segment: SegmentNumber| segment < self.tail.segment && self.bytes_from(segment) > bytes_max / 4 * 3;

        // The first check avoids visiting all shards for each block.
        let may_copy = is_too_old(self.oldest)
            && self.tail.level >= Level::ENTRY_COPIES
            && self.tail.segment >= self.copying_resumes_at
            && self.table.copied_bytes() as u64 <= bytes_max / 2;
        may_copy.then(|| self.oldest_needed()).filter(|segment| is_too_old(*segment))
    }

    /// Reads the live entries of a closed segment. Returns `None` if the segment is unreadable or corrupt.
    fn read_live_entries(&mut self, segment: SegmentNumber) -> Option<BTreeMap<(ShardId, LogIndex), LogEntry>> {
        let mut bytes = vec![0; self.settings.segment_bytes];
        self.disk.read(segment, 0, &mut bytes).ok()?;

        let mut entries = BTreeMap::new();
        let mut stamp = SectorStamp { epoch: segment, number: 1 };
        let mut offset = 0;
        loop {
            let BlockRead::Good { header, bytes: block_bytes } =
                block::read_block(&bytes, offset, stamp, self.settings.level_max)
            else {
                return None;
            };
            match header.kind {
                BlockKind::Table => {}
                BlockKind::Close => return Some(entries),
                BlockKind::Batch => {
                    for record in read_records(block::payload(&bytes[offset..offset + block_bytes], &header)) {
                        // If the segment has several entries with the same index, the last one has replaced the others.
                        if let Record::Entry { shard, entry } | Record::EntryCopy { shard, entry } = record.ok()?
                            && self.table.segment_of(shard, entry.index) == Some(segment)
                        {
                            entries.insert((shard, entry.index), entry);
                        }
                    }
                }
            }
            offset += block_bytes;
            stamp.number += 1;
        }
    }
}
