//! The inputs and outputs of a turn. These plain values are the whole boundary between the algorithm and the outside
//! world.
//!
//! Invariant: effects leave a turn only by its return value. The core has no channel, callback, lock or async function.

use std::sync::Arc;

pub use super::fetch::{Fetch, TURN_WAITS_MAX};
use super::message::{PeerMessage, SlowReason};
pub use super::message_refusal::MessageRefusal;
pub use crate::model::types::Durability;
pub use crate::storage::log::record::LogReport;
use crate::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    model::{
        backup::{BackupAnswer, BackupRequest},
        command::{
            ClusterCommand, ClusterOutcome, JoiningNode, Previous, Transacted, Transaction, Write,
            two_phase::{Step, StepAnswer},
        },
        error::Error,
        level::Level,
        range::KeyRange,
        shard_map::{NodeDescription, ShardMap},
        snapshot::{Loss, SnapshotAnswer, SnapshotId},
        topic::Wait,
        types::{Entry, Epoch, Key, NodeId, ReplicaId, RequestId, Revision, SessionId, ShardId, Time, Token, UserId},
        users::{Need, Users},
    },
    routing::{
        scan::{Page, PageRequest},
        watch::{Changes, ChangesRequest},
    },
    storage::log::record::LogBatch,
};

/// An input of `Node::turn`.
#[derive(Clone, Debug)]
pub enum Input {
    /// One tick of the logical clock. After a stall there is one tick, not all that were missed.
    Tick,
    /// A message from a peer whose handshake was accepted.
    Peer {
        /// The node that sent it.
        from: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// The transport could not deliver a message, or gave up a connection on which it had sent one.
    Undelivered {
        /// The node that should have received it.
        to: NodeId,
        /// The message's shard; `None` stands for all shards.
        shard: Option<ShardId>,
    },
    /// The main connection to a peer was made, or is gone.
    Contact {
        /// The peer.
        peer: NodeId,
        /// The level of its build; `None` if there is no connection any more.
        level: Option<Level>,
    },
    /// A client's request.
    Request(Request),
    /// The log has synced this batch and all earlier ones.
    Synced(LogReport),
    /// An event of the checkpoint thread.
    Checkpoint(Box<CheckpointEvent>),
    /// A fetch has ended.
    Fetched(Box<Fetch>),
    /// The free space on the disk, reported at least once a second, and more often as the disk fills.
    DiskFree {
        /// Free bytes for this process.
        bytes: u64,
    },
    /// Puts are to leave room on the disk for a merge of the largest replica, beside the reserve. Given once at the
    /// start, unless the operator has chosen the reserve.
    ReserveCompactionHeadroom,
    /// The node is to keep the room that it kept in its last run. Given once at the start, behind
    /// [`Input::ReserveCompactionHeadroom`].
    RestoreHeadroom {
        /// That room.
        saved: SavedHeadroom,
        /// The size of the largest replica's files, which stands for its merge until all replicas are loaded.
        compaction_bytes: u64,
    },
    /// The node's memory budget, given once at the start. A small budget makes its leaders evict idle sessions sooner.
    MemoryBudget {
        /// The size of the budget.
        bytes: usize,
    },
    /// The CPU time of the thread that takes the turns, reported about once a second.
    CpuUsage {
        /// The share of a core that it has used since the last report.
        thousandths: u32,
    },
    /// This node's addresses, zone and weight, given once at the start. The meta shard records them if they have
    /// changed.
    Describe(NodeDescription),
    /// The node is about to stop. It must hand over all leaderships, and accept no new requests.
    PrepareToStop,
    /// Whether the node fails its clients, as with an expired certificate or lost files. Meanwhile it votes and serves
    /// its open connections, but leads only where no other node will.
    DeclineLeadership(bool),
    /// The log must [give up segments](crate::log::Log::vacate) in which these shards still have entries.
    VacateLog(Vec<ShardId>),
    /// A node that asks to join wants to replace the member at its address.
    Claim(Box<JoiningNode>),
    /// Whether this node keeps the cluster's level where it is.
    HoldLevel(bool),
}

/// An output of `Node::turn`. Outputs are carried out in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Sends a message to a peer. It may be lost, but is never sent twice.
    Send {
        /// The node that receives it.
        to: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// Writes this batch to the log and syncs it. The next batch follows only after this one was reported as synced.
    LogBatch(LogBatch),
    /// A job for the checkpoint thread.
    Checkpoint(Box<CheckpointJob>),
    /// A lookup for a thread that may wait for the disk.
    Fetch(Box<Fetch>),
    /// The answer to a request; exactly one for each.
    Reply {
        /// The request.
        request: RequestId,
        /// The result.
        result: Result<Answer, Error>,
    },
    /// The map has changed, and must be sent to clients that watch it.
    MapChanged(ShardMap),
    /// Connections with peers of a lower level than this must be closed, and refused from now on. It comes before the
    /// messages that such a peer would not understand.
    RequireLevel(Level),
    /// Authentication is on, and this table decides from now on.
    EnforceUsers(Arc<Users>),
    /// Stores the table that is enforced. Once that is synced, the node may confirm its version.
    StoreUsers(Arc<Users>),
    /// An event for operators.
    Notice(Notice),
}

/// A request that the server has accepted. Keys and values are within bounds by their types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Its number, below [`RequestId::FIRST_OF_NODE`]. The reply carries it.
    pub id: RequestId,
    /// Its shard, according to the client's map.
    pub shard: ShardId,
    /// The epoch of the row that the client used; `None` if it knows none.
    pub epoch: Option<Epoch>,
    /// The time at which the client stops waiting, on this node's clock.
    pub deadline: Time,
    /// The operation.
    pub operation: Operation,
}

