//! Estimates the memory that the live entries of a log will take, without holding them.

use std::collections::{BTreeMap, VecDeque};

use super::{record::Record, table::ShardTable};
use crate::model::types::ShardId;

/// Bytes that an entry takes beside its data while a node starts: once as it was read, and once in its replica.
const ENTRY_BYTES: usize = 160;

/// The data lengths of each shard's last entries, as many as are live.
#[derive(Default)]
pub(super) struct EntrySizes {
    shards: BTreeMap<ShardId, VecDeque<u32>>,
}

impl EntrySizes {
    /// Counts a record that the table has accepted.
    pub(super) fn count_record(&mut self, record: &Record, table: &ShardTable) {
        let sizes = self.shards.entry(record.shard()).or_default();
        if let Record::Entry { entry, .. } = record {
            sizes.push_back(u32::try_from(entry.data.len()).unwrap_or(u32::MAX));
        }

        // An overwritten entry counts in place of the oldest one, which is close enough.
        let live = table.rows.get(&record.shard()).map_or(0, |row| row.last.0.saturating_sub(row.boundary.index.0));
        while sizes.len() as u64 > live {
            sizes.pop_front();
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.shards.values().flatten().map(|size| ENTRY_BYTES + *size as usize).sum()
    }
}
