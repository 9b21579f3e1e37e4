//! A leader that commits nothing steps down, although its followers answer.
//!
//! A link may carry heartbeats and lose long appends, as behind a tunnel with a wrong MTU. raft then sees no reason for
//! an election, and a hand-over can't work, since no successor gets the whole log. So the leader becomes a follower,
//! and leaves the election to the others. Their leader overwrites the entries that were stuck.
//!
//! Where all links are merely slow, each new leader would give up in turn. So a replica that is stuck again soon
//! waits twice as long each time.

use raft::ProgressState;

use super::Consensus;
use crate::{
    model::types::{LogIndex, ReplicaId, Time},
    turn::{Context, message::Ping},
};

/// A leader steps down after this many election timeouts without a commit.
const STALL_TIMEOUTS: u64 = 6;
/// That time doubles at most this often.
const DOUBLINGS_MAX: u32 = 4;
/// It then does not campaign for this many election timeouts. With its longer log it would win again.
const ABSTAIN_TIMEOUTS: u64 = 4;
/// The wait stays doubled for this many times its own length, in which the other replicas have had their turns.
const RELAPSE_FACTOR: u64 = 3;

/// The count by which a leader finds that it commits nothing.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    /// The commit index at the last tick.
    commit: LogIndex,
    /// For how many ticks an entry has waited above that index.
    ticks: u64,
    doublings: u32,
    /// Until when a stall counts as a relapse, on the steady clock.
    doubled_until: Time,
    abstains_until: Time,
}

impl StallDetector {
    /// Whether the replica has just stepped down, and must not campaign.
    pub(super) fn abstains(&self, steady: Time) -> bool {
        steady < self.abstains_until
    }

    /// A leader that hands over to this replica was not stuck, so the links are not all slow.
    pub(super) fn record_leader_transfer(&mut self) {
        self.doublings = 0;
    }

    fn record_step_down(&mut self, cx: &Context<'_>) {
        let after = |ticks: u64| cx.steady.plus_micros(ticks.saturating_mul(cx.settings.tick_micros));
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        self.doubled_until = after(RELAPSE_FACTOR * self.ticks_max(cx));
        self.abstains_until = after(ABSTAIN_TIMEOUTS * cx.settings.election_ticks);
    }

    fn ticks_max(&self, cx: &Context<'_>) -> u64 {
        (STALL_TIMEOUTS * cx.settings.election_ticks) << self.doublings
    }
}

impl Consensus {
    /// Each tick: a leader steps down if its entries are stuck, and the others could go on without it.
    pub(super) fn step_down_if_stalled(&mut self, cx: &Context<'_>) {
        let commit = self.commit();
        if !self.awaits_commit(cx) || commit != self.stall.commit {
            self.stall.commit = commit;
            self.stall.ticks = 0;
            return;
        }

        let stall = &mut self.stall;
        if stall.ticks == 0 && cx.steady >= stall.doubled_until {
            stall.doublings = 0;
        }
        stall.ticks += 1;
        if stall.ticks < stall.ticks_max(cx) {
            return;
        }

        // Otherwise this replica would be elected again, and could not even answer reads then.
        if !self.have_others_quorum(cx) {
            return;
        }

        point!(StalledLeaderSteppedDown);
        self.stall.record_step_down(cx);
        let raft = &mut self.raft.raft;
        raft.become_follower(raft.term, 0);
    }

    /// Whether this replica leads, and has an entry that should have been committed.
    fn awaits_commit(&self, cx: &Context<'_>) -> bool {
        if !self.leads() {
            return false;
        }

        // A hung disk syncs no entry. Its hand-over fails too if no follower gets the whole log.
        if cx.pressure.is_log_stalled() {
            return self.log().last() > self.commit();
        }
        self.matched(self.id) > Some(self.commit())
    }

    /// Whether the healthy followers can elect a leader among themselves.
    fn have_others_quorum(&self, cx: &Context<'_>) -> bool {
        // A follower that is silent here may only have lost its link to this node. Another follower knows that.
        let vouches = |replica| self.last_ping_of(replica, cx).is_some_and(|ping| ping.has_healthy_partners);
        let are_unresponsive_peers_healthy = self.configuration.all_voters().any(vouches);

        self.configuration.is_majority(|replica| {
            let is_unresponsive =
                replica != self.id && self.node_of(replica).is_some_and(|node| cx.health.is_unresponsive(node));
            self.is_healthy_follower(replica, cx) || (is_unresponsive && are_unresponsive_peers_healthy)
        })
    }

    fn is_healthy_follower(&self, replica: ReplicaId, cx: &Context<'_>) -> bool {
        let progress = self.raft.raft.prs().get(replica.0);
        let awaits_snapshot = progress.is_some_and(|progress| progress.state == ProgressState::Snapshot);
        // A node that is merely slow or distant is better than a leader that commits nothing.
        let is_stuck = self.last_ping_of(replica, cx).is_some_and(|ping| !ping.is_healthy());
        replica != self.id && self.is_recently_active(replica) && !awaits_snapshot && !is_stuck
    }

    fn last_ping_of(&self, replica: ReplicaId, cx: &Context<'_>) -> Option<Ping> {
        cx.health.last_ping(self.node_of(replica)?)
    }
}
