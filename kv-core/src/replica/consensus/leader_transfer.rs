//! Transfers leadership to the replica that should have it.
//!
//! A leader transfers leadership to the shard's preferred leader once that replica has been eligible for a while. A
//! leader that is itself ineligible transfers leadership to any eligible replica. It is ineligible if its state is
//! unverified, its disk is nearly full, its WAL is over its size limit or stalled, or its node is slow, declines
//! leadership or is shutting down. A transfer to the preferred leader waits for any replica move to finish, unless the
//! leader's node is draining.
//!
//! While the preferred leader is ineligible, leadership goes to a *substitute*: an eligible replica whose node has a
//! higher [`Suitability`] than the leader's. This moves leadership off draining nodes and back into the leader zone.
//!
//! A transfer has two phases. In the first, the leader only records its successor and stops proposing. The second
//! phase, the transfer in Raft itself, starts once the leader has responded to everything that it proposed. If the
//! leader were deposed before that, it could only report the outcome of those writes as unknown, and a client without a
//! session can't safely retry them.

use std::cmp::Reverse;

use super::Consensus;
use crate::{
    model::{
        cluster_settings::zone_hash,
        command::{Command, encode_batch},
        shard_map::ShardRow,
        types::{LogIndex, LogTime, NodeId, ReplicaId, Term, Time},
    },
    turn::Context,
};

/// Number of election timeouts for which a leader waits, if it is ineligible to lead (for example because its disk is
/// full), before transferring leadership.
const INELIGIBLE_TIMEOUTS: u64 = 2;
/// Maximum number of times that the delay before a leadership transfer is doubled. The delay applies to a leader that
/// is ineligible to lead, for example because its disk is full. It doubles each time the replica is re-elected while
/// still ineligible.
///
/// Without this backoff, a group with no eligible replica would keep changing leaders. Such a group needs a stable
/// leader to recover, above all to finish sending a snapshot to a lagging follower.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
/// How long a replica must remain a follower for its leadership transfer backoff to reset, as a multiple of the current
/// backoff delay. The backoff grows when the replica keeps being elected while ineligible to lead.
const BACKOFF_RESET_FACTOR: u64 = 16;

/// Extra time allowed for each leadership transfer attempt, in ticks. An attempt counts as failed after one election
/// timeout plus this many ticks.
const OFFER_TICKS: u64 = 2;

/// Number of election timeouts that a leader waits before trying again, if its node is declining leadership but no
/// other voter would take over. Each transfer attempt delays writes, and the reason for declining often affects all
/// nodes at once, for example when their certificates expire together.
const DECLINE_BACKOFF_TIMEOUTS: u64 = 20;

/// The timers and counters that a leader uses to decide when to transfer leadership.
#[derive(Debug, Default)]
pub(super) struct LeaderTransferState {
    /// How long the shard's preferred leader has been continuously eligible to take over leadership.
    preferred: EligibleStreak,
    /// How long another replica has been ready to take over leadership in place of the preferred leader, which is
    /// ineligible to lead. Only replicas on a more suitable node than the current leader's count.
    substitute: EligibleStreak,
    /// When this leader last started transferring leadership to a stand-in for the preferred leader, on the node's
    /// steady (monotonic) clock.
    substituted_at: Option<Time>,
    /// The commit index at each of this replica's last two ticks as leader, older first.
    commits: [LogIndex; 2],
    /// Number of ticks for which this replica has been the leader, excluding ticks during a leadership transfer.
    leading_ticks: u64,
    /// Number of ticks that this replica has spent as leader since it last started a leadership transfer. The counter
    /// saturates instead of overflowing.
    ///
    /// Only two kinds of transfer reset the counter: one to the preferred leader, and one made because this node is
    /// slow or is declining leadership.
    since_transfer_ticks: u64,
    has_transferred: bool,
    /// Whether a leadership transfer is in progress.
    is_transferring: bool,
    /// Number of times since its election that this leader has tried to transfer leadership on account of being
    /// ineligible to lead.
    offers: u64,
    /// Number of ticks for which this replica has been the leader since its node was asked to shut down.
    stopping_ticks: u64,
    /// Whether this leader offered leadership to every other voter after its node was asked to shut down, and none took
    /// over.
    are_offers_exhausted: bool,
    /// Number of times that this replica gave up leadership because it was ineligible to lead. Other ineligible
    /// replicas may keep handing leadership back, so each transfer increases the backoff before the next.
    ineligible_transfers: u32,
    /// Number of ticks since this replica was last the leader.
    since_led_ticks: u64,
    /// The leader's term and the time on the shard's replicated clock, both as of the last tick. Before transferring
    /// leadership, the leader writes this time to the Raft log for its successor.
    time_at_transfer: Option<(Term, LogTime)>,
    successor: Option<Successor>,
}

