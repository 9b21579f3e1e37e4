//! The status of a replica, for operators, metrics and the simulator's checks.

use raft::StateRole;

use super::{Replica, consensus::FollowerStatus, machine::Phase};
use crate::model::{
    shard_map::Arc,
    types::{Digest, Epoch, LogIndex, NodeId, ReplicaId, Revision, ShardId, Term},
};

/// A replica's role in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// It leads.
    Leader,
    /// It follows.
    Follower,
    /// It campaigns.
    Candidate,
    /// It asks whether a campaign would succeed.
    PreCandidate,
}

/// One replica at the end of a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// Its role.
    pub role: Role,
    /// Its term.
    pub term: Term,
    /// The replica that got its vote in that term; 0 means none.
    pub vote: ReplicaId,
    /// The node of the leader, if it knows one.
    pub leader: Option<NodeId>,
    /// The highest index known to be committed.
    pub commit: LogIndex,
    /// The highest index that is on its own disk.
    pub persisted: LogIndex,
    /// The last index applied to the state; the checkpoint's while the state is loaded.
    pub applied: LogIndex,
    /// The first index in its log.
    pub first_index: LogIndex,
    /// The last index in its log.
    pub last_index: LogIndex,
    /// The term of that index.
    pub last_term: Term,
    /// Whether the state is proven, so that it applies and serves.
    pub live: bool,
    /// Whether it had a state and has lost it, so that it waits for that of a peer.
    pub has_lost_state: bool,
    /// Whether it was taken out of service.
    pub quarantined: bool,
    /// Why it was; empty if it was not.
    pub quarantine_reason: String,
    /// The arc that it owns; none in the meta shard, or while the state is loaded.
    pub arc: Option<Arc>,
    /// The epoch of its arc; 0 while the state is loaded.
    pub epoch: Epoch,
    /// The state's revision; 0 while it is loaded.
    pub revision: Revision,
    /// Bytes of entries kept in memory.
    pub log_bytes: usize,
    /// Bytes of changes in memory that no checkpoint has taken over.
    pub table_bytes: usize,
    /// How many revisions a watch may be behind, and still get its changes from this replica.
    pub history_revisions: u64,
    /// Bytes of the users' entries in the newest checkpoint.
    pub data_bytes: u64,
    /// The newest durable checkpoint.
    pub checkpoint: Option<LogIndex>,
    /// The newest checkpoint with which a majority agrees: only such are given to others.
    pub confirmed: Option<LogIndex>,
    /// Whether replicas hold different states and no majority agrees on one: this replica answers no client.
    pub disputed: bool,
    /// The digest of the newest checkpoint that was made or proven here.
    pub digest: Option<Digest>,
    /// Requests that wait for this replica.
    pub waiting: usize,
    /// At the leader, the other replicas of the group.
    pub followers: Vec<FollowerStatus>,
}

impl Replica {
    /// The replica as it stands.
    pub(crate) fn status(&self) -> ShardStatus {
        let consensus = &self.consensus;
        let store = consensus.log();
        let state = self.state();
        ShardStatus {
            shard: self.shard(),
            replica: self.id(),
            role: match consensus.role() {
                StateRole::Leader => Role::Leader,
                StateRole::Follower => Role::Follower,
                StateRole::Candidate => Role::Candidate,
                StateRole::PreCandidate => Role::PreCandidate,
            },
            term: consensus.term(),
            vote: consensus.vote(),
            leader: self.leader(),
            commit: self.consensus.commit(),
            persisted: self.consensus.persisted(),
            applied: state.map_or(store.checkpoint().map_or(LogIndex(0), |at| at.index), |state| state.applied().0),
            first_index: store.boundary().index.next(),
            last_index: self.consensus.last_index(),
            last_term: consensus.last_term(),
            live: state.is_some(),
            has_lost_state: matches!(self.machine.phase(), Phase::Stateless) && store.boundary().index > LogIndex(0),
            quarantined: self.machine.is_quarantined(),
            quarantine_reason: match self.machine.phase() {
                Phase::Quarantined(reason) => reason.clone(),
                _ => String::new(),
            },
            arc: state.and_then(|state| state.arc()),
            epoch: state.map_or(Epoch(0), |state| state.epoch()),
            revision: state.map_or(Revision(0), |state| state.revision()),
            log_bytes: store.bytes(),
            table_bytes: self.table_bytes(),
            history_revisions: state.map_or(0, |state| self.machine.history.reach(state.revision())),
            data_bytes: self.size.bytes,
            checkpoint: self.machine.checkpoint_index(),
            confirmed: self.confirmed_index(),
            disputed: self.machine.is_disputed(),
            digest: self.machine.digest(),
            waiting: self.requests.len(),
            followers: consensus.follower_statuses(),
        }
    }

    /// Damages the state without an entry in the log, for the simulator.
    pub(crate) fn damage_state(&mut self, random: u64) -> bool {
        self.machine.damage(random)
    }

    /// An entry of the log as it stands in memory, for checks from outside.
    pub(crate) fn entry(&self, index: LogIndex) -> Option<crate::storage::log::record::LogEntry> {
        self.consensus.entry(index)
    }

    /// Bytes of changes in memory that no checkpoint has taken over.
    pub(crate) fn table_bytes(&self) -> usize {
        self.machine.table_bytes()
    }

    /// Whether a checkpoint is being written, so that the replica would skip a mark.
    pub(crate) fn is_writing_checkpoint(&self) -> bool {
        self.machine.is_busy()
    }

    /// Whether a checkpoint is being written, or is not confirmed yet.
    pub(crate) fn is_checkpointing(&self) -> bool {
        self.machine.is_busy() || self.confirmed_index() < self.machine.checkpoint_index()
    }

    /// Bytes of entries kept in memory.
    pub(crate) fn log_bytes(&self) -> usize {
        self.consensus.log().bytes()
    }

    /// Bytes of the changes that are kept for watches.
    pub(crate) fn history_bytes(&self) -> usize {
        self.machine.history.bytes()
    }

    /// Forgets the oldest of these changes, down to so many bytes.
    pub(crate) fn cut_history_to(&mut self, bytes_max: usize) {
        self.machine.history.cut_to(bytes_max, self.requests.was_watched());
    }

    /// Whether acknowledged async writes are not decided yet.
    pub(crate) fn has_undecided(&self) -> bool {
        self.requests.has_undecided()
    }
}
