//! Hands the leadership to the replica that should have it.
//!
//! A leader hands its leadership to the shard's preferred leader once that has been fit for a while. A leader that is
//! not fit itself (its state is not proven, its disk is nearly full, its log is past its bound or stalls, or its node
//! is slow or stops) hands it to any fit replica. The preferred leader waits for the end of a move, unless the leader's
//! node drains.
//!
//! While the preferred leader is not fit, the leadership goes to a *substitute*: a fit replica whose node has a higher
//! [`Suitability`] than the leader's. So it leaves a node that drains, and returns to the leader zone.
//!
//! A hand-over has two halves. First the leader only notes its successor, and proposes nothing more. It tells raft when
//! it has answered all that it proposed. A leader that is deposed sooner could only call those writes unknown, and a
//! caller without a session may not send them again.

use std::cmp::Reverse;

use super::Consensus;
use crate::{
    model::{
        cluster_settings::zone_hash,
        command::{Command, encode_batch},
        level::Level,
        shard_map::ShardRow,
        types::{LogIndex, LogTime, NodeId, ReplicaId, Term, Time},
    },
    turn::Context,
};

/// A leader that is not fit leads for so many election timeouts before it gives the leadership away.
const INELIGIBLE_TIMEOUTS: u64 = 2;
/// Each time that the leadership comes back to a replica that is still not fit it stays twice as long, up to this many
/// times: where no replica is fit, what could make one so (above all a snapshot on its way to a follower that lags)
/// needs a leader that stays.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
/// After so many times that time without the leadership, a replica forgets how often it came back.
const BACKOFF_RESET_FACTOR: u64 = 16;

/// An offer of the leadership counts as failed this many ticks after an election timeout.
const OFFER_TICKS: u64 = 2;

/// A leader that stands aside and finds no successor pauses for so many election timeouts. Each offer holds writes up,
/// and the certificates of all nodes often expire together.
const DECLINE_BACKOFF_TIMEOUTS: u64 = 20;

/// The counters by which a leader decides when to hand over.
#[derive(Debug, Default)]
pub(super) struct LeaderTransferState {
    /// For how long the preferred leader has been fit to lead.
    preferred: EligibleStreak,
    /// For how long there has been a substitute, while the preferred leader was not fit.
    substitute: EligibleStreak,
    /// When a substitute last got an offer, on the steady clock.
    substituted_at: Option<Time>,
    /// The commit index at the last two ticks at which this replica led, the older one first.
    commits: [LogIndex; 2],
    /// For how many ticks this replica has led.
    leading_ticks: u64,
    /// Ticks since the last hand-over to the preferred leader; saturating.
    since_transfer_ticks: u64,
    has_transferred: bool,
    /// A hand-over is under way.
    is_transferring: bool,
    /// How many others this leader has offered the leadership since it leads, because it should not lead.
    offers: u64,
    /// For how many ticks this replica has led since its node was told to stop.
    stopping_ticks: u64,
    /// All others have been offered the leadership since then, and none has taken it.
    are_offers_exhausted: bool,
    /// How often this replica gave the leadership away because it was not fit, and may have got it back from others
    /// that are not fit either.
    ineligible_transfers: u32,
    /// Ticks since this replica last led.
    since_led_ticks: u64,
    /// The shard's time at the last tick, with the term in which this replica led then.
    time_at_transfer: Option<(Term, LogTime)>,
    successor: Option<Successor>,
}

/// The replica that gets the leadership, while raft does not know yet.
#[derive(Clone, Copy, Debug)]
struct Successor {
    replica: ReplicaId,
    /// The term in which this replica chose it.
    term: Term,
    waited_ticks: u64,
}

/// How well a node suits the leadership. The fields are in the order of their weight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Suitability {
    /// It neither drains nor leaves.
    stays: bool,
    /// It is not in a crash loop.
    is_stable: bool,
    is_in_leader_zone: bool,
}

