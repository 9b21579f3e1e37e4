//! The inputs and outputs of an event loop turn. These plain values are the entire interface between the core and the
//! outside world.
//!
//! Invariant: a turn has no side effects other than the outputs that it returns. The core uses no channels, callbacks,
//! locks or async functions.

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

/// An event for a node to handle in `Node::turn`.
#[derive(Clone, Debug)]
pub enum Input {
    /// One tick of the logical clock. After a stall, only one tick is delivered, not all the missed ones.
    Tick,
    /// A message arrived from a peer that has completed the handshake.
    Peer {
        /// The node that sent the message.
        from: NodeId,
        /// The received message.
        message: PeerMessage,
    },
    /// The transport failed to deliver a message, or closed a connection on which it had sent one.
    Undelivered {
        /// The node that the message was addressed to.
        to: NodeId,
        /// The shard that the message was about, or `None` if all shards may be affected.
        shard: Option<ShardId>,
    },
    /// The main connection to a peer was established or lost.
    Contact {
        /// The peer whose connection changed.
        peer: NodeId,
        /// The feature level that the peer's build supports, or `None` if the connection was lost.
        level: Option<Level>,
    },
    /// A request arrived from a client.
    Request(Request),
    /// The WAL has synced the reported batch and all earlier ones.
    Synced(LogReport),
    /// The checkpoint thread reported an event, such as a finished job.
    Checkpoint(Box<CheckpointEvent>),
    /// A background disk read that was requested with `Output::Fetch` has completed.
    Fetched(Box<Fetch>),
    /// A report of the free disk space. It is delivered at least once per second, and more often as the disk fills up.
    DiskFree {
        /// Number of free bytes available to this process.
        bytes: u64,
    },
    /// Makes the node reject puts early enough to keep disk space for a compaction of its largest replica, in addition
    /// to the disk reserve. Delivered once at startup, unless the operator turned this headroom off, for example by
    /// lowering the reserve.
    ReserveCompactionHeadroom,
    /// Restores the node's compaction headroom after a restart. The headroom is the disk space that puts must leave
    /// free for compaction. Delivered once at startup, after [`Input::ReserveCompactionHeadroom`].
    RestoreHeadroom {
        /// The state of the compaction headroom, as saved before the node restarted.
        saved: SavedHeadroom,
        /// The size of the largest replica's files, in bytes. It serves as the estimate of the space that a compaction
        /// needs until all replicas are loaded.
        compaction_bytes: u64,
    },
    /// Sets the node's memory budget. Delivered once at startup. With a small budget, the node's leaders evict idle
    /// sessions sooner.
    MemoryBudget {
        /// The node's memory budget, in bytes.
        bytes: usize,
    },
    /// A report of the event loop thread's CPU usage, delivered about once per second.
    CpuUsage {
        /// The thread's CPU usage since the last report, in thousandths of a core.
        thousandths: u32,
    },
    /// Provides this node's addresses, zone and weight. Delivered once at startup. The meta shard records them if they
    /// changed.
    Describe(NodeDescription),
    /// The node is about to shut down. It must transfer all its leaderships and stop accepting new requests.
    PrepareToStop,
    /// Sets whether the node should avoid leadership because it can't serve clients properly, for example due to an
    /// expired certificate or lost files. While set, the node still votes and serves its open connections, but only
    /// leads shards that no other node will.
    DeclineLeadership(bool),
    /// Makes these shards take a checkpoint and truncate their Raft logs. They still have entries in WAL segments whose
    /// contents were destroyed while the node was running. The WAL can only [remove](crate::log::Log::vacate) those
    /// segments once no shard needs them.
    VacateLog(Vec<ShardId>),
    /// A node that is requesting to join the cluster asks to replace the existing member at its address.
    Claim(Box<JoiningNode>),
}

