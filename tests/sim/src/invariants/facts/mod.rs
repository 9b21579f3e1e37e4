//! The facts that the simulator reports to the checkers about replicas. A fact is plain data, and is reported once,
//! when it happens.
//!
//! The simulator can observe all nodes at the same instant, so it reports what actually happened rather than what a
//! node believes. Log contents come from the batches that a node submits to its disk, and a replica's votes and
//! acknowledgements come from the messages that it sends. After every event, the simulator reports a [`Fact::View`] for
//! each replica whose view changed.

pub mod counters;
pub mod groups;
pub mod logs;
#[cfg(test)]
pub(crate) mod testing;
mod topic_run;
pub mod versions;

pub use self::topic_run::{TopicRun, TopicStep};

use kv_core::{
    command::{Command, CommandOutcome},
    configuration::{Configuration, ConfigurationChange},
    shard_map::Arc,
    state::sessions::SessionBounds,
    types::{Digest, Epoch, LogIndex, NodeId, ReplicaId, Revision, Sequence, SessionId, ShardId, Term, Token},
};
use kv_judge::history::{Name, ObservedEntry};
use xxhash_rust::xxh3::xxh3_64;

/// The configured limits of a simulation run that the checkers need to know.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Maximum age of a leader's oldest acknowledged but uncommitted async write. Beyond this age, new async writes
    /// must wait. The value is in simulated microseconds, and assumes the slowest clock in the run.
    pub uncommitted_micros_max: u64,
    /// Maximum number of acknowledged but uncommitted async writes per shard.
    pub uncommitted_commands_max: usize,
    /// Maximum total size of the acknowledged but uncommitted async writes per shard, in bytes.
    pub uncommitted_bytes_max: u64,
    /// The limits on the client sessions that a shard retains.
    pub sessions: SessionBounds,
}

/// Identifies a replica, along with its shard and the node that hosts it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaLocation {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// The shard that the replica belongs to.
    pub shard: ShardId,
    /// The replica's id.
    pub replica: ReplicaId,
}

impl std::fmt::Display for ReplicaLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "replica {} of shard {} on node {}", self.replica, self.shard, self.node)
    }
}

/// A replica's Raft role in its current term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The replica is a follower.
    #[default]
    Follower,
    /// The replica is running a pre-vote to find out whether it could win an election.
    PreCandidate,
    /// The replica is requesting votes in an election.
    Candidate,
    /// The replica is the shard's leader.
    Leader,
}

/// A replica's Raft and state machine status, as reported by its own node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaView {
    /// The replica that this view describes.
    pub place: ReplicaLocation,
    /// The replica's Raft role.
    pub role: Role,
    /// The replica's current Raft term.
    pub term: Term,
    /// The candidate that the replica voted for in its current term, if any.
    pub vote: Option<ReplicaId>,
    /// The current leader as known to the replica, if any.
    pub leader: Option<ReplicaId>,
    /// The highest log index that the replica knows to be committed.
    pub commit: LogIndex,
    /// The applied index of the replica's state machine, as opposed to the one that raft-rs tracks.
    pub applied: LogIndex,
    /// The first index that the replica's Raft log still holds.
    pub first_index: LogIndex,
    /// The last index in the replica's Raft log, including unsynced entries.
    pub last_index: LogIndex,
    /// The arc of the hash ring that the replica's state machine owns. `None` for the meta shard, or while the
    /// replica's state is unverified.
    pub arc: Option<Arc>,
    /// The shard's epoch (the version of its shard map entry) according to the replica's state machine, or 0 while the
    /// replica's state is unverified.
    pub epoch: Epoch,
}

/// Identifies a Raft log entry by its index, term and content hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryFingerprint {
    /// The entry's log index.
    pub index: LogIndex,
    /// The term in which the entry was proposed.
    pub term: Term,
    /// The hash of the entry's type and data, as computed by [`hash_entry`].
    pub hash: u64,
}

/// A command from an applied log entry, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    /// The write's session and sequence number, if it was sent in a session.
    pub stamp: Option<(SessionId, Sequence)>,
    /// The key and value that the command writes, or `None` if it is not a write.
    pub write: Option<AppliedWrite>,
    /// The command's outcome. For a retried write, this is the outcome as cached in its session.
    pub outcome: CommandOutcome,
}

/// The key and value written by an applied command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedWrite {
    /// The key that is written.
    pub key: Name,
    /// The value that is put, or `None` for a delete.
    pub value: Option<Name>,
}

/// A WAL record that was synced to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncedRecord {
    /// A Raft log entry, which replaces all entries at or above its index.
    Entry {
        /// The entry's log index.
        index: LogIndex,
        /// The term in which the entry was proposed.
        term: Term,
    },
    /// A new truncation point for the Raft log. A checkpoint replaces all entries up to this point.
    Boundary {
        /// The last log index that the checkpoint covers.
        index: LogIndex,
    },
    /// The replica's Raft hard state: its term and vote.
    HardState {
        /// The replica's current term.
        term: Term,
        /// The candidate that the replica voted for in `term`, if any.
        vote: Option<ReplicaId>,
    },
}

