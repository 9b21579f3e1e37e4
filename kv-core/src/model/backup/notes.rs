//! The *notes* in a shard's state, which record the last backup and restore. Available from level 3.
//!
//! The meta shard records the time of the last backup, and decides which restore may run. That restore then sends the
//! same note to every other shard to close it to clients, and reopens the shard when it is done. A split child inherits
//! its parent's note.
//!
//! A shard closes in two steps. First it rejects writes at apply time, so the note acts as a fence in its Raft log. It
//! still serves reads, which the restore uses to verify that the cluster is empty. Then it rejects reads too, and
//! accepts the restored entries.
//!
//! Invariant: a restore only moves forward, so a delayed or duplicate note never closes a shard again.

use crate::model::{
    codec::{CodecError, Reader, put_varint},
    shard_map::Arc,
    types::Revision,
};

/// The state of a full restore from a backup. The default value means that there is no restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restore {
    /// The restore's sequence number within the cluster, starting at 1.
    pub number: u64,
    /// The id of the backup being restored.
    pub backup: u64,
    /// How far the restore has progressed. It starts at [`Self::CHECKING`]. While the restore writes, it is
    /// [`Self::WRITING`] plus the number of the backup's shards written so far. The remaining values are
    /// [`Self::CANCELLED`] and [`Self::ENDED`].
    pub progress: u64,
}

/// A shard's record of the last backup and the last restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupNotes {
    /// The time of the last backup in seconds since the Unix epoch, or 0 if there was none.
    pub backup_seconds: u64,
    /// The most recent restore, which may still be running.
    pub restore: Restore,
}

/// An update to a shard's record of its last backup and restore. The default value changes nothing, so sending it is a
/// way to read the record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NotesUpdate {
    /// The backup time and restore progress to merge into the shard's record.
    pub notes: BackupNotes,
    /// A lower bound for all revisions that the shard assigns after this update. The meta shard ignores it.
    pub floor: Revision,
}

/// A shard's backup and restore status after applying a [`NotesUpdate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Noted {
    /// The shard's arc of the hash ring, or `None` for the meta shard.
    pub arc: Option<Arc>,
    /// The shard's record of the last backup and restore, after the update.
    pub notes: BackupNotes,
}

impl Restore {
    /// The `progress` value of a restore that still has to verify that the cluster is empty.
    pub const CHECKING: u64 = 0;
    /// The `progress` value with which a restore enters its writing phase, after verifying that the cluster is empty.
    pub const WRITING: u64 = 1;
    /// The `progress` value of a cancelled restore. The restore writes no more data, but still has to reopen the shards
    /// that it closed to clients.
    pub const CANCELLED: u64 = u64::MAX - 1;
    /// The `progress` value of a restore that has finished.
    pub const ENDED: u64 = u64::MAX;

    /// Returns whether the restore has started and not yet finished.
    #[inline]
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.number > 0 && self.progress != Self::ENDED
    }

    /// Returns whether the restore currently blocks client reads. It blocks only writes at first, while it checks that
    /// the cluster is empty.
    #[cfg(feature = "node")]
    #[inline]
    pub(crate) fn hides_keys(&self) -> bool {
        self.is_running() && self.progress != Self::CHECKING
    }

    /// Returns whether this is the restore with the given number, and it is in its writing phase.
    #[cfg(feature = "files")]
    pub(crate) fn is_writing(&self, number: u64) -> bool {
        self.number == number && (Self::WRITING..Self::CANCELLED).contains(&self.progress)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        [self.number, self.backup, self.progress].into_iter().for_each(|number| put_varint(out, number));
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        Ok(Self { number: reader.varint()?, backup: reader.varint()?, progress: reader.varint()? })
    }
}

impl BackupNotes {
    /// Merges an update into this record of the last backup and restore. If two different restores have the same
    /// sequence number, the one that was recorded first wins.
    pub fn take(&mut self, Self { backup_seconds, restore }: Self) {
        if backup_seconds > 0 {
            self.backup_seconds = backup_seconds;
        }
        let own = self.restore;
        let is_same = (restore.number, restore.backup) == (own.number, own.backup);
        match restore.progress {
            progress if is_same => self.restore.progress = own.progress.max(progress),
            // A delayed note from an earlier restore, or a note from a competing restore with the same number.
            _ if restore.number <= own.number => {}
            Restore::CHECKING => self.restore = restore,
            // The restore never closed this shard, or the note was lost in a recovery. Clients may have written here,
            // so the restore is treated as ended and can't write.
            _ => self.restore = Restore { progress: Restore::ENDED, ..restore },
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.backup_seconds);
        self.restore.encode(out);
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        Ok(Self { backup_seconds: reader.varint()?, restore: Restore::decode(reader)? })
    }
}

impl NotesUpdate {
    /// Returns whether this update starts or continues a restore, and so closes the shard to clients.
    #[must_use]
    pub fn closes_shard(&self) -> bool {
        self.notes.restore.number > 0 && self.notes.restore.progress < Restore::CANCELLED
    }

    /// The highest value to which a restore can raise a shard's revision counter. A higher request is clamped to this
    /// value, so that revisions can still be represented exactly as JSON numbers.
    pub const FLOOR_MAX: Revision = Revision(3 << 51);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_only_moves_forward() {
        let mut notes = BackupNotes::default();
        let mut take = |number, backup, progress| {
            notes.take(BackupNotes { backup_seconds: 0, restore: Restore { number, backup, progress } });
            (notes.restore.backup, notes.restore.progress, notes.restore.is_running())
        };
        assert_eq!(take(0, 0, 0), (0, 0, false));
        assert_eq!(take(1, 7, 0), (7, 0, true));
        assert_eq!(take(1, 7, 2), (7, 2, true));
        assert_eq!(take(1, 8, 3), (7, 2, true), "another backup");
        assert_eq!(take(1, 7, Restore::ENDED), (7, Restore::ENDED, false));
        assert_eq!(take(1, 7, 0), (7, Restore::ENDED, false), "a late beginning");
        assert_eq!(take(2, 7, 0), (7, 0, true));
        assert_eq!(take(1, 7, Restore::ENDED), (7, 0, true), "a late end");
        assert_eq!(take(3, 7, Restore::WRITING), (7, Restore::ENDED, false), "no scan has proven this shard empty");
        assert_eq!(take(4, 7, Restore::CANCELLED), (7, Restore::ENDED, false), "to cancel closes nothing");
    }
}
