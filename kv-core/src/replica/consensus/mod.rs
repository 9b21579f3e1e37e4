//! Consensus among a shard's replicas: raft-rs, the in-memory Raft log, elections and membership changes.
//!
//! [`Consensus`] owns the Raft group. All it knows about the shard's state is whether a verified one exists, and it
//! exposes the committed entries up to [`Consensus::applicable_index`]. The only raft-rs type used outside this module
//! is the role in a replica's status.
//!
//! This file opens the group, provides accessors and accepts proposals. Six submodules drive the group:
//!
//! - [`leadership`] feeds ticks and messages to Raft, and reports role changes.
//! - [`campaigns`] starts elections without waiting for a timeout.
//! - [`leader_transfer`] transfers leadership to the replica that should have it.
//! - [`stall`] makes a leader step down if it can't commit anything.
//! - [`ready`] writes, syncs and sends Raft's output. **Start there**: it explains the ordering that safety depends on.
//! - [`members`] performs membership changes.
//!
//! The remaining submodules are helpers. [`validate`] checks messages before they reach Raft. [`election`] generates
//! randomized timeouts. [`promise`] blocks elections while the leader may hold a read lease. [`heartbeats`] stands in
//! for Raft while a replica is idle. [`catch_up`] and [`followers`] track status for operators. [`append_order`]
//! chooses the connection for each append.

mod append_order;
mod campaigns;
mod catch_up;
mod convert;
mod election;
mod followers;
pub(crate) mod heartbeats;
mod leader_transfer;
mod leadership;
mod log;
mod members;
mod promise;
mod ready;
mod stall;
pub(crate) mod validate;

use raft::{RawNode, StateRole, eraftpb};

pub use self::followers::FollowerStatus;
use self::{
    append_order::BulkFollower,
    campaigns::Campaigns,
    catch_up::CatchUp,
    convert::{entry_from_raft, entry_to_raft},
    election::ElectionClock,
    followers::Followers,
    leader_transfer::LeaderTransferState,
    leadership::Leadership,
    members::PlanProgress,
    promise::Promise,
    ready::{PendingReadies, SteppedSnapshot},
    stall::StallDetector,
};
pub(crate) use self::{leadership::RoleChange, log::LogStore, members::change_of};
use crate::{
    model::{
        configuration::Configuration,
        types::{LogIndex, NodeId, ReplicaId, ShardId, Term, Time},
    },
    storage::log::record::{Boundary, HardState, LogEntry, RecoveredShard},
    turn::settings::Settings,
};

/// Maximum size of the entries in one append message, in bytes.
const APPEND_BYTES_MAX: u64 = 1024 * 1024;
/// Maximum number of in-flight append messages per follower.
const APPENDS_IN_FLIGHT_MAX: usize = 256;
/// Maximum size in bytes of the committed entries in one `Ready`. The rest are returned in the next one.
const READY_COMMITTED_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A replica's Raft state: wraps its raft-rs node together with the election, leadership transfer and membership logic.
pub(crate) struct Consensus {
    shard: ShardId,
    id: ReplicaId,
    configuration: Configuration,
    raft: RawNode<LogStore>,
    election: ElectionClock,
    /// The raft-rs `Ready` batches that are waiting for the WAL to be synced.
    pending_readies: PendingReadies,
    /// A hard state that doesn't need its own fsync, and is written with the next WAL block.
    unwritten: Option<HardState>,
    /// The highest index that Raft has reported as both committed and persisted.
    applicable_index: LogIndex,
    /// The snapshot that was passed to Raft, kept until Raft rejects it or the WAL block that records its installation
    /// is synced.
    snapshot: Option<SteppedSnapshot>,
    leadership: Leadership,
    campaigns: Campaigns,
    transfers: LeaderTransferState,
    stall: StallDetector,
    promise: Promise,
    followers: Followers,
    bulk_followers: Vec<BulkFollower>,
    catch_up: CatchUp,
    plan_progress: PlanProgress,
    /// Whether the replica is out of service. If so, it doesn't vote, acknowledge entries or lead until the node
    /// restarts.
    is_out_of_service: bool,
}

/// Error returned when a replica can't be opened because its recovered Raft log is inconsistent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BadLog(pub(crate) String);

/// Error returned when Raft drops a proposal because the size limit on uncommitted entries is reached.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TooMuchUncommitted;

