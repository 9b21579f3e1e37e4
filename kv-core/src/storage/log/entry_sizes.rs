//! Estimates how much memory the WAL's live entries will need, without loading them.

use std::collections::{BTreeMap, VecDeque};

use super::{record::Record, table::ShardTable};
use crate::model::types::ShardId;

/// Memory overhead per Raft log entry during startup, in bytes, excluding its data. This covers two copies: the entry
/// as read from the WAL, and the entry in its replica.
const ENTRY_BYTES: usize = 160;

/// Tracks the data sizes of each shard's live (not yet truncated) Raft log entries while the WAL is read.
#[derive(Default)]
pub(super) struct EntrySizes {
    shards: BTreeMap<ShardId, VecDeque<u32>>,
}

impl EntrySizes {
    /// Updates the sizes for a WAL record that was already applied to `table`.
    pub(super) fn count_record(&mut self, record: &Record, table: &ShardTable) {
        let sizes = self.shards.entry(record.shard()).or_default();
        if let Record::Entry { entry, .. } | Record::EntryCopy { entry, .. } = record {
            sizes.push_back(u32::try_from(entry.data.len()).unwrap_or(u32::MAX));
        }

        // When an entry is overwritten or copied, the oldest size is removed instead of that entry's, which is close
        // enough for an estimate.
        let live = table.rows.get(&record.shard()).map_or(0, |row| row.last.0.saturating_sub(row.boundary.index.0));
        while sizes.len() as u64 > live {
            sizes.pop_front();
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.shards.values().flatten().map(|size| ENTRY_BYTES + *size as usize).sum()
    }
}