/// The target of a leadership transfer that raft-rs doesn't know about yet, because the leader is first finishing its
/// pending proposals.
#[derive(Clone, Copy, Debug)]
struct Successor {
    replica: ReplicaId,
    /// The term in which the leader chose this replica as the target of a leadership transfer.
    term: Term,
    waited_ticks: u64,
}

/// How suitable a node is for leading a shard. Fields are compared in order, most important first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Suitability {
    /// Whether the node is neither draining nor leaving the cluster.
    is_staying: bool,
    /// Whether the node is stable, meaning that it isn't in a crash loop.
    is_stable: bool,
    is_in_leader_zone: bool,
}

/// Tracks how many consecutive ticks a replica has been eligible as the target of a leadership transfer.
#[derive(Debug, Default)]
struct EligibleStreak {
    eligible_ticks: u64,
    /// Number of consecutive ticks for which the replica has been ineligible to take over leadership.
    ineligible_ticks: u64,
}

impl EligibleStreak {
    /// Records whether the replica was eligible to take over leadership in this tick. Returns `true` if it has now been
    /// ineligible for long enough to reset its count of eligible ticks.
    fn tick(&mut self, is_eligible: bool, heartbeat_ticks: u64) -> bool {
        if is_eligible {
            self.ineligible_ticks = 0;
            self.eligible_ticks += 1;
            return false;
        }

        // Raft clears its record of active followers once per election timeout, so a healthy follower looks
        // unresponsive until its next heartbeat response. Only a longer gap resets the streak.
        self.ineligible_ticks += 1;
        self.ineligible_ticks > 2 * heartbeat_ticks && std::mem::take(&mut self.eligible_ticks) > 0
    }
}

impl LeaderTransferState {
    /// Returns the number of ticks that a leader which is ineligible to lead waits before transferring leadership,
    /// including any backoff.
    fn ineligible_ticks_max(&self, election_ticks: u64) -> u64 {
        (INELIGIBLE_TIMEOUTS * election_ticks) << self.ineligible_transfers.min(BACKOFF_DOUBLINGS_MAX)
    }

    /// Returns whether no leadership transfer is in progress, so that a tick would only advance counters.
    pub(super) fn is_quiescent(&self) -> bool {
        !self.is_transferring
    }

    /// Accounts for the ticks that the replica missed while it was quiescent (idle). This assumes that the replica was
    /// eligible to lead throughout and, if it was the leader, that no other replica was the preferred leader.
    pub(super) fn advance_ticks(&mut self, ticks: u64, leads: bool) {
        if ticks == 0 {
            return;
        }
        self.ineligible_transfers = 0;
        if leads {
            self.since_led_ticks = 0;
            self.since_transfer_ticks = self.since_transfer_ticks.saturating_add(ticks);
            self.leading_ticks += ticks;
        } else {
            self.since_led_ticks = self.since_led_ticks.saturating_add(ticks);
        }
    }