/// The operation of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads a key.
    Get {
        /// The key.
        key: Key,
        /// The consistency of the read.
        consistency: Consistency,
    },
    /// Changes a key.
    Write {
        /// The change.
        write: Write,
        /// The durability; `None` for the cluster's default.
        durability: Option<Durability>,
    },
    /// Reads a key with the time that it has left.
    GetTtl {
        /// The key.
        key: Key,
        /// The consistency of the read.
        consistency: Consistency,
    },
    /// Reads the first keys of a range.
    Page {
        /// The range, and the size of the page.
        request: Box<PageRequest>,
        /// The consistency of the read.
        consistency: Consistency,
    },
    /// Waits for changes of a range. Any replica answers, but only the leader if the request names no revision.
    Changes(Box<ChangesRequest>),
    /// Runs a transaction that [`Transaction::check`] has accepted. It is sync.
    Transact(Box<Transaction>),
    /// Waits for messages of a topic. Only the leader answers.
    AwaitMessages(Box<Wait>),
    /// Runs a step of a transaction over shards. Only nodes send it.
    Step(Box<Step>),
    /// Opens a session with the shard, for this user.
    /// With a key, it is opened only if that key's writes can run in it.
    OpenSession(UserId, Option<Key>),
    /// Waits until a write is durable, or says that it is lost.
    WaitDurable {
        /// The write.
        token: Token,
    },
    /// Changes the members of the cluster, or the plans for replicas. Only in the meta shard, and only
    /// [`ClusterCommand::Join`], [`ClusterCommand::SetMemberState`], [`ClusterCommand::Plan`], [`ClusterCommand::Split`],
    /// [`ClusterCommand::Accept`], [`ClusterCommand::Policy`] and [`ClusterCommand::UserStore`].
    ChangeCluster(Box<ClusterCommand>),
    /// A request of a backup or a restore.
    Backup(Box<BackupRequest>),
    /// A request about a snapshot.
    Snapshot(Box<SnapshotRequest>),
    /// Hands the shard's leadership to another node.
    TransferLeader {
        /// The node that is to lead.
        to: NodeId,
    },
}

