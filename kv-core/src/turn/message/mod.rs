//! The messages exchanged between nodes, in the core's own types.
//!
//! The server converts these to and from the network protocol. Only the `consensus` module uses the raft-rs types.
//! Messages that raft-rs only uses within a process (proposals, ReadIndex, leadership transfer requests and unreachable
//! reports) have no representation here, so a peer can't send them.
//!
//! Invariant: everything that a peer can request is bounded. A snapshot stream runs at most [`PIECES_AHEAD_MAX`] chunks
//! ahead, and a replica stages one offered snapshot at a time. A leadership check lists at most [`LEADERSHIPS_MAX`]
//! shards, a batch has at most [`BATCH_COMMANDS_MAX`](crate::model::command::BATCH_COMMANDS_MAX) commands, and a
//! configuration has at most [`REPLICAS_MAX`](crate::model::configuration::REPLICAS_MAX) replicas of each kind.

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

/// A message from one node to another. Both nodes are members of the same bootstrapped cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// A message between two replicas of a shard's Raft group.
    Raft {
        /// The shard whose Raft group the message belongs to.
        shard: ShardId,
        /// The Raft protocol message.
        message: RaftMessage,
    },
    /// A follower's ReadIndex request. It asks the leader for a log index that covers all writes acknowledged before
    /// this message was sent.
    ReadProbe {
        /// The shard to be read.
        shard: ShardId,
        /// The id of this ReadIndex request, which the sending node never reuses.
        probe: u64,
        /// Whether any watches are waiting for changes on the sending replica. If so, the leader should notify that
        /// replica of each commit immediately.
        is_watched: bool,
    },
    /// The leader's response to a ReadIndex request. The leader has confirmed its leadership in a round that started
    /// after the request arrived.
    ReadProbeAnswer {
        /// The shard to be read.
        shard: ShardId,
        /// The id of the ReadIndex request being answered.
        probe: u64,
        /// The log index that the follower must apply before it reads, or `None` if the sender could not confirm that
        /// it is the leader.
        index: Option<LogIndex>,
    },
    /// A batched leadership check for linearizable reads. It asks whether the receiver's replicas are still in the
    /// terms in which the sender leads their shards.
    LeadershipAsk {
        /// Identifies the round of leadership checks that this message belongs to.
        round: LeadershipRound,
        /// The shards whose leadership the sender wants confirmed, without duplicates. At most [`LEADERSHIPS_MAX`].
        leaderships: Vec<ClaimedLeadership>,
    },
    /// The response to a [`PeerMessage::LeadershipAsk`]. It implies nothing about shards that it does not list.
    LeadershipAnswer {
        /// The round of the leadership check being answered.
        round: LeadershipRound,
        /// The shards whose replica on the responding node is still in the leader's term. At most [`LEADERSHIPS_MAX`].
        shards: Vec<ShardId>,
        /// How long the listed replicas promise not to help elect another leader, in microseconds. It is 0 if read
        /// leases are disabled.
        promise_micros: u64,
    },
    /// Requests a copy of a checkpoint for a replica that has no readable checkpoint of its own.
    StateAsk {
        /// The shard whose checkpoint is requested.
        shard: ShardId,
        /// The lowest log index at which a checkpoint is useful to the requester.
        at_least: LogIndex,
        /// The highest log index at which a checkpoint is useful to the requester.
        at_most: LogIndex,
    },
    /// Starts a Raft snapshot transfer by offering a list of files. The receiver then requests them chunk by chunk.
    SnapshotOffer {
        /// The shard whose snapshot is offered.
        shard: ShardId,
        /// The id of the transfer's stream, which the sender never reuses.
        stream: u64,
        /// The list of files that make up the snapshot.
        manifest: Manifest,
        /// The Raft message (`MsgSnapshot`) to handle once the files are verified, or `None` if the offer is a response
        /// to [`PeerMessage::StateAsk`].
        message: Option<Box<RaftMessage>>,
    },
    /// Requests a chunk of a file in a Raft snapshot transfer.
    SnapshotWant {
        /// The shard whose snapshot is being transferred.
        shard: ShardId,
        /// The id of the transfer's stream, as given in the offer.
        stream: u64,
        /// The index of the requested file in the snapshot's manifest.
        file: u32,
        /// The byte offset of the requested chunk within the file.
        offset: u64,
        /// Number of additional chunks of the file that may be sent after the requested one, without waiting for
        /// another request.
        ahead: u32,
    },
    /// A chunk of a file in a Raft snapshot transfer.
    SnapshotChunk {
        /// The shard whose snapshot is being transferred.
        shard: ShardId,
        /// The id of the transfer's stream, as given in the offer.
        stream: u64,
        /// The index of the chunk's file in the snapshot's manifest.
        file: u32,
        /// The byte offset of the chunk within the file.
        offset: u64,
        /// The chunk's data. Empty if the sender no longer has the file.
        bytes: Bytes,
    },
    /// Sent by the receiver of a Raft snapshot to close the transfer when it needs no more data.
    SnapshotEnd {
        /// The shard whose snapshot was being transferred.
        shard: ShardId,
        /// The id of the transfer's stream, as given in the offer.
        stream: u64,
        /// Whether all of the snapshot's files were received and verified.
        complete: bool,
    },
    /// A replica's state digests at its recent checkpoints, sent to all other replicas of the shard for comparison.
    Marks {
        /// The shard that the digests belong to.
        shard: ShardId,
        /// The sending replica's checkpoints and their digests.
        report: MarkReport,
    },
    /// A replica's estimate of its shard's clock.
    Time {
        /// The shard whose time is reported.
        shard: ShardId,
        /// The sending replica's estimate of the shard time.
        report: TimeReport,
    },
    /// Requests the shard map, if the receiver has a newer version than the sender.
    MapAsk {
        /// The version of the shard map that the sender has.
        have: MapVersion,
    },
    /// A full copy of the sender's shard map.
    MapTell(ShardMap),
    /// The sender's shard map, as a diff from the version that the receiver gave in its `MapAsk`.
    MapChanges(Box<MapChanges>),
    /// Asks the meta shard's leader to record the sender's addresses, zone and weight.
    DescribeNode(NodeDescription),
    /// Sent by a shard's leader to make the receiver create a new replica with an empty log.
    CreateReplica {
        /// The shard that the new replica belongs to.
        shard: ShardId,
        /// The id of the replica to create.
        replica: ReplicaId,
        /// The Raft group's configuration, which includes the new replica.
        configuration: Configuration,
    },
    /// Reports a change for the meta shard's leader to record: either [`ClusterCommand::ReportReplicas`] or
    /// [`ClusterCommand::ReplicasDeleted`].
    ClusterTell(Box<ClusterCommand>),
    /// Reports how recent the sender's advance copy of a planned split's child shard is. The checkpoint job `Prepare`
    /// makes that copy. On the wire, this message is called `split_copy`.
    PrepareProgress {
        /// The child shard.
        shard: ShardId,
        /// The log index of the parent shard's checkpoint that the copy has reached.
        index: LogIndex,
    },
    /// Reports to the meta shard's leader which cluster members the sender is receiving no messages from.
    Unheard {
        /// The members that are unresponsive from the sender's point of view.
        nodes: Vec<NodeId>,
    },
    /// Reports the sender's free disk space, and the sizes of the shards that it leads, to the meta shard's leader.
    DiskUsage(DiskUsage),
    /// Asks a shard's leader to run a two-phase commit step of a cross-shard transaction. The sender does not need to
    /// have a replica of the shard.
    Step {
        /// The shard that should run the step.
        shard: ShardId,
        /// An id that matches the step to its response. The sending node never reuses it for another step.
        number: u64,
        /// The two-phase commit step to run.
        step: Box<Step>,
    },
    /// The response to a [`PeerMessage::Step`].
    StepAnswer {
        /// The id of the step being answered.
        number: u64,
        /// The step's outcome, or the reason why it failed.
        result: Box<Result<StepAnswer, StepFailure>>,
    },
    /// A message of the protocol that takes a consistent cut for a read snapshot or a backup.
    Cut(Box<CutMessage>),
    /// Announces the version of the sender's user table, or 0 if it has none.
    UsersVersion(u64),
    /// The cluster-wide settings, sent in response to [`Self::DiskUsage`].
    Settings(Box<ClusterSettings>),
    /// Measures the round-trip time to the receiver, and reports whether the sender considers the receiver slow.
    Ping(Ping),
    /// The response to a [`PeerMessage::Ping`].
    Pong(Pong),
    /// Sends the user table to a node that has an older version.
    UsersTell {
        /// The sender's copy of the user table.
        users: Arc<Users>,
        /// Whether the sender has an up-to-date replica of the meta shard.
        is_current: bool,
    },
}

