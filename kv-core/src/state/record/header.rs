//! The state header: the part of a shard's state that is not stored in records.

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

/// Number of low bits in a session id that hold the counter. The higher bits hold the id of the shard that issued the
/// session, except that shards created at bootstrap simply count from 1.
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
    /// The feature level, which determines the formats and commands that this state uses.
    pub level: Level,
    /// Split children that are not yet serving independently. This field and `strays_since` keep their names because
    /// they have been public since release 0.1.1.
    pub offshoots: Vec<SplitChild>,
    /// The log index of the last settled split or recovery, if this shard may still hold leftover records that belong
    /// to another shard. Otherwise 0.
    pub strays_since: LogIndex,
    /// The shard's replicated clock, against which keys expire.
    pub time: LogTime,
    /// The recent generations, oldest first, each with the last revision assigned before it started.
    pub generations: Vec<(Generation, Revision)>,
    /// Split children whose records were [dropped](super::dropped) from this shard's state, oldest first.
    pub dropped: Vec<DroppedChild>,
    /// The time of the last backup and the status of the last restore.
    pub notes: BackupNotes,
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

    /// Returns whether the shard rejects client writes because a restore is in progress.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.notes.restore.is_running()
    }

    /// Returns whether key expiry is paused for a restore. A restore writes keys in any order and may repeat writes, so
    /// a topic's timer could otherwise fire before its partition is complete, or fire twice.
    pub(crate) fn pauses_expiry(&self) -> bool {
        self.level >= Level::RESTORES_WITHOUT_EXPIRY && self.is_closed()
    }

    /// Returns the shard time, next revision and feature level with which a topic operation runs on this state.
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

/// Maximum number of dropped split children per shard. Each split permanently halves the shard's arc, so the 64-bit
/// ring allows no more than this. The records of any additional child would be deleted with `Discard` commands instead.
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
    /// The last ring position of the child shard's arc.
    pub last: Position,
    /// The index of the split entry in the parent's Raft log. The child's Raft log continues from this index.
    pub index: LogIndex,
    /// The Raft term of the split entry in the parent's log.
    pub term: Term,
    /// The last revision that the parent assigned before the split.
    pub revision: Revision,
    /// The feature level of the child shard's initial state.
    pub level: Level,
    /// The parent's shard time at the split.
    pub time: LogTime,
    /// The generation in which the last revision before the split was assigned. Watches carry it over to the child
    /// shard.
    pub generation: Option<Generation>,
    /// The status of the parent's last restore at the time of the split.
    pub restore: Restore,
}
