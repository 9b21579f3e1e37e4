//! The messages between nodes, in the core's own types.
//!
//! The shell converts these to the messages of the network protocol and back. Only the module `consensus` uses raft's
//! own types. Messages that raft uses within one process (proposals, ReadIndex, leader transfers, unreachable reports)
//! do not exist here, so that a peer can't send them.
//!
//! Invariant: everything that a peer can request has a bound. A stream runs [`PIECES_AHEAD_MAX`] pieces ahead, and a
//! replica stages one offer at a time. A question names at most [`LEADERSHIPS_MAX`] shards, a batch has at most
//! [`BATCH_COMMANDS_MAX`](crate::model::command::BATCH_COMMANDS_MAX) commands, and a configuration at most
//! [`REPLICAS_MAX`](crate::model::configuration::REPLICAS_MAX) replicas of a kind.

mod consensus;
mod cuts;
mod pings;

use std::sync::Arc;

use bytes::Bytes;

pub use self::{
    consensus::{Heartbeat, RaftMessage, RaftMessageKind, SnapshotMark},
    cuts::{CUT_ITEMS_MAX, CutMessage, CutPurpose, CutRefusal, CutStep, PinReport, ReadyLeader},
    pings::{Ping, Pong, SlowReason},
};
pub use crate::checkpoint::transfer::offers::CHUNK_BYTES_MAX;
use crate::{
    checkpoint::job::Manifest,
    membership::planner::DiskUsage,
    model::{
        cluster_settings::ClusterSettings,
        command::{
            ClusterCommand,
            two_phase::{Step, StepAnswer, StepFailure},
        },
        configuration::Configuration,
        shard_map::{MapChanges, NodeDescription, ShardMap},
        types::{Digest, LogIndex, LogTime, MapVersion, NodeId, ReplicaId, ShardId, Term},
        users::Users,
    },
};