impl Consensus {
    /// Opens a replica's Raft state from its recovered log and its newest readable checkpoint.
    ///
    /// # Errors
    /// Fails if the log is missing entries that were synced earlier, or has an invalid replica id. The replica must not
    /// serve requests from such a log.
    pub(crate) fn open(
        shard: ShardId,
        recovered: RecoveredShard,
        checkpoint: Option<Boundary>,
        seed: u64,
        settings: &Settings,
    ) -> Result<Self, BadLog> {
        let RecoveredShard { replica, mut hard_state, boundary, entries, install } = recovered;
        let last = entries.last().map_or(boundary.index, |entry| entry.index);
        let last_term = entries.last().map_or(boundary.term, |entry| entry.term);

        // raft-rs reserves id 0 for "no replica", and panics if it is given that id.
        if replica == ReplicaId(0) {
            return Err(BadLog(format!("shard {shard}: logged as replica 0, which is not a valid id")));
        }
        // The commit index is written after the entries that it covers, so a shorter log has lost synced entries.
        if hard_state.commit > last {
            return Err(BadLog(format!(
                "shard {shard}: committed up to {} but logged only up to {last}",
                hard_state.commit
            )));
        }
        // Only synced entries are applied, so a log that ends before the checkpoint has also lost synced entries.
        if let Some(checkpoint) = &checkpoint
            && checkpoint.index > last
        {
            return Err(BadLog(format!(
                "shard {shard}: a checkpoint at {} but a log only up to {last}",
                checkpoint.index
            )));
        }

        // The WAL block with a new term's hard state may have been lost while the block with that term's first entries
        // survived. In that case, no vote or acknowledgement was sent in that term.
        if last_term > hard_state.term {
            point!(TermFromEntries);
            hard_state.term = last_term;
            hard_state.vote = ReplicaId(0);
        }

        // Start from the checkpoint only if the log continues from it and no installed snapshot is newer. Otherwise the
        // log's truncation point provides the first index and the configuration.
        let installed = install.as_ref().map_or(LogIndex(0), |install| install.index);
        let start = match checkpoint {
            Some(checkpoint) if checkpoint.index >= boundary.index.max(installed) => checkpoint,
            _ => boundary.clone(),
        };

        // The stored commit index may be stale, since updating it needs no fsync. The checkpoint and the log provide
        // lower bounds.
        let change = members::committed_change(&entries).unwrap_or_default();
        hard_state.commit = hard_state.commit.max(start.index).max(change);
        let configuration = start.configuration.clone();
        let applicable_index = start.index;
        let synced_term = hard_state.term;
        let entries = entries.into_iter().map(|entry| entry_to_raft(&entry));
        assert!(hard_state.commit <= last, "a replica starts with all entries that it holds to be committed");
        let store = LogStore::new(hard_state, boundary, start.configuration, entries);

        let config = raft_config(replica, applicable_index, settings);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, store, &logger)
            .map_err(|error| BadLog(format!("shard {shard}: Raft can't start: {error}")))?;

