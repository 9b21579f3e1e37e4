//! Read-only accessors for a replica. The node uses them to make decisions, and to report status to operators, metrics
//! and the simulator.

use std::collections::BTreeSet;

use raft::StateRole;

use super::{Replica, consensus::FollowerStatus, expiry, machine::Phase, retention::Retention};
use crate::{
    membership::planner::ShardSize,
    model::{
        configuration::Configuration,
        level::Level,
        shard_map::{Arc, CheckedMap, ReplicaPlace, Split},
        types::{Digest, Epoch, LogIndex, NodeId, ReplicaId, Revision, ShardId, Term, Time},
    },
    state::{ShardState, record::deletions::Deletions},
    turn::{WriteClass, settings::Settings},
};

/// A replica's role in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The replica is the Raft leader.
    Leader,
    /// The replica is a follower.
    Follower,
    /// The replica is campaigning to become the leader.
    Candidate,
    /// The replica is running a pre-vote, to check whether it could win an election.
    PreCandidate,
}

/// The status of one shard replica at the end of an event loop turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardStatus {
    /// The id of the shard that the replica belongs to.
    pub shard: ShardId,
    /// The replica's id in its Raft group.
    pub replica: ReplicaId,
    /// The replica's current Raft role.
    pub role: Role,
    /// Whether the replica has no vote in its Raft group, according to the latest configuration that it knows.
    pub is_learner: bool,
    /// The replica's current Raft term.
    pub term: Term,
    /// The replica that this replica voted for in the current term, or 0 if it has not voted.
    pub vote: ReplicaId,
    /// The node that hosts the shard's leader, if known.
    pub leader: Option<NodeId>,
    /// The highest log index that the replica knows to be committed.
    pub commit: LogIndex,
    /// The highest log index that is durable on this replica's disk.
    pub persisted: LogIndex,
    /// The last log index applied to the state. While the state is loading, this is the checkpoint's index.
    pub applied: LogIndex,
    /// The index of the first entry in the replica's Raft log.
    pub first_index: LogIndex,
    /// The index of the last entry in the replica's Raft log.
    pub last_index: LogIndex,
    /// The term of the last entry in the replica's Raft log.
    pub last_term: Term,
    /// Whether the replica's state machine is loaded and verified, so that it can apply entries and serve requests.
    pub live: bool,
    /// Whether the replica has lost its state machine's data, and is waiting to fetch a copy from a peer.
    pub has_lost_state: bool,
    /// Whether the replica has been taken out of service.
    pub quarantined: bool,
    /// The reason why the replica was quarantined, or empty if it was not.
    pub quarantine_reason: String,
    /// The arc (hash range) that the shard owns. `None` for the meta shard, and while the state is loading.
    pub arc: Option<Arc>,
    /// The epoch of the shard's arc (hash range), or 0 while the state is loading.
    pub epoch: Epoch,
    /// The state's current revision, or 0 while the state is loading.
    pub revision: Revision,
    /// Size of the Raft log entries held in memory, in bytes.
    pub log_bytes: usize,
    /// Size in bytes of the memtables, which hold the changes that are not in a checkpoint yet.
    pub table_bytes: usize,
    /// The number of revisions that a watch can lag behind and still get its changes from this replica.
    pub history_revisions: u64,
    /// For how many seconds back a watch can catch up, by the shard's clock. `None` for the meta shard, below level 7,
    /// and while the state is loading.
    pub catch_up_seconds: Option<u64>,
    /// Whether the shard deletes so much that `catch-up-bytes` keeps it from covering `catch-up-hours`.
    pub is_catch_up_cut_short: bool,
    /// An upper bound on the size of the deletion rows that the shard keeps for catch-ups, in bytes.
    pub deletion_bytes: u64,
    /// Size of the user data in the newest checkpoint, in bytes.
    pub data_bytes: u64,
    /// The log index of the newest durable checkpoint.
    pub checkpoint: Option<LogIndex>,
    /// The log index of the newest checkpoint whose digest a quorum agrees on. Only confirmed checkpoints are sent to
    /// other replicas.
    pub confirmed: Option<LogIndex>,
    /// Whether the replicas' states have diverged, and no quorum agrees on any one of them. While that is the case, the
    /// replica does not serve clients.
    pub disputed: bool,
    /// The id of the backup that is being restored, which keeps the shard closed to clients. `None` if no restore is
    /// running, and while the state is loading.
    pub restoring: Option<u64>,
    /// The digest of the newest checkpoint that this replica wrote or verified.
    pub digest: Option<Digest>,
    /// Number of requests that are pending on this replica. Long polls for topic messages are not counted, and scans
    /// and watches only count while they wait for a lock or a leadership confirmation.
    pub waiting: usize,
    /// The status of the group's other replicas. Empty unless this replica is the leader.
    pub followers: Vec<FollowerStatus>,
}

