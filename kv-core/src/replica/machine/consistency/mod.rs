//! Consistency checks between the replicas of a shard: at a *mark*, an entry of the log, all of them freeze their state
//! and compare its digest.
//!
//! How it goes
//! -----------
//! The leader proposes a mark when a checkpoint is due. A replica that applies it freezes its table right there and has
//! a checkpoint written. A replica that is still busy with the last checkpoint skips the mark, says so, and never
//! waits. Each tells all others the digests of its newest checkpoints ([`MarkReport`]), again and again until its
//! newest is confirmed; a replica that is asked answers. Each replica judges by itself, so that no verdict depends on a
//! leader or has to be remembered over a start:
//!
//! - *confirmed*: a majority of the voters holds the same digest at one of this replica's checkpoints. Only such a
//!   checkpoint is given to others, and the log is kept from the newest of them on.
//! - *against*: a majority of the voters, this replica not counted, holds another digest. This replica gives its state
//!   up, and takes one of the majority's.
//! - *split*: a voter holds another digest, and there is no majority either way. Then no replica can say which state is
//!   right, and this one answers no client until a mark at or above that one is confirmed. A replica that was too busy
//!   to hold a checkpoint there does the same when others contradict each other.
//!
//! Voters that have lost their state can't agree, and get none before a checkpoint is confirmed. If they leave no majority,
//! the agreement of all other voters confirms it: no better witness will ever come.
//!
//! Invariant: a replica gives its state up only if a majority of the voters, itself not counted, holds another one. One
//! replica that differs shows that a state is wrong, not which.
//!
//! Invariant: no checkpoint leaves a node, and no log is given up, unless a confirmed checkpoint covers it. The disk
//! has noted the confirmation first. A replica that forgot it at a restart would have nothing to give to one that lags,
//! and with a third one gone no majority could ever agree anew.
//!
//! Invariant: no replica waits for a mark. A busy one skips it. Reports may be lost, doubled and minutes late.
//!
//! If confirmation is late, the leader takes no writes once too much is decided and not confirmed. Marks go on.
//!
//! Why it holds
//! ------------
//! - A report is a fact about the past: at this index that replica held this digest. Reports that are late, doubled or
//!   lost can delay a verdict, not turn it. A replica whose state was replaced reports what it holds now, under a
//!   higher number; an older report that comes later is dropped.
//! - A checkpoint is made of applied entries, which are decided: a mark that another leader overwrites froze nothing.
//! - A state that a replica took over from another was confirmed before, so that counting the copy confirms no wrong
//!   state. A wrong leader has only right checkpoints to give, and the log above them: a follower that takes them
//!   becomes right, and outvotes it.
//! - Two marks may be in flight; a replica busy with the first skips the second. The leader waits with the next until
//!   the replicas that answer have answered, so that slow replicas don't take turns at different marks, none with a
//!   majority.
//!
//! Caveats
//! -------
//! Where a majority is wrong, no replica can know which state is right.
//!
//! A dispute does not end if it stands at an index that no honest replica has reached. Two voters must lie for that,
//! each in its own name and not the same (a single one contradicts nobody where no honest one holds a checkpoint), and
//! stop a shard of five that their three honest peers could otherwise run. A replica can't tell it from an honest
//! dispute by its own log: a replica that lags has less than others froze, and so has a leader that has committed in
//! its term and was deposed since without knowing. Only an index that a leader has proven after the reports came, by a
//! round of its own, lies above every honest mark. That proof would have to reach the followers too, each of which
//! judges by itself, and it would guard against voters that can do far worse, as vote twice. Restarting the honest
//! replicas, with the liars gone, ends such a dispute.

mod reports;

pub(super) use self::reports::Consistency;
use self::reports::{Asking, OwnCheckpoint, Report, Verdict};
use super::{Fault, Machine, checkpoints::place_of, load::LoadedCheckpoints};
use crate::{
    checkpoint::job::CheckpointJob,
    model::types::{Digest, LogIndex, NodeId, ReplicaId},
    replica::consensus::{Consensus, NO_MEMBER},
    state::record::{Footer, StateHeader},
    storage::disk::StateStore,
    turn::{
        Context,
        io::Notice,
        message::{MARKS_TOLD_MAX, MarkReport, PeerMessage},
    },
};