/// An effect requested by `Node::turn`. The caller must execute outputs in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Sends a message to a peer. The message may be lost, but is never sent twice.
    Send {
        /// The node to send the message to.
        to: NodeId,
        /// The message to send.
        message: PeerMessage,
    },
    /// Writes a batch to the WAL and fsyncs it. The node only outputs the next batch after this one is reported as
    /// synced.
    LogBatch(LogBatch),
    /// Submits a job to the checkpoint thread.
    Checkpoint(Box<CheckpointJob>),
    /// Submits a lookup to a background thread, which may block on the disk.
    Fetch(Box<Fetch>),
    /// Sends the response to a client request. Every request gets exactly one response.
    Reply {
        /// The id of the request being answered.
        request: RequestId,
        /// The request's response, or the error with which it failed.
        result: Result<Answer, Error>,
    },
    /// The shard map changed, and must be sent to the clients that are watching it.
    MapChanged(ShardMap),
    /// Closes the connections to peers below this feature level, and rejects them from now on. This output precedes any
    /// message that such a peer would not understand.
    RequireLevel(Level),
    /// Authentication is enabled, and requests must be checked against this user table from now on.
    EnforceUsers(Arc<Users>),
    /// Writes the current user table to disk. The node may only confirm that it has this version of the table once the
    /// write is synced.
    StoreUsers(Arc<Users>),
    /// Reports an event of interest to operators.
    Notice(Notice),
}

/// A client request that the server has accepted. The key and value types guarantee that size limits are respected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The request's id, which is echoed in the response. It must be below [`RequestId::FIRST_OF_NODE`], because higher
    /// ids are reserved for a node's internal requests.
    pub id: RequestId,
    /// The target shard, according to the client's shard map.
    pub shard: ShardId,
    /// The version (epoch) of the shard's entry in the client's shard map, or `None` if the client has no entry for the
    /// shard.
    pub epoch: Option<Epoch>,
    /// The time at which the client stops waiting for a response, on this node's clock.
    pub deadline: Time,
    /// The operation to perform.
    pub operation: Operation,
}

/// The operation that a request asks a shard to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads a key's value and revision.
    Get {
        /// The key to read.
        key: Key,
        /// How fresh the result of the read must be.
        consistency: Consistency,
    },
    /// Writes to a single key, for example with a put, delete or increment.
    Write {
        /// The key, the change to make, and any condition on it.
        write: Write,
        /// When to acknowledge the write, or `None` to use the cluster's default durability.
        durability: Option<Durability>,
    },
    /// Reads a key's entry together with its remaining time to live.
    GetTtl {
        /// The key to read.
        key: Key,
        /// How fresh the result of the read must be.
        consistency: Consistency,
    },
    /// Reads one page of a range scan.
    Page {
        /// The key range to scan, and the page size limits.
        request: Box<PageRequest>,
        /// How fresh the result of the scan must be.
        consistency: Consistency,
    },
    /// Waits for changes in a key range, on behalf of a watch. Any replica can serve this, unless the request has no
    /// start revision, in which case only the leader can.
    Changes(Box<ChangesRequest>),
    /// Runs a transaction that has passed [`Transaction::check`]. Transactions always use sync durability.
    Transact(Box<Transaction>),
    /// Waits until messages are available in a topic partition. Only the leader serves this.
    AwaitMessages(Box<Wait>),
    /// Runs one two-phase commit step of a cross-shard transaction. Only nodes send this, never clients.
    Step(Box<Step>),
    /// Opens a session on the shard for the given user.
    ///
    /// The optional key is one that the client intends to write. If it is given, the request is rejected during a shard
    /// split, because the key may move to a child shard that doesn't have the session.
    OpenSession(UserId, Option<Key>),
    /// Waits until an async write is durable, or reports that it was lost.
    WaitDurable {
        /// The token that was returned when the write was accepted.
        token: Token,
    },
    /// Changes the cluster's membership or replica placement plans. Only the meta shard accepts this, and only for
    /// [`ClusterCommand::Join`], [`ClusterCommand::SetMemberState`], [`ClusterCommand::Plan`],
    /// [`ClusterCommand::Split`], [`ClusterCommand::Accept`], [`ClusterCommand::Policy`] and
    /// [`ClusterCommand::UserStore`].
    ChangeCluster(Box<ClusterCommand>),
    /// Performs one step of a backup or restore.
    Backup(Box<BackupRequest>),
    /// Opens, renews, reads from or closes a read snapshot.
    Snapshot(Box<SnapshotRequest>),
    /// Transfers the shard's leadership to another node.
    TransferLeader {
        /// The node that should become the leader.
        to: NodeId,
    },
}

