//! Starts elections without waiting for the election timeout.
//!
//! When a shard has no leader, its preferred leader campaigns immediately, so that a new or restarted cluster starts
//! serving quickly. The replicas of a split's child hold a fast election instead, as if they had lost their leader.
//!
//! # When the leader is lost
//!
//! When a follower's node has [lost](crate::turn::PeerHealth) the leader's node, the follower clears its leader, which
//! stops Raft from ignoring vote requests. If the follower is able to lead, it starts a *fast election*: it requests
//! pre-votes immediately, and again on every tick.
//!
//! Linux frees a killed process's memory before closing its sockets, so followers take longer to detect the loss of a
//! large process.
//!
//! All followers start their fast elections within a millisecond or two, and would split the vote. They therefore rank
//! each other by their logs, with a hash as the tiebreaker. A replica yields to a higher-ranked one. It ignores a
//! lower-ranked one and resends its own request, because that replica may have ignored the first request while it still
//! considered the leader alive. Three replicas thus produce a single candidate. Five can still split the vote, and then
//! fall back to their election timeouts.
//!
//! A replica on a slow node uses the lowest hash, and only campaigns in response to a candidate with a shorter log. In
//! that case the others couldn't win without its vote, and it transfers leadership after winning.
//!
//! Designating a single successor would often fail: its request could arrive before a voter has detected the loss of
//! the leader, or its log could be too short.
//!
//! Invariant: one follower wrongly suspecting the leader never changes the term, because the others ignore its
//! pre-votes. A read lease promise not to vote also applies during a fast election.

use raft::StateRole;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Consensus;
use crate::{
    model::{
        shard_map::ShardRow,
        types::{LogIndex, ReplicaId, Term, Time},
    },
    turn::{Context, message::RaftMessage},
};

/// Number of ticks during which the preferred leader of a new or newly loaded shard keeps campaigning. It campaigns on
/// every second tick until a leader is known, because nodes that are still bootstrapping or starting miss the first
/// campaign.
const EAGER_TICKS: u64 = 20;

/// Number of ticks that a replica waits after voting for another candidate before it may campaign early, which gives
/// that candidate time to announce itself as leader.
const VOTE_TICKS: usize = 2;

/// Tracks a replica's reasons to campaign before its election timeout expires.
#[derive(Debug, Default)]
pub(super) struct Campaigns {
    /// Number of remaining ticks during which the preferred leader keeps retrying its campaign.
    eager_ticks: u64,
    fast_election: Option<FastElection>,
}

/// The state of a fast election, in which a follower campaigns as soon as it detects its leader's failure instead of
/// waiting for the election timeout.
#[derive(Clone, Copy, Debug)]
struct FastElection {
    /// The term of the failed leader. The early election to replace it ends when the term changes.
    term: Term,
    ticks_left: u64,
    /// Whether this replica has withdrawn from the election in favour of a higher-ranked candidate.
    has_yielded: bool,
    /// Whether this node is marked as slow. If so, its replica only campaigns when the other replicas can't win the
    /// election without it.
    is_slow: bool,
}

impl Campaigns {
    /// Returns whether the replica has no plans to start an election before its election timeout expires.
    pub(super) fn is_quiescent(&self) -> bool {
        self.eager_ticks == 0 && self.fast_election.is_none()
    }
}

impl Consensus {
    /// Makes a shard's preferred leader campaign immediately, as it does at cluster bootstrap. It keeps retrying for a
    /// while, since the other nodes may not have bootstrapped yet.
    pub(crate) fn campaign_first(&mut self, steady: Time) {
        self.campaigns.eager_ticks = EAGER_TICKS;
        if self.may_campaign_early(steady) {
            let _ = self.raft.campaign();
        }
    }

    /// Campaigns immediately if this replica is the preferred leader and knows of no leader. Called once the replica's
    /// state has been loaded and verified.
    ///
    /// After a restart of all nodes, this saves waiting for an election timeout. If a quorum is in contact with a
    /// leader, the pre-votes have no effect.
    pub(crate) fn campaign_when_verified(&mut self, cx: &Context<'_>) {
        let is_preferred = cx.map.row(self.shard).and_then(ShardRow::preferred_leader) == Some(cx.node);
        if is_preferred && self.raft.raft.leader_id == 0 && !cx.pressure.is_ineligible_to_lead() {
            point!(PreferredLeaderCampaigned);
            self.campaign_first(cx.steady);
        }
    }

