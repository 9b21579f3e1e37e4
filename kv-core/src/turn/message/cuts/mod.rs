//! The messages that establish a cut (a consistent point across shards), exchanged between its coordinator and the
//! nodes that lead shards.
//!
//! Any of them may be lost, delayed or duplicated. That can make an attempt fail, but never makes a snapshot incorrect.

mod encoding;

use std::fmt;

use crate::model::{
    backup::CutId,
    command::two_phase::LockId,
    range::{KeyRange, RangeSet},
    shard_map::Arc,
    snapshot::{CutName, Loss, SnapshotPart},
    types::{NodeId, Position, ShardId, Term, UserId},
};

/// Maximum number of items in any list in a [`CutMessage`]. This keeps a message below 3 MiB.
pub const CUT_ITEMS_MAX: usize = 32_768;

/// A message about one attempt to take a consistent cut across shards, or about the shard states pinned for that cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CutMessage {
    /// The node that originated the message.
    pub from: NodeId,
    /// The message's final destination. Any other node that receives the message forwards it, which routes it around a
    /// broken link.
    pub to: NodeId,
    /// Identifies the consistent cut (a point in time across shards) that the message is about.
    pub cut: CutName,
    /// The request or response of the consistent cut protocol that the message carries.
    pub step: CutStep,
    /// In a `Ready` or `Hold` message, the key ranges that the read snapshots need. By default, the snapshots
    /// retain all keys.
    pub keys: RangeSet,
}

/// The requests and responses of the protocol that takes a consistent cut across shards. Each request is listed before
/// its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutStep {
    /// Asks a node which of its shard leaders can take part in a consistent cut across shards.
    Ready(CutPurpose),
    /// The response to `Ready`: the node's shard leaders that can take part in the consistent cut.
    Leaders(Vec<ReadyLeader>),
    /// Asks a node's shard leaders to record their last log index and pause proposals, so that a consistent cut can be
    /// taken across shards.
    Hold {
        /// Whether the consistent cut is being taken for read snapshots or for a backup.
        purpose: CutPurpose,
        /// The shards whose leaders should pause proposals.
        shards: Vec<ShardId>,
        /// Timeout in microseconds, after which the leaders resume proposals automatically.
        micros: u64,
    },
    /// The response to `Hold`: the node's shard leaders have paused proposals.
    ///
    /// The number is a ticket that identifies this pause. It is needed because a duplicated `Hold` message could start
    /// a second pause, after the point in time that the snapshot or backup captures.
    Held(u64),
    /// Resumes the proposals that `Hold` paused. The number is the ticket from the node's `Held` response. Sent once
    /// all shard leaders have responded to `Hold`.
    Release(u64),
    /// The response to `Release`: the node's shard leaders have pinned their shards' states for the snapshot, and
    /// confirmed that they are still leaders.
    Pinned(PinReport),
    /// Resolves the transaction locks in the shard states that a node has pinned for a snapshot. The snapshot can only
    /// read those states afterwards.
    Settle {
        /// The transaction locks on the receiving node that the snapshot must treat as committed. Each belongs to a
        /// transaction whose primary shard, which decides the outcome, has recorded a commit.
        committed: Vec<LockId>,
        /// The shards that the snapshots will read from. The node has pinned a point-in-time state for each of them.
        shards: Vec<ShardId>,
    },
    /// The response to `Settle`: the shard states that the node pinned for the snapshot can now be read.
    Settled,
    /// The node rejected the coordinator's request, so this attempt to take a consistent cut across shards has failed.
    ///
    /// If the cut is already complete and snapshots are reading from it, the reason `NoCapacity` has a different
    /// meaning. It asks the coordinator to close an abandoned snapshot, so that the same users can open a new one.
    Refused(CutRefusal),
    /// Asks a node to keep the shard states that it pinned for a snapshot, because the given users are still reading
    /// them.
    Renew(Vec<UserId>),
    /// The response to `Renew`: the node still has the shard states that it pinned for the snapshot.
    Renewed,
    /// The node has dropped the shard states that it pinned for the snapshot, for the given reason.
    Lost(Loss),
    /// Terminates a consistent cut. The receiving node resumes any paused proposals, and drops the shard states that it
    /// pinned for the cut.
    End(Loss),
}