/// A request about a [snapshot](crate::snapshot).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotRequest {
    /// Opens a snapshot of a range, for this user.
    Open(KeyRange, UserId),
    /// Keeps a snapshot for another minute, and gets its table.
    Renew(SnapshotId),
    /// The same, and lets a snapshot of this user end early if it lies idle while the user's new ones find no room.
    GiveWay(SnapshotId, UserId),
    /// Ends a snapshot of this user.
    Close(SnapshotId, UserId),
    /// Reads a key. The answer is [`Answer::Got`].
    Get(SnapshotId, Key),
    /// Reads the first keys of a range. The answer is [`Answer::Page`].
    Page(SnapshotId, PageRequest),
}

impl Operation {
    /// The right that its caller needs.
    #[must_use]
    pub fn need(&self) -> Need<'_> {
        match self {
            Self::Get { key, .. } | Self::GetTtl { key, .. } => Need::Read(key.as_bytes()),
            Self::Page { request, .. } => Need::ReadRange(&request.scan.range),
            Self::Changes(request) => Need::ReadRange(&request.range),
            Self::AwaitMessages(wait) => Need::Read(wait.partition.prefix()),
            Self::Transact(transaction) => Need::Transact(transaction),
            Self::Write { write, .. } => Need::Write(write.key.as_bytes()),
            Self::OpenSession(..) | Self::WaitDurable { .. } => Need::Any,
            Self::Backup(request) => match &**request {
                BackupRequest::Step(..) => Need::Backup,
                BackupRequest::Note(note) if note.closes_shard() => Need::Restore,
                BackupRequest::Note(_) => Need::Admin,
                BackupRequest::Put(_, puts) => Need::Transact(puts),
            },
            Self::Snapshot(request) => match &**request {
                SnapshotRequest::Open(range, _) => Need::ReadRange(range),
                SnapshotRequest::Renew(_) | SnapshotRequest::GiveWay(..) | SnapshotRequest::Close(..) => Need::Any,
                SnapshotRequest::Get(_, key) => Need::Read(key.as_bytes()),
                SnapshotRequest::Page(_, page) => Need::ReadRange(&page.scan.range),
            },
            Self::Step(_) | Self::ChangeCluster(_) | Self::TransferLeader { .. } => Need::Admin,
        }
    }

    /// The level that the entry needs which it writes.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Write { write, .. } => write.action.level(),
            Self::Transact(transaction) => transaction.level(),
            Self::Step(step) => step.level(),
            Self::ChangeCluster(command) if matches!(**command, ClusterCommand::Policy(_)) => command.level(),
            _ => Level::FIRST,
        }
    }

    /// Bytes of its key and its value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Write { write, .. } => {
                write.key.as_bytes().len() + write.action.value().map_or(0, |value| value.as_bytes().len())
            }
            Self::Get { key, .. } | Self::GetTtl { key, .. } => key.as_bytes().len(),
            Self::Page { request, .. } => request.scan.range.bytes(),
            Self::Changes(request) => request.range.bytes(),
            Self::AwaitMessages(wait) => wait.partition.prefix().len(),
            Self::Transact(transaction) => transaction.bytes(),
            Self::Backup(request) => match &**request {
                BackupRequest::Put(_, puts) => puts.bytes(),
                _ => 0,
            },
            Self::Snapshot(request) => match &**request {
                SnapshotRequest::Open(range, _) => range.bytes(),
                SnapshotRequest::Renew(_) | SnapshotRequest::GiveWay(..) | SnapshotRequest::Close(..) => 0,
                SnapshotRequest::Get(_, key) => key.as_bytes().len(),
                SnapshotRequest::Page(_, page) => page.scan.range.bytes(),
            },
            Self::Step(_)
            | Self::OpenSession(..)
            | Self::WaitDurable { .. }
            | Self::ChangeCluster(_)
            | Self::TransferLeader { .. } => 0,
        }
    }

    /// Names the user whose session or snapshot it opens or uses.
    pub fn set_user(&mut self, caller: UserId) {
        match self {
            Self::OpenSession(user, _) => *user = caller,
            Self::Write { write: Write { session: Some(stamp), .. }, .. } => stamp.user = caller,
            Self::Transact(transaction) => transaction.session.iter_mut().for_each(|stamp| stamp.user = caller),
            Self::Snapshot(request) => {
                if let SnapshotRequest::Open(_, user)
                | SnapshotRequest::GiveWay(_, user)
                | SnapshotRequest::Close(_, user) = &mut **request
                {
                    *user = caller;
                }
            }
            _ => {}
        }
    }
}