/// An operation on a read [snapshot](crate::snapshot).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotRequest {
    /// Opens a snapshot of a key range for the given user.
    Open(KeyRange, UserId),
    /// Keeps a read snapshot alive for another minute, and returns the table of shard states that make up the snapshot.
    Renew(SnapshotId),
    /// Renews the given user's snapshot like `Renew`, and marks it as evictable. An evictable snapshot may be closed
    /// early if it is idle and its user needs the capacity for a new snapshot.
    RenewEvictable(SnapshotId, UserId),
    /// Closes a snapshot that belongs to the given user.
    Close(SnapshotId, UserId),
    /// Reads a key from a snapshot. The response is [`Answer::Got`].
    Get(SnapshotId, Key),
    /// Reads one page of a range scan from a snapshot. The response is [`Answer::Page`].
    Page(SnapshotId, PageRequest),
}

impl Operation {
    /// Returns the permission that a client needs in order to perform this operation.
    #[must_use]
    pub fn required_permission(&self) -> Need<'_> {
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
                SnapshotRequest::Renew(_) | SnapshotRequest::RenewEvictable(..) | SnapshotRequest::Close(..) => {
                    Need::Any
                }
                SnapshotRequest::Get(_, key) => Need::Read(key.as_bytes()),
                SnapshotRequest::Page(_, page) => Need::ReadRange(&page.scan.range),
            },
            Self::Step(_) | Self::ChangeCluster(_) | Self::TransferLeader { .. } => Need::Admin,
        }
    }

    /// Returns the feature level required by the log entry that this operation writes.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Write { write, .. } => write.action.level(),
            Self::Transact(transaction) => transaction.level(),
            Self::Step(step) => step.level(),
            Self::ChangeCluster(command) => command.level(),
            _ => Level::FIRST,
        }
    }

    /// Returns the size of the operation's keys and values, in bytes.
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
                SnapshotRequest::Renew(_) | SnapshotRequest::RenewEvictable(..) | SnapshotRequest::Close(..) => 0,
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

    /// Sets the authenticated user as the owner of the session or snapshot that this operation opens or uses.
    pub fn set_user(&mut self, caller: UserId) {
        match self {
            Self::OpenSession(user, _) => *user = caller,
            Self::Write { write: Write { session: Some(stamp), .. }, .. } => stamp.user = caller,
            Self::Transact(transaction) => transaction.session.iter_mut().for_each(|stamp| stamp.user = caller),
            Self::Snapshot(request) => {
                if let SnapshotRequest::Open(_, user)
                | SnapshotRequest::RenewEvictable(_, user)
                | SnapshotRequest::Close(_, user) = &mut **request
                {
                    *user = caller;
                }
            }
            _ => {}
        }
    }
}

/// The kinds of single-key read. They differ only in their response.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyRead {
    /// A read that returns the key's entry ([`Operation::Get`]).
    Entry,
    /// A read that also returns the key's remaining time to live ([`Operation::GetTtl`]).
    Ttl,
}

/// The consistency level of a read, which determines how fresh its result must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read observes every write that was acknowledged before the read started. Only the leader can serve it.
    #[default]
    Linearizable,
    /// Bounded staleness: the read observes a state that was current at most `age_micros_max` ago, by the serving
    /// node's clock. Any replica can serve it.
    Bounded {
        /// Maximum staleness of the result, in microseconds.
        age_micros_max: u64,
    },
    /// The read observes whatever state the replica has applied, however stale. Any replica can serve it.
    Stale,
}