    /// Resets the backoff between leadership transfers if the replica is eligible to lead, or hasn't been the leader
    /// for a long time. Called on every tick.
    pub(super) fn record_eligibility(&mut self, is_eligible: bool, leads: bool, election_ticks: u64) {
        self.since_led_ticks = if leads { 0 } else { self.since_led_ticks.saturating_add(1) };
        if is_eligible || self.since_led_ticks > BACKOFF_RESET_FACTOR * self.ineligible_ticks_max(election_ticks) {
            self.ineligible_transfers = 0;
        }
    }

    /// Resets the progress of leadership transfers. Called when the replica's role or term changes.
    pub(super) fn begin_role(&mut self, leads: bool) {
        point!(LeaderTransferDone if self.is_transferring && !leads);
        self.is_transferring = false;
        self.successor = None;
        self.preferred.eligible_ticks = 0;
        self.substitute.eligible_ticks = 0;
        self.leading_ticks = 0;
        self.offers = 0;
    }

    /// Resets the count of attempted leadership transfers, so that every voter is offered leadership again.
    pub(super) fn reset_offers(&mut self) {
        self.offers = 0;
    }
}

impl Consensus {
    /// Returns whether this replica is the leader, and hasn't yet given up on transferring leadership before its node
    /// shuts down.
    pub(crate) fn needs_leader_transfer(&self) -> bool {
        self.leads() && !self.transfers.are_offers_exhausted
    }

    /// Starts a leadership transfer to the replica on node `to`. Returns `false` if that node has no voting replica.
    pub(crate) fn transfer_to_node(&mut self, to: NodeId) -> bool {
        let Some(replica) = self.replica_on(to).filter(|replica| self.is_voter(*replica)) else { return false };
        if replica != self.id {
            self.transfer_leadership(replica);
        }
        true
    }

    /// Returns the id of the replica on the shard's preferred leader node, if there is one.
    pub(super) fn preferred_leader(&self, cx: &Context<'_>) -> Option<ReplicaId> {
        cx.map.row(self.shard).and_then(ShardRow::preferred_leader).and_then(|node| self.replica_on(node))
    }

    /// Starts a leadership transfer if one is needed. Called on the leader on every tick.
    ///
    /// A transfer is needed if this replica is ineligible to lead, or if the shard's preferred leader is ready to take
    /// over. If the preferred leader is ineligible, leadership may go to another replica whose node is more suitable
    /// than this one.
    pub(super) fn maybe_transfer_leadership(&mut self, has_state: bool, cx: &Context<'_>) {
        self.tick_successor(cx.settings.election_ticks);

        // Compare followers against an older commit index. Under constant writes the slower follower is always a few
        // entries behind, but it is still eligible.
        let [commit_before, last_commit] = self.transfers.commits;
        self.transfers.commits = [last_commit, self.commit()];

        // Raft silently aborts a transfer after an election timeout. Check on every tick whether one is still in
        // progress, and don't start another until it ends.
        let is_transferring = self.is_transferring_leadership();
        let is_stopping = self.leadership.is_stopping;
        let transfers = &mut self.transfers;
        transfers.since_transfer_ticks = transfers.since_transfer_ticks.saturating_add(1);
        transfers.stopping_ticks += u64::from(is_stopping);
        point!(LeaderTransferAborted if transfers.is_transferring && !is_transferring);
        transfers.is_transferring = is_transferring;
        if is_transferring {
            return;
        }

        transfers.leading_ticks += 1;

        // A node that is shutting down waits for its leadership transfers, but it must still shut down if no voter
        // takes over.
        if is_stopping && self.has_offered_to_all(cx.settings.election_ticks) {
            point!(LeaderTransferTargetsExhausted if !self.transfers.are_offers_exhausted);
            self.transfers.are_offers_exhausted = true;
            return;
        }

        if !has_state || cx.pressure.is_ineligible_to_lead() {
            return self.transfer_to_any(has_state, cx);
        }

        let Some(preferred) = self.preferred_leader(cx).filter(|preferred| *preferred != self.id) else { return };
        let is_eligible = self.suitability(preferred, cx).is_stable
            && self.has_log_up_to(preferred, commit_before)
            && !self.is_on_ineligible_node(preferred, cx);
        if self.transfers.preferred.tick(is_eligible, cx.settings.heartbeat_ticks) {
            point!(PreferredLeaderIneligibleAgain);
        }

        if is_eligible {
            self.transfer_to_preferred(preferred, cx);
        } else if self.transfers.preferred.eligible_ticks == 0 {
            self.transfer_to_substitute(commit_before, cx);
        }
    }