/// The kinds of reads of one key. They differ only in their answer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyRead {
    /// [`Operation::Get`].
    Entry,
    /// [`Operation::GetTtl`].
    Ttl,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it began. Only the leader answers.
    #[default]
    Linearizable,
    /// The state was current at most this long ago, by the clock of the node that answers. Any replica answers.
    Bounded {
        /// Greatest age in microseconds.
        age_micros_max: u64,
    },
    /// The state that the replica has applied, of any age. Any replica answers.
    Stale,
}

/// The answer to a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// To `Get`.
    Got {
        /// The key's entry; `None` if the key is absent.
        entry: Option<Entry>,
        /// The shard's revision when it was read.
        revision: Revision,
        /// Greatest possible age of the state that was read, in microseconds: 0 for a linearizable read; `None` if it
        /// is not known, as for a stale read at a replica that has not heard from a leader.
        age_micros: Option<u64>,
    },
    /// To `Write`, acknowledged as sync.
    Written {
        /// The revision of the write; 0 if it changed nothing (the delete of an absent key).
        revision: Revision,
        /// The state of the key before the write.
        previous: Previous,
        /// The write's position in the log; for a remembered outcome, that of its last attempt.
        token: Option<Token>,
    },
    /// To `Write`, acknowledged as async: accepted, not yet committed.
    Accepted {
        /// Identifies the write for `WaitDurable`.
        token: Token,
    },
    /// To `GetTtl`.
    GotTtl {
        /// The key's entry; `None` if the key is absent.
        entry: Option<Entry>,
        /// Milliseconds until the key is due, rounded up; `None` if it lives for ever.
        ttl_millis: Option<u64>,
    },
    /// To `Page`.
    Page(Box<Page>),
    /// To `Changes`; `None` if this replica does not have them.
    Changes(Option<Box<Changes>>),
    /// To `Write` with an increment.
    Counted {
        /// The revision of the write.
        revision: Revision,
        /// The new number.
        number: i64,
    },
    /// To `Transact`.
    Transacted(Box<Transacted>),
    /// To `AwaitMessages`: whether the caller should look. If not, the time is over.
    Awaited(bool),
    /// To a subscriber's `AwaitMessages`: the messages from its offset to the end of the partition, without a gap.
    Messages(Vec<Entry>),
    /// To `Step`.
    Stepped(Box<StepAnswer>),
    /// To `OpenSession`.
    SessionOpened(SessionId),
    /// To `WaitDurable`: the write is committed, on disk at a majority, and applied.
    Durable,
    /// To `WaitDurable`: the write did not take effect, and never will.
    Lost,
    /// To `WaitDurable`: the write is older than the terms that the shard remembers, so its fate can't be determined.
    Forgotten,
    /// To `Backup`.
    Backup(Box<BackupAnswer>),
    /// To `Snapshot`.
    Snapshot(Box<SnapshotAnswer>),
    /// To `ChangeCluster`.
    ClusterChanged(ClusterOutcome),
    /// To `TransferLeader`: the transfer has begun. The status shows whether it succeeds.
    TransferBegun,
}

