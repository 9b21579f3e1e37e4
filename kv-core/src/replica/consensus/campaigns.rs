//! Campaigns that don't wait for an election timeout.
//!
//! The preferred leader of a shard without a leader campaigns at once, so that a new or restarted cluster serves soon.

use raft::StateRole;

use super::Consensus;
use crate::{
    model::{shard_map::ShardRow, types::Time},
    storage::disk::StateStore,
    turn::Context,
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
}

impl Campaigns {
    /// Whether a tick would begin no campaign.
    pub(super) fn is_quiescent(&self) -> bool {
        self.eager_ticks == 0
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
    pub(crate) fn campaign_when_proven<S: StateStore>(&mut self, cx: &Context<'_, S>) {
        let is_preferred = cx.map.row(self.shard).and_then(ShardRow::preferred_leader) == Some(cx.node);
        if is_preferred && self.raft.raft.leader_id == 0 && !cx.pressure.is_unfit_to_lead() {
            point!(PreferredLeaderCampaigned);
            self.campaign_first(cx.steady);
        }
    }

    pub(super) fn campaign_again<S: StateStore>(&mut self, cx: &Context<'_, S>) {
        // The promise of a start may last longer than all of these ticks.
        if self.campaigns.eager_ticks == 0 || (self.promise.binds(cx.steady) && self.raft.raft.leader_id == 0) {
            return;
        }
        // A new shard's replica may lead before its state is proven; but not where it would have to hand the leadership
        // over at once.
        let goes_on = self.raft.raft.leader_id == 0 && !cx.pressure.is_unfit_to_lead();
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
        let is_vote_fresh = ![0, raft.id].contains(&raft.vote) && raft.election_elapsed < VOTE_TICKS;
        point!(EarlyCampaignSpared if raft.state == StateRole::Candidate || is_vote_fresh);
        // raft does not check whether a replica that is told to campaign has a vote.
        let has_vote = raft.promotable();
        has_vote
            && raft.state != StateRole::Candidate
            && !is_vote_fresh
            && !self.is_installing()
            && !self.leadership.is_stopping
            && !self.promise.binds(steady)
    }
}
