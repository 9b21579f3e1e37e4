//! Finds the keys that differ between two backups of the same cluster, so that the changes can be undone.
//!
//! Shards split but never merge, so each shard of the later backup lies within the arc (hash range) of exactly one
//! earlier shard. The two are compared with a merge join.
//!
//! The comparison also verifies both shards, so most shards are read only once. However, which transaction locks are
//! committed is known only after all shards have been read. A caller therefore compares all shards,
//! [combines](BackupDiff::absorb) the results, and then repeats the comparison for the shards that [have committed
//! locks](BackupDiff::has_committed_locks).

use std::cmp::Ordering;

use bytes::Bytes;

use super::backup_reader::{BackupEntry, BackupReader, BackupShard, Entries};
use crate::{
    model::{ring, types::Key},
    storage::disk::FileSource,
};

/// Tolerance when comparing expiry deadlines. Backups report TTLs in whole milliseconds, so rounding alone can move a
/// deadline by this much.
const ROUNDING_MILLIS: u64 = 2;

/// A key that differs between two backups: it exists in only one of them, has different values, or has a TTL in only
/// one of them. With [`BackupDiff::with_deadlines`], a shortened or extended TTL also counts as a difference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The key that differs between the two backups.
    pub key: Key,
    /// The key's entry in the earlier backup, or `None` if the key is absent there.
    pub earlier: Option<BackupEntry>,
    /// The key's entry in the later backup, or `None` if the key is absent there.
    pub later: Option<BackupEntry>,
}

/// A comparison of two backups, restricted to the keys with a given prefix. It also accumulates the transaction locks
/// found in both backups, since a lock can hold a committed write.
#[derive(Debug)]
pub struct BackupDiff {
    prefix: Bytes,
    compares_deadlines: bool,
    has_keys: bool,
    earlier: BackupReader,
    later: BackupReader,
}

impl BackupDiff {
    /// Creates a comparison of the keys under `prefix`, with no transaction locks collected yet.
    #[must_use]
    pub fn new(prefix: Bytes) -> Self {
        let (earlier, later) = Default::default();
        Self { prefix, compares_deadlines: false, has_keys: false, earlier, later }
    }

    /// Makes the comparison also report keys that have a TTL in both backups but expire at different times.
    #[must_use]
    pub fn with_deadlines(self) -> Self {
        Self { compares_deadlines: true, ..self }
    }

    /// Returns whether any key with the comparison's prefix was found so far, in either backup.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        self.has_keys
    }

    /// Compares a shard in two backups, and calls `on_difference` in key order for each differing key in the later
    /// shard's hash range. Also verifies the file hashes and digests of both shards. Returns a new `BackupDiff` that
    /// holds the transaction locks found in the two shards.
    ///
    /// # Errors
    /// Returns a human-readable description of where a backup is corrupt.
    pub fn compare(
        &self,
        earlier_files: &mut dyn FileSource,
        earlier_shard: &BackupShard,
        later_files: &mut dyn FileSource,
        later_shard: &BackupShard,
        on_difference: &mut dyn FnMut(Difference),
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
            if differs && later_shard.owns_position(ring::position(key.as_bytes())) {
                on_difference(Difference { key: key.clone(), earlier, later });
            }
        }

        // An earlier shard that has since split is read once per resulting shard. Only the first of those reads reports
        // its locks.
        let is_first_part = earlier_shard.arc.map(|arc| arc.first) == later_shard.arc.map(|arc| arc.first);
        let earlier = if is_first_part { earlier_entries.seen_locks } else { BackupReader::default() };
        Ok(Self { prefix: self.prefix.clone(), has_keys, earlier, later: later_entries.seen_locks, ..*self })
    }

    /// Adds one shard's comparison result, as returned by [`Self::compare`], to this diff. The result includes the
    /// transaction locks found in that shard.
    pub fn absorb(&mut self, other: Self) {
        self.has_keys |= other.has_keys;
        self.earlier.absorb(other.earlier);
        self.later.absorb(other.later);
    }

    /// Returns whether either backup has an unapplied committed write in `later_shard`'s hash range. Such a write is
    /// still stored in its transaction's lock rather than under its key.
    #[must_use]
    pub fn has_committed_locks(&self, later_shard: &BackupShard) -> bool {
        [&self.earlier, &self.later].iter().any(|reader| !reader.committed_locks(later_shard, &self.prefix).is_empty())
    }
}

/// Returns whether a key has a TTL in both backups, and the two TTLs differ by something other than the time elapsed
/// between the backups.
fn has_deadline_moved(earlier: Option<&BackupEntry>, later: Option<&BackupEntry>, elapsed_millis: u64) -> bool {
    let left_millis = |found: Option<&BackupEntry>| Some(found?.ttl?.millis());
    left_millis(earlier)
        .zip(left_millis(later))
        .is_some_and(|(earlier, later)| earlier.saturating_sub(elapsed_millis).abs_diff(later) > ROUNDING_MILLIS)
}

/// Returns the parts of an entry that a diff compares: the value, and whether it has a TTL. Comparing revisions would
/// not work, because setting a TTL doesn't create a new revision, and a put may write the same value again.
fn comparable_state(found: &BackupEntry) -> (&Bytes, bool) {
    (found.entry.value.as_bytes(), found.ttl.is_some())
}