    pub(super) fn retry_eager_campaign(&mut self, cx: &Context<'_>) {
        // A replica starts out bound by a lease promise, which may last longer than all eager ticks. Only count them
        // once the promise has expired.
        if self.campaigns.eager_ticks == 0 || (self.promise.is_in_effect(cx.steady) && self.raft.raft.leader_id == 0) {
            return;
        }

        // Stop retrying once there is a leader, or if this node would immediately have to transfer leadership away. An
        // unverified state is no reason to stop, because the replica of a new shard may lead before its state is
        // verified.
        let should_continue = self.raft.raft.leader_id == 0 && !cx.pressure.is_ineligible_to_lead();
        let ticks = if should_continue { self.campaigns.eager_ticks - 1 } else { 0 };
        self.campaigns.eager_ticks = ticks;
        if ticks % 2 == 1 && self.may_campaign_early(cx.steady) {
            point!(FirstCampaignRepeated);
            let _ = self.raft.campaign();
        }
    }

    /// Returns whether the replica may campaign before its election timeout expires.
    ///
    /// A replica that is already a candidate may not, because Raft would restart the election and lose the votes in
    /// flight. A replica that just voted for another candidate may not either, because it would disrupt that
    /// candidate's election.
    fn may_campaign_early(&self, steady: Time) -> bool {
        let raft = &self.raft.raft;
        // During a fast election, the recorded vote belongs to an earlier election, which the lost leader won.
        let has_voted = ![0, raft.id].contains(&raft.vote) && self.active_fast_election().is_none();
        let is_vote_fresh = has_voted && raft.election_elapsed < VOTE_TICKS;
        point!(EarlyCampaignSpared if raft.state == StateRole::Candidate || is_vote_fresh);
        // raft-rs doesn't check that a replica is a voter when `campaign` is called.
        let has_vote = raft.promotable();
        has_vote
            && !self.stall.abstains(steady)
            && raft.state != StateRole::Candidate
            && !is_vote_fresh
            && !self.is_installing()
            && !self.leadership.is_stopping
            && !self.promise.is_in_effect(steady)
    }
}

/// Fast elections, which replace a failed leader without waiting for the election timeout.
impl Consensus {
    /// Clears the current leader after its node failed. If this replica is able to lead, it starts an election without
    /// waiting for the election timeout.
    pub(crate) fn lose_leader(&mut self, has_state: bool, cx: &Context<'_>) {
        // A leader can get here if its own node counts as lost, which happens if a faulty peer ever sent a message
        // under that node's id.
        if self.role() != StateRole::Follower {
            return;
        }

        // Raft ignores vote requests while it has a leader that was in contact within the last election timeout.
        self.raft.raft.leader_id = 0;

        // A sole voter would become leader immediately, and raft-rs requires a new leader's log to be synced.
        let can_win = self.raft.raft.promotable() && self.other_voters() > 0;
        if can_win && has_state && !self.is_installing() && !cx.pressure.is_degraded() {
            point!(LeaderLost);
            self.begin_fast_election(cx);
        }
    }

    /// Starts the first election of a shard that a split has just created. Requests for its keys are waiting, so every
    /// replica campaigns as soon as it exists. The winner later transfers leadership to the preferred leader.
    pub(crate) fn campaign_after_split(&mut self, cx: &Context<'_>) {
        if self.other_voters() == 0 {
            self.campaign_first(cx.steady);
        } else if !cx.pressure.is_degraded() {
            self.begin_fast_election(cx);
        }
    }

    fn begin_fast_election(&mut self, cx: &Context<'_>) {
        let ticks_left = cx.settings.election_ticks;
        let is_slow = cx.pressure.is_slow();
        self.campaigns.fast_election =
            Some(FastElection { term: self.term(), ticks_left, has_yielded: false, is_slow });
        self.campaign_fast_unless_slow(cx.steady);
    }

