//! The messages of a cut, between its coordinator and the nodes that lead shards. They need level 5.
//!
//! Any of them may be lost, late or repeated. That can fail an attempt, but never makes a snapshot wrong.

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

/// Most items of a list in a [`CutMessage`]. So a message stays below 3 MiB.
pub const CUT_ITEMS_MAX: usize = 32_768;

/// A message about one attempt at a cut, or about its pins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CutMessage {
    /// The node that wrote it.
    pub from: NodeId,
    /// The node that it is for. Any other node passes it on, so that it gets past a broken link.
    pub to: NodeId,
    /// The cut.
    pub cut: CutName,
    /// The content.
    pub step: CutStep,
    /// With `Ready` and `Hold`: the keys that the snapshots need. Version 0.1.4 neither sends these nor passes them on,
    /// and the pins then keep all keys.
    pub keys: RangeSet,
}

/// The steps of a cut, each followed by its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutStep {
    /// Asks which of the node's leaders can take part.
    Ready(CutPurpose),
    /// These can.
    Leaders(Vec<ReadyLeader>),
    /// Has leaders note their last index, and propose nothing.
    Hold {
        /// The reason for the cut.
        purpose: CutPurpose,
        /// The shards of those leaders.
        shards: Vec<ShardId>,
        /// The hold lapses after this time.
        micros: u64,
    },
    /// They hold. The ticket names this very hold, since a repeated `Hold` may begin another one after the moment.
    Held(u64),
    /// Ends the hold with this ticket. All leaders have answered `Hold`.
    Release(u64),
    /// The leaders have pinned their states, and proven that they still lead.
    Pinned(PinReport),
    /// Makes the pins readable.
    Settle {
        /// The node's locks that are on a commit list.
        committed: Vec<LockId>,
        /// The shards whose pins the snapshots need.
        shards: Vec<ShardId>,
    },
    /// The pins are readable.
    Settled,
    /// The node can't do a step, and the attempt has failed. `NoCapacity` about a cut that is open asks its coordinator to
    /// end an abandoned snapshot of the same users.
    Refused(CutRefusal),
    /// Renews the pins, which these users still read.
    Renew(Vec<UserId>),
    /// The node still has them.
    Renewed,
    /// The node has dropped them.
    Lost(Loss),
    /// Ends the hold, and drops the pins.
    End(Loss),
}

/// The reason for a cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutPurpose {
    /// Snapshots of these users.
    Snapshots(Vec<UserId>),
    /// A backup that the leaders have prepared. They append marks, and pin nothing.
    Backup(CutId),
}

impl CutPurpose {
    pub(crate) fn backup(&self) -> Option<CutId> {
        if let Self::Backup(id) = self { Some(*id) } else { None }
    }
}

/// A leader that can take part in a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadyLeader {
    /// Its shard.
    pub shard: ShardId,
    /// Its term.
    pub term: Term,
    /// Its arc; `None` in the meta shard.
    pub arc: Option<Arc>,
}

/// The pins of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PinReport {
    /// Their arcs and indexes.
    pub parts: Vec<SnapshotPart>,
    /// Their locks with writes, each with the position of its transaction's primary key.
    pub locks: Vec<(Position, LockId)>,
    /// Their commit lists.
    pub listed: Vec<(Position, LockId)>,
}

/// The reason why an attempt at a cut has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutRefusal {
    /// The node holds no writes for readers for so many microseconds more.
    Cooldown(u64),
    /// The node has no room for further pins.
    NoCapacity,
    /// A log has grown between `Hold` and `Release`.
    Lapsed,
    /// A shard has no leader that can take part.
    NoLeader,
    /// The locks or the commit lists don't fit into a message.
    TooManyLocks,
    /// A node has not answered in time.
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
    /// An estimate of its bytes.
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