/// Ticks after which a replica whose newest checkpoint is not confirmed asks the others again, or the leader for a
/// mark.
const REPEAT_TICKS: u64 = 20;
/// Ticks for which the leader waits with the next mark for replicas that answer heartbeats but have not reported on the
/// last mark.
const PATIENCE_TICKS: u64 = 100;
/// Ticks after which a mark that was proposed and did not come is given up.
const LOST_TICKS: u64 = 40;
/// Least ticks between two marks.
const PAUSE_TICKS: u64 = 2;
/// Ticks at its bounds after which a replica makes a checkpoint without a mark.
const OVERDUE_TICKS: u64 = 4;
/// Ticks until the first further mark in a dispute; each next one takes twice as long, up to this many times. A further
/// mark would say nothing new unless a voter that answers has not reported yet.
const DISPUTE_TICKS: u64 = 40;
const DISPUTE_DOUBLINGS_MAX: u32 = 8;
/// A replica that has not asked for a state for so many microseconds may have got one. It asks one peer a second.
const ASKING_MICROS_MAX: u64 = 20_000_000;
/// Entries that are decided and not confirmed may take so many times the bytes that are kept for followers; past it the
/// leader takes no writes.
const UNCONFIRMED_TIMES_MAX: usize = 4;

impl Consistency {
    /// Counts ticks in which nothing was to be done.
    pub(super) fn pass(&mut self, ticks: u64) {
        self.since_mark_ticks += ticks;
        self.since_told_ticks += ticks;
        self.since_asked_ticks += ticks;
        self.until_heeding_ticks = self.until_heeding_ticks.saturating_sub(ticks);
    }

    /// Whether the replica was at its bounds for so long that it does not wait for a mark any more.
    pub(super) fn is_mark_overdue(&mut self, is_full: bool, is_tick: bool) -> bool {
        self.full_ticks = if is_full { self.full_ticks + u64::from(is_tick) } else { 0 };
        point!(MarkOverdue if is_tick && self.full_ticks == OVERDUE_TICKS);
        self.full_ticks >= OVERDUE_TICKS
    }

    fn newest(&self) -> Option<LogIndex> {
        self.own.back().map(|own| own.place.index)
    }
}

impl Machine {
    /// Whether replicas hold different states and no majority agrees on one: this replica answers no client then.
    pub(crate) fn is_disputed(&self) -> bool {
        self.consistency.disputed.is_some() && self.state().is_some()
    }

    /// Whether a voter's state may be wrong: there is a dispute, or its last report contradicts this replica.
    pub(crate) fn doubts(&self, voter: ReplicaId) -> bool {
        self.is_disputed() || self.consistency.is_contradicted_by(voter)
    }

    /// Asks the others for their reports now and then. The report that ends a doubt is sent once, and may be lost.
    pub(crate) fn ask_for_reports<S: StateStore>(&mut self, consensus: &Consensus, cx: &mut Context<'_, S>) {
        if self.consistency.since_told_ticks >= REPEAT_TICKS {
            self.report_to_all(true, consensus, cx);
        }
    }

    /// A mark was applied: the state is frozen here, unless the last checkpoint is still being written.
    pub(crate) fn pass_mark<S: StateStore>(&mut self, index: LogIndex, consensus: &Consensus, cx: &mut Context<'_, S>) {
        self.consistency.outstanding_ticks = None;
        self.consistency.since_mark_ticks = 0;
        if self.is_busy() {
            point!(MarkSkipped);
            self.consistency.skipped = index;
            cx.notice(Notice::MarkSkipped { shard: self.shard, index });
            self.report_to_all(false, consensus, cx);
        } else {
            self.begin_checkpoint(cx);
        }
    }

    /// Takes the checkpoints of a state that was just loaded.
    ///
    /// # Errors
    /// If a majority holds another state.
    pub(crate) fn hold_loaded<S: StateStore>(
        &mut self,
        loaded: &LoadedCheckpoints,
        consensus: &mut Consensus,
        cx: &mut Context<'_, S>,
    ) -> Result<(), Fault> {
        let boundary = consensus.log().boundary().index;
        self.consistency.noting = loaded.confirmed;
        for (index, digest) in loaded.checkpoints.iter().filter(|(index, _)| *index >= boundary) {
            self.hold(*index, *digest, &loaded.header, consensus);
        }
        if let Some(index) = loaded.confirmed {
            self.confirmation_noted(index, consensus, cx);
        }
        self.report_to_all(true, consensus, cx);
        self.compare(consensus, cx)
    }

    /// Takes a checkpoint that was just made.
    pub(super) fn hold_checkpoint(&mut self, footer: &Footer, consensus: &Consensus) {
        self.hold(footer.header.index, footer.digest, &footer.header, consensus);
    }

