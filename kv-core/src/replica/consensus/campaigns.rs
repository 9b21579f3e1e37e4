//! Campaigns that don't wait for an election timeout.
//!
//! The preferred leader of a shard without a leader campaigns at once, so that a new or restarted cluster serves soon.
//!
//! # When the leader is lost
//!
//! A follower whose node has [lost](crate::turn::PeerHealth) the leader forgets it, which lifts raft's refusal of
//! votes. If the follower can lead, it *hurries*: it asks for pre-votes at once, and again at each tick.
//!
//! Linux frees a killed process's memory before it closes its sockets, so followers miss a large process later.
//!
//! All followers hurry within a millisecond or two, and would split the vote. So those that hurry rank each other by
//! their logs, and then by a hash. A replica yields to a higher one. It ignores a lower one, and repeats its own
//! request, because the lower one may have ignored the first while it still trusted the leader. Three replicas thus
//! produce one candidate. Five can still split the vote, and then wait for their timeouts.
//!
//! A replica on a slow node has the lowest hash, and campaigns only in answer to a shorter log. The others could not
//! win without its vote then, and it passes the leadership on.
//!
//! A single named successor would fail often. Its request may come before a voter has lost the leader, or its log may
//! be too short.
//!
//! Invariant: one follower's wrong evidence changes no term, since the others ignore its pre-votes. And a promise
//! binds a replica that hurries like any other.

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

/// For so many ticks the preferred leader of a new shard, or of one that it has just loaded, campaigns every other
/// tick, unless there is a leader: a member that is not founded yet, or starts as well, does not hear the first
/// campaign.
const EAGER_TICKS: u64 = 20;

/// A replica that has voted for another gives it this many ticks to be heard as leader.
const VOTE_TICKS: usize = 2;

/// The reasons that a replica has to campaign early.
#[derive(Debug, Default)]
pub(super) struct Campaigns {
    /// For how many ticks more the preferred leader campaigns again and again.
    eager_ticks: u64,
    fast_election: Option<FastElection>,
}

/// The campaign of a follower that has lost its leader.
#[derive(Clone, Copy, Debug)]
struct FastElection {
    /// The term of the lost leader. The hurry ends with it.
    term: Term,
    ticks_left: u64,
    /// A replica of a higher rank campaigns, so this one doesn't.
    has_yielded: bool,
    /// This node is slow, so the replica leaves the election to the others if they can win it.
    is_slow: bool,
}

impl Campaigns {
    /// Whether a tick would begin no campaign.
    pub(super) fn is_quiescent(&self) -> bool {
        self.eager_ticks == 0 && self.fast_election.is_none()
    }
}

impl Consensus {
    /// The preferred leader of a shard campaigns at once when the cluster is founded, and again until the others have
    /// been founded too.
    pub(crate) fn campaign_first(&mut self, steady: Time) {
        self.campaigns.eager_ticks = EAGER_TICKS;
        if self.may_campaign_early(steady) {
            let _ = self.raft.campaign();
        }
    }

    /// The preferred leader of a shard campaigns likewise when its state is proven, if it knows of no leader: after a
    /// start of all nodes the shard need not wait for an election timeout. Where a majority hears a leader, the
    /// pre-votes change nothing.
    pub(crate) fn campaign_when_verified(&mut self, cx: &Context<'_>) {
        let is_preferred = cx.map.row(self.shard).and_then(ShardRow::preferred_leader) == Some(cx.node);
        if is_preferred && self.raft.raft.leader_id == 0 && !cx.pressure.is_ineligible_to_lead() {
            point!(PreferredLeaderCampaigned);
            self.campaign_first(cx.steady);
        }
    }

    pub(super) fn retry_eager_campaign(&mut self, cx: &Context<'_>) {
        // A replica starts bound by a promise, which may outlast all eager ticks. So they count only once the promise
        // has ended.
        if self.campaigns.eager_ticks == 0 || (self.promise.binds(cx.steady) && self.raft.raft.leader_id == 0) {
            return;
        }

        // The attempts end once there is a leader, or if this node would have to hand the leadership over at once. An
        // unproven state does not end them: the replica of a new shard may lead before its state is proven.
        let goes_on = self.raft.raft.leader_id == 0 && !cx.pressure.is_ineligible_to_lead();
        let ticks = if goes_on { self.campaigns.eager_ticks - 1 } else { 0 };
        self.campaigns.eager_ticks = ticks;
        if ticks % 2 == 1 && self.may_campaign_early(cx.steady) {
            point!(FirstCampaignRepeated);
            let _ = self.raft.campaign();
        }
    }