/// An event for operators. It happened at the time of the turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The role of a replica changed.
    Role {
        /// The shard.
        shard: ShardId,
        /// Whether it leads now.
        leads: bool,
        /// Its term.
        term: crate::model::types::Term,
        /// The leader, if the replica knows it.
        leader: Option<NodeId>,
    },
    /// A replica was taken out of service. It answers no requests until the node is restarted.
    Quarantined {
        /// The shard.
        shard: ShardId,
        /// The reason.
        reason: String,
    },
    /// A new replica was created here, at the request of its group's leader. Its state comes with a snapshot.
    ReplicaCreated {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A replica was removed from its group, and is deleted here.
    ReplicaRemoved {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A replica begins to serve, because its state has been verified.
    Verified {
        /// The shard.
        shard: ShardId,
        /// The index of the verified state.
        index: crate::model::types::LogIndex,
    },
    /// A replica has no usable state, and must get it from a peer.
    StateLost {
        /// The shard.
        shard: ShardId,
        /// The reason.
        reason: String,
    },
    /// A replica skipped a mark, because it was busy with a checkpoint.
    MarkSkipped {
        /// The shard.
        shard: ShardId,
        /// The mark.
        index: crate::model::types::LogIndex,
    },
    /// A replica's state differed from that of a majority. It was discarded, and the replica gets the state of the
    /// majority.
    Diverged {
        /// The shard.
        shard: ShardId,
        /// The mark at which they differed.
        index: crate::model::types::LogIndex,
        /// The digest of this replica.
        own: crate::model::types::Digest,
        /// The digest of the majority.
        majority: crate::model::types::Digest,
        /// The nodes of the majority.
        held_by: Vec<NodeId>,
    },
    /// Replicas of a shard have different states, and no majority agrees on one. This replica answers no requests.
    Disputed {
        /// The shard.
        shard: ShardId,
        /// The mark at which they differ.
        index: crate::model::types::LogIndex,
        /// The known digests at that mark, by node.
        held: Vec<(NodeId, crate::model::types::Digest)>,
    },
    /// The dispute is over: a majority agrees with this replica.
    DisputeResolved {
        /// The shard.
        shard: ShardId,
    },
    /// A message from a peer was refused.
    Refused {
        /// The peer.
        from: NodeId,
        /// The shard that it was about; `None` for messages about the map, and for a list that is empty or too long.
        shard: Option<ShardId>,
        /// The reason.
        reason: MessageRefusal,
    },
    /// A leader has proven that the log lacks entries which this node has acknowledged. The node may have forgotten
    /// votes too, so the shell must mark its directory as an older copy, and stop it.
    RolledBack {
        /// The leader's node.
        leader: NodeId,
        /// The shard.
        shard: ShardId,
    },
    /// The node's leaders have held their writes for a cut, and propose again.
    WritesHeld {
        /// The length of the hold.
        micros: u64,
        /// Whether the cut was a backup's. Only readers must leave writers 95 % of the time.
        is_for_backup: bool,
    },
    /// A snapshot that this node coordinates has ended before its user closed it.
    SnapshotLost(Loss),
    /// The log's disk has not answered for an election timeout. The node hands over its leaderships.
    LogStalled,
    /// The log's disk answers again.
    LogResumed,
    /// Most of the node's partners find it slow. It hands over its leaderships.
    Slow(SlowReason),
    /// The node has kept up with its partners for long enough to lead again.
    Recovered,
    /// The disk is nearly full: client writes are refused.
    DiskLow {
        /// Free bytes.
        free_bytes: u64,
    },
    /// The disk has enough space again: client writes are accepted.
    DiskEnough {
        /// Free bytes.
        free_bytes: u64,
    },
}

/// The room on the disk that a node's puts leave for merges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SavedHeadroom {
    /// Whether puts are to leave room for a whole merge. Otherwise they leave only the log's usual size.
    pub wants_compaction_headroom: bool,
    /// Whether the disk has had that room. Only then is it kept.
    pub has_had_headroom: bool,
    /// The bytes that the log has given up while the disk was full.
    pub lent_bytes: u64,
}