        Ok(Self {
            shard,
            id: replica,
            configuration,
            raft,
            election: ElectionClock::new(seed, settings.election_ticks),
            pending_readies: PendingReadies::new(synced_term),
            unwritten: None,
            applicable_index,
            snapshot: None,
            leadership: Leadership::default(),
            campaigns: Campaigns::default(),
            transfers: LeaderTransferState::default(),
            stall: StallDetector::default(),
            promise: Promise::at_start(settings),
            followers: Followers::default(),
            bulk_followers: Vec::new(),
            catch_up: CatchUp::default(),
            plan_progress: PlanProgress::default(),
            is_out_of_service: false,
        })
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.id
    }

    pub(crate) fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    pub(crate) fn leads(&self) -> bool {
        self.raft.raft.state == StateRole::Leader && !self.is_out_of_service
    }

    pub(crate) fn role(&self) -> StateRole {
        self.raft.raft.state
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.raft.raft.term)
    }

    /// Returns the replica that this replica voted for in the current term, or id 0 if it hasn't voted.
    pub(crate) fn vote(&self) -> ReplicaId {
        ReplicaId(self.raft.raft.vote)
    }

    /// Returns the node of the current leader, if known.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.node_of(ReplicaId(self.raft.raft.leader_id))
    }

    /// Returns whether this replica is the leader, or recently received a message from the leader. Returns `false` for
    /// a replica that was removed from its group.
    pub(crate) fn has_leader_contact(&self) -> bool {
        let raft = &self.raft.raft;
        raft.state == StateRole::Leader
            || (self.leader().is_some() && raft.election_elapsed <= 2 * raft.election_timeout())
    }

    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.configuration.nodes.get(&replica).copied()
    }

    pub(crate) fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.configuration.nodes.iter().find(|(_, at)| **at == node).map(|(replica, _)| *replica)
    }

    /// Returns the nodes of the group's other replicas, in ascending order of replica id.
    pub(crate) fn other_nodes(&self) -> Vec<NodeId> {
        let others = self.configuration.nodes.iter().filter(|(replica, _)| **replica != self.id);
        others.map(|(_, node)| *node).collect()
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        LogIndex(self.raft.raft.raft_log.last_index())
    }

    pub(crate) fn last_term(&self) -> Term {
        Term(self.raft.raft.raft_log.last_term())
    }

    pub(crate) fn commit(&self) -> LogIndex {
        LogIndex(self.raft.raft.raft_log.committed)
    }

    pub(crate) fn persisted(&self) -> LogIndex {
        LogIndex(self.raft.raft.raft_log.persisted)
    }

    /// Returns the highest log index that may be applied, because it is both committed and persisted locally.
    pub(crate) fn applicable_index(&self) -> LogIndex {
        self.applicable_index
    }

    /// Returns whether this leader has committed an entry of its own term. Until then, its commit index may be stale.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.raft.raft.commit_to_current_term()
    }

    /// Returns whether a leadership transfer is in progress. The leader proposes nothing during a transfer.
    pub(crate) fn is_transferring_leadership(&self) -> bool {
        self.has_successor() || self.raft.raft.lead_transferee.is_some()
    }

    /// Returns whether the leader has received a message from `replica` since its last quorum check.
    pub(crate) fn is_recently_active(&self, replica: ReplicaId) -> bool {
        self.raft.raft.prs().get(replica.0).is_some_and(|progress| progress.recent_active)
    }

    /// Returns the highest log index that `replica` is known to have synced.
    pub(crate) fn matched(&self, replica: ReplicaId) -> Option<LogIndex> {
        self.raft.raft.prs().get(replica.0).map(|progress| LogIndex(progress.matched))
    }

    /// Returns the in-memory Raft log.
    pub(crate) fn log(&self) -> &LogStore {
        self.raft.store()
    }

    pub(crate) fn log_mut(&mut self) -> &mut LogStore {
        self.raft.mut_store()
    }

    /// Returns the log index of the newest checkpoint whose digest a quorum agrees on. Only such checkpoints are sent
    /// to other replicas.
    pub(crate) fn confirmed_checkpoint(&self) -> Option<LogIndex> {
        self.raft.store().checkpoint().map(|checkpoint| checkpoint.index)
    }

    /// Returns the entry at `index` from the in-memory Raft log, if it is retained.
    pub(crate) fn entry(&self, index: LogIndex) -> Option<LogEntry> {
        self.raft.store().entry(index).map(entry_from_raft)
    }

    /// Returns whether the Raft log is known to have an entry with the given index and term.
    pub(crate) fn has_entry(&self, index: LogIndex, term: Term) -> bool {
        self.raft.raft.raft_log.match_term(index.0, term.0)
    }

    /// Proposes an entry with the encoded commands in `data`, and returns its log index. Must only be called on the
    /// leader.
    ///
    /// # Errors
    /// Fails if the size limit on uncommitted entries is reached.
    pub(crate) fn propose(&mut self, data: bytes::Bytes) -> Result<LogIndex, TooMuchUncommitted> {
        debug_assert!(
            self.leads() && !self.is_transferring_leadership(),
            "raft takes proposals only from a leader that stays"
        );
        let entry = eraftpb::Entry { data, ..Default::default() };
        let mut message = eraftpb::Message { from: self.id.0, ..Default::default() };
        message.set_msg_type(eraftpb::MessageType::MsgPropose);
        message.set_entries(vec![entry].into());

        // raft-rs doesn't return a proposal's index, but a leader always appends directly after its last entry.
        let index = self.last_index().next();
        self.raft.step(message).map_err(|_| TooMuchUncommitted)?;
        assert_eq!(self.last_index(), index, "a leader appends what is proposed");
        Ok(index)
    }

    /// Sends an immediate heartbeat to notify the followers of the commit index.
    pub(crate) fn broadcast_commit(&mut self) {
        self.raft.ping();
    }

    /// Returns a counter that increases whenever a follower could be sent a higher commit index than before. Callers
    /// compare it with an earlier value to decide whether to call [`Self::broadcast_commit`].
    pub(crate) fn commit_broadcast_version(&self) -> u64 {
        let others = self.configuration.nodes.keys().filter(|replica| **replica != self.id);
        // The commit index in a heartbeat is capped at what that follower has acknowledged.
        others
            .filter_map(|replica| self.matched(*replica))
            .fold(0, |sum, matched| sum.wrapping_add(matched.min(self.commit()).0))
    }

    /// Reports to Raft whether the snapshot that it requested for replica `to` was delivered.
    pub(crate) fn snapshot_sent(&mut self, to: ReplicaId, is_complete: bool) {
        let status = if is_complete { raft::SnapshotStatus::Finish } else { raft::SnapshotStatus::Failure };
        self.raft.report_snapshot(to.0, status);
    }

    /// Reports to Raft that a message to replica `to` couldn't be delivered.
    pub(crate) fn report_unreachable(&mut self, to: ReplicaId) {
        if !self.is_out_of_service {
            self.raft.report_unreachable(to.0);
        }
    }

    /// Stops the replica from taking part in its Raft group, and discards any work that was waiting for the WAL.
    pub(crate) fn take_out_of_service(&mut self) {
        self.is_out_of_service = true;
        self.snapshot = None;
        self.pending_readies.clear();
    }

    /// Returns whether there is no Raft work to do: no `Ready` is pending, and the role, term and leader are unchanged
    /// since they were last reported.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.is_role_reported() && !self.raft.has_ready()
    }

    /// Returns whether `replica` is a voter in the group, and can therefore be the target of a leadership transfer.
    pub(crate) fn is_voter(&self, replica: ReplicaId) -> bool {
        self.configuration.voters.contains(&replica)
    }

    /// Promises not to help elect a new leader before `until` on the steady clock, which backs the current leader's
    /// read lease.
    pub(crate) fn promise(&mut self, until: Time) {
        self.promise.extend_to(until);
    }

    /// Returns whether this leader can rely on its read lease, that is, on the voters' promises not to elect another
    /// leader. It can unless it started a leadership transfer in this term.
    pub(crate) fn may_trust_promises(&self) -> bool {
        let has_revoked = self.promise.has_revoked_leases(self.term());
        assert!(has_revoked || !self.is_transferring_leadership(), "a leader gives up its leases before it hands over");
        !has_revoked
    }

    /// Returns whether the replica has applied everything that was committed when it rejoined, and everything that was
    /// committed an election timeout ago.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.catch_up.has_caught_up(self.raft.raft.election_timeout() as u64)
    }

    /// Returns whether the replica must send its leader a ReadIndex request to find out if it has caught up.
    pub(crate) fn needs_current_index(&self) -> bool {
        self.catch_up.needs_current_index()
    }

    /// Returns the status of the group's other replicas, in ascending order of replica id. The result is empty unless
    /// this replica is the leader.
    pub(crate) fn follower_statuses(&self) -> Vec<FollowerStatus> {
        if !self.leads() {
            return Vec::new();
        }
        let others = self.configuration.places().filter(|place| place.replica != self.id);
        others.map(|place| self.followers.status(place, &self.raft.raft)).collect()
    }
}

fn raft_config(replica: ReplicaId, applied: LogIndex, settings: &Settings) -> raft::Config {
    let election_tick = usize::try_from(settings.election_ticks).unwrap_or(10);
    raft::Config {
        id: replica.0,
        election_tick,
        heartbeat_tick: usize::try_from(settings.heartbeat_ticks).unwrap_or(2),
        applied: applied.0,
        max_size_per_msg: APPEND_BYTES_MAX,
        max_inflight_msgs: APPENDS_IN_FLIGHT_MAX,
        check_quorum: true,
        pre_vote: true,
        min_election_tick: election_tick,
        max_election_tick: election::ELECTION_TICKS_MAX,
        // Piggyback the commit index on the next append or heartbeat, which halves the number of messages.
        skip_bcast_commit: true,
        max_uncommitted_size: settings.uncommitted_bytes_max as u64,
        max_committed_size_per_ready: READY_COMMITTED_BYTES_MAX,
        ..raft::Config::default()
    }
}
