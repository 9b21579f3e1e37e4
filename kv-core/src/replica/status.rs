//! Queries on a replica: those by which the node decides, and the status for operators, metrics and the simulator.

use std::collections::BTreeSet;

use raft::StateRole;

use super::{Replica, consensus::FollowerStatus, expiry, machine::Phase};
use crate::{
    membership::planner::ShardSize,
    model::{
        configuration::Configuration,
        level::Level,
        shard_map::{Arc, CheckedMap, ReplicaPlace, Split},
        types::{Digest, Epoch, LogIndex, NodeId, ReplicaId, Revision, ShardId, Term},
    },
    state::ShardState,
    turn::{WriteClass, settings::Settings},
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
    /// The id of the backup whose restore keeps the shard closed; `None` if none does, or while the state is loaded.
    pub restoring: Option<u64>,
    /// The digest of the newest checkpoint that was made or proven here.
    pub digest: Option<Digest>,
    /// Requests that wait for this replica.
    pub waiting: usize,
    /// At the leader, the other replicas of the group.
    pub followers: Vec<FollowerStatus>,
}

/// Its place in its group.
impl Replica {
    pub(crate) fn shard(&self) -> ShardId {
        self.consensus.shard()
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.consensus.id()
    }

    /// The state, if it is live.
    pub(crate) fn state(&self) -> Option<&ShardState> {
        self.machine.state()
    }

    /// The size of the newest checkpoint.
    pub(crate) fn size(&self) -> ShardSize {
        self.size
    }

    /// Whether a caller waits for the outcome of its command.
    pub(crate) fn has_pending_commands(&self) -> bool {
        self.requests.has_pending_commands()
    }

    pub(crate) fn leads(&self) -> bool {
        self.consensus.leads()
    }

    /// The node of the leader, if the replica knows one.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.consensus.leader()
    }

    /// Whether the replica leads, or has heard the leader lately.
    pub(crate) fn has_leader_contact(&self) -> bool {
        self.consensus.has_leader_contact()
    }

    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.consensus.node_of(replica)
    }

    pub(crate) fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.consensus.replica_on(node)
    }

    /// Whether a node has, or may have, a replica of the group.
    pub(crate) fn may_be_on(&self, node: NodeId, map: &CheckedMap) -> bool {
        self.consensus.may_be_on(node, map)
    }

    /// Whether the replica was removed from its group for good.
    pub(crate) fn is_removed(&self, map: &CheckedMap) -> bool {
        // Only this list proves it: a plan that drops the replica may be given up, and the group may still need its
        // vote.
        map.map().members.removed.contains_key(&self.id())
    }

    /// The group's replicas, with the index at which it has them, if the meta shard must hear of them.
    pub(crate) fn unreported_configuration(&self, map: &CheckedMap) -> Option<(LogIndex, Configuration)> {
        self.consensus
            .unreported_configuration(map)
            .map(|configuration| (self.consensus.applicable_index(), configuration))
    }

    pub(crate) fn term(&self) -> Term {
        self.consensus.term()
    }

    /// Whether an entry of this leader's own term is committed.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.consensus.has_committed_in_term()
    }

    /// Whether the shard can be split as planned: its group is not being changed, and is on the nodes of the plan.
    pub(crate) fn may_split(&self, split: &Split) -> bool {
        let configuration = self.consensus.configuration();
        let nodes =
            |places: &mut dyn Iterator<Item = ReplicaPlace>| places.map(|place| place.node).collect::<BTreeSet<_>>();
        // The split child begins with the planned replicas as its voters, and each must come from a voter of this
        // shard.
        !configuration.is_joint()
            && configuration.learners.is_empty()
            && self.state().is_some_and(|state| state.level() >= Level::MEMBERS)
            && nodes(&mut configuration.voter_places()) == nodes(&mut split.replicas.iter().copied())
    }

    /// Whether this replica leads and may still find another that takes the leadership, or has to note the shard's
    /// time.
    pub(crate) fn needs_leader_transfer(&self) -> bool {
        self.consensus.needs_leader_transfer()
            || (self.requests.is_expiring() && expiry::must_log_time_before_stop(&self.consensus, &self.machine))
    }

    /// Whether it has applied all that was committed when it came back, and all that was committed an election timeout
    /// ago.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.state().is_some() && self.consensus.has_caught_up()
    }

    /// Whether Readies wait for the log.
    pub(crate) fn waits_for_log(&self) -> bool {
        self.consensus.waits_for_log()
    }

    /// Whether the key index has all that the state had at this index.
    pub(crate) fn has_inserted(&self, index: LogIndex) -> bool {
        self.machine.checkpoint_index() >= Some(index) && !self.machine.is_checkpoint_in_progress()
    }

    /// The index of the newest checkpoint with which a majority agrees.
    pub(crate) fn confirmed_index(&self) -> Option<LogIndex> {
        self.consensus.confirmed_checkpoint()
    }
}

