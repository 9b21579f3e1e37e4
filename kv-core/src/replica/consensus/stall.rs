//! Makes a leader step down if it can't commit anything even though its followers respond.
//!
//! A link may deliver heartbeats but drop large appends, for example through a tunnel with the wrong MTU. Raft then has
//! no reason to hold an election, and a leadership transfer can't succeed because no successor receives the whole log.
//! The leader therefore becomes a follower and leaves the election to the others. The new leader overwrites the stuck
//! entries.
//!
//! If all links are merely slow, each new leader would step down in turn. A replica that stalls again soon afterwards
//! therefore doubles its timeout each time.

use raft::ProgressState;

use super::Consensus;
use crate::{
    model::types::{LogIndex, ReplicaId, Time},
    turn::{Context, message::Ping},
};

/// Number of election timeouts without a commit after which a stalled leader steps down.
const STALL_TIMEOUTS: u64 = 6;
/// Maximum number of times that the stall timeout is doubled after repeated stalls.
const DOUBLINGS_MAX: u32 = 4;
/// Number of election timeouts for which a stalled leader doesn't campaign after stepping down. It would otherwise win
/// again, because it has the longest log.
const ABSTAIN_TIMEOUTS: u64 = 4;
/// How long a leader that stepped down because it could not commit keeps its doubled stall timeout, as a multiple of
/// that timeout. This must leave the other replicas enough time to try leading before this replica is elected again.
const RELAPSE_FACTOR: u64 = 3;

/// Detects that a leader's commit index has stopped advancing despite pending entries.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    /// The commit index as of the last tick.
    commit: LogIndex,
    /// Number of ticks for which the leader has had uncommitted entries without its commit index advancing.
    ticks: u64,
    doublings: u32,
    /// When the doubled stall timeout expires, on the node's monotonic clock. A leader that stalls again before then
    /// keeps the doubled timeout.
    doubled_until: Time,
    abstains_until: Time,
}

impl StallDetector {
    /// Returns whether the replica recently stepped down because of a stall, and must not campaign yet.
    pub(super) fn abstains(&self, steady: Time) -> bool {
        steady < self.abstains_until
    }

    /// Resets the backoff on the stall timeout, which is how long a leader may go without a commit before it steps
    /// down. Called when leadership is transferred to this replica, because a successful transfer shows that the
    /// network isn't slow everywhere.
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
    /// Steps down if this replica is a leader that has been unable to commit its entries for too long, and the other
    /// replicas could continue without it. Called on every tick.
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

        // If the others have no quorum, this replica would just be re-elected, and then couldn't even serve reads.
        if !self.followers_form_quorum(cx) {
            return;
        }

        point!(StalledLeaderSteppedDown);
        self.stall.record_step_down(cx);
        let raft = &mut self.raft.raft;
        raft.become_follower(raft.term, 0);
    }

    /// Returns whether this replica is the leader and has an entry that is waiting to be committed.
    fn awaits_commit(&self, cx: &Context<'_>) -> bool {
        if !self.leads() {
            return false;
        }

        // A hung disk syncs nothing, so count unsynced entries too. The leadership transfer for a hung disk also fails
        // if no follower receives the whole log.
        if cx.pressure.is_log_stalled() {
            return self.log().last() > self.commit();
        }
        self.matched(self.id) > Some(self.commit())
    }

    /// Returns whether the healthy followers form a quorum, and so could elect a leader among themselves.
    fn followers_form_quorum(&self, cx: &Context<'_>) -> bool {
        // A follower that is unreachable from here may only have lost its link to this node. Another follower's pings
        // reveal that.
        let reports_healthy_peers =
            |replica| self.last_ping_of(replica, cx).is_some_and(|ping| ping.has_healthy_partners);
        let are_unresponsive_peers_healthy = self.configuration.all_voters().any(reports_healthy_peers);

        self.configuration.is_majority(|replica| {
            let is_unresponsive =
                replica != self.id && self.node_of(replica).is_some_and(|node| cx.health.is_unresponsive(node));
            self.is_healthy_follower(replica, cx) || (is_unresponsive && are_unresponsive_peers_healthy)
        })
    }

    fn is_healthy_follower(&self, replica: ReplicaId, cx: &Context<'_>) -> bool {
        let progress = self.raft.raft.prs().get(replica.0);
        let awaits_snapshot = progress.is_some_and(|progress| progress.state == ProgressState::Snapshot);
        // A node that is merely slow or distant is still better than a leader that can't commit.
        let is_stuck = self.last_ping_of(replica, cx).is_some_and(|ping| !ping.is_healthy());
        replica != self.id && self.is_recently_active(replica) && !awaits_snapshot && !is_stuck
    }

    fn last_ping_of(&self, replica: ReplicaId, cx: &Context<'_>) -> Option<Ping> {
        cx.health.last_ping(self.node_of(replica)?)
    }
}
