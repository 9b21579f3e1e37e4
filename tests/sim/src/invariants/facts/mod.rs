//! The facts about replicas that the simulator gives to the checks. A fact is plain data, and is given once, when it
//! happens.
//!
//! The simulator sees all nodes at one instant, so it reports facts instead of a node's opinion. The contents of a log
//! are taken from the batches that the node hands to its disk, and the promises of a replica from the messages that it
//! sends. At the end of every event the simulator gives a [`Fact::View`] for each replica whose view changed.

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

/// The limits of a run, as far as the checks need them.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// For how long an async write may be uncommitted at the leader that acknowledged it before later ones must wait. The
    /// time is simulated time, for the slowest clock of the run.
    pub uncommitted_micros_max: u64,
    /// The most async writes of a shard that are acknowledged and not committed.
    pub uncommitted_commands_max: usize,
    /// The most bytes of such writes.
    pub uncommitted_bytes_max: u64,
    /// The limits of the sessions that a shard remembers.
    pub sessions: SessionBounds,
}

/// A replica and its place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaLocation {
    /// The node.
    pub node: NodeId,
    /// The shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
}

impl std::fmt::Display for ReplicaLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "replica {} of shard {} on node {}", self.replica, self.shard, self.node)
    }
}

/// The role of a replica in its term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It follows a leader.
    #[default]
    Follower,
    /// It asks whether it could win an election.
    PreCandidate,
    /// It asks for votes.
    Candidate,
    /// It leads the shard.
    Leader,
}

/// The state of a replica, as its node would describe it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaView {
    /// The replica.
    pub place: ReplicaLocation,
    /// Its role.
    pub role: Role,
    /// Its term.
    pub term: Term,
    /// The replica that it voted for in that term.
    pub vote: Option<ReplicaId>,
    /// The replica that it considers the leader.
    pub leader: Option<ReplicaId>,
    /// The highest index that it knows to be committed.
    pub commit: LogIndex,
    /// The applied index of its own state (not raft's).
    pub applied: LogIndex,
    /// The first index that its log still holds.
    pub first_index: LogIndex,
    /// The last index of its log, synced or not.
    pub last_index: LogIndex,
    /// The arc in its state; `None` for the meta shard, or while the replica is unverified.
    pub arc: Option<Arc>,
    /// The epoch in its state; 0 while the replica is unverified.
    pub epoch: Epoch,
}

/// An entry of a log, identified by all three fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryFingerprint {
    /// Its index.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// [`hash_entry`] of its type and data.
    pub hash: u64,
}

/// A command of an applied entry, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    /// The write's sequence in its session, if it has one.
    pub stamp: Option<(SessionId, Sequence)>,
    /// The key and value that it writes; `None` if it is no write.
    pub write: Option<AppliedWrite>,
    /// Its outcome. A remembered outcome is given as it is remembered.
    pub outcome: CommandOutcome,
}

/// The key and value that a command writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedWrite {
    /// The key.
    pub key: Name,
    /// The value; `None` deletes.
    pub value: Option<Name>,
}

/// A synced record of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncedRecord {
    /// An entry; it replaces all entries at or above its index.
    Entry {
        /// Its index.
        index: LogIndex,
        /// Its term.
        term: Term,
    },
    /// The log begins after this index: a state replaces all entries up to it.
    Boundary {
        /// The index.
        index: LogIndex,
    },
    /// Term and vote.
    HardState {
        /// The term.
        term: Term,
        /// The vote in that term.
        vote: Option<ReplicaId>,
    },
}