    fn hold(&mut self, index: LogIndex, digest: Digest, header: &StateHeader, consensus: &Consensus) {
        if let Some(place) = place_of(index, header, consensus) {
            self.consistency.own.push_back(OwnCheckpoint { place, digest });
            self.consistency.forget_oldest(consensus.confirmed_checkpoint());
        }
    }

    /// Whether no majority agrees with the newest checkpoint yet.
    fn is_newest_open(&self, consensus: &Consensus) -> bool {
        self.consistency.newest().is_some_and(|newest| consensus.confirmed_checkpoint() < Some(newest))
    }

    /// Takes another replica's report.
    ///
    /// # Errors
    /// If a majority holds another state than this replica.
    pub(crate) fn reported<S: StateStore>(
        &mut self,
        from: NodeId,
        report: MarkReport,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) -> Result<(), Fault> {
        if self.is_quarantined() {
            return Ok(());
        }
        let MarkReport { number, checkpoints, skipped, wants_mark, wants_answer } = report;
        let rises = checkpoints.is_sorted_by(|one, next| one.index < next.index);
        let Some(sender) = consensus.replica_on(from).filter(|_| rises && checkpoints.len() <= MARKS_TOLD_MAX) else {
            let reason = if consensus.replica_on(from).is_some() {
                "an account of marks that no replica gives"
            } else {
                NO_MEMBER
            };
            cx.refuse_message(from, self.shard, reason);
            return Ok(());
        };
        // Numbers count up from a random one at each start of a node: a number far away is of another start, one close
        // behind is overtaken.
        let is_overtaken = |known: &Report| known.number.wrapping_sub(number) < 1 << 32;
        if self.consistency.reports.get(&sender).is_some_and(is_overtaken) {
            return Ok(());
        }
        let newest = self.consistency.newest();
        if !checkpoints.is_empty() {
            self.consistency.asking.remove(&sender);
        }
        let before = self.consistency.reports.insert(sender, Report { number, checkpoints, skipped });
        let reach = |report: &Report| (report.skipped, report.checkpoints.last().map(|mark| mark.index));
        let report = &self.consistency.reports[&sender];
        if before.as_ref().map(reach) != Some(reach(report))
            && newest.is_some_and(|newest| report.digest_at(newest).is_none())
        {
            // A voter that has not reported on the newest checkpoint answers again: a dispute may soon be over.
            self.consistency.dispute_marks = 0;
        }
        // A peer that asks too often is heeded little more often than an honest one asks.
        if wants_mark
            && consensus.leads()
            && self.consistency.until_heeding_ticks == 0
            && (!self.is_disputed() || self.may_learn_more(consensus))
        {
            self.consistency.until_heeding_ticks = REPEAT_TICKS / 2;
            self.want_checkpoint();
        }
        if wants_answer && !self.consistency.own.is_empty() {
            self.report_to(from, false, false, cx);
        }
        self.compare(consensus, cx)
    }

    /// Takes note that another replica asks for a state.
    ///
    /// # Errors
    /// If a majority holds another state than this replica.
    pub(crate) fn state_asked<S: StateStore>(
        &mut self,
        from: NodeId,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) -> Result<(), Fault> {
        let Some(asker) = consensus.replica_on(from) else { return Ok(()) };
        let (now, asking) = (cx.steady, &mut self.consistency.asking);
        asking.entry(asker).or_insert(Asking { first: now, last: now }).last = now;
        self.compare(consensus, cx)
    }

    /// Compares this replica's checkpoints with all reports, the newest first.
    ///
    /// # Errors
    /// If a majority holds another state.
    pub(crate) fn compare<S: StateStore>(
        &mut self,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) -> Result<(), Fault> {
        if self.state().is_none() {
            return Ok(());
        }
        let configuration = consensus.configuration();
        // A majority agreed at this index, so that the state was right there, whatever was reported of earlier
        // checkpoints.
        let known = consensus.confirmed_checkpoint();
        let (mut confirmed, mut split) = (known, None);
        let is_news = |own: &&OwnCheckpoint| Some(own.place.index) > known;
        for own in self.consistency.own.iter().rev().take_while(is_news) {
            match self.consistency.verdict(own, self.replica, configuration) {
                Verdict::Open => {}
                Verdict::Split => split = split.or(Some(own.place.index)),
                Verdict::Confirmed => {
                    confirmed = Some(own.place.index);
                    break;
                }
                Verdict::Against(majority) => {
                    point!(StateAgainstTheMajority);
                    let (shard, index, own) = (self.shard, own.place.index, own.digest);
                    let held_by = self.holders(index, consensus).into_iter().filter(|(_, digest)| *digest == majority);
                    let held_by = held_by.map(|(node, _)| node).collect();
                    cx.notice(Notice::Diverged { shard, index, own, majority, held_by });
                    return Err(Fault::Outvoted);
                }
            }
        }
        let contested = self.consistency.contested_above(confirmed, self.replica, configuration);
        // The replica that contradicted may since have taken another state over or be gone: that alone proves neither
        // side right.
        let unsettled = self.consistency.disputed.filter(|index| Some(*index) > confirmed);
        self.set_disputed(split.max(contested).max(unsettled), consensus, cx);
        if known.max(self.consistency.noting) < confirmed {
            self.consistency.noting = confirmed;
            self.note_confirmed(cx);
        }
        Ok(())
    }

