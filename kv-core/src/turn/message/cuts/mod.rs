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
    /// Identifies the cut that the message is about.
    pub cut: CutName,
    /// The protocol step or response that the message carries.
    pub step: CutStep,
    /// For `Ready` and `Hold`, the key ranges that the snapshots need. Version 0.1.4 neither sends nor forwards this
    /// field, in which case the pins keep all keys.
    pub keys: RangeSet,
}

/// The requests and responses of the protocol that takes a consistent cut across shards. Each request is listed before
/// its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutStep {
    /// Asks a node which of its shard leaders can take part in the cut.
    Ready(CutPurpose),
    /// The response to `Ready`: the node's leaders that can take part in the cut.
    Leaders(Vec<ReadyLeader>),
    /// Asks a node's leaders to record their last log index and pause proposals.
    Hold {
        /// What the cut is being taken for.
        purpose: CutPurpose,
        /// The shards whose leaders should pause proposals.
        shards: Vec<ShardId>,
        /// Timeout in microseconds, after which the leaders resume proposals automatically.
        micros: u64,
    },
    /// The response to `Hold`: the leaders have paused proposals. The ticket identifies this particular pause, since a
    /// duplicate `Hold` could start another one after the cut's point in time.
    Held(u64),
    /// Resumes the proposals that were paused under this ticket. Sent once all leaders have responded to `Hold`.
    Release(u64),
    /// The response to `Release`: the leaders have pinned their states and confirmed that they are still leaders.
    Pinned(PinReport),
    /// Resolves the transaction locks in a node's pinned states, which makes those states readable.
    Settle {
        /// The locks on this node that appear on a commit list, and therefore count as committed.
        committed: Vec<LockId>,
        /// The shards whose pinned states the snapshots need.
        shards: Vec<ShardId>,
    },
    /// The response to `Settle`: the node's pinned states are now readable.
    Settled,
    /// The node could not perform a step, so the attempt has failed. If the reason is `NoCapacity` and the cut is
    /// already open, this instead asks the cut's coordinator to close an abandoned snapshot of the same users.
    Refused(CutRefusal),
    /// Keeps a node's pinned states alive, because the given users are still reading them.
    Renew(Vec<UserId>),
    /// The response to `Renew`: the node still has the pinned states.
    Renewed,
    /// The node has dropped the cut's pinned states, for the given reason.
    Lost(Loss),
    /// Terminates the cut: the node resumes proposals and drops the pinned states.
    End(Loss),
}

/// What a consistent cut is being taken for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutPurpose {
    /// The cut is for read snapshots that the given users opened.
    Snapshots(Vec<UserId>),
    /// The cut is for a backup that the leaders have already prepared. They append checkpoint marks instead of pinning
    /// their states.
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
    /// The shard that the leader leads.
    pub shard: ShardId,
    /// The leader's current Raft term.
    pub term: Term,
    /// The range of the hash ring that the shard owns, or `None` for the meta shard.
    pub arc: Option<Arc>,
}

/// A node's report on the shard states that it pinned for a cut.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PinReport {
    /// The ring range and log index of each pinned shard state.
    pub parts: Vec<SnapshotPart>,
    /// The locks with pending writes in the pinned states, each with the ring position of its transaction's primary
    /// key.
    pub locks: Vec<(Position, LockId)>,
    /// The entries on the commit lists of the pinned states.
    pub listed: Vec<(Position, LockId)>,
}

/// The reason why an attempt to take a consistent cut failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutRefusal {
    /// The node recently paused writes for a snapshot, and won't do so again for this many microseconds.
    Cooldown(u64),
    /// The node has no capacity to pin more shard states.
    NoCapacity,
    /// The pause did not last: a shard's Raft log grew between `Hold` and `Release`.
    Lapsed,
    /// A shard has no leader that can take part in the cut.
    NoLeader,
    /// The pinned locks or commit lists are too large to fit into a message.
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