/// An event on a replica, or something that one does.
#[derive(Clone, Debug)]
pub enum Fact {
    /// A replica started, in the `start`th process of its node. It remembers nothing from before.
    Started {
        /// The replica.
        place: ReplicaLocation,
        /// The number of the node's process, from 1.
        start: u64,
        /// The term of the hard state that recovery found.
        term: Term,
        /// The vote in that term.
        vote: Option<ReplicaId>,
        /// The commit index, which may be lower than the one known before.
        commit: LogIndex,
        /// Index and term of the log's boundary: a checkpoint replaces the entries up to it.
        boundary: (LogIndex, Term),
        /// The entries of the recovered log, from the one after the boundary on.
        entries: Vec<EntryFingerprint>,
    },
    /// A process started, and its disk lacks a replica that the previous process had: the replica was created and not
    /// yet synced. If it was synced all the same, the loss shows when the replica is created again, which is reported
    /// as a start too.
    NotFound {
        /// The replica.
        place: ReplicaLocation,
    },
    /// The tombstone of a replica was synced: it is gone from its node for good.
    Removed {
        /// The replica.
        place: ReplicaLocation,
    },
    /// A change of a group's configuration is committed. These facts come in the order of the log, before any that rests on
    /// the new configuration. The first configuration of each group is that of the founding.
    Configured {
        /// The shard.
        shard: ShardId,
        /// The index of the entry that made the change.
        index: LogIndex,
        /// The configuration from that index on.
        configuration: Configuration,
    },
    /// A running replica gave up its state. It loads another one, which may be older, and applies the entries after
    /// that again.
    StateLost {
        /// The replica.
        place: ReplicaLocation,
    },
    /// An entry was handed to the disk. It replaces all entries at or above its index. These facts come in the order of
    /// the log.
    Appended {
        /// The replica.
        place: ReplicaLocation,
        /// The entry.
        entry: EntryFingerprint,
    },
    /// A block was synced. This fact comes before the node hears of the sync.
    Synced {
        /// The replica.
        place: ReplicaLocation,
        /// The records that the block holds of this replica, in their order.
        records: Vec<SyncedRecord>,
    },
    /// A snapshot was installed: the log now begins at this boundary, and has no entries.
    Installed {
        /// The replica.
        place: ReplicaLocation,
        /// Index of the snapshot.
        index: LogIndex,
        /// Its term.
        term: Term,
        /// The digest of the snapshot's state.
        digest: Digest,
    },
    /// A replica became the leader of a term. This fact comes before any of its messages of that term.
    BecameLeader {
        /// The replica.
        place: ReplicaLocation,
        /// The term.
        term: Term,
        /// The last index of its log when it won, before the entry that opens its term.
        last_index: LogIndex,
    },
    /// A message with a promise was *sent* by a replica: a request for votes, a vote, an append or the answer to one.
    /// Pre-votes are left out, since their term is not the sender's, and so are answers to heartbeats, which may be
    /// sent before their term is synced.
    Promised {
        /// The replica that made the promise.
        place: ReplicaLocation,
        /// The message's term.
        term: Term,
        /// The candidate, if the message grants a vote or asks for votes (which is a vote for oneself).
        vote: Option<ReplicaId>,
        /// In a successful append response: the index up to which the replica says that its log equals the leader's.
        accepted: Option<LogIndex>,
    },
    /// A replica learned that its log is committed up to an index. This fact comes when its commit index changes.
    Committed {
        /// The replica.
        place: ReplicaLocation,
        /// The new commit index.
        index: LogIndex,
        /// The replica's term at that time: the entry was committed in this term or before.
        term: Term,
    },
    /// An entry was applied to a replica's state.
    Applied {
        /// The replica.
        place: ReplicaLocation,
        /// The entry.
        entry: EntryFingerprint,
        /// Its commands in order, with their outcomes; empty if the entry has none.
        commands: Vec<AppliedCommand>,
    },
    /// An entry was applied for the first time on any replica, so it is committed. This fact comes once for each index,
    /// in their order, before the replica's [`Fact::Applied`], and also if the state of that replica was altered.
    FirstApplied {
        /// The shard.
        shard: ShardId,
        /// The entry's index.
        index: LogIndex,
        /// Its term.
        term: Term,
        /// Its commands.
        commands: Vec<Command>,
        /// The change of the group's configuration that it asks for, if it is such an entry.
        change: Option<ConfigurationChange>,
    },
    /// A replica that was not altered reported the digest of its whole state.
    ReportedDigest {
        /// The replica.
        place: ReplicaLocation,
        /// The applied index of that state.
        index: LogIndex,
        /// Its digest.
        digest: Digest,
    },
    /// A leader acknowledged an async write before it was committed.
    AcceptedAsync {
        /// The leader.
        place: ReplicaLocation,
        /// The place of the write in the log.
        token: Token,
        /// The size of its command, as the leader counts it against the limit.
        bytes: u64,
        /// How long the answer had been ready before it was sent, because its node stood still.
        held_micros: u64,
    },
    /// A replica answered `wait_durable`.
    AnsweredWaitDurable {
        /// The replica that answered.
        place: ReplicaLocation,
        /// The token in question.
        token: Token,
        /// `true` for durable, `false` for lost. The answer "too old to tell" is not reported.
        durable: bool,
    },
    /// A replica answered a read of one key.
    AnsweredRead {
        /// The replica that answered.
        place: ReplicaLocation,
        /// The key.
        key: Name,
        /// The entry in the answer.
        entry: Option<ObservedEntry>,
        /// The shard's revision in the state that was read.
        at: Revision,
    },
    /// A leader acknowledged a write that is committed.
    AcknowledgedWrite {
        /// The leader.
        place: ReplicaLocation,
        /// The revision that the write got; 0 if it changed nothing.
        revision: Revision,
    },
    /// A replica answered a read that may return old data. This fact comes after [`Fact::AnsweredRead`].
    AnsweredStaleRead {
        /// The replica that answered.
        place: ReplicaLocation,
        /// The shard's revision in the state that was read.
        at: Revision,
        /// The greatest age that the client accepts, in microseconds of the replica's own clock; `None` for any.
        requested_age_micros_max: Option<u64>,
        /// The age in the answer, by the same clock; `None` if it is unknown.
        reported_age_micros: Option<u64>,
        /// The simulated time at which that clock showed the moment to which this age reaches back.
        current_at_micros: Option<u64>,
    },
    /// A replica's state was proven anew, or was altered by the simulator and is no longer watched. The next entry that
    /// it applies follows this index.
    StateReset {
        /// The replica.
        place: ReplicaLocation,
        /// The applied index of its state.
        index: LogIndex,
    },
    /// A replica has a durable checkpoint.
    Checkpointed {
        /// The replica.
        place: ReplicaLocation,
        /// The checkpoint's index.
        index: LogIndex,
        /// The digest of its state.
        digest: Digest,
    },
    /// A replica offered a checkpoint to another one.
    Offered {
        /// The replica that made the offer.
        place: ReplicaLocation,
        /// The checkpoint's index.
        index: LogIndex,
        /// The digest of its state.
        digest: Digest,
    },
    /// A replica discarded its state because a majority holds another one.
    Discarded {
        /// The replica.
        place: ReplicaLocation,
        /// The index at which the states differed.
        index: LogIndex,
    },
    /// The view of a replica after an event, if it changed.
    View(ReplicaView),
}

/// The hash of an entry's type (as a number) and data.
#[must_use]
pub fn hash_entry(entry_type: u8, data: &[u8]) -> u64 {
    xxh3_64(data) ^ u64::from(entry_type).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
