//! Ticks, messages and changes of role; and which replica ought to lead.
//!
//! A leader hands its leadership to the shard's preferred leader once that has been fit for a while. A leader that is
//! not fit itself (its state is not proven, its disk is nearly full, its log is past its bound or stalls, or its node
//! stops) hands it to any fit replica. The preferred leader waits for the end of a move, unless the leader's node drains.

use raft::StateRole;

use super::{
    Consensus,
    convert::message_to_raft,
    election::Eagerness,
    validate::{self, Verdict},
};
use crate::{
    model::{
        command::{Command, encode_batch},
        shard_map::ShardRow,
        types::{LogIndex, LogTime, NodeId, ReplicaId, Term, Time},
    },
    storage::disk::StateStore,
    turn::{
        Context,
        message::{RaftMessage, RaftMessageKind},
    },
};

/// For so many ticks the preferred leader of a new shard, or of one that it has just loaded, campaigns every other
/// tick, unless there is a leader: a member that is not founded yet, or starts as well, does not hear the first
/// campaign.
const EAGER_TICKS: u64 = 20;

/// A replica that has voted for another gives it this many ticks to be heard as leader.
const VOTE_TICKS: usize = 2;

/// A leader that is not fit leads for so many election timeouts before it gives the leadership away.
const UNFIT_TIMEOUTS: u64 = 2;
/// Each time that the leadership comes back to a replica that is still not fit it stays twice as long, up to this many
/// times: where no replica is fit, what could make one so (above all a snapshot on its way to a follower that lags)
/// needs a leader that stays.
const UNFIT_DOUBLINGS_MAX: u32 = 5;
/// After so many times that time without the leadership, a replica forgets how often it came back.
const UNFIT_FORGOTTEN_TIMES: u64 = 16;

/// An offer of the leadership counts as failed this many ticks after an election timeout.
const OFFER_TICKS: u64 = 2;

/// A leader that stands aside and finds no successor pauses for so many election timeouts. Each offer holds writes up,
/// and the certificates of all nodes often expire together.
const ASIDE_PAUSE_TIMEOUTS: u64 = 20;

/// The role that was last reported, and the counters of a leader.
#[derive(Debug, Default)]
pub(super) struct Leadership {
    seen: SeenRole,
    /// The same leader by raft's number.
    seen_leader: u64,
    /// For how many ticks the preferred leader has been fit to lead.
    preferred_fit_ticks: u64,
    /// For how many ticks in a row it has not been.
    preferred_unfit_ticks: u64,
    /// For how many ticks this replica has led.
    leading_ticks: u64,
    /// For how many ticks more the preferred leader campaigns again and again.
    eager_ticks: u64,
    /// Ticks since the last hand-over to the preferred leader; saturating.
    since_hand_over_ticks: u64,
    has_handed_over: bool,
    /// A hand-over is under way.
    is_handing_over: bool,
    /// How many others this leader has offered the leadership since it leads, because it should not lead.
    offers: u64,
    /// The node is about to stop: its replicas do not campaign any more.
    is_stopping: bool,
    /// For how many ticks this replica has led since then.
    stopping_ticks: u64,
    /// All others have been offered the leadership since then, and none has taken it.
    is_hopeless: bool,
    /// How often this replica gave the leadership away because it was not fit, and may have got it back from others
    /// that are not fit either.
    unfit_hand_overs: u32,
    /// Ticks since this replica last led.
    since_led_ticks: u64,
    /// The shard's time at the last tick, with the term in which this replica led then.
    parting_time: Option<(Term, LogTime)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SeenRole {
    leads: bool,
    term: Term,
    leader: Option<NodeId>,
}

/// Role, term or leader have changed since the last call of [`Consensus::observe`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoleChange {
    pub(crate) led_before: bool,
    pub(crate) leads: bool,
    /// Role or term has changed, not only the leader that the replica knows.
    pub(crate) is_new_role_or_term: bool,
}

