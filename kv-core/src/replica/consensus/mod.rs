//! The consensus of one shard's replicas: raft-rs, its log in memory, elections, and changes of the group.
//!
//! [`Consensus`] owns the raft group. It knows nothing of the shard's state but whether there is a proven one, and
//! hands out the committed entries up to [`Consensus::applicable_index`]. Outside of this module only a replica's status
//! names a type of raft-rs: its role.
//!
//! This file opens the group, answers questions about it, and takes proposals. Six files drive it:
//!
//! - [`leadership`] gives raft ticks and messages, and reports changes of role.
//! - [`campaigns`] begins elections that don't wait for a timeout.
//! - [`leader_transfer`] gives the leadership to the replica that should have it.
//! - [`stall`] ends a leadership in which nothing is committed.
//! - [`ready`] writes, syncs and sends what raft has produced. **Start there**: it explains the order that safety
//!   needs.
//! - [`members`] changes the group's replicas.
//!
//! The other files are their parts. [`validate`] checks a message before raft sees it. [`election`] draws timeouts.
//! [`promise`] holds elections back while the leader may have a read lease. [`heartbeats`] stands in for raft while a
//! replica has nothing else to do. [`catch_up`] and [`followers`] keep what operators want to know.
//! [`append_order`] chooses the connection of an append.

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
        level::Level,
        types::{LogIndex, NodeId, ReplicaId, ShardId, Term, Time},
    },
    storage::log::record::{Boundary, HardState, LogEntry, RecoveredShard},
    turn::settings::Settings,
};

/// Appends are cut at this size, in bytes.
const APPEND_BYTES_MAX: u64 = 1024 * 1024;
/// Appends under way to one follower.
const APPENDS_IN_FLIGHT_MAX: usize = 256;
/// Bytes of committed entries in one Ready. Further ones come with the next.
const READY_COMMITTED_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A replica's part in its raft group.
pub(crate) struct Consensus {
    shard: ShardId,
    id: ReplicaId,
    configuration: Configuration,
    raft: RawNode<LogStore>,
    election: ElectionClock,
    /// The Readies that wait for the disk.
    pending_readies: PendingReadies,
    /// A hard state that needs no sync of its own and goes with the next block.
    unwritten: Option<HardState>,
    /// The last index that raft handed out as committed and persisted.
    applicable_index: LogIndex,
    /// The snapshot that raft was given, until it has refused it or the block with its install is synced.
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
    /// The newest level that this build understands.
    level: Level,
    /// The replica neither votes nor acknowledges nor leads until the node is started again.
    is_out_of_service: bool,
}

/// A replica can't begin: its log is not what it must be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BadLog(pub(crate) String);

/// raft holds as much uncommitted as it may, and took no proposal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TooMuchUncommitted;

impl Consensus {
    /// Begins from the recovered log and the newest readable checkpoint.
    ///
    /// # Errors
    /// If the log has lost entries that it once held: nothing may be answered on its strength then.
    pub(crate) fn open(
        shard: ShardId,
        recovered: RecoveredShard,
        checkpoint: Option<Boundary>,
        seed: u64,
        settings: &Settings,
    ) -> Result<Self, BadLog> {
        let RecoveredShard { replica, mut hard_state, boundary, entries, install } = recovered;
        let last = entries.last().map_or(boundary.index, |entry| entry.index);
        let is_new = entries.is_empty();
        let last_term = entries.last().map_or(boundary.term, |entry| entry.term);

        // The commit index is written behind the entries that it commits. So a shorter log has lost synced entries.
        if hard_state.commit > last {
            return Err(BadLog(format!(
                "shard {shard}: committed up to {} but logged only up to {last}",
                hard_state.commit
            )));
        }
        // Only synced entries are applied, so the same holds for a log that ends before the checkpoint.
        if let Some(checkpoint) = &checkpoint
            && checkpoint.index > last
        {
            return Err(BadLog(format!(
                "shard {shard}: a checkpoint at {} but a log only up to {last}",
                checkpoint.index
            )));
        }

        // The block with the newer term's hard state may have been lost, and the one with that term's first entries
        // not. No vote and no acknowledgement of that term was sent then.
        if last_term > hard_state.term {
            point!(TermFromEntries);
            hard_state.term = last_term;
            hard_state.vote = ReplicaId(0);
        }

        // The replica starts from its checkpoint only if the log goes on from there, and no installed snapshot is
        // newer. Otherwise the log's boundary gives the first index and the configuration.
        let installed = install.as_ref().map_or(LogIndex(0), |install| install.index);
        let start = match checkpoint {
            Some(checkpoint) if checkpoint.index >= boundary.index.max(installed) => checkpoint,
            _ => boundary.clone(),
        };

        // The stored commit index may be old, since it needs no sync. The checkpoint and the log prove lower bounds.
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
            catch_up: CatchUp::new(is_new),
            plan_progress: PlanProgress::default(),
            level: settings.level,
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

    /// The replica that got this one's vote in this term; 0 means none.
    pub(crate) fn vote(&self) -> ReplicaId {
        ReplicaId(self.raft.raft.vote)
    }

    /// The node of the leader, if the replica knows one.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.node_of(ReplicaId(self.raft.raft.leader_id))
    }

    /// Whether the replica leads, or has heard the leader lately. One that was removed from its group never does.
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

    /// The nodes of the group's other replicas, ascending by replica.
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

    /// The last index that may be applied.
    pub(crate) fn applicable_index(&self) -> LogIndex {
        self.applicable_index
    }