    /// A campaign that doesn't wait for an election timeout must not spoil a candidacy: the replica's own, which raft
    /// would give up for a new one with all votes that are under way, or one that it has just voted for.
    fn may_campaign_early(&self, steady: Time) -> bool {
        let raft = &self.raft.raft;
        // The vote of a replica that hurries is that of an election which has ended. The lost leader has won it.
        let has_voted = ![0, raft.id].contains(&raft.vote) && self.active_fast_election().is_none();
        let is_vote_fresh = has_voted && raft.election_elapsed < VOTE_TICKS;
        point!(EarlyCampaignSpared if raft.state == StateRole::Candidate || is_vote_fresh);
        // raft does not check whether a replica that is told to campaign has a vote.
        let has_vote = raft.promotable();
        has_vote
            && !self.stall.abstains(steady)
            && raft.state != StateRole::Candidate
            && !is_vote_fresh
            && !self.is_installing()
            && !self.leadership.is_stopping
            && !self.promise.binds(steady)
    }
}

/// The election after the loss of the leader.
impl Consensus {
    /// Forgets the leader, and hurries if this replica can lead.
    pub(crate) fn lose_leader(&mut self, has_state: bool, cx: &Context<'_>) {
        // A leader names its own node, which counts as lost if a faulty peer has once sent a message under its name.
        if self.role() != StateRole::Follower {
            return;
        }

        // raft ignores requests for votes while it knows a leader that it heard within the last election timeout.
        self.raft.raft.leader_id = 0;

        // A lone voter would lead at once, and raft requires that a new leader's log is synced.
        let can_win = self.raft.raft.promotable() && self.other_voters() > 0;
        if can_win && has_state && !self.is_installing() && !cx.pressure.is_degraded() {
            point!(LeaderLost);
            let ticks_left = cx.settings.election_ticks;
            let is_slow = cx.pressure.is_slow();
            self.campaigns.fast_election =
                Some(FastElection { term: self.term(), ticks_left, has_yielded: false, is_slow });
            self.campaign_fast_unless_slow(cx.steady);
        }
    }

    /// The hurry, unless it has ended because there is a leader or a new term.
    fn active_fast_election(&self) -> Option<FastElection> {
        self.campaigns
            .fast_election
            .filter(|fast_election| fast_election.term == self.term() && self.raft.raft.leader_id == 0)
    }

    /// Each tick: asks for pre-votes again, until raft's own timeouts take over.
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

    /// Whether raft may see a request for a pre-vote. A replica that hurries keeps those of lower ranks from it.
    pub(super) fn yields_to(&mut self, request: &RaftMessage, cx: &Context<'_>) -> bool {
        // raft refuses a request for an old term, and tells its sender the present one.
        if request.term <= self.term() {
            return true;
        }

        // The longer log ranks higher, because a voter refuses a candidate whose log is behind its own.
        let sender_rank = self.rank(request.log_term, request.index, request.from);
        let (last_term, last_index, hash) = self.rank(self.last_term(), self.last_index(), self.id);
        let Some(fast_election) = self.active_fast_election() else {
            // Two followers of a frozen leader can time out together, just before their nodes lose it. Outside a
            // hurry no request is ignored, since a replica that can't win might block the others for ever.
            if sender_rank > (last_term, last_index, hash) {
                self.end_pre_candidacy();
            }
            return true;
        };

        // A slow replica whose timeout has made it ask for pre-votes is ranked by its hash, like any other.
        let defers = fast_election.is_slow && self.role() != StateRole::PreCandidate;
        let own_rank = (last_term, last_index, if defers { 0 } else { hash });
        if sender_rank < own_rank {
            point!(LowerRankIgnored);
            // Once a slow replica campaigns, the others rank it by its hash. It must too, or two would yield to each other.
            self.campaigns.fast_election = Some(FastElection { is_slow: false, ..fast_election });
            self.campaign_fast(cx.steady);
            return false;
        }

        point!(YieldedToAHigherRank);
        self.campaigns.fast_election = Some(FastElection { has_yielded: true, ..fast_election });
        self.end_pre_candidacy();
        true
    }

    /// Pre-votes that are still under way would make this replica a second candidate. Its timeout goes on, in case
    /// the other replica fails.
    fn end_pre_candidacy(&mut self) {
        let raft = &mut self.raft.raft;
        if raft.state == StateRole::PreCandidate {
            let election_elapsed = raft.election_elapsed;
            raft.become_follower(raft.term, 0);
            raft.election_elapsed = election_elapsed;
        }
    }

    /// Orders replicas as all of them would, so their maps must not count. The hash spreads the leaderships of a lost
    /// node over the others.
    fn rank(&self, last_term: Term, last_index: LogIndex, replica: ReplicaId) -> (Term, LogIndex, u64) {
        (last_term, last_index, xxh3_64_with_seed(&self.shard.0.to_le_bytes(), replica.0))
    }
}
