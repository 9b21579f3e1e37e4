//! The state header: the part of a shard's state that is not stored in records.

use super::deletions::Deletions;
use crate::{
    model::{
        backup::{BackupNotes, Restore},
        configuration::Configuration,
        level::Level,
        ring,
        shard_map::{self, DroppedChild, Split},
        types::{Digest, Epoch, Generation, Key, LogIndex, LogTime, Position, Revision, SessionId, Term},
    },
    topics::Moment,
};

/// Number of low bits in a session id that hold a counter. The higher bits hold the id of the shard that issued the
/// session. Shards that were created at bootstrap leave those bits zero, and count from 1.
pub const SESSION_BITS: u32 = 40;

/// The part of a shard's state that is not stored in records, as of one log index. It is persisted in the checkpoint
/// footer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateHeader {
    /// The index of the last applied log entry.
    pub index: LogIndex,
    /// The Raft term of the last applied log entry.
    pub term: Term,
    /// The range of the hash ring that the shard owns, or `None` for the meta shard.
    pub arc: Option<shard_map::Arc>,
    /// The shard's epoch as of its creation or its last split. The epoch in the shard map can be higher, because it
    /// also increases when the shard's replicas change.
    pub epoch: Epoch,
    /// The most recently assigned revision.
    pub revision: Revision,
    /// The most recently assigned session id.
    pub last_session: SessionId,
    /// Recent Raft terms with the first log index of each, oldest first. Holds at most [`TERMS_MAX`] terms.
    pub terms: Vec<(Term, LogIndex)>,
    /// The Raft configurations since the log's truncation point, each with the log index at which it took effect.
    pub configurations: Vec<(LogIndex, Configuration)>,
    /// The shard's feature level, which determines the storage formats and commands that the shard uses.
    pub level: Level,
    /// The child shards that were split off from this shard but are not yet serving independently.
    pub offshoots: Vec<SplitChild>,
    /// The log index of the last split or quorum loss recovery that may have left records in this shard which belong to
    /// another shard. It is 0 if no such records remain.
    pub strays_since: LogIndex,
    /// The shard's replicated clock, against which keys expire.
    pub time: LogTime,
    /// The shard's recent generations (periods of its history, each with a random id), oldest first. Each is paired
    /// with the last revision that was assigned before it started.
    pub generations: Vec<(Generation, Revision)>,
    /// The split-off child shards whose records were [dropped](super::dropped) from this shard's state, oldest first.
    pub dropped: Vec<DroppedChild>,
    /// The time of the last backup and the status of the last restore.
    pub notes: BackupNotes,
    /// Which deletes the shard still has rows for.
    pub deletions: Deletions,
}

impl StateHeader {
    /// Returns whether the shard owns the given position on the hash ring.
    #[inline]
    pub(crate) fn has_position(&self, position: Position) -> bool {
        self.arc.is_some_and(|arc| arc.contains(position))
    }

    /// Returns whether the key hashes to a ring position that the shard owns.
    #[inline]
    pub(crate) fn owns(&self, key: &Key) -> bool {
        self.has_position(ring::position(key.as_bytes()))
    }

    /// Returns whether the shard rejects client writes because a backup is being restored.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.notes.restore.is_running()
    }

    /// Returns whether key expiry is paused while a backup is being restored. A restore writes keys in any order and
    /// may repeat writes. Without the pause, a topic's timer could fire before its partition is fully restored, or fire
    /// twice.
    pub(crate) fn pauses_expiry(&self) -> bool {
        self.level >= Level::RESTORES_WITHOUT_EXPIRY && self.is_closed()
    }

    /// Returns the shard's current time, next revision and feature level, which a topic command needs in order to run.
    pub(crate) fn moment(&self) -> Moment {
        Moment { time: self.time, revision: self.revision.next(), level: self.level }
    }

    /// Allocates and returns the next revision.
    #[inline]
    pub(crate) fn next_revision(&mut self) -> Revision {
        self.revision = self.revision.next();
        self.revision
    }
}

/// Maximum number of Raft terms whose first log index is kept in the state header.
pub const TERMS_MAX: usize = 4096;

/// Maximum number of child shards whose records a parent shard can drop in one step after a split.
///
/// Each split permanently halves the parent's range of the 64-bit hash ring, so a shard can't split more often than
/// this. If it did, the extra children's records would be deleted in batches, with `Discard` commands.
pub const DROPPED_MAX: usize = 64;

/// The footer of a checkpoint file, which holds the state header and the state digest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Footer {
    /// The part of the shard's state that is not stored in records.
    pub header: StateHeader,
    /// The digest of the entire state, covering both the records and the header.
    pub digest: Digest,
}

/// A shard that was created by a split and is not yet serving independently, as recorded in its parent's state header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitChild {
    /// The split command that created the child shard.
    pub split: Split,
    /// The last hash ring position that the child shard owns.
    pub last: Position,
    /// The index of the split entry in the parent's Raft log. The child's Raft log continues from this index.
    pub index: LogIndex,
    /// The Raft term of the split entry in the parent's log.
    pub term: Term,
    /// The last revision that the parent assigned before the split.
    pub revision: Revision,
    /// The feature level of the child shard's initial state.
    pub level: Level,
    /// The time of the split, on the parent shard's replicated clock.
    pub time: LogTime,
    /// The generations (periods of the parent shard's history) that the child shard inherits, so that watches on the
    /// parent can resume on the child. Below level 7, this is only the generation of the parent's last revision.
    pub generations: Vec<(Generation, Revision)>,
    /// The parent shard's deletion horizon and slices, as of the split.
    pub deletions: Deletions,
    /// The status of the parent shard's last restore from a backup, as of the split.
    pub restore: Restore,
}