    fn set_disputed<S: StateStore>(
        &mut self,
        disputed: Option<LogIndex>,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) {
        let shard = self.shard;
        match (self.consistency.disputed, disputed) {
            (None, Some(index)) => {
                point!(StatesDisputed);
                self.consistency.dispute_marks = 0;
                cx.notice(Notice::Disputed { shard, index, held: self.holders(index, consensus) });
            }
            (Some(_), None) => {
                point!(DisputeSettled);
                cx.notice(Notice::Settled { shard });
            }
            _ => {}
        }
        self.consistency.disputed = disputed;
    }

    /// The nodes that are known to hold a checkpoint at an index, with its digest.
    fn holders(&self, index: LogIndex, consensus: &Consensus) -> Vec<(NodeId, Digest)> {
        let held = self.consistency.held_at(index, self.replica, consensus.configuration());
        held.into_iter().filter_map(|(voter, digest)| Some((consensus.node_of(voter)?, digest))).collect()
    }

    /// Has it noted on the disk that a checkpoint is confirmed.
    fn note_confirmed<S: StateStore>(&self, cx: &mut Context<'_, S>) {
        let noting = self.consistency.noting;
        if let Some(own) = self.consistency.own.iter().find(|own| Some(own.place.index) == noting) {
            let (shard, replica, index, digest) = (self.shard, self.replica, own.place.index, own.digest);
            cx.start_job(CheckpointJob::Confirmed { shard, replica, index, digest });
        }
    }

    /// The disk has noted that a checkpoint is confirmed: it may be given to other replicas now, and log may be given
    /// up.
    pub(crate) fn confirmation_noted<S: StateStore>(
        &mut self,
        index: LogIndex,
        consensus: &mut Consensus,
        cx: &mut Context<'_, S>,
    ) {
        let Some(state) = self.state() else { return };
        let place = self.consistency.own.iter().find(|own| own.place.index == index).map(|own| own.place.clone());
        // It may be older than the checkpoints that are reported to others.
        let place = place.or_else(|| place_of(index, state.header(), consensus));
        self.consistency.noting = self.consistency.noting.filter(|noting| *noting > index);
        if let Some(place) = place.filter(|place| consensus.confirmed_checkpoint() < Some(place.index)) {
            consensus.log_mut().set_checkpoint(place);
            self.give_up_log(consensus, cx);
        }
    }

    /// Reports a checkpoint that was just made. Called after [`Self::compare`]: if the last report that was lacking has
    /// come, there is nothing to ask any more.
    pub(crate) fn report_checkpoint<S: StateStore>(&mut self, consensus: &Consensus, cx: &mut Context<'_, S>) {
        self.report_to_all(self.is_newest_open(consensus), consensus, cx);
    }

    fn report_to_all<S: StateStore>(&mut self, wants_answer: bool, consensus: &Consensus, cx: &mut Context<'_, S>) {
        self.consistency.since_told_ticks = 0;
        for to in consensus.other_nodes() {
            self.report_to(to, false, wants_answer, cx);
        }
    }

    fn report_to<S: StateStore>(&self, to: NodeId, wants_mark: bool, wants_answer: bool, cx: &mut Context<'_, S>) {
        let report = self.consistency.report(cx.unique.next_number(), wants_mark, wants_answer);
        cx.send(to, PeerMessage::Marks { shard: self.shard, report });
    }

    /// Whether a tick would only count.
    pub(super) fn consistency_is_quiescent(&self, consensus: &Consensus) -> bool {
        self.consistency.disputed.is_none()
            && self.consistency.asking.is_empty()
            && self.consistency.outstanding_ticks.is_none()
            && !self.is_newest_open(consensus)
    }