    /// Whether this leader has committed an entry of its own term. Before that it does not know what is committed.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.raft.raft.commit_to_current_term()
    }

    /// Whether this leader is handing its leadership over. It proposes nothing meanwhile.
    pub(crate) fn is_transferring_leadership(&self) -> bool {
        self.has_successor() || self.raft.raft.lead_transferee.is_some()
    }

    /// Whether the leader has heard a replica since it last checked that it has a majority.
    pub(crate) fn is_recently_active(&self, replica: ReplicaId) -> bool {
        self.raft.raft.prs().get(replica.0).is_some_and(|progress| progress.recent_active)
    }

    /// The last index that a follower is known to have synced.
    pub(crate) fn matched(&self, replica: ReplicaId) -> Option<LogIndex> {
        self.raft.raft.prs().get(replica.0).map(|progress| LogIndex(progress.matched))
    }

    /// The log in memory.
    pub(crate) fn log(&self) -> &LogStore {
        self.raft.store()
    }

    pub(crate) fn log_mut(&mut self) -> &mut LogStore {
        self.raft.mut_store()
    }

    /// The index of the newest checkpoint with which a majority agrees. Only such are given to other replicas.
    pub(crate) fn confirmed_checkpoint(&self) -> Option<LogIndex> {
        self.raft.store().checkpoint().map(|checkpoint| checkpoint.index)
    }

    /// An entry of the log in memory.
    pub(crate) fn entry(&self, index: LogIndex) -> Option<LogEntry> {
        self.raft.store().entry(index).map(entry_from_raft)
    }

    /// Whether the entry at an index has this term, as far as the log tells.
    pub(crate) fn has_entry(&self, index: LogIndex, term: Term) -> bool {
        self.raft.raft.raft_log.match_term(index.0, term.0)
    }

    /// Appends an entry with these commands at the leader and gives its index.
    ///
    /// # Errors
    /// If too much is uncommitted already.
    pub(crate) fn propose(&mut self, data: bytes::Bytes) -> Result<LogIndex, TooMuchUncommitted> {
        debug_assert!(
            self.leads() && !self.is_transferring_leadership(),
            "raft takes proposals only from a leader that stays"
        );
        let entry = eraftpb::Entry { data, ..Default::default() };
        let mut message = eraftpb::Message { from: self.id.0, ..Default::default() };
        message.set_msg_type(eraftpb::MessageType::MsgPropose);
        message.set_entries(vec![entry].into());

        // raft does not say where it has appended a proposal. A leader always appends right behind its last entry.
        let index = self.last_index().next();
        self.raft.step(message).map_err(|_| TooMuchUncommitted)?;
        assert_eq!(self.last_index(), index, "a leader appends what is proposed");
        Ok(index)
    }

    /// Sends followers the commit index by a heartbeat, before the next one is due.
    pub(crate) fn broadcast_commit(&mut self) {
        self.raft.ping();
    }

    /// A number that grows whenever [`Self::broadcast_commit`] would tell any follower something new.
    pub(crate) fn commit_broadcast_version(&self) -> u64 {
        let others = self.configuration.nodes.keys().filter(|replica| **replica != self.id);
        // A heartbeat tells a follower the commit index only as far as that follower has acknowledged the log.
        others
            .filter_map(|replica| self.matched(*replica))
            .fold(0, |sum, matched| sum.wrapping_add(matched.min(self.commit()).0))
    }

    /// Tells raft whether a snapshot that it wanted sent has arrived.
    pub(crate) fn snapshot_sent(&mut self, to: ReplicaId, is_complete: bool) {
        let status = if is_complete { raft::SnapshotStatus::Finish } else { raft::SnapshotStatus::Failure };
        self.raft.report_snapshot(to.0, status);
    }

    /// Tells raft that a message to this replica did not arrive.
    pub(crate) fn report_unreachable(&mut self, to: ReplicaId) {
        if !self.is_out_of_service {
            self.raft.report_unreachable(to.0);
        }
    }

    /// From now on the replica takes no part in its group; what waits for the disk is forgotten.
    pub(crate) fn take_out_of_service(&mut self) {
        self.is_out_of_service = true;
        self.snapshot = None;
        self.pending_readies.clear();
    }

    /// Whether a turn has nothing to do here: raft has no Ready, and role, term and leader are as they were last told.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.is_role_reported() && !self.raft.has_ready()
    }

    /// Whether a replica is in the group and can be handed the leadership.
    pub(crate) fn is_voter(&self, replica: ReplicaId) -> bool {
        self.configuration.voters.contains(&replica)
    }

    /// Promises to help to elect nobody before this time of the steady clock.
    pub(crate) fn promise(&mut self, until: Time) {
        self.promise.extend_to(until);
    }

    /// Whether the voters' promises protect this leader from an election.
    pub(crate) fn may_trust_promises(&self) -> bool {
        let has_given_up = self.promise.has_revoked_leases(self.term());
        assert!(
            has_given_up || !self.is_transferring_leadership(),
            "a leader gives up its leases before it hands over"
        );
        !has_given_up
    }

    /// Whether the replica has applied all that was committed when it came back, and an election timeout ago.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.catch_up.has_caught_up(self.raft.raft.election_timeout() as u64)
    }

    /// Whether the replica must probe its leader to learn whether it has caught up.
    pub(crate) fn needs_current_index(&self) -> bool {
        self.catch_up.needs_current_index()
    }

    /// At the leader, the other replicas of the group, ascending.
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
        // The commit index rides on the next append or heartbeat: half the messages.
        skip_bcast_commit: true,
        max_uncommitted_size: settings.uncommitted_bytes_max as u64,
        max_committed_size_per_ready: READY_COMMITTED_BYTES_MAX,
        ..raft::Config::default()
    }
}