/// The replica's identity and its role in the Raft group.
impl Replica {
    pub(crate) fn shard(&self) -> ShardId {
        self.consensus.shard()
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.consensus.id()
    }

    /// Returns the shard's state, or `None` unless it is loaded and verified.
    pub(crate) fn state(&self) -> Option<&ShardState> {
        self.machine.state()
    }

    /// Returns the shard's size, as of the newest checkpoint.
    pub(crate) fn size(&self) -> ShardSize {
        self.size
    }

    /// Returns whether any client is waiting for the outcome of a queued or proposed command.
    pub(crate) fn has_pending_commands(&self) -> bool {
        self.requests.has_pending_commands()
    }

    pub(crate) fn leads(&self) -> bool {
        self.consensus.leads()
    }

    /// Returns the node that hosts the shard's leader, if known.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.consensus.leader()
    }

    /// Returns whether the replica is the leader, or has recently received a message from the leader.
    pub(crate) fn has_leader_contact(&self) -> bool {
        self.consensus.has_leader_contact()
    }

    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.consensus.node_of(replica)
    }

    pub(crate) fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.consensus.replica_on(node)
    }

    /// Returns whether `node` has, or may have, a replica in this Raft group.
    pub(crate) fn may_be_on(&self, node: NodeId, map: &CheckedMap) -> bool {
        self.consensus.may_be_on(node, map)
    }

    /// Returns whether the replica was permanently removed from its Raft group.
    pub(crate) fn is_removed(&self, map: &CheckedMap) -> bool {
        // Only this list is conclusive. A plan that drops the replica may still be abandoned, and the group may still
        // need its vote.
        map.map().members.removed.contains_key(&self.id())
    }

    /// Returns the Raft group's configuration if this leader still has to report it to the meta shard. It comes with
    /// the highest log index that is both committed and persisted locally.
    pub(crate) fn unreported_configuration(&self, map: &CheckedMap) -> Option<(LogIndex, Configuration)> {
        self.consensus
            .unreported_configuration(map)
            .map(|configuration| (self.consensus.applicable_index(), configuration))
    }

    pub(crate) fn term(&self) -> Term {
        self.consensus.term()
    }

    /// Returns whether this leader has committed an entry in its own term.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.consensus.has_committed_in_term()
    }

    /// Returns whether the shard is ready for `split`. No Raft configuration change may be in progress, and the voters
    /// must be on exactly the nodes in `split.replicas`.
    pub(crate) fn may_split(&self, split: &Split) -> bool {
        let configuration = self.consensus.configuration();
        let nodes =
            |places: &mut dyn Iterator<Item = ReplicaPlace>| places.map(|place| place.node).collect::<BTreeSet<_>>();
        // The child shard starts with the planned replicas as its voters, and each of them must be created from a voter
        // of this shard.
        !configuration.is_joint()
            && configuration.learners.is_empty()
            && self.state().is_some_and(|state| state.level() >= Level::MEMBERS)
            && nodes(&mut configuration.voter_places()) == nodes(&mut split.replicas.iter().copied())
    }

    /// Returns whether this leader still has work to do before the node shuts down: either a leadership transfer is
    /// still possible, or the clock by which the shard expires keys has yet to be saved in the Raft log.
    pub(crate) fn needs_leader_transfer(&self) -> bool {
        self.consensus.needs_leader_transfer()
            || (self.requests.is_expiring() && expiry::must_log_time_before_stop(&self.consensus, &self.machine))
    }

    /// Returns whether the replica has caught up, meaning that it has applied everything that was committed when it
    /// restarted, and everything that was committed one election timeout ago.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.state().is_some() && self.consensus.has_caught_up()
    }

    /// Returns whether any of raft's `Ready`s are waiting for a WAL sync.
    pub(crate) fn waits_for_log(&self) -> bool {
        self.consensus.waits_for_log()
    }

    /// Returns whether all changes up to the log index `index` have been written to checkpoint files and added to the
    /// key index, which locates keys in those files.
    pub(crate) fn has_inserted(&self, index: LogIndex) -> bool {
        self.machine.checkpoint_index() >= Some(index) && !self.machine.is_checkpoint_in_progress()
    }

    /// Returns the log index of the newest checkpoint whose digest a quorum agrees on.
    pub(crate) fn confirmed_index(&self) -> Option<LogIndex> {
        self.consensus.confirmed_checkpoint()
    }
}