    fn transfer_to_preferred(&mut self, preferred: ReplicaId, cx: &Context<'_>) {
        let transfers = &self.transfers;
        let has_paused =
            !transfers.has_transferred || transfers.since_transfer_ticks >= cx.settings.hand_over_pause_ticks;
        if !self.is_transfer_due(&transfers.preferred, has_paused, cx) {
            return;
        }

        point!(LeaderTransferToPreferredLeader);
        let transfers = &mut self.transfers;
        transfers.has_transferred = true;
        transfers.is_transferring = true;
        transfers.since_transfer_ticks = 0;
        transfers.preferred.eligible_ticks = 0;
        self.transfer_leadership(preferred);
    }

    /// Transfers leadership to a more suitable node while the shard's preferred leader is ineligible to lead. Does
    /// nothing until the transfer is due.
    ///
    /// Only voters that have replicated the log up to `index` are considered. Of those, picks the one on the most
    /// suitable node.
    fn transfer_to_substitute(&mut self, index: LogIndex, cx: &Context<'_>) {
        let own = self.suitability(self.id, cx);
        let voters = self.configuration.voters.iter().copied();
        let better = voters.filter(|replica| self.suitability(*replica, cx) > own);
        let eligible =
            better.filter(|replica| self.has_log_up_to(*replica, index) && !self.is_on_ineligible_node(*replica, cx));
        let substitute = eligible.max_by_key(|replica| self.suitability(*replica, cx));

        self.transfers.substitute.tick(substitute.is_some(), cx.settings.heartbeat_ticks);
        let Some(substitute) = substitute else { return };

        let pause_micros = cx.settings.hand_over_pause_ticks.saturating_mul(cx.settings.tick_micros);
        let has_paused = self.transfers.substituted_at.is_none_or(|at| cx.steady.micros_since(at) >= pause_micros);
        if !self.is_transfer_due(&self.transfers.substitute, has_paused, cx) {
            return;
        }

        point!(LeaderTransferToSubstitute);
        let transfers = &mut self.transfers;
        transfers.is_transferring = true;
        transfers.substituted_at = Some(cx.steady);
        transfers.substitute.eligible_ticks = 0;
        self.transfer_leadership(substitute);
    }

    /// Returns whether a leadership transfer should start now: its target has been eligible for long enough, and there
    /// is no other reason to wait, such as a replica move.
    fn is_transfer_due(&self, successor: &EligibleStreak, has_paused: bool, cx: &Context<'_>) -> bool {
        // An operator is waiting for a node that is draining or leaving, so its transfers skip the usual delays.
        let is_urgent = !cx.map.map().members.standing(cx.node).takes_replicas();
        if is_urgent && successor.eligible_ticks >= 2 * cx.settings.election_ticks {
            return true;
        }

        // During a replica move, a new leader would have different checkpoint files and would have to restart the
        // learner's catch-up.
        let is_moving = self.is_catching_up_learner() || self.configuration.is_joint();
        successor.eligible_ticks >= cx.settings.hand_over_ticks && has_paused && !is_moving
    }

    fn suitability(&self, replica: ReplicaId, cx: &Context<'_>) -> Suitability {
        let Some(node) = self.node_of(replica) else { return Suitability::default() };
        let map = cx.map.map();
        Suitability {
            is_staying: map.members.standing(node).takes_replicas(),
            is_stable: !cx.health.is_on_probation(node, cx.settings),
            is_in_leader_zone: cx.health.leader_zone.is_some_and(|zone| zone == zone_hash(map.zone_of(node))),
        }
    }