    /// Returns the fast election that this replica started when its leader failed, or `None` if there is none or a new
    /// leader or term has ended it.
    fn active_fast_election(&self) -> Option<FastElection> {
        self.campaigns
            .fast_election
            .filter(|fast_election| fast_election.term == self.term() && self.raft.raft.leader_id == 0)
    }

    /// Requests pre-votes again on each tick after the leader's failure, until Raft's own election timeouts take over.
    pub(super) fn tick_fast_election(&mut self, cx: &Context<'_>) {
        let fast_election = self.active_fast_election().filter(|fast_election| fast_election.ticks_left > 0);
        self.campaigns.fast_election = fast_election
            .map(|fast_election| FastElection { ticks_left: fast_election.ticks_left - 1, ..fast_election });
        self.campaign_fast_unless_slow(cx.steady);
    }

    fn campaign_fast_unless_slow(&mut self, steady: Time) {
        if self.active_fast_election().is_some_and(|fast_election| !fast_election.is_slow) {
            self.campaign_fast(steady);
        }
    }

    fn campaign_fast(&mut self, steady: Time) {
        if self.active_fast_election().is_some_and(|fast_election| !fast_election.has_yielded)
            && self.may_campaign_early(steady)
        {
            let _ = self.raft.campaign();
        }
    }

    /// Returns whether a pre-vote request should be passed on to Raft. After a leader failure, all followers campaign
    /// at once, and use a ranking to avoid splitting the vote: this replica drops requests from lower-ranked replicas,
    /// and withdraws in favour of higher-ranked ones.
    pub(super) fn should_step_pre_vote(&mut self, request: &RaftMessage, cx: &Context<'_>) -> bool {
        // Raft rejects a request for an old term, and informs the sender of the current term.
        if request.term <= self.term() {
            return true;
        }

        // The more up-to-date log ranks higher, because a voter rejects a candidate whose log is behind its own.
        let sender_rank = self.rank(request.log_term, request.index, request.from);
        let (last_term, last_index, hash) = self.rank(self.last_term(), self.last_index(), self.id);
        let Some(fast_election) = self.active_fast_election() else {
            // Two followers of a frozen leader can time out simultaneously, just before their nodes detect the loss.
            // Outside a fast election no request is dropped, because a replica that can't win might then block the
            // others forever.
            if sender_rank > (last_term, last_index, hash) {
                self.end_pre_candidacy();
            }
            return true;
        };

        // A slow replica that requested pre-votes because of its election timeout is ranked by its hash, like any
        // other.
        let defers = fast_election.is_slow && self.role() != StateRole::PreCandidate;
        let own_rank = (last_term, last_index, if defers { 0 } else { hash });
        if sender_rank < own_rank {
            point!(LowerRankIgnored);
            // Once a slow replica campaigns, the others rank it by its hash. It must do the same, or two replicas could
            // yield to each other.
            self.campaigns.fast_election = Some(FastElection { is_slow: false, ..fast_election });
            self.campaign_fast(cx.steady);
            return false;
        }

        point!(YieldedToAHigherRank);
        self.campaigns.fast_election = Some(FastElection { has_yielded: true, ..fast_election });
        self.end_pre_candidacy();
        true
    }

    /// Reverts from pre-candidate to follower when yielding to another candidate, so that pre-votes still in flight
    /// can't make this replica a rival. The election timer keeps running in case the other candidate fails.
    fn end_pre_candidacy(&mut self) {
        let raft = &mut self.raft.raft;
        if raft.state == StateRole::PreCandidate {
            let election_elapsed = raft.election_elapsed;
            raft.become_follower(raft.term, 0);
            raft.election_elapsed = election_elapsed;
        }
    }

    /// Returns a replica's rank among the followers that compete to replace a failed leader. A more up-to-date log
    /// ranks higher. Ties are broken by a hash, so that different nodes take over the shards that the failed node led.
    ///
    /// Every replica must compute the same rank, so the rank can't depend on the local shard map.
    fn rank(&self, last_term: Term, last_index: LogIndex, replica: ReplicaId) -> (Term, LogIndex, u64) {
        (last_term, last_index, xxh3_64_with_seed(&self.shard.0.to_le_bytes(), replica.0))
    }
}