impl Leadership {
    /// For how long this replica leads, if it is not fit, before it gives the leadership away.
    fn unfit_ticks_max(&self, election_ticks: u64) -> u64 {
        (UNFIT_TIMEOUTS * election_ticks) << self.unfit_hand_overs.min(UNFIT_DOUBLINGS_MAX)
    }

    /// Whether a tick would only count.
    pub(super) fn is_quiescent(&self) -> bool {
        self.eager_ticks == 0 && !self.is_handing_over
    }

    /// Counts ticks in which the replica was fit to lead. If it led, no other replica was the preferred leader.
    pub(super) fn pass(&mut self, ticks: u64, leads: bool) {
        if ticks == 0 {
            return;
        }
        self.unfit_hand_overs = 0;
        if leads {
            self.since_led_ticks = 0;
            self.since_hand_over_ticks = self.since_hand_over_ticks.saturating_add(ticks);
            self.leading_ticks += ticks;
        } else {
            self.since_led_ticks = self.since_led_ticks.saturating_add(ticks);
        }
    }

    /// Each tick: a replica that is fit, or has long not led, forgets how often it gave the leadership away.
    fn note_fitness(&mut self, is_fit: bool, leads: bool, election_ticks: u64) {
        self.since_led_ticks = if leads { 0 } else { self.since_led_ticks.saturating_add(1) };
        if is_fit || self.since_led_ticks > UNFIT_FORGOTTEN_TIMES * self.unfit_ticks_max(election_ticks) {
            self.unfit_hand_overs = 0;
        }
    }
}