    /// Transfers leadership to another voter, because this replica is ineligible to lead.
    ///
    /// The leader can't be sure that any other replica is in better shape. It therefore waits a while after being
    /// elected, backs off further each time that leadership returns, and picks a different replica in each term. This
    /// way, leadership eventually settles on an eligible replica.
    fn transfer_to_any(&mut self, has_state: bool, cx: &Context<'_>) {
        let declines_leadership = cx.pressure.declines_leadership() || cx.pressure.is_slow();
        // A node that is shutting down or whose WAL is stalled can't wait. A node that is slow or declines leadership
        // only backs off after trying all voters. Any other node stays leader for a while first, since its successor
        // may be ineligible too.
        let waits = match (cx.pressure.must_transfer_immediately(), declines_leadership) {
            (true, _) => false,
            (false, true) => self.is_offer_backing_off(cx.settings.election_ticks),
            (false, false) => {
                self.transfers.leading_ticks < self.transfers.ineligible_ticks_max(cx.settings.election_ticks)
            }
        };
        if waits {
            return;
        }

        let Some(other) = self.pick_successor(has_state, cx) else {
            point!(LeaderTransferWithoutTarget);
            return;
        };
        point!(LeaderTransferLeaving if cx.pressure.must_transfer_immediately());
        point!(LeaderTransferDiskFull if cx.pressure.is_disk_full());
        point!(LeaderTransferLogFull if cx.pressure.is_log_full());
        point!(LeaderTransferSlowNode if cx.pressure.is_slow());
        point!(LeaderTransferUnverified if !has_state);
        point!(LeaderTransferRepeated if self.transfers.ineligible_transfers > 0);
        self.transfers.is_transferring = true;
        self.transfers.ineligible_transfers = self.transfers.ineligible_transfers.saturating_add(1);
        self.transfers.offers += 1;
        if declines_leadership {
            self.transfers.since_transfer_ticks = 0;
        }
        self.transfer_leadership(other);
    }

    /// Returns whether a leader should delay its next attempt to transfer leadership, because it recently tried every
    /// other voter without success. Applies when the leader's node is slow or is declining leadership.
    fn is_offer_backing_off(&self, election_ticks: u64) -> bool {
        let others = self.other_voters().max(1);
        let transfers = &self.transfers;
        let has_tried_all = transfers.offers > 0 && transfers.offers.is_multiple_of(others);
        has_tried_all && transfers.since_transfer_ticks < DECLINE_BACKOFF_TIMEOUTS * election_ticks
    }

    pub(super) fn other_voters(&self) -> u64 {
        self.configuration.voters.iter().filter(|replica| **replica != self.id).count() as u64
    }

    /// Sets the timestamp that this leader writes to the Raft log before it transfers leadership. `time` is the current
    /// time on the shard's clock, or `None` if no key has an expiry time.
    ///
    /// The next leader may have just restarted, in which case it only knows the last time recorded in the log.
    pub(crate) fn set_time_at_transfer(&mut self, time: Option<LogTime>) {
        self.transfers.time_at_transfer = time.map(|time| (self.term(), time));
    }

    /// Starts the first phase of a leadership transfer, in which the leader stops proposing and revokes its read
    /// leases.
    pub(super) fn transfer_leadership(&mut self, to: ReplicaId) {
        debug_assert!(self.leads() && self.is_voter(to), "only a leader hands over, and only to a voter");
        // Propose the time before setting the successor, because the leader can't propose anything after that.
        let transfer_time = self.transfers.time_at_transfer.take().filter(|(term, _)| *term == self.term());
        if let Some((_, time)) =
            transfer_time.filter(|_| self.leads() && !self.is_transferring_leadership() && to != self.id)
        {
            point!(TimeRecorded);
            // If the proposal fails, keys expire later than they should, but never earlier.
            let _ = self.propose(encode_batch(&[Command::Time(time)]));
        }

        // The successor's election bypasses the voters' lease promises, so a lease based on them could serve stale
        // reads.
        self.promise.revoke_leases(self.term());

        // Keep the elapsed wait, so that an operator's repeated transfer requests can't block writes indefinitely.
        let waited_ticks = self.successor().map_or(0, |earlier| earlier.waited_ticks);
        self.transfers.successor = Some(Successor { replica: to, term: self.term(), waited_ticks });
    }

