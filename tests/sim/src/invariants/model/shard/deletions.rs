//! Deletion rows and their horizon in the reference model.
//!
//! A replica's digest leaves the rows out, so [`Shard::check_deletion_rows`] compares them one by one.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    command::CommandOutcome,
    level::Level,
    ring,
    state::record::deletions::{DeletionRow, Deletions, SLICES_MAX, Slice},
    types::{Key, LogIndex, LogTime, Revision},
};

use super::Shard;

impl Shard {
    pub(super) fn has_deletion_rows(&self) -> bool {
        self.level() >= Level(7)
    }

    /// Records the delete of `key` at the shard's current revision. `revision` is the one that the client received.
    pub(super) fn record_delete(&mut self, key: &Key, revision: Revision, is_expiry: bool) {
        if !self.has_deletion_rows() {
            return;
        }
        let name = key.as_bytes();
        let place = self.header.revision;
        let deletions = &mut self.header.deletions;
        if name.starts_with(b"topics/") || name.starts_with(b"blobs/") {
            deletions.unrecorded = place;
        } else if deletions.is_off {
            deletions.horizon = place;
        } else {
            let row = DeletionRow { place, revision, is_expiry };
            deletions.open_bytes += (name.len() + row.encode().len() + 5) as u64;
            self.deletion_rows.entry(key.clone()).or_default().push((self.header.index, row));
        }
    }

    /// Forgets all deletes so far, as a recovery and the rise to level 7 do.
    pub(super) fn reset_horizon(&mut self) {
        if self.has_deletion_rows() {
            let is_off = self.header.deletions.is_off;
            self.header.deletions = Deletions { horizon: self.header.revision, is_off, ..Deletions::default() };
        }
    }

    pub(super) fn trim_rows(&mut self, horizon: Revision, is_off: bool) -> CommandOutcome {
        if !self.has_deletion_rows() {
            return CommandOutcome::WrongShardKind;
        }
        let now = self.header.time;
        let deletions = &mut self.header.deletions;

        if deletions.open_bytes > 0 {
            let mut closed = Slice { last: self.header.revision, bytes: deletions.open_bytes, time: now };
            if deletions.slices.len() == SLICES_MAX {
                closed.bytes += deletions.slices.remove(SLICES_MAX - 1).bytes;
            }
            deletions.slices.push(closed);
            deletions.open_bytes = 0;
        }

        if deletions.is_off || (deletions.horizon > Revision(0) && deletions.horizon_time == LogTime(0)) {
            deletions.horizon_time = now;
        }
        while deletions.slices.first().is_some_and(|oldest| is_off || oldest.last <= horizon) {
            let oldest = deletions.slices.remove(0);
            deletions.horizon = oldest.last;
            deletions.horizon_time = oldest.time;
        }
        deletions.trimmed_at = now;
        deletions.is_off = is_off;
        CommandOutcome::Trimmed
    }

    /// Checks that the deletion records in a replica's checkpoint at `index` are exactly the true deletes, above the
    /// horizon as of that checkpoint.
    pub(in crate::invariants::model) fn check_deletion_rows(
        &self,
        index: LogIndex,
        records: &[(Bytes, Bytes)],
    ) -> Result<(), String> {
        let Some((_, own_horizon)) = self.horizons.iter().rfind(|(since, _)| *since <= index) else { return Ok(()) };
        // A split child's rows must stay until the drop, because a node may still have to copy them.
        let is_required = |name: &[u8], row: &DeletionRow| {
            let position = ring::position(name);
            match self.header.offshoots.iter().find(|child| child.arc().contains(position)) {
                Some(child) => row.place > child.deletions.horizon,
                None => self.has(position) && row.place > *own_horizon,
            }
        };

        let mut stored = BTreeMap::new();
        for (record_key, record) in records {
            let row = DeletionRow::decode(record.clone()).map_err(|error| format!("{record_key:?}: {error}"))?;
            if is_required(&record_key[1..], &row) {
                stored.insert(record_key.slice(1..), row);
            }
        }

        for (key, rows) in &self.deletion_rows {
            let last = rows.iter().rfind(|(written, _)| *written <= index).map(|(_, row)| *row);
            let expected = last.filter(|row| is_required(key.as_bytes(), row));
            let found = stored.remove(key.as_bytes());
            if found != expected {
                return Err(format!("the deletion row of {key:?} is {found:?}, but should be {expected:?}"));
            }
        }
        stored.pop_first().map_or(Ok(()), |(name, row)| Err(format!("{name:?} was never deleted, but has {row:?}")))
    }
}
