//! The messages that establish a cut (a consistent point across shards), exchanged between its coordinator and the
//! nodes that lead shards. They require feature level 5.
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
    /// In a `Ready` or `Hold` message, the key ranges that the read snapshots need. Nodes running version 0.1.4 neither
    /// send nor forward this field. Without it, the snapshots retain all keys.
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
    /// The response to `Hold`: the node's shard leaders have paused proposals. The number is a ticket that identifies
    /// this particular pause, because a duplicate `Hold` could start a second pause that is too late for the consistent
    /// cut.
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
        /// The locks on the receiving node whose transactions count as committed, because their primary shards have
        /// recorded them as such.
        committed: Vec<LockId>,
        /// The shards whose pinned point-in-time states the read snapshots need.
        shards: Vec<ShardId>,
    },
    /// The response to `Settle`: the shard states that the node pinned for the snapshot can now be read.
    Settled,
    /// The node could not perform a request of the protocol, so this attempt to take a consistent cut has failed.
    ///
    /// For a cut that is already serving snapshots, the reason `NoCapacity` has a different meaning. It asks the cut's
    /// coordinator to close an abandoned snapshot, because the same users need the capacity for a new one.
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
    /// The consistent cut is for a backup that the shard leaders have already prepared. Instead of pinning its shard's
    /// state, each leader appends a log entry at which the replicas take a checkpoint.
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

/// A node's report on the point-in-time shard states that it pinned for a consistent cut across shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PinReport {
    /// The hash ring range and log index of each shard state that was pinned for the snapshot.
    pub parts: Vec<SnapshotPart>,
    /// The transaction locks that have pending writes in the pinned shard states, each with the hash ring position of
    /// its transaction's primary key.
    pub locks: Vec<(Position, LockId)>,
    /// The locks that the pinned shards have recorded as committed in their commit lists, each with the hash ring
    /// position of its transaction's primary key.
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
    /// The snapshot has too many transaction locks, held or recorded as committed, to report in one message.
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