    #[inline]
    fn successor(&self) -> Option<Successor> {
        self.transfers.successor.filter(|successor| self.leads() && successor.term == self.term())
    }

    /// Returns whether this leader has chosen the target of a leadership transfer, but hasn't yet called
    /// [`Self::start_raft_transfer`] to begin the transfer in Raft.
    #[inline]
    pub(crate) fn has_successor(&self) -> bool {
        self.successor().is_some()
    }

    /// Counts one tick of a pending leadership transfer, which is waiting for the leader's proposals to be applied.
    /// After half an election timeout, starts the transfer in Raft anyway, because a stalled disk could make the wait
    /// last forever.
    fn tick_successor(&mut self, election_ticks: u64) {
        let Some(successor) = &mut self.transfers.successor else { return };
        successor.waited_ticks += 1;
        if successor.waited_ticks > election_ticks / 2 {
            point!(LeaderTransferDrainTimedOut);
            self.start_raft_transfer();
        }
    }

    /// Starts the second phase of a leadership transfer, in which Raft brings the successor's log up to date and sends
    /// it `TimeoutNow`.
    pub(crate) fn start_raft_transfer(&mut self) {
        // The successor may have been demoted to a learner during the first phase.
        if let Some(successor) = self.successor().filter(|successor| self.is_voter(successor.replica)) {
            self.raft.transfer_leader(successor.replica.0);
        }
        self.transfers.successor = None;
    }

    /// Returns whether `replica` is a recently active voter that has replicated the log up to `index`.
    fn has_log_up_to(&self, replica: ReplicaId, index: LogIndex) -> bool {
        self.is_voter(replica) && self.is_recently_active(replica) && self.matched(replica) >= Some(index)
    }

    pub(super) fn is_on_ineligible_node(&self, replica: ReplicaId, cx: &Context<'_>) -> bool {
        self.node_of(replica).is_some_and(|node| cx.health.is_ineligible(node))
    }

    /// Returns whether, since the shutdown request, leadership was offered to every other voter or enough time has
    /// passed to have done so.
    fn has_offered_to_all(&self, election_ticks: u64) -> bool {
        let others = self.other_voters();
        self.transfers.offers >= others || self.transfers.stopping_ticks > others * (election_ticks + OFFER_TICKS)
    }

    /// Picks the target of a leadership transfer from the other voters that have all committed entries. Voters on the
    /// most suitable nodes are tried first, and the choice rotates with each term and each failed attempt.
    fn pick_successor(&self, has_state: bool, cx: &Context<'_>) -> Option<ReplicaId> {
        let others = self.configuration.voters.iter().copied().filter(|replica| *replica != self.id);
        let caught_up = others.filter(|replica| self.has_log_up_to(*replica, self.commit()));
        let (ineligible, eligible): (Vec<_>, Vec<_>) =
            caught_up.partition(|replica| self.is_on_ineligible_node(*replica, cx));

        // A slow leader can still serve requests, whereas a successor with a full disk couldn't.
        let accepts_ineligible = !has_state || cx.pressure.is_degraded();
        let mut choice = if eligible.is_empty() && accepts_ineligible { ineligible } else { eligible };
        let count = choice.len().max(1) as u64;
        choice.rotate_left((self.term().0 % count) as usize);

        // Only sort by suitability if pings tell the other replicas that this one is ineligible. Otherwise two suitable
        // but ineligible replicas would keep choosing each other. Pings never report a missing state.
        if has_state {
            choice.sort_by_key(|replica| Reverse(self.suitability(*replica, cx)));
        }
        choice.get((self.transfers.offers % count) as usize).copied()
    }
}