/// Its status and its memory.
impl Replica {
    /// The replica as it stands.
    pub(crate) fn status(&self) -> ShardStatus {
        let consensus = &self.consensus;
        let store = consensus.log();
        let state = self.state();
        let restore = state.map(|state| state.header().notes.restore);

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
            history_revisions: state.map_or(0, |state| self.machine.history.depth(state.revision())),
            data_bytes: self.size.bytes,
            checkpoint: self.machine.checkpoint_index(),
            confirmed: self.confirmed_index(),
            disputed: self.machine.is_disputed(),
            restoring: restore.filter(|restore| restore.is_running()).map(|restore| restore.backup),
            digest: self.machine.digest(),
            waiting: self.requests.len(),
            followers: consensus.follower_statuses(),
        }
    }

    /// An entry of the log as it stands in memory, for checks from outside.
    pub(crate) fn entry(&self, index: LogIndex) -> Option<crate::storage::log::record::LogEntry> {
        self.consensus.entry(index)
    }

    /// Bytes of changes in memory that no checkpoint has taken over.
    #[inline]
    pub(crate) fn table_bytes(&self) -> usize {
        self.machine.table_bytes()
    }

    /// Whether a checkpoint is being written, so that the replica would skip a mark.
    pub(crate) fn is_writing_checkpoint(&self) -> bool {
        self.machine.is_checkpoint_in_progress()
    }

    /// Whether a checkpoint is being written, or is not confirmed yet.
    pub(crate) fn is_checkpointing(&self) -> bool {
        self.machine.is_checkpoint_in_progress() || self.confirmed_index() < self.machine.checkpoint_index()
    }

    /// Bytes of entries kept in memory.
    pub(crate) fn log_bytes(&self) -> usize {
        self.consensus.log().bytes()
    }

    /// Bytes of the entries above the confirmed checkpoint. It takes a visit of each.
    pub(crate) fn unconfirmed_bytes(&self) -> usize {
        let log = self.consensus.log();
        log.bytes() - self.consensus.confirmed_checkpoint().map_or(0, |confirmed| log.bytes_up_to(confirmed))
    }

    /// The bytes that writes may still add to the log in memory, if few are left.
    pub(crate) fn scarce_budget(&self, class: WriteClass, settings: &Settings) -> Option<usize> {
        self.machine.scarce_budget(class, settings)
    }

    /// Whether the log has room for a bulk write of so many bytes, behind others that are not proposed yet.
    pub(crate) fn has_budget_for_bulk(&self, unproposed: usize, bytes: usize, settings: &Settings) -> bool {
        self.machine.has_budget_for_bulk(unproposed, bytes, &self.consensus, settings)
    }

    /// Bytes of the changes that are kept for watches.
    pub(crate) fn history_bytes(&self) -> usize {
        self.machine.history.bytes()
    }

    /// Whether acknowledged async writes are not committed yet.
    pub(crate) fn has_uncommitted_async(&self) -> bool {
        self.requests.has_uncommitted_async()
    }
}