    /// Each tick: reports again where no answer came, and asks for a further mark if it may end a dispute.
    pub(super) fn tick_consistency<S: StateStore>(&mut self, consensus: &Consensus, cx: &mut Context<'_, S>) {
        self.consistency.pass(1);
        self.consistency.asking.retain(|_, asking| cx.steady.micros_since(asking.last) < ASKING_MICROS_MAX);
        let outstanding_ticks = self.consistency.outstanding_ticks.map(|ticks| ticks + 1);
        self.consistency.outstanding_ticks = outstanding_ticks.filter(|ticks| *ticks < LOST_TICKS);
        if self.consistency.since_told_ticks >= REPEAT_TICKS && self.is_newest_open(consensus) {
            // The disk may have had no room to note it.
            self.note_confirmed(cx);
            self.report_to_all(true, consensus, cx);
        }
        let bytes_max = UNCONFIRMED_TIMES_MAX * cx.settings.kept_bytes_max;
        self.checkpointing.set_unconfirmed_full(has_unconfirmed_bytes(bytes_max, consensus));
        if self.is_disputed() && self.may_learn_more(consensus) {
            let pause = DISPUTE_TICKS << self.consistency.dispute_marks.min(DISPUTE_DOUBLINGS_MAX);
            if self.consistency.since_mark_ticks.min(self.consistency.since_asked_ticks) >= pause {
                self.consistency.dispute_marks += 1;
                self.want_checkpoint();
            }
        }
    }

    /// Whether a leader that takes no writes, since too much is decided and not confirmed, should try a further mark.
    /// Replicas may each have made a checkpoint of their own, without a mark and at another index: then nothing is left
    /// to confirm, and with no writes coming nothing else would be due for a mark until the next periodic one.
    pub(super) fn holds_up_writes(&self, consensus: &Consensus) -> bool {
        self.is_unconfirmed_full()
            && consensus.leads()
            && !self.is_disputed()
            && self.consistency.since_mark_ticks >= REPEAT_TICKS
    }

    /// Whether a voter that has not reported on the newest checkpoint here may yet do so, this replica included. Only
    /// the leader knows which voters answer.
    fn may_learn_more(&self, consensus: &Consensus) -> bool {
        let Some(newest) = self.consistency.newest() else { return true };
        let answers = |voter: &ReplicaId| !consensus.leads() || consensus.has_heard(*voter);
        let has_told = |voter: &ReplicaId| {
            self.consistency.reports.get(voter).is_some_and(|report| report.digest_at(newest).is_some())
        };
        let mut others = consensus.configuration().all_voters().filter(|voter| *voter != self.replica);
        self.consistency.disputed > Some(newest) || others.any(|voter| answers(&voter) && !has_told(&voter))
    }

    /// True if this leader must propose a mark. A follower asks the leader for one.
    pub(super) fn seek_mark<S: StateStore>(
        &mut self,
        is_full: bool,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) -> bool {
        if consensus.leads() {
            let may_propose = !consensus.is_handing_over()
                && self.consistency.outstanding_ticks.is_none()
                && self.consistency.since_mark_ticks >= PAUSE_TICKS
                && (is_full || self.is_last_mark_settled(consensus));
            if may_propose {
                self.consistency.outstanding_ticks = Some(0);
            }
            return may_propose;
        }
        if let Some(leader) = consensus.leader()
            && self.consistency.since_asked_ticks >= REPEAT_TICKS
        {
            self.consistency.since_asked_ticks = 0;
            self.report_to(leader, true, false, cx);
        }
        false
    }

    fn is_last_mark_settled(&self, consensus: &Consensus) -> bool {
        let Some(newest) = self.consistency.newest().filter(|_| self.is_newest_open(consensus)) else {
            return true;
        };
        let is_awaited = |voter: ReplicaId| {
            voter != self.replica
                && consensus.has_heard(voter)
                && !self.consistency.reports.get(&voter).is_some_and(|report| report.has_answered(newest))
        };
        self.consistency.since_mark_ticks >= PATIENCE_TICKS || !consensus.configuration().all_voters().any(is_awaited)
    }
}

/// Whether the entries that are decided and not confirmed have so many bytes.
fn has_unconfirmed_bytes(bytes: usize, consensus: &Consensus) -> bool {
    let log = consensus.log();
    // Most often all that is kept is less: then nothing has to be counted.
    log.bytes() >= bytes && {
        let confirmed = consensus.confirmed_checkpoint().map_or(0, |confirmed| log.bytes_up_to(confirmed));
        log.bytes_up_to(consensus.handed_out()).saturating_sub(confirmed) >= bytes
    }
}