/// Identifies one round of leadership checks (batched ReadIndex), in which a node confirms that it still leads its
/// shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeadershipRound {
    /// The random id of the sending node's current run. It keeps responses to a check from before a restart from being
    /// accepted afterwards.
    pub run: u64,
    /// The sequence number of this round of leadership checks. It increases with each round until the node restarts.
    pub number: u64,
}

/// A node's claim to be the leader of a shard, which it asks a peer to confirm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimedLeadership {
    /// The shard that the sender claims to lead.
    pub shard: ShardId,
    /// The receiver's replica that should confirm the claim.
    pub replica: ReplicaId,
    /// The Raft term in which the sender is the leader.
    pub term: Term,
}

/// Maximum number of shards in one [`PeerMessage::LeadershipAsk`] or its response. Larger messages are rejected, so a
/// round with more shards is split across several messages.
pub const LEADERSHIPS_MAX: usize = 4_096;

/// A replica's report of its recent checkpoints and their digests. Reports can safely be lost, delayed or duplicated,
/// since the digest at a given index never changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MarkReport {
    /// A sequence number that increases with each report within one run of the node, so that outdated reports can be
    /// ignored.
    pub number: u64,
    /// The replica's newest durable checkpoints, in ascending index order. At most [`REPORTED_MARKS_MAX`].
    pub checkpoints: Vec<MarkDigest>,
    /// The log index of the last checkpoint that the replica skipped because it was busy, or 0 if there is none.
    pub skipped: LogIndex,
    /// Whether the replica needs the leader to propose a new checkpoint mark: the log entry at which all replicas take
    /// the same checkpoint.
    pub wants_mark: bool,
    /// Whether the sender asks the receiver to respond with its own report.
    pub wants_answer: bool,
}

