//! Finds the keys that differ between two backups of one cluster, for an undo.
//!
//! Shards only ever split. So each shard of the later backup is merged with the one earlier shard that contains its arc.
//!
//! The merge also verifies both shards, so most are read only once. But which locks are committed is known only after
//! all shards are read. So a caller compares all shards, [unites](BackupDiff::absorb) the results, and then compares
//! again those that [have committed locks](BackupDiff::has_committed_locks).

use std::cmp::Ordering;

use bytes::Bytes;

use super::backup_reader::{BackupEntry, BackupReader, BackupShard, Entries};
use crate::{
    model::{ring, types::Key},
    storage::disk::FileSource,
};

/// Rounding alone can move a deadline by this much, since backups report times to live in whole milliseconds.
const ROUNDING_MILLIS: u64 = 2;

/// A key that only one backup has, that has two values, or that has a time to live in only one backup. With
/// [`BackupDiff::with_deadlines`], also a key whose time to live was shortened or extended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The key.
    pub key: Key,
    /// Its entry in the earlier backup.
    pub earlier: Option<BackupEntry>,
    /// Its entry in the later one.
    pub later: Option<BackupEntry>,
}

/// A comparison of the keys with a prefix, and the locks that it knows of.
#[derive(Debug)]
pub struct BackupDiff {
    prefix: Bytes,
    compares_deadlines: bool,
    has_keys: bool,
    earlier: BackupReader,
    later: BackupReader,
}

impl BackupDiff {
    /// A comparison that knows of no locks yet.
    #[must_use]
    pub fn new(prefix: Bytes) -> Self {
        let (earlier, later) = Default::default();
        Self { prefix, compares_deadlines: false, has_keys: false, earlier, later }
    }

    /// Also reports the keys that have a time to live in both backups, but expire at different times.
    #[must_use]
    pub fn with_deadlines(self) -> Self {
        Self { compares_deadlines: true, ..self }
    }

    /// Returns whether either backup has a key with the prefix, in the shards that were compared.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        self.has_keys
    }

    /// Gives the differences in the later shard's arc, ascending by key, and proves the hashes and digests of both shards.
    /// Returns the locks that it has met.
    ///
    /// # Errors
    /// The place of the damage, for people.
    pub fn compare(
        &self,
        (earlier_files, earlier_shard): (&mut dyn FileSource, &BackupShard),
        (later_files, later_shard): (&mut dyn FileSource, &BackupShard),
        give: &mut dyn FnMut(Difference),
    ) -> Result<Self, String> {
        let mut earlier_entries = Entries::open(&self.earlier, earlier_files, earlier_shard, &self.prefix)?;
        let mut later_entries = Entries::open(&self.later, later_files, later_shard, &self.prefix)?;
        let mut next_earlier = None;
        let mut next_later = None;
        let mut has_keys = false;
        let elapsed_millis = later_shard.time.0.saturating_sub(earlier_shard.time.0) / 1_000;

        loop {
            if next_earlier.is_none() {
                next_earlier = earlier_entries.next(earlier_files)?;
            }
            if next_later.is_none() {
                next_later = later_entries.next(later_files)?;
            }

            let order = match (&next_earlier, &next_later) {
                (Some(earlier), Some(later)) => earlier.key.cmp(&later.key),
                _ => Ordering::Equal,
            };
            let earlier = next_earlier.take_if(|_| order.is_le());
            let later = next_later.take_if(|_| order.is_ge());
            let Some(BackupEntry { key, .. }) = earlier.as_ref().or(later.as_ref()) else { break };
            has_keys = true;

            let differs = earlier.as_ref().map(comparable_state) != later.as_ref().map(comparable_state)
                || (self.compares_deadlines && has_deadline_moved(earlier.as_ref(), later.as_ref(), elapsed_millis));
            if differs && later_shard.has(ring::position(key.as_bytes())) {
                give(Difference { key: key.clone(), earlier, later });
            }
        }

        // A shard that has split is read once for each part. Only the first part reports its locks.
        let is_first_part = earlier_shard.arc.map(|arc| arc.first) == later_shard.arc.map(|arc| arc.first);
        let earlier = if is_first_part { earlier_entries.seen_locks } else { BackupReader::default() };
        Ok(Self { prefix: self.prefix.clone(), has_keys, earlier, later: later_entries.seen_locks, ..*self })
    }

    /// Adds the locks that the comparison of a shard has met.
    pub fn absorb(&mut self, other: Self) {
        self.has_keys |= other.has_keys;
        self.earlier.absorb(other.earlier);
        self.later.absorb(other.later);
    }

    /// Whether either backup has a committed write in this shard's arc that is still in its lock.
    #[must_use]
    pub fn has_committed_locks(&self, later_shard: &BackupShard) -> bool {
        [&self.earlier, &self.later].iter().any(|reader| !reader.committed_locks(later_shard, &self.prefix).is_empty())
    }
}

/// Returns whether a key has a time to live in both backups, and the elapsed time does not explain their difference.
fn has_deadline_moved(earlier: Option<&BackupEntry>, later: Option<&BackupEntry>, elapsed_millis: u64) -> bool {
    let left_millis = |found: Option<&BackupEntry>| Some(found?.ttl?.millis());
    left_millis(earlier)
        .zip(left_millis(later))
        .is_some_and(|(earlier, later)| earlier.saturating_sub(elapsed_millis).abs_diff(later) > ROUNDING_MILLIS)
}

/// Revisions can't stand for this: a time to live is set without a new one, and a put may repeat a value.
fn comparable_state(found: &BackupEntry) -> (&Bytes, bool) {
    (found.entry.value.as_bytes(), found.ttl.is_some())
}
