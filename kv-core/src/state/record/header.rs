//! The state header: the part of a shard's state that is in no record.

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

/// The numbers of sessions that a shard gives begin with its id, above so many bits. Shards of the founding count from
/// 1.
pub const SESSION_BITS: u32 = 40;

/// The part of a shard's state outside its records, at one index. It is in the footer of a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateHeader {
    /// The last index applied.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The arc; `None` in the meta shard.
    pub arc: Option<shard_map::Arc>,
    /// The arc's epoch.
    pub epoch: Epoch,
    /// The last revision assigned.
    pub revision: Revision,
    /// The last session number assigned.
    pub last_session: SessionId,
    /// The first index of each term, the newest last; at most [`TERMS_MAX`].
    pub terms: Vec<(Term, LogIndex)>,
    /// Configurations by the index from which they are valid, beginning at the log's boundary.
    pub configurations: Vec<(LogIndex, Configuration)>,
    /// The state's level.
    pub level: Level,
    /// Split children that do not serve by themselves yet. This name and the next are public since release 0.1.1.
    pub offshoots: Vec<SplitChild>,
    /// The index at which the last split was settled, as long as records of the other shard may be left here; else 0.
    pub strays_since: LogIndex,
    /// The shard's time.
    pub time: LogTime,
    /// The recent generations, the newest last, each with the last revision before it.
    pub generations: Vec<(Generation, Revision)>,
    /// Split children whose records are [dropped](super::dropped), the newest last.
    pub dropped: Vec<DroppedChild>,
    /// The last backup and the last restore.
    pub notes: BackupNotes,
}

impl StateHeader {
    /// Whether a position is in the shard's arc.
    #[inline]
    pub(crate) fn has_position(&self, position: Position) -> bool {
        self.arc.is_some_and(|arc| arc.contains(position))
    }

    /// Whether a key is in the shard's arc.
    #[inline]
    pub(crate) fn owns(&self, key: &Key) -> bool {
        self.has_position(ring::position(key.as_bytes()))
    }

    /// Whether a restore keeps the writes of clients out.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.notes.restore.is_running()
    }

    /// Whether no key may expire. A restore writes in any order and may repeat writes, so a timer of a topic would fire
    /// before its partition is whole, or twice.
    pub(crate) fn pauses_expiry(&self) -> bool {
        self.level >= Level::RESTORES_WITHOUT_EXPIRY && self.is_closed()
    }

    /// The moment at which a rule of topics runs on this state.
    pub(crate) fn moment(&self) -> Moment {
        Moment { time: self.time, revision: self.revision.next(), level: self.level }
    }

    /// Draws the next revision.
    #[inline]
    pub(crate) fn next_revision(&mut self) -> Revision {
        self.revision = self.revision.next();
        self.revision
    }
}

/// Most terms whose first index is remembered.
pub const TERMS_MAX: usize = 4096;

/// Most dropped children of a shard. Each halves the arc for good, so the ring has room for no more. The records of a
/// further one would go by `Discard`.
pub const DROPPED_MAX: usize = 64;

/// The footer of a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Footer {
    /// The part of the state outside its records.
    pub header: StateHeader,
    /// The digest of records and header.
    pub digest: Digest,
}

/// A split child that does not serve by itself yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitChild {
    /// The split.
    pub split: Split,
    /// The last position of the new shard's arc.
    pub last: Position,
    /// The index of the split in the parent's log, from which the new shard's log goes on.
    pub index: LogIndex,
    /// The term of that index.
    pub term: Term,
    /// The last revision before the split.
    pub revision: Revision,
    /// The level of the new shard's state.
    pub level: Level,
    /// The shard's time at the split.
    pub time: LogTime,
    /// The generation that drew that revision. Watches take it along to the new shard.
    pub generation: Option<Generation>,
    /// The last restore before the split.
    pub restore: Restore,
}