/// A replica's estimate of its shard's clock. A delayed report is harmless: its time is merely lower than it could be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeReport {
    /// The sender's estimate of the shard's replicated clock when the report was sent.
    pub time: LogTime,
    /// The index of the last log entry that the sending replica had applied.
    pub applied: LogIndex,
    /// Whether the sender asks the receiver to respond with its own estimate.
    pub wants_answer: bool,
}

/// The digest of a replica's state at a checkpoint mark, the log entry at which all replicas take the same checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkDigest {
    /// The log index at which the checkpoint was taken.
    pub index: LogIndex,
    /// The digest of the replica's state at the checkpoint.
    pub digest: Digest,
}

/// Maximum number of checkpoints in a [`MarkReport`]. Larger reports are rejected.
pub const REPORTED_MARKS_MAX: usize = 8;

/// A special file number that turns a [`PeerMessage::SnapshotWant`] into a keepalive for the stream, which requests no
/// data.
pub const KEEP_STREAM: u32 = u32::MAX;

/// Maximum number of Raft snapshot chunks that are sent ahead of the requested one. The receiver drops any additional
/// chunks. This allows 1 MiB in flight, which sustains the default replica move rate at round-trip times of up to 30
/// ms.
pub const PIECES_AHEAD_MAX: u32 = 3;

/// Maximum size in bytes of an append on the main connection. Larger appends use the bulk connection, so that they
/// don't delay heartbeats.
pub const MAIN_LANE_BYTES_MAX: usize = 64 * 1024;

/// One of the three connections to a peer. Message order is preserved within a connection, but not across connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// The connection for heartbeats, votes, acknowledgements, small appends and all other small messages.
    Main,
    /// The connection for large messages: appends, two-phase commit steps, and messages of the consistent cut protocol.
    /// It also carries small appends that must not overtake large ones.
    Bulk,
    /// The connection for Raft snapshot transfers.
    Snapshot,
}

impl PeerMessage {
    /// Returns the connection on which this message is sent.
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

    /// Returns the shard that the message is about, or `None` if it is not about exactly one shard, as with shard map
    /// messages.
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
            | Self::PrepareProgress { shard, .. }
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

    /// Returns an estimate of the message's size in bytes, both on the network and on the heap.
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
