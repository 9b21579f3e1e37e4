//! A shard's state notes the last backup and restore, from level 3 on.
//!
//! The meta shard notes the time of the last backup, and decides which restore runs. That restore then closes every
//! other shard to clients by the same note, and opens it again in the end. A split child inherits the note.
//!
//! A shard closes in two steps. First it refuses writes, when it applies them, so the note is a fence in its log. It still
//! answers reads, by which the restore proves that the cluster is empty. Then it refuses reads too, and takes the entries.
//!
//! Invariant: a restore only moves forward, so a note that comes late or twice closes no shard again.

use crate::model::{
    codec::{CodecError, Reader, put_varint},
    shard_map::Arc,
    types::Revision,
};

/// A restore of a whole backup. The default stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restore {
    /// Counts the restores of a cluster, from 1 on.
    pub number: u64,
    /// The id of the backup.
    pub backup: u64,
    /// [`Self::CHECKING`], [`Self::WRITING`] plus the number of the backup's shards that are written, [`Self::CANCELLED`],
    /// or [`Self::ENDED`].
    pub progress: u64,
}

/// The notes of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupNotes {
    /// The time of the last backup, in seconds since 1970; 0 for none.
    pub backup_seconds: u64,
    /// The last restore.
    pub restore: Restore,
}

/// A change of the notes. The default changes nothing, and so reads them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NotesUpdate {
    /// The news.
    pub notes: BackupNotes,
    /// Revisions go on from here at least. The meta shard ignores it.
    pub floor: Revision,
}

/// A shard after a [`NotesUpdate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Noted {
    /// Its arc; `None` in the meta shard.
    pub arc: Option<Arc>,
    /// Its notes.
    pub notes: BackupNotes,
}

impl Restore {
    /// The progress of a restore that has yet to prove the cluster empty.
    pub const CHECKING: u64 = 0;
    /// The progress of a restore that has proven it, and may write.
    pub const WRITING: u64 = 1;
    /// The progress of a restore that writes no more, and has yet to open some shards.
    pub const CANCELLED: u64 = u64::MAX - 1;
    /// The progress of a restore that is over.
    pub const ENDED: u64 = u64::MAX;

    /// Whether it has begun and not ended.
    #[inline]
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.number > 0 && self.progress != Self::ENDED
    }

    /// Whether it keeps reads out too.
    #[cfg(feature = "node")]
    #[inline]
    pub(crate) fn hides_keys(&self) -> bool {
        self.is_running() && self.progress != Self::CHECKING
    }

    /// Whether it has this number, and may write.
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
    /// Takes news. Of two restores with one number the first stays.
    pub fn take(&mut self, Self { backup_seconds, restore }: Self) {
        if backup_seconds > 0 {
            self.backup_seconds = backup_seconds;
        }
        let own = self.restore;
        let is_same = (restore.number, restore.backup) == (own.number, own.backup);
        match restore.progress {
            progress if is_same => self.restore.progress = own.progress.max(progress),
            // A late note of an earlier restore, or one of a rival with the same number.
            _ if restore.number <= own.number => {}
            Restore::CHECKING => self.restore = restore,
            // The restore has never closed this shard, or a recovery has lost the note. Clients may have written here,
            // so the restore counts as ended and can't write.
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
    /// Whether it begins a restore, or goes on with one.
    #[must_use]
    pub fn closes_shard(&self) -> bool {
        self.notes.restore.number > 0 && self.notes.restore.progress < Restore::CANCELLED
    }

    /// A higher floor counts as this one, so that revisions stay exact in JSON.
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