/// A message from one node to another. Both are founded members of the same cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// A message of a shard's Raft group.
    Raft {
        /// The shard.
        shard: ShardId,
        /// The message.
        message: RaftMessage,
    },
    /// A replica asks the leader for an index that covers all writes that were acknowledged before this message.
    ReadProbe {
        /// The shard.
        shard: ShardId,
        /// The number of the probe, never reused by its node.
        probe: u64,
        /// Watches wait at the replica, so it wants to hear of each commit at once.
        is_watched: bool,
    },
    /// The leader's answer. It has proved its leadership by a round that began after the probe came.
    ReadProbeAnswer {
        /// The shard.
        shard: ShardId,
        /// The number of the probe.
        probe: u64,
        /// The index to wait for; `None` if the node can't prove that it leads.
        index: Option<LogIndex>,
    },
    /// A node asks whether the receiver's replicas are still in the terms in which it leads them.
    LeadershipAsk {
        /// The round.
        round: LeadershipRound,
        /// The shards that the sender leads, each once; at most [`LEADERSHIPS_MAX`].
        leaderships: Vec<ClaimedLeadership>,
    },
    /// Answers a [`PeerMessage::LeadershipAsk`]. It says nothing about shards that it does not name.
    LeadershipAnswer {
        /// The round of the question.
        round: LeadershipRound,
        /// Shards whose replica on the sending node is still in the term of the question; at most [`LEADERSHIPS_MAX`].
        shards: Vec<ShardId>,
        /// For so long these replicas help to elect no other leader; 0 without read leases.
        promise_micros: u64,
    },
    /// Requests a checkpoint, on behalf of a replica that has no readable one.
    StateAsk {
        /// The shard.
        shard: ShardId,
        /// The least index that is of use.
        at_least: LogIndex,
        /// The greatest index that is of use.
        at_most: LogIndex,
    },
    /// Offers files. The receiver requests them piece by piece.
    SnapshotOffer {
        /// The shard.
        shard: ShardId,
        /// The stream's number, never reused by its sender.
        stream: u64,
        /// The files.
        manifest: Manifest,
        /// The raft message to handle once the files are verified (MsgSnapshot); `None` in answer to a
        /// [`PeerMessage::StateAsk`].
        message: Option<Box<RaftMessage>>,
    },
    /// Requests a piece of a file.
    SnapshotWant {
        /// The shard.
        shard: ShardId,
        /// The stream.
        stream: u64,
        /// The number of the file in the manifest.
        file: u32,
        /// The offset of the piece in the file.
        offset: u64,
        /// So many further pieces of the file may follow without a request. Releases up to 0.1.1 allow and send none.
        ahead: u32,
    },
    /// A piece of a file.
    SnapshotChunk {
        /// The shard.
        shard: ShardId,
        /// The stream.
        stream: u64,
        /// The number of the file in the manifest.
        file: u32,
        /// The offset of the piece in the file.
        offset: u64,
        /// The bytes; empty if the sender no longer has the file.
        bytes: Bytes,
    },
    /// Ends a transfer: the receiver needs nothing more.
    SnapshotEnd {
        /// The shard.
        shard: ShardId,
        /// The stream.
        stream: u64,
        /// Whether all files arrived and were verified.
        complete: bool,
    },
    /// Digests of a replica's state at marks, sent to every other replica of the shard for comparison.
    Marks {
        /// The shard.
        shard: ShardId,
        /// The digests.
        report: MarkReport,
    },
    /// A replica's estimate of its shard's time. It needs level 3.
    Time {
        /// The shard.
        shard: ShardId,
        /// The estimate.
        report: TimeReport,
    },
    /// Requests the map, if the receiver has a newer one.
    MapAsk {
        /// The version of the sender's map.
        have: MapVersion,
    },
    /// The sender's map.
    MapTell(ShardMap),
    /// The sender's map, as its changes since the version that the receiver has asked with.
    MapChanges(Box<MapChanges>),
    /// Asks the leader of the meta shard to record the sender's addresses, zone and weight.
    DescribeNode(NodeDescription),
    /// The leader of a shard's group tells the receiver to create a replica, which has an empty log.
    CreateReplica {
        /// The shard.
        shard: ShardId,
        /// The replica to create.
        replica: ReplicaId,
        /// The group's configuration, which has it.
        configuration: Configuration,
    },
    /// Tells the leader of the meta shard a fact that it must record: [`ClusterCommand::ReportReplicas`] or
    /// [`ClusterCommand::ReplicasDeleted`].
    ClusterTell(Box<ClusterCommand>),
    /// Tells the leader of the meta shard which members the sender doesn't hear.
    Unheard {
        /// The members.
        nodes: Vec<NodeId>,
    },
    /// Tells the leader of the meta shard the sender's room, and the sizes of the shards that it leads.
    DiskUsage(DiskUsage),
    /// Asks the leader of a shard to run a step of a transaction over shards. The sender need not hold the shard.
    Step {
        /// The shard.
        shard: ShardId,
        /// The number of the step, never used for another by its node.
        number: u64,
        /// The step.
        step: Box<Step>,
    },
    /// Answers a [`PeerMessage::Step`].
    StepAnswer {
        /// The number of the step.
        number: u64,
        /// The result.
        result: Box<Result<StepAnswer, StepFailure>>,
    },
    /// A message of a cut, for a snapshot or a backup. It needs level 5.
    Cut(Box<CutMessage>),
    /// Tells the version of the sender's table of users; 0 if it has none.
    UsersVersion(u64),
    /// Tells the cluster's settings, in answer to [`Self::DiskUsage`].
    Settings(Box<ClusterSettings>),
    /// Measures a round trip, and tells the receiver whether it is slow.
    Ping(Ping),
    /// Answers a [`PeerMessage::Ping`].
    Pong(Pong),
    /// Gives the table of users to a node with an older one.
    UsersTell {
        /// The table of users.
        users: Arc<Users>,
        /// Whether the sender has a replica of the meta shard that has caught up.
        is_current: bool,
    },
}

/// A round in which a node proves that it still leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeadershipRound {
    /// The random number of the sending node's start. Answers to a question from before a crash prove nothing after it.
    pub run: u64,
    /// Grows with each round of that start.
    pub number: u64,
}

/// A shard that the sender leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimedLeadership {
    /// The shard.
    pub shard: ShardId,
    /// The replica that is to recognise the sender.
    pub replica: ReplicaId,
    /// The term in which the sender leads.
    pub term: Term,
}

/// Most shards in one [`PeerMessage::LeadershipAsk`], and in its answer. A longer one is refused. A round with more
/// shards takes several messages.
pub const LEADERSHIPS_MAX: usize = 4_096;

/// A replica's report of its checkpoints. Reports may be lost, delayed or duplicated, since the digest at an index
/// never changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MarkReport {
    /// Grows with each report of one start of a node, so that older reports can be ignored.
    pub number: u64,
    /// Its newest durable checkpoints, ascending by index; at most [`REPORTED_MARKS_MAX`].
    pub checkpoints: Vec<MarkDigest>,
    /// The last mark that it skipped because it was too busy; 0 for none.
    pub skipped: LogIndex,
    /// Whether it needs a mark, which only the leader can propose.
    pub wants_mark: bool,
    /// Whether it requests the receiver's report.
    pub wants_answer: bool,
}

/// A replica's estimate of its shard's time. One that comes late is only lower than it could be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeReport {
    /// The time when it was sent.
    pub time: LogTime,
    /// The last index that the replica had applied.
    pub applied: LogIndex,
    /// Whether it requests the receiver's estimate.
    pub wants_answer: bool,
}

/// The digest of a replica's state at an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkDigest {
    /// The index.
    pub index: LogIndex,
    /// The digest of the state at that index.
    pub digest: Digest,
}