/// The response to a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The response to a `Get`.
    Got {
        /// The key's value and revision, or `None` if the key does not exist.
        entry: Option<Entry>,
        /// The shard's revision at the time of the read.
        revision: Revision,
        /// An upper bound on the staleness of the result, in microseconds. It is 0 for a linearizable read, and `None`
        /// if unknown, for example for a stale read on a replica that has had no contact with a leader.
        age_micros: Option<u64>,
    },
    /// The response to a `Write` that was committed and applied. An async write also gets this response if the leader
    /// could not acknowledge it before the commit.
    Written {
        /// The revision assigned to the write, or 0 if it changed nothing (a delete of an absent key).
        revision: Revision,
        /// The key's state before the write.
        previous: Previous,
        /// The write's position in the Raft log. If the outcome came from the session's cache, this is the position of
        /// the latest retry.
        token: Option<Token>,
    },
    /// The response to an async `Write` that the leader acknowledged early. The write is accepted, but not committed
    /// yet.
    Accepted {
        /// A token that identifies the write in a later `WaitDurable` request.
        token: Token,
    },
    /// The response to a `GetTtl`.
    GotTtl {
        /// The key's value and revision, or `None` if the key does not exist.
        entry: Option<Entry>,
        /// The key's remaining time to live in milliseconds, rounded up, or `None` if it never expires.
        ttl_millis: Option<u64>,
    },
    /// The response to a `Page` request: one page of scan results.
    Page(Box<Page>),
    /// The response to a `Changes` request, or `None` if this replica does not have the requested changes.
    Changes(Option<Box<Changes>>),
    /// The response to a `Write` that increments a counter.
    Counted {
        /// The revision assigned to the increment.
        revision: Revision,
        /// The counter's value after the increment.
        number: i64,
    },
    /// The response to `Transact`: the transaction's outcome.
    Transacted(Box<Transacted>),
    /// The response to `AwaitMessages`: `true` if the client should check for messages now, or `false` if the wait
    /// timed out.
    Awaited(bool),
    /// The response to a subscriber's `AwaitMessages`: all messages from the subscriber's offset to the end of the
    /// partition, with no gaps.
    Messages(Vec<Entry>),
    /// The response to a two-phase commit `Step`.
    Stepped(Box<StepAnswer>),
    /// The response to `OpenSession`: the id of the new session.
    SessionOpened(SessionId),
    /// The response to `WaitDurable` if the write is committed, on disk on a quorum, and applied.
    Durable,
    /// The response to `WaitDurable` if the write did not take effect and never will.
    Lost,
    /// The response to `WaitDurable` if the write's outcome can no longer be determined. Either the write is older than
    /// the shard's history of Raft terms, or its token doesn't match the shard's latest restore from a backup.
    Forgotten,
    /// The response to a `Backup` request.
    Backup(Box<BackupAnswer>),
    /// The response to a `Snapshot` request.
    Snapshot(Box<SnapshotAnswer>),
    /// The response to `ChangeCluster`: the outcome of the cluster command.
    ClusterChanged(ClusterOutcome),
    /// The response to `TransferLeader`: the leadership transfer has started. The cluster status shows whether it
    /// succeeds.
    TransferBegun,
}