impl Consensus {
    /// The preferred leader of a shard campaigns at once when the cluster is founded, and again until the others have
    /// been founded too.
    pub(crate) fn campaign_first(&mut self, steady: Time) {
        self.leadership.eager_ticks = EAGER_TICKS;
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

    fn campaign_again<S: StateStore>(&mut self, cx: &Context<'_, S>) {
        // The promise of a start may last longer than all of these ticks.
        if self.leadership.eager_ticks == 0 || (self.promise.binds(cx.steady) && self.raft.raft.leader_id == 0) {
            return;
        }
        // A new shard's replica may lead before its state is proven; but not where it would have to hand the leadership
        // over at once.
        let goes_on = self.raft.raft.leader_id == 0 && !cx.pressure.is_unfit_to_lead();
        let ticks = if goes_on { self.leadership.eager_ticks - 1 } else { 0 };
        self.leadership.eager_ticks = ticks;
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

    /// The replica's state is lost: it leaves the first campaign to replicas that have one, and offers its checkpoint
    /// to no follower.
    pub(crate) fn lose_state(&mut self) {
        self.leadership.eager_ticks = 0;
        self.raft.mut_store().forget_checkpoint();
    }

    /// The node is about to stop.
    ///
    /// Invariant: from now on the replica never campaigns, even when it is told to. The others would have to elect anew
    /// when the node is gone, and nodes that stop together would hand a leadership to each other again and again. Nodes
    /// of release 0.1.0 still take leaderships while they stop.
    ///
    /// A replica that leads offers the leadership to the others in turn, and gives up once all have had an offer.
    pub(crate) fn prepare_to_stop(&mut self) {
        (self.leadership.is_stopping, self.leadership.offers) = (true, 0);
    }

    /// Whether this replica leads and may still find another that takes the leadership.
    pub(crate) fn has_to_hand_over(&self) -> bool {
        self.leads() && !self.leadership.is_hopeless
    }

    /// One tick of the logical clock. `applied` is the last index applied, if the replica has a proven state;
    /// `is_current` says that the state was once proven to be current.
    pub(crate) fn tick<S: StateStore>(&mut self, applied: Option<LogIndex>, is_current: bool, cx: &mut Context<'_, S>) {
        let (role, term) = (self.raft.raft.state, self.raft.raft.term);
        let eagerness = self.eagerness(applied.is_some() && !cx.pressure.stands_aside(), cx.steady);
        let timeout = self.election.timeout(role, term, eagerness);
        self.raft.raft.set_randomized_election_timeout(timeout);
        self.followers.tick(self.leads());
        point!(TimeoutWhileInstalling if self.is_installing() && self.raft.raft.election_elapsed as u64 >= 2 * cx.settings.election_ticks);
        self.raft.tick();
        if !self.leads() && self.raft.raft.election_elapsed == 0 {
            self.election.redraw();
        }
        self.campaign_again(cx);
        debug_assert!(
            eagerness != Eagerness::Never || role != StateRole::Follower || self.role() == role,
            "a follower does not campaign while it installs a snapshot, stops, or is bound by a promise"
        );
        let is_current_leader = self.leads() && self.has_committed_in_term() && applied >= Some(self.commit());
        self.catch_up.tick(applied, is_current || is_current_leader);
        let (is_fit, leads) = (applied.is_some() && !cx.pressure.is_unfit_to_lead(), self.leads());
        self.leadership.note_fitness(is_fit, leads, cx.settings.election_ticks);
        if leads {
            self.seek_fit_leader(applied.is_some(), cx);
        }
    }

    fn eagerness(&self, can_serve: bool, steady: Time) -> Eagerness {
        if self.is_installing() || self.leadership.is_stopping || self.promise.binds(steady) {
            Eagerness::Never
        } else if can_serve {
            Eagerness::Ready
        } else {
            Eagerness::Unverified
        }
    }

    /// Takes a message of the group from another node. A follower whose log is full takes no entries of it.
    ///
    /// # Errors
    /// If the message proves that this replica's log is not the group's.
    pub(crate) fn step<S: StateStore>(
        &mut self,
        from: NodeId,
        message: &RaftMessage,
        is_log_full: bool,
        cx: &mut Context<'_, S>,
    ) -> Result<(), &'static str> {
        match validate::judge(self, from, message, cx.map) {
            Verdict::Step => {}
            Verdict::Drop => return Ok(()),
            Verdict::Refuse(reason) => {
                cx.refuse_message(from, self.shard, reason);
                return Ok(());
            }
            Verdict::Quarantine(reason) => return Err(reason),
        }
        point!(PreVoteRefused if message.reject && message.kind == RaftMessageKind::RequestPreVoteResponse);
        point!(VoteRefused if message.reject && message.kind == RaftMessageKind::RequestVoteResponse);
        if message.kind == RaftMessageKind::TimeoutNow && (self.leadership.is_stopping || cx.pressure.stands_aside()) {
            point!(HandOverRefused);
            return Ok(());
        }
        if self.promise.forbids(message, cx.steady) {
            point!(ElectionHeldByAPromise);
            return Ok(());
        }
        if message.kind == RaftMessageKind::Append {
            self.catch_up.note_commit(message.commit);
        }
        let mut message = message_to_raft(message);
        // Invariant: a follower at its log's bound never falls silent. It takes an append as if that had no entries.
        // Its answer tells the leader where it stands, and its commit index still moves, so that it can apply, or take
        // over a state.
        if is_log_full {
            point!(AppendWithoutEntries if !message.entries.is_empty());
            message.take_entries();
        }
        if self.leads() {
            self.followers.note_heard(ReplicaId(message.from));
        }
        // raft drops responses of replicas that it does not know, and proposals without a leader.
        let _ = self.raft.step(message);

        Ok(())
    }

    /// Whether role, term and leader are those that were last reported.
    pub(super) fn has_told_role(&self) -> bool {
        let SeenRole { leads, term, .. } = self.leadership.seen;
        (leads, term, self.leadership.seen_leader) == (self.leads(), self.term(), self.raft.raft.leader_id)
    }

    /// Compares role, term and leader with those that were last reported.
    pub(crate) fn observe(&mut self) -> Option<RoleChange> {
        let now = SeenRole { leads: self.leads(), term: self.term(), leader: self.leader() };
        let before = std::mem::replace(&mut self.leadership.seen, now);
        self.leadership.seen_leader = self.raft.raft.leader_id;
        if before == now {
            return None;
        }
        debug_assert!(before.term <= now.term, "a term never falls");
        let is_new_role_or_term = (before.leads, before.term) != (now.leads, now.term);
        if is_new_role_or_term {
            point!(LeaderHeardNoMajority if before.leads && !now.leads && before.term == now.term);
            point!(HandOverDone if self.leadership.is_handing_over && !now.leads);
            self.leadership.is_handing_over = false;
            self.leadership.preferred_fit_ticks = 0;
            self.leadership.leading_ticks = 0;
            self.leadership.offers = 0;
        }
        Some(RoleChange { led_before: before.leads, leads: now.leads, is_new_role_or_term })
    }

    /// Begins to hand the leadership to a node; false if it has no voting replica.
    pub(crate) fn hand_to(&mut self, to: NodeId) -> bool {
        let Some(replica) = self.replica_on(to).filter(|replica| self.is_voter(*replica)) else { return false };
        if replica != self.id {
            self.transfer_leadership(replica);
        }
        true
    }

    /// The preferred leader's replica, if it has one.
    pub(super) fn preferred_leader<S: StateStore>(&self, cx: &Context<'_, S>) -> Option<ReplicaId> {
        cx.map.row(self.shard).and_then(ShardRow::preferred_leader).and_then(|node| self.replica_on(node))
    }

    /// Each tick at the leader: gives the leadership away if it must, or to the preferred leader if it may.
    fn seek_fit_leader<S: StateStore>(&mut self, has_state: bool, cx: &Context<'_, S>) {
        let is_handing_over = self.is_handing_over();
        let leadership = &mut self.leadership;
        leadership.since_hand_over_ticks = leadership.since_hand_over_ticks.saturating_add(1);
        leadership.stopping_ticks += u64::from(leadership.is_stopping);
        point!(HandOverGivenUp if leadership.is_handing_over && !is_handing_over);
        leadership.is_handing_over = is_handing_over;
        if is_handing_over {
            return;
        }
        leadership.leading_ticks += 1;
        if self.leadership.is_stopping && self.has_offered_to_all(cx.settings.election_ticks) {
            point!(HandOverHopeless if !self.leadership.is_hopeless);
            self.leadership.is_hopeless = true;
            return;
        }
        if !has_state || cx.pressure.is_unfit_to_lead() {
            return self.hand_to_any(has_state, cx);
        }
        let Some(preferred) = self.preferred_leader(cx).filter(|preferred| *preferred != self.id) else { return };
        let is_fit = self.is_fit(preferred);
        let is_moving = self.fills_a_learner() || self.configuration.is_joint();
        let leadership = &mut self.leadership;
        if !is_fit {
            // raft forgets once an election timeout which followers answered, until the next heartbeat is answered.
            leadership.preferred_unfit_ticks += 1;
            if leadership.preferred_unfit_ticks > 2 * cx.settings.heartbeat_ticks {
                point!(PreferredLeaderUnfitAgain if leadership.preferred_fit_ticks > 0);
                leadership.preferred_fit_ticks = 0;
            }
            return;
        }
        leadership.preferred_unfit_ticks = 0;
        leadership.preferred_fit_ticks += 1;
        let has_paused =
            !leadership.has_handed_over || leadership.since_hand_over_ticks >= cx.settings.hand_over_pause_ticks;
        // A person waits for a node that drains or leaves.
        let is_urgent = !cx.map.map().members.standing(cx.node).takes_replicas()
            && leadership.preferred_fit_ticks >= 2 * cx.settings.election_ticks;
        if is_urgent || (leadership.preferred_fit_ticks >= cx.settings.hand_over_ticks && has_paused && !is_moving) {
            point!(HandOverToPreferredLeader);
            (leadership.has_handed_over, leadership.is_handing_over) = (true, true);
            leadership.since_hand_over_ticks = 0;
            leadership.preferred_fit_ticks = 0;
            self.transfer_leadership(preferred);
        }
    }

    /// A leader that is not fit gives the leadership away. It does not know whether another replica is any fitter. So
    /// it does not do so as soon as it leads, waits longer each time that the leadership comes back, and chooses
    /// another replica in each term: the leadership comes to rest at one that is fit.
    fn hand_to_any<S: StateStore>(&mut self, has_state: bool, cx: &Context<'_, S>) {
        let waits = match (cx.pressure.is_leaving(), cx.pressure.stands_aside()) {
            (true, _) => false,
            (false, true) => self.pauses_aside(cx.settings.election_ticks),
            (false, false) => {
                self.leadership.leading_ticks < self.leadership.unfit_ticks_max(cx.settings.election_ticks)
            }
        };
        if waits {
            return;
        }
        let Some(other) = self.other_in_turn() else {
            point!(HandOverToNobody);
            return;
        };
        point!(HandOverLeaving if cx.pressure.is_leaving());
        point!(HandOverDiskFull if cx.pressure.is_disk_full());
        point!(HandOverLogFull if cx.pressure.is_log_full());
        point!(HandOverUnproven if !has_state);
        point!(HandOverOnceMore if self.leadership.unfit_hand_overs > 0);
        self.leadership.is_handing_over = true;
        self.leadership.unfit_hand_overs = self.leadership.unfit_hand_overs.saturating_add(1);
        self.leadership.offers += 1;
        if cx.pressure.stands_aside() {
            self.leadership.since_hand_over_ticks = 0;
        }
        self.transfer_leadership(other);
    }

    /// Whether a leader that stands aside waits with its next offer, because all others have just declined one.
    fn pauses_aside(&self, election_ticks: u64) -> bool {
        let others = self.other_voters().max(1);
        let leadership = &self.leadership;
        let has_asked_all = leadership.offers > 0 && leadership.offers.is_multiple_of(others);
        has_asked_all && leadership.since_hand_over_ticks < ASIDE_PAUSE_TIMEOUTS * election_ticks
    }

    fn other_voters(&self) -> u64 {
        self.configuration.voters.iter().filter(|replica| **replica != self.id).count() as u64
    }

    /// Sets the shard's time that a hand-over notes in the log, if keys have deadlines. The next leader may have just
    /// started, and know only the last time in the log.
    pub(crate) fn note_before_hand_over(&mut self, time: Option<LogTime>) {
        self.leadership.parting_time = time.map(|time| (self.term(), time));
    }

    pub(super) fn transfer_leadership(&mut self, to: ReplicaId) {
        debug_assert!(self.leads() && self.is_voter(to), "only a leader hands over, and only to a voter");
        let parting = self.leadership.parting_time.take().filter(|(term, _)| *term == self.term());
        if let Some((_, time)) = parting.filter(|_| self.leads() && !self.is_handing_over() && to != self.id) {
            point!(TimeNoted);
            // Without the entry keys go later, never earlier.
            let _ = self.propose(encode_batch(&[Command::Time(time)]));
        }
        self.promise.give_up_leases(self.term());
        self.raft.transfer_leader(to.0);
    }

    /// Whether another replica answers and has all that is committed.
    fn is_fit(&self, replica: ReplicaId) -> bool {
        self.is_voter(replica) && self.has_heard(replica) && self.matched(replica) >= Some(self.commit())
    }

    /// Whether each other voter was offered the leadership since the node was told to stop, or would have been if it
    /// were fit.
    fn has_offered_to_all(&self, election_ticks: u64) -> bool {
        let others = self.other_voters();
        self.leadership.offers >= others || self.leadership.stopping_ticks > others * (election_ticks + OFFER_TICKS)
    }

    /// Another voter that has all that is committed, a different one each term and after each offer that came to
    /// nothing.
    fn other_in_turn(&self) -> Option<ReplicaId> {
        let voters = self.configuration.voters.iter().copied();
        let fit: Vec<ReplicaId> = voters.filter(|replica| *replica != self.id && self.is_fit(*replica)).collect();
        let turn = usize::try_from(self.term().0 + self.leadership.offers).unwrap_or(0) % fit.len().max(1);
        fit.get(turn).copied()
    }
}