/// Counts the ticks for which a successor has been fit.
#[derive(Debug, Default)]
struct EligibleStreak {
    eligible_ticks: u64,
    /// For how many ticks in a row it has not been.
    ineligible_ticks: u64,
}

impl EligibleStreak {
    /// Counts a tick. Returns whether that has ended a streak.
    fn tick(&mut self, is_eligible: bool, heartbeat_ticks: u64) -> bool {
        if is_eligible {
            self.ineligible_ticks = 0;
            self.eligible_ticks += 1;
            return false;
        }

        // Once in each election timeout raft forgets which followers have answered, so a healthy one looks silent
        // until it answers the next heartbeat. Only a longer gap restarts the count.
        self.ineligible_ticks += 1;
        self.ineligible_ticks > 2 * heartbeat_ticks && std::mem::take(&mut self.eligible_ticks) > 0
    }
}

impl LeaderTransferState {
    /// For how long this replica leads, if it is not fit, before it gives the leadership away.
    fn ineligible_ticks_max(&self, election_ticks: u64) -> u64 {
        (INELIGIBLE_TIMEOUTS * election_ticks) << self.ineligible_transfers.min(BACKOFF_DOUBLINGS_MAX)
    }

    /// Whether a tick would only count.
    pub(super) fn is_quiescent(&self) -> bool {
        !self.is_transferring
    }

    /// Counts ticks in which the replica was fit to lead. If it led, no other replica was the preferred leader.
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

    /// Each tick: a replica that is fit, or has long not led, forgets how often it gave the leadership away.
    pub(super) fn record_eligibility(&mut self, is_eligible: bool, leads: bool, election_ticks: u64) {
        self.since_led_ticks = if leads { 0 } else { self.since_led_ticks.saturating_add(1) };
        if is_eligible || self.since_led_ticks > BACKOFF_RESET_FACTOR * self.ineligible_ticks_max(election_ticks) {
            self.ineligible_transfers = 0;
        }
    }

    /// The replica has a new role or term.
    pub(super) fn begin_role(&mut self, leads: bool) {
        point!(LeaderTransferDone if self.is_transferring && !leads);
        self.is_transferring = false;
        self.successor = None;
        self.preferred.eligible_ticks = 0;
        self.substitute.eligible_ticks = 0;
        self.leading_ticks = 0;
        self.offers = 0;
    }

    /// Forgets which replicas have declined the leadership.
    pub(super) fn reset_offers(&mut self) {
        self.offers = 0;
    }
}

impl Consensus {
    /// Whether this replica leads and may still find another that takes the leadership.
    pub(crate) fn needs_leader_transfer(&self) -> bool {
        self.leads() && !self.transfers.are_offers_exhausted
    }

    /// Begins to hand the leadership to a node; false if it has no voting replica.
    pub(crate) fn transfer_to_node(&mut self, to: NodeId) -> bool {
        let Some(replica) = self.replica_on(to).filter(|replica| self.is_voter(*replica)) else { return false };
        if replica != self.id {
            self.transfer_leadership(replica);
        }
        true
    }

    /// The preferred leader's replica, if it has one.
    pub(super) fn preferred_leader(&self, cx: &Context<'_>) -> Option<ReplicaId> {
        cx.map.row(self.shard).and_then(ShardRow::preferred_leader).and_then(|node| self.replica_on(node))
    }