/// An event that the core reports to operators. It has no timestamp, because it occurred during the turn that outputs
/// it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A local replica's Raft role changed.
    Role {
        /// The shard whose replica changed its role.
        shard: ShardId,
        /// Whether the replica is now the leader.
        leads: bool,
        /// The replica's current Raft term.
        term: crate::model::types::Term,
        /// The node of the shard's current leader, if the replica knows it.
        leader: Option<NodeId>,
    },
    /// A replica was taken out of service. It serves no requests until the node is restarted.
    Quarantined {
        /// The shard whose replica was quarantined.
        shard: ShardId,
        /// A description of why the replica was quarantined.
        reason: String,
    },
    /// A new replica was created on this node at the request of its shard's leader. It will receive its state as a Raft
    /// snapshot.
    ReplicaCreated {
        /// The shard that the new replica belongs to.
        shard: ShardId,
        /// The id of the new replica.
        replica: ReplicaId,
    },
    /// A replica was removed from its Raft group, and is being deleted from this node.
    ReplicaRemoved {
        /// The shard that the replica belonged to.
        shard: ShardId,
        /// The id of the removed replica.
        replica: ReplicaId,
    },
    /// A replica's state was verified, so the replica starts serving requests.
    Verified {
        /// The shard whose replica was verified.
        shard: ShardId,
        /// The log index at which the replica's state was verified.
        index: crate::model::types::LogIndex,
    },
    /// A replica has no usable state, and must fetch it from a peer.
    StateLost {
        /// The shard whose replica lost its state.
        shard: ShardId,
        /// A description of why the state is unusable.
        reason: String,
    },
    /// A replica skipped a checkpoint mark (the log entry at which all replicas take the same checkpoint), because it
    /// was still busy with another checkpoint.
    MarkSkipped {
        /// The shard whose replica skipped a checkpoint.
        shard: ShardId,
        /// The log index at which the skipped checkpoint should have been taken.
        index: crate::model::types::LogIndex,
    },
    /// A leader stopped waiting for a quorum of current advance copies, and proposed a shard split without them. The
    /// child shard's keys are unavailable until those copies have caught up.
    SplitWithoutCurrentCopies {
        /// The shard that is being split.
        shard: ShardId,
    },
    /// A replica's state diverged from that of a majority. The state was discarded, and will be replaced with the
    /// majority's.
    Diverged {
        /// The shard whose replica diverged.
        shard: ShardId,
        /// The log index of the checkpoint at which the replicas' state digests differed.
        index: crate::model::types::LogIndex,
        /// This replica's state digest at the checkpoint where it diverged.
        own: crate::model::types::Digest,
        /// The state digest on which the majority of replicas agrees.
        majority: crate::model::types::Digest,
        /// The nodes whose replicas have the majority's digest.
        held_by: Vec<NodeId>,
    },
    /// A shard's replicas have diverged, and no majority agrees on one state. This replica stops serving requests.
    Disputed {
        /// The shard whose replicas disagree.
        shard: ShardId,
        /// The log index of the checkpoint at which the replicas' state digests differ.
        index: crate::model::types::LogIndex,
        /// The state digests that are known for the disputed checkpoint, by node.
        held: Vec<(NodeId, crate::model::types::Digest)>,
    },
    /// A disagreement between replicas was resolved: a majority now agrees with this replica's state.
    DisputeResolved {
        /// The shard whose replicas had disagreed.
        shard: ShardId,
    },
    /// A message from a peer was rejected.
    Refused {
        /// The peer that sent the rejected message.
        from: NodeId,
        /// The shard that the rejected message was about. `None` if the message was about the shard map, or was
        /// rejected because its list of shards was empty or too long.
        shard: Option<ShardId>,
        /// The reason why the message was rejected.
        reason: MessageRefusal,
    },
    /// A leader's message showed that this node's WAL is missing entries that the node had acknowledged. The node may
    /// also have lost the record of its Raft votes. The caller must therefore stop the node, and mark its data
    /// directory as an outdated copy.
    RolledBack {
        /// The node of the leader whose message revealed the missing entries.
        leader: NodeId,
        /// The shard whose entries are missing.
        shard: ShardId,
    },
    /// The node's leaders paused writes for a consistent cut (a snapshot or backup), and have now resumed them.
    WritesHeld {
        /// How long writes were paused, in microseconds.
        micros: u64,
        /// Whether writes were paused for a backup rather than for a read snapshot. Read snapshots may pause writes for
        /// at most 5% of the time, while backups have no such limit.
        is_for_backup: bool,
    },
    /// A read snapshot that this node coordinates was lost before its user closed it.
    SnapshotLost(Loss),
    /// A WAL sync has been pending for an election timeout. The node transfers its leaderships to other nodes.
    LogStalled,
    /// The WAL is completing syncs again after a stall.
    LogResumed,
    /// Most of the peers that share shards with this node consider it slow. The node transfers its leaderships to other
    /// nodes.
    Slow(SlowReason),
    /// The node is no longer considered slow: it has kept up with its peers for long enough to lead again.
    Recovered,
    /// The disk is nearly full, so puts are being rejected.
    DiskLow {
        /// The free disk space, in bytes.
        free_bytes: u64,
    },
    /// The disk has enough free space again, so puts are being accepted.
    DiskEnough {
        /// The free disk space, in bytes.
        free_bytes: u64,
    },
}

/// The state of a node's compaction headroom (the disk space that puts leave free), which is persisted across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SavedHeadroom {
    /// Whether puts must leave enough free disk space for a major compaction. If not, they only leave enough for the
    /// WAL to grow to its usual size.
    pub wants_compaction_headroom: bool,
    /// Whether the disk has ever had enough free space for the compaction headroom. The headroom is not enforced until
    /// it has.
    pub has_had_headroom: bool,
    /// Bytes of disk space that the WAL released while the disk was full.
    pub lent_bytes: u64,
}