/// Something that a replica did or that happened to it, as reported by the simulator to the checkers.
#[derive(Clone, Debug)]
pub enum Fact {
    /// A replica started, either because its node's process started or because the replica was just created. It has
    /// only the state given here, and retains nothing in memory from an earlier start.
    Started {
        /// The replica that started.
        place: ReplicaLocation,
        /// The 1-based count of process starts on the replica's node.
        start: u64,
        /// The term in the recovered hard state.
        term: Term,
        /// The vote in the recovered hard state, if any.
        vote: Option<ReplicaId>,
        /// The recovered commit index, which can be lower than before the restart.
        commit: LogIndex,
        /// The index and term of the recovered log's truncation point. A checkpoint replaces all entries up to it.
        boundary: (LogIndex, Term),
        /// The recovered log entries, starting just after the truncation point.
        entries: Vec<EntryFingerprint>,
    },
    /// A node restarted without one of its replicas, because the replica's creation had not been synced to disk.
    ///
    /// If a replica goes missing although its creation was synced, the checkers detect that later, when it is recreated
    /// and starts.
    NotFound {
        /// The replica that is missing.
        place: ReplicaLocation,
    },
    /// A replica's tombstone was synced, so the replica is permanently removed from its node.
    Removed {
        /// The replica that was removed.
        place: ReplicaLocation,
    },
    /// A Raft configuration change was committed. These facts are reported in log order, and before any fact that
    /// depends on the new configuration. Each group's first configuration is the one from bootstrap.
    Configured {
        /// The shard whose configuration changed.
        shard: ShardId,
        /// The log index of the configuration change entry.
        index: LogIndex,
        /// The configuration in effect from `index` onwards.
        configuration: Configuration,
    },
    /// A running replica dropped its state machine's state. It will load another state, which can be older, and reapply
    /// the entries after it.
    StateLost {
        /// The replica that dropped its state.
        place: ReplicaLocation,
    },
    /// A log entry was submitted to the disk, replacing all entries at or above its index. These facts are reported in
    /// log order.
    Appended {
        /// The replica that appended the entry.
        place: ReplicaLocation,
        /// The entry that was appended.
        entry: EntryFingerprint,
    },
    /// A WAL block was synced. This is reported before the node is notified of the sync.
    Synced {
        /// The replica whose records were synced.
        place: ReplicaLocation,
        /// The replica's records in the synced block, in order.
        records: Vec<SyncedRecord>,
    },
    /// A Raft snapshot was installed. The replica's log is now empty, and continues after the snapshot's index.
    Installed {
        /// The replica that installed the snapshot.
        place: ReplicaLocation,
        /// The last log index that the snapshot covers.
        index: LogIndex,
        /// The term of the last log entry that the snapshot covers.
        term: Term,
        /// The digest (hash) of the state in the snapshot.
        digest: Digest,
    },
    /// A replica became leader. This is reported before any messages that it sends as leader in that term.
    BecameLeader {
        /// The replica that won the election.
        place: ReplicaLocation,
        /// The term in which the replica is leader.
        term: Term,
        /// The leader's last log index when it won the election, before it appended the first entry of its term.
        last_index: LogIndex,
    },
    /// A replica *sent* a message that depends on its persistent Raft state: a vote request, a vote, an append, or an
    /// append response.
    ///
    /// Two kinds of message are excluded. Pre-votes don't carry the sender's own term, and heartbeat responses may be
    /// sent before the term is synced.
    Promised {
        /// The replica that sent the message.
        place: ReplicaLocation,
        /// The Raft term in the message.
        term: Term,
        /// The candidate that the sender voted for, if the message grants a vote or requests votes (an implicit vote
        /// for the sender).
        vote: Option<ReplicaId>,
        /// For a successful append response, the index up to which the replica claims that its log matches the
        /// leader's.
        accepted: Option<LogIndex>,
    },
    /// A replica learned that its log is committed up to an index. This is reported whenever its commit index changes.
    Committed {
        /// The replica whose commit index changed.
        place: ReplicaLocation,
        /// The replica's new commit index.
        index: LogIndex,
        /// The replica's current term. The entry was committed in this term or an earlier one.
        term: Term,
    },
    /// A log entry was applied to a replica's state machine.
    Applied {
        /// The replica that applied the entry.
        place: ReplicaLocation,
        /// The entry that was applied.
        entry: EntryFingerprint,
        /// The entry's commands in order, with their outcomes. Empty if the entry has no commands.
        commands: Vec<AppliedCommand>,
    },
    /// A log entry was applied for the first time on any replica, which means that it is committed. This fact is
    /// reported once per index, in log order, before the [`Fact::Applied`] of the replica that applied the entry. It is
    /// reported even if the simulator corrupted that replica's state.
    FirstApplied {
        /// The shard whose log contains the entry.
        shard: ShardId,
        /// The entry's log index.
        index: LogIndex,
        /// The term in which the entry was proposed.
        term: Term,
        /// The commands in the entry.
        commands: Vec<Command>,
        /// The requested Raft configuration change, if this is a configuration change entry.
        change: Option<ConfigurationChange>,
    },
    /// A replica reported the digest (hash) of its entire state. Replicas whose state the simulator corrupted are
    /// excluded.
    ReportedDigest {
        /// The replica that reported the digest.
        place: ReplicaLocation,
        /// The applied index of the state that was hashed.
        index: LogIndex,
        /// The digest of the replica's state at `index`.
        digest: Digest,
    },
    /// A leader acknowledged an async write before it was committed.
    AcceptedAsync {
        /// The leader that acknowledged the write.
        place: ReplicaLocation,
        /// The async write's token, which holds its position in the Raft log.
        token: Token,
        /// The size of the write's command in bytes, as the leader counts it towards the limit on uncommitted async
        /// writes.
        bytes: u64,
        /// How long the response was delayed because the node was paused, in microseconds.
        held_micros: u64,
    },
    /// A replica responded to a `wait_durable` request.
    AnsweredWaitDurable {
        /// The replica that responded.
        place: ReplicaLocation,
        /// The token (Raft log position) of the async write whose durability the client queried.
        token: Token,
        /// `true` if the replica reported the write as durable, and `false` if it reported the write as lost. This
        /// event is not emitted if the write was too old for the replica to tell.
        durable: bool,
    },
    /// A replica responded to a single-key read.
    AnsweredRead {
        /// The replica that served the read.
        place: ReplicaLocation,
        /// The key that was read.
        key: Name,
        /// The entry in the response, or `None` if the key was absent.
        entry: Option<ObservedEntry>,
        /// The shard's revision in the state that was read.
        at: Revision,
    },
    /// A leader acknowledged a committed write.
    AcknowledgedWrite {
        /// The leader that acknowledged the write.
        place: ReplicaLocation,
        /// The revision assigned to the write, or 0 if it changed nothing.
        revision: Revision,
    },
    /// A replica responded to a read that allows stale data. This is reported after the read's [`Fact::AnsweredRead`].
    AnsweredStaleRead {
        /// The replica that served the read.
        place: ReplicaLocation,
        /// The shard's revision in the state that was read.
        at: Revision,
        /// Maximum staleness that the client accepts, in microseconds on the replica's clock, or `None` if there is no
        /// limit.
        requested_age_micros_max: Option<u64>,
        /// The staleness reported in the response, in microseconds on the replica's clock, or `None` if unknown.
        reported_age_micros: Option<u64>,
        /// The simulated time at which the returned data was up to date, according to the response. `None` if the
        /// response doesn't report its staleness.
        ///
        /// This is the time of the response minus the reported staleness, both measured on the replica's clock. A
        /// staleness of 0 means that the read was linearizable, in which case the request's arrival time is used.
        current_at_micros: Option<u64>,
    },
    /// A replica continues applying entries after `index`, which need not be the last index that it applied. This is
    /// reported when the replica's state is verified again, or when the simulator corrupted the state and stopped
    /// checking it for a while.
    StateReset {
        /// The replica whose state was reset.
        place: ReplicaLocation,
        /// The applied index of the replica's state.
        index: LogIndex,
    },
    /// A replica has a durable checkpoint of its state.
    Checkpointed {
        /// The replica that has the checkpoint.
        place: ReplicaLocation,
        /// The last log index that the checkpoint covers.
        index: LogIndex,
        /// The digest (hash) of the state in the checkpoint.
        digest: Digest,
    },
    /// A replica offered a checkpoint to another replica, as the first step of sending a Raft snapshot.
    Offered {
        /// The replica that offered the checkpoint.
        place: ReplicaLocation,
        /// The last log index that the checkpoint covers.
        index: LogIndex,
        /// The digest (hash) of the state in the checkpoint.
        digest: Digest,
    },
    /// A replica discarded its state because a quorum has a different state at the same index.
    Discarded {
        /// The replica that discarded its state.
        place: ReplicaLocation,
        /// The log index at which the states differed.
        index: LogIndex,
    },
    /// A replica's status after a simulator event. This is only reported if the status changed.
    View(ReplicaView),
}

/// Hashes a Raft log entry's numeric type and its data.
#[must_use]
pub fn hash_entry(entry_type: u8, data: &[u8]) -> u64 {
    xxh3_64(data) ^ u64::from(entry_type).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