/// Status reporting and memory usage.
impl Replica {
    /// Returns the replica's status at the time `steady` on the node's steady clock.
    pub(crate) fn status(&self, steady: Time, settings: &Settings) -> ShardStatus {
        let consensus = &self.consensus;
        let store = consensus.log();
        let state = self.state();
        let restore = state.map(|state| state.header().notes.restore);
        let has_deletions = |state: &&ShardState| state.arc().is_some() && state.level() >= Level::CATCH_UPS;
        let deletions = state.filter(has_deletions).map(|state| &state.header().deletions);
        let now = self.machine.time_at(steady);
        let retention = Retention::of(settings, self.size.bytes);

        ShardStatus {
            shard: self.shard(),
            replica: self.id(),
            role: match consensus.role() {
                StateRole::Leader => Role::Leader,
                StateRole::Follower => Role::Follower,
                StateRole::Candidate => Role::Candidate,
                StateRole::PreCandidate => Role::PreCandidate,
            },
            is_learner: !consensus.configuration().all_voters().any(|voter| voter == self.id()),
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
            catch_up_seconds: deletions.map(|deletions| deletions.window_micros(now) / 1_000_000),
            is_catch_up_cut_short: deletions.is_some_and(|deletions| retention.is_cut_short(deletions, now)),
            deletion_bytes: deletions.map_or(0, Deletions::bytes),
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

    /// Returns the entry at `index` in the in-memory Raft log. Intended for correctness checks outside the core.
    pub(crate) fn entry(&self, index: LogIndex) -> Option<crate::storage::log::record::LogEntry> {
        self.consensus.entry(index)
    }

    /// Returns the size in bytes of the memtables, which hold the changes that are not in a checkpoint yet.
    #[inline]
    pub(crate) fn table_bytes(&self) -> usize {
        self.machine.table_bytes()
    }

    /// Returns whether the replica is writing a checkpoint. Until it finishes, it has to skip any new checkpoint that
    /// its Raft group takes.
    pub(crate) fn is_writing_checkpoint(&self) -> bool {
        self.machine.is_checkpoint_in_progress()
    }

    /// Returns whether a checkpoint is anywhere between the proposal of its mark and its confirmation by a quorum.
    pub(crate) fn is_checkpointing(&self) -> bool {
        self.machine.marks.is_mark_pending()
            || self.machine.is_checkpoint_in_progress()
            || self.confirmed_index() < self.machine.checkpoint_index()
    }

    /// Returns the size of the Raft log entries held in memory, in bytes.
    pub(crate) fn log_bytes(&self) -> usize {
        self.consensus.log().bytes()
    }

    /// Returns the size in bytes of the log entries that were applied since the last checkpoint started.
    pub(crate) fn log_growth_bytes(&self) -> usize {
        self.machine.log_growth_bytes()
    }

    /// Returns the size in bytes of the log entries after the confirmed checkpoint. This iterates over the log's
    /// entries.
    pub(crate) fn unconfirmed_bytes(&self) -> usize {
        let log = self.consensus.log();
        log.bytes() - self.consensus.confirmed_checkpoint().map_or(0, |confirmed| log.bytes_up_to(confirmed))
    }

    /// Returns how many more bytes writes of the given class (ordinary or bulk) may add to the in-memory Raft log.
    /// Returns `None` if memory is not scarce, meaning that more than a quarter of the log's budget is left.
    pub(crate) fn scarce_budget(&self, class: WriteClass, settings: &Settings) -> Option<usize> {
        self.machine.scarce_budget(class, settings)
    }

    /// Returns whether the Raft log has capacity for a bulk write of `bytes` bytes, in addition to `unproposed` bytes
    /// of writes that have not been proposed yet.
    pub(crate) fn has_budget_for_bulk(&self, unproposed: usize, bytes: usize, settings: &Settings) -> bool {
        self.machine.has_budget_for_bulk(unproposed, bytes, &self.consensus, settings)
    }

    /// Returns the size in bytes of the change history that is kept for watches.
    pub(crate) fn history_bytes(&self) -> usize {
        self.machine.history.bytes()
    }

    /// Returns whether any async write has been acknowledged but not yet committed.
    pub(crate) fn has_uncommitted_async(&self) -> bool {
        self.requests.has_uncommitted_async()
    }
}