/// Most checkpoints in a [`MarkReport`]. A longer one is refused.
pub const REPORTED_MARKS_MAX: usize = 8;

/// The file number of a [`PeerMessage::SnapshotWant`] that requests no data, and only keeps the stream alive.
pub const KEEP_STREAM: u32 = u32::MAX;

/// Most pieces that are sent beyond the one that was requested; a receiver drops further ones. With 1 MiB under way, a
/// stream reaches the default rate of moves up to a round trip of 30 ms.
pub const PIECES_AHEAD_MAX: u32 = 3;

/// Appends with more bytes than this use the bulk connection, so that they don't delay heartbeats.
pub const MAIN_LANE_BYTES_MAX: usize = 64 * 1024;

/// The connection that a message uses. The order of messages is kept within a connection, not between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Heartbeats, votes, acknowledgements, small appends and all other short messages.
    Main,
    /// Large appends and steps, and the small appends that must stay behind large ones.
    Bulk,
    /// Files.
    Snapshot,
}

impl PeerMessage {
    /// The connection that the message uses.
    #[must_use]
    pub fn lane(&self) -> Lane {
        match self {
            Self::Raft { message, .. } if message.follows_large_append => Lane::Bulk,
            Self::Raft { message, .. } if message.payload_bytes() > MAIN_LANE_BYTES_MAX => Lane::Bulk,
            Self::Step { .. } | Self::StepAnswer { .. } | Self::Cut(_)
                if self.estimated_bytes() > MAIN_LANE_BYTES_MAX =>
            {
                Lane::Bulk
            }
            Self::SnapshotOffer { .. }
            | Self::SnapshotWant { .. }
            | Self::SnapshotChunk { .. }
            | Self::SnapshotEnd { .. } => Lane::Snapshot,
            _ => Lane::Main,
        }
    }

    /// The shard that the message is about; `None` for messages about the map or about several shards.
    #[must_use]
    pub fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Raft { shard, .. }
            | Self::ReadProbe { shard, .. }
            | Self::ReadProbeAnswer { shard, .. }
            | Self::StateAsk { shard, .. }
            | Self::CreateReplica { shard, .. }
            | Self::SnapshotOffer { shard, .. }
            | Self::SnapshotWant { shard, .. }
            | Self::SnapshotChunk { shard, .. }
            | Self::SnapshotEnd { shard, .. }
            | Self::Step { shard, .. }
            | Self::Time { shard, .. }
            | Self::Marks { shard, .. } => Some(*shard),

            Self::LeadershipAsk { .. }
            | Self::LeadershipAnswer { .. }
            | Self::MapAsk { .. }
            | Self::MapTell(_)
            | Self::MapChanges(_)
            | Self::DescribeNode(_)
            | Self::DiskUsage(_)
            | Self::UsersVersion(_)
            | Self::Settings(_)
            | Self::Ping(_)
            | Self::Pong(_)
            | Self::UsersTell { .. }
            | Self::ClusterTell(_)
            | Self::StepAnswer { .. }
            | Self::Cut(_)
            | Self::Unheard { .. } => None,
        }
    }

    /// An estimate of its bytes on the network, and of those in memory beyond its own size.
    #[must_use]
    pub fn estimated_bytes(&self) -> usize {
        64 + match self {
            Self::Raft { message, .. } => message.payload_bytes(),
            Self::SnapshotChunk { bytes, .. } => bytes.len(),
            Self::SnapshotOffer { manifest, message, .. } => {
                let extra_bytes = size_of::<RaftMessage>() + size_of::<SnapshotMark>();
                64 * manifest.files.len() + message.as_ref().map_or(0, |message| extra_bytes + message.payload_bytes())
            }
            Self::Marks { report, .. } => 32 * report.checkpoints.len(),
            Self::LeadershipAsk { leaderships, .. } => 16 * leaderships.len(),
            Self::LeadershipAnswer { shards, .. } => 4 * shards.len(),
            Self::MapTell(map) => 200 * map.nodes.len() + 100 * map.shards.len(),
            Self::MapChanges(changes) => 200 * changes.changed.nodes.len() + 100 * changes.changed.shards.len(),
            Self::CreateReplica { configuration, .. } => configuration.bytes_about(),
            Self::ClusterTell(command) => command.estimated_encoded_bytes(),
            Self::UsersTell { users, .. } => users.encode().len(),
            Self::DiskUsage(usage) => 48 * usage.shards.len(),
            Self::Step { step, .. } => step.estimated_bytes(),
            Self::StepAnswer { result, .. } => (**result).as_ref().map_or(0, StepAnswer::estimated_bytes),
            Self::Cut(message) => message.estimated_bytes(),
            Self::Settings(_) => size_of::<ClusterSettings>(),
            Self::Unheard { nodes } => 8 * nodes.len(),
            _ => 0,
        }
    }
}