    /// Each tick at the leader: gives the leadership away if it must, or to the preferred leader if it may.
    pub(super) fn maybe_transfer_leadership(&mut self, has_state: bool, cx: &Context<'_>) {
        self.tick_successor(cx.settings.election_ticks);

        // Under steady writes the slower follower is always a few entries behind, and fit all the same.
        let [commit_before, last_commit] = self.transfers.commits;
        self.transfers.commits = [last_commit, self.commit()];

        // raft gives a transfer up after an election timeout, and reports nothing. So each tick looks whether one is
        // still under way, and begins no second one meanwhile.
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

        // A node that stops waits for its hand-overs. If no voter takes the leadership, the node must stop all the
        // same.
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

    /// Hands over to the most suitable voter that has the log up to an index, if it suits better than this replica.
    fn transfer_to_substitute(&mut self, index: LogIndex, cx: &Context<'_>) {
        let own = self.suitability(self.id, cx);
        let voters = self.configuration.voters.iter().copied();
        let better = voters.filter(|replica| self.suitability(*replica, cx) > own);
        let fit =
            better.filter(|replica| self.has_log_up_to(*replica, index) && !self.is_on_ineligible_node(*replica, cx));
        let substitute = fit.max_by_key(|replica| self.suitability(*replica, cx));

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

    /// Whether a successor has been fit for long enough.
    fn is_transfer_due(&self, successor: &EligibleStreak, has_paused: bool, cx: &Context<'_>) -> bool {
        // An operator waits for a node that drains or leaves, so its hand-over skips the usual delays.
        let is_urgent = !cx.map.map().members.standing(cx.node).takes_replicas();
        if is_urgent && successor.eligible_ticks >= 2 * cx.settings.election_ticks {
            return true;
        }

        // During a move a new leader would have other files, and would begin to fill the learner anew.
        let is_moving = self.is_catching_up_learner() || self.configuration.is_joint();
        successor.eligible_ticks >= cx.settings.hand_over_ticks && has_paused && !is_moving
    }

    fn suitability(&self, replica: ReplicaId, cx: &Context<'_>) -> Suitability {
        let Some(node) = self.node_of(replica) else { return Suitability::default() };
        let map = cx.map.map();
        Suitability {
            stays: map.members.standing(node).takes_replicas(),
            is_stable: !cx.health.is_on_probation(node, cx.settings),
            is_in_leader_zone: cx.health.leader_zone.is_some_and(|zone| zone == zone_hash(map.zone_of(node))),
        }
    }

    /// A leader that is not fit gives the leadership away. It does not know whether another replica is any fitter. So
    /// it does not do so as soon as it leads, waits longer each time that the leadership comes back, and chooses
    /// another replica in each term: the leadership comes to rest at one that is fit.
    fn transfer_to_any(&mut self, has_state: bool, cx: &Context<'_>) {
        let declines_leadership = cx.pressure.declines_leadership() || cx.pressure.is_slow();
        // A node that is leaving has no time to wait. One that is slow or stands aside pauses only after all voters
        // have had an offer. Any other leads for a while first, since its successor may be no fitter.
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

    /// Whether a leader that stands aside, or is slow, waits with its next offer, because all others have just declined one.
    fn is_offer_backing_off(&self, election_ticks: u64) -> bool {
        let others = self.other_voters().max(1);
        let transfers = &self.transfers;
        let has_asked_all = transfers.offers > 0 && transfers.offers.is_multiple_of(others);
        has_asked_all && transfers.since_transfer_ticks < DECLINE_BACKOFF_TIMEOUTS * election_ticks
    }

    pub(super) fn other_voters(&self) -> u64 {
        self.configuration.voters.iter().filter(|replica| **replica != self.id).count() as u64
    }

    /// Sets the shard's time that a hand-over notes in the log, if keys have deadlines. The next leader may have just
    /// started, and know only the last time in the log.
    pub(crate) fn set_time_at_transfer(&mut self, time: Option<LogTime>) {
        self.transfers.time_at_transfer = time.map(|time| (self.term(), time));
    }

    /// The first half of a hand-over: the leader proposes nothing more, and gives up its leases.
    pub(super) fn transfer_leadership(&mut self, to: ReplicaId) {
        debug_assert!(self.leads() && self.is_voter(to), "only a leader hands over, and only to a voter");
        // The time must be proposed before the successor is set: from then on this leader proposes nothing.
        let parting = self.transfers.time_at_transfer.take().filter(|(term, _)| *term == self.term());
        if let Some((_, time)) = parting.filter(|_| self.leads() && !self.is_transferring_leadership() && to != self.id)
        {
            point!(TimeRecorded);
            // Without the entry keys go later, never earlier.
            let _ = self.propose(encode_batch(&[Command::Time(time)]));
        }

        // The successor's election ignores the voters' promises, so a lease that rests on them would allow stale reads.
        self.promise.revoke_leases(self.term());

        // An operator who asks again and again must not keep the writes waiting.
        let waited_ticks = self.successor().map_or(0, |earlier| earlier.waited_ticks);
        self.transfers.successor = Some(Successor { replica: to, term: self.term(), waited_ticks });
    }

    #[inline]
    fn successor(&self) -> Option<Successor> {
        self.transfers.successor.filter(|successor| self.leads() && successor.term == self.term())
    }

    /// Whether a hand-over waits for [`Self::start_raft_transfer`].
    #[inline]
    pub(crate) fn has_successor(&self) -> bool {
        self.successor().is_some()
    }

    /// Ends the wait after half an election timeout. The disk may be stalled, and apply nothing any more.
    fn tick_successor(&mut self, election_ticks: u64) {
        let Some(successor) = &mut self.transfers.successor else { return };
        successor.waited_ticks += 1;
        if successor.waited_ticks > election_ticks / 2 {
            point!(LeaderTransferDrainTimedOut);
            self.start_raft_transfer();
        }
    }

    /// The second half of a hand-over: raft brings the successor's log up to date, and tells it to campaign.
    pub(crate) fn start_raft_transfer(&mut self) {
        // The successor may have lost its vote while the leader waited.
        if let Some(successor) = self.successor().filter(|successor| self.is_voter(successor.replica)) {
            self.raft.transfer_leader(successor.replica.0);
        }
        self.transfers.successor = None;
    }

    /// Whether another replica votes, answers, and has all entries up to an index.
    fn has_log_up_to(&self, replica: ReplicaId, index: LogIndex) -> bool {
        self.is_voter(replica) && self.is_recently_active(replica) && self.matched(replica) >= Some(index)
    }

    pub(super) fn is_on_ineligible_node(&self, replica: ReplicaId, cx: &Context<'_>) -> bool {
        self.node_of(replica).is_some_and(|node| cx.health.is_ineligible(node))
    }

    /// Whether each other voter was offered the leadership since the node was told to stop, or would have been if it
    /// were fit.
    fn has_offered_to_all(&self, election_ticks: u64) -> bool {
        let others = self.other_voters();
        self.transfers.offers >= others || self.transfers.stopping_ticks > others * (election_ticks + OFFER_TICKS)
    }

    /// Another voter that has all that is committed, a different one each term and after each offer that came to
    /// nothing. The most suitable nodes come first.
    fn pick_successor(&self, has_state: bool, cx: &Context<'_>) -> Option<ReplicaId> {
        let others = self.configuration.voters.iter().copied().filter(|replica| *replica != self.id);
        let caught_up = others.filter(|replica| self.has_log_up_to(*replica, self.commit()));
        let (ineligible, fit): (Vec<_>, Vec<_>) =
            caught_up.partition(|replica| self.is_on_ineligible_node(*replica, cx));

        // A slow leader still serves, which a successor with a full disk would not.
        let accepts_ineligible = !has_state || cx.pressure.is_degraded();
        let mut choice = if fit.is_empty() && accepts_ineligible { ineligible } else { fit };
        let count = choice.len().max(1) as u64;
        choice.rotate_left((self.term().0 % count) as usize);

        // Two suitable replicas would choose each other for ever if no ping told them of each other's trouble. None
        // tells of a missing state.
        if has_state && cx.map.map().members.level >= Level::SLOW_NODES {
            choice.sort_by_key(|replica| Reverse(self.suitability(*replica, cx)));
        }
        choice.get((self.transfers.offers % count) as usize).copied()
    }
}