/// What a consistent cut is being taken for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutPurpose {
    /// The consistent cut is for read snapshots that the given users opened.
    Snapshots(Vec<UserId>),
    /// The consistent cut across shards is for the backup with this id, which the shard leaders have already prepared
    /// for. Each leader appends a log entry that makes its replicas take a checkpoint. For a read snapshot, it would
    /// pin the shard's state instead.
    Backup(CutId),
}

impl CutPurpose {
    pub(crate) fn backup(&self) -> Option<CutId> {
        if let Self::Backup(id) = self { Some(*id) } else { None }
    }
}

/// A shard leader that can take part in a consistent cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadyLeader {
    /// The shard that the reporting node leads.
    pub shard: ShardId,
    /// The leader's current Raft term.
    pub term: Term,
    /// The range of the hash ring that the shard owns, or `None` for the meta shard.
    pub arc: Option<Arc>,
}

/// Describes the point-in-time shard states that one node has pinned for a cross-shard snapshot, including their
/// transaction locks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PinReport {
    /// The hash ring range and log index of each shard state that was pinned for the snapshot.
    pub parts: Vec<SnapshotPart>,
    /// The transaction locks that have pending writes in the pinned shard states, each with the hash ring position of
    /// its transaction's primary key.
    pub locks: Vec<(Position, LockId)>,
    /// The transaction locks that are recorded as committed in the pinned shard states. Each is paired with the hash
    /// ring position of its transaction's primary key.
    pub listed: Vec<(Position, LockId)>,
}

/// The reason why an attempt to take a consistent cut failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutRefusal {
    /// The node recently paused writes for a snapshot, and won't do so again for this many microseconds.
    Cooldown(u64),
    /// The node has no capacity to pin more shard states.
    NoCapacity,
    /// Writes did not stay paused: a shard's Raft log grew between the `Hold` and `Release` requests.
    Lapsed,
    /// A shard has no leader that can take part in the consistent cut.
    NoLeader,
    /// Too many cross-shard transactions are unfinished. Their locks, whether held or recorded as committed, don't fit
    /// in the node's report on the snapshot.
    TooManyLocks,
    /// A node did not respond in time.
    Unresponsive,
}

impl fmt::Display for CutRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cooldown(_) => "a node is letting writes catch up after another snapshot",
            Self::NoCapacity => {
                "a node has no capacity for another snapshot, given its open snapshots and its writes; close one, or \
                 wait"
            }
            Self::Lapsed => "writes had to resume before all nodes had responded; links are slow, or writes are large",
            Self::NoLeader => "a shard has no leader, is changing it, or is being split or restored",
            Self::TooManyLocks => "too many cross-shard transactions are unfinished",
            Self::Unresponsive => "a node did not answer in time",
        })
    }
}

impl CutMessage {
    /// Returns an estimate of the message's size, in bytes.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        let items = match &self.step {
            CutStep::Ready(CutPurpose::Snapshots(users)) | CutStep::Renew(users) => users.len(),
            CutStep::Leaders(leaders) => leaders.len(),
            CutStep::Hold { purpose: CutPurpose::Snapshots(users), shards, .. } => users.len() + shards.len(),
            CutStep::Hold { shards, .. } => shards.len(),
            CutStep::Pinned(report) => report.parts.len() + report.locks.len() + report.listed.len(),
            CutStep::Settle { committed, shards } => committed.len() + shards.len(),
            _ => 0,
        };
        let range_bytes: usize = self.keys.ranges().iter().map(KeyRange::bytes).sum();
        size_of::<Self>() + range_bytes + items * size_of::<SnapshotPart>()
    }
}
