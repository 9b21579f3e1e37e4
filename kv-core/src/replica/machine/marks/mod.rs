//! The comparison of a shard's replicas: at a *mark*, an entry of the log, all of them freeze their state and compare
//! its digest. [`super::checkpoints`] explains why, and where this fits into the life of a checkpoint.
//!
//! # How it goes
//!
//! The leader proposes a mark when a checkpoint is due. A replica that applies it freezes its memtable right there and
//! has a checkpoint written. A replica that is still busy with the last checkpoint skips the mark, says so, and never
//! waits. Each tells all others the digests of its newest checkpoints ([`MarkReport`]), again and again until its
//! newest is confirmed; the others answer with theirs. Each replica judges by itself, so that no verdict depends on a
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
//! Voters that have lost their state can't agree, and get none before a checkpoint is confirmed. If they leave no
//! majority, the agreement of all other voters confirms it: no better witness will ever come.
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
//! If confirmation is late, the leader takes no writes once too much is committed and not confirmed. Marks go on.
//!
//! [`reports`] says why the verdicts are right, and where they can't be.

mod reports;

use self::reports::{Agreement, OwnCheckpoint, Report, Reports, StateRequestTimes};
use crate::{
    checkpoint::job::CheckpointJob,
    model::types::{Digest, LogIndex, NodeId, ReplicaId, Time},
    replica::consensus::Consensus,
    storage::log::record::Boundary,
    turn::{
        Context, WriteClass,
        io::{MessageRefusal, Notice},
        message::{MarkReport, PeerMessage, REPORTED_MARKS_MAX},
        settings::Settings,
    },
};

/// Ticks after which a replica whose newest checkpoint is not confirmed reports to the others again, or a follower
/// requests another mark.
const RESEND_TICKS: u64 = 20;
/// Ticks for which the leader waits with the next mark for replicas that answer heartbeats but have not reported on the
/// last mark.
const REPORT_TIMEOUT_TICKS: u64 = 100;
/// Ticks after which a mark that was proposed and did not come is given up.
const MARK_TIMEOUT_TICKS: u64 = 40;
/// Least ticks between two marks.
const MARK_INTERVAL_TICKS_MIN: u64 = 2;

/// Ticks until the first further mark in a dispute; each next one takes twice as long, up to this many times. A further
/// mark would say nothing new unless a voter that answers has not reported yet.
const DISPUTE_TICKS: u64 = 40;
const DISPUTE_DOUBLINGS_MAX: u32 = 8;
/// A replica that has not requested a state for so many microseconds may have got one. It sends one request a second.
const STATE_REQUEST_AGE_MICROS_MAX: u64 = 20_000_000;
/// Entries that are committed and not confirmed may take so many times the bytes that are kept for followers; past it
/// the leader takes no writes.
const UNCONFIRMED_FACTOR_MAX: usize = 4;

/// A number that is at most so far behind the last one of the same sender belongs to an overtaken report.
const STALE_REPORT_WINDOW: u64 = 1 << 32;

/// A replica's part in the comparison: the digests that it knows, and the timers by which it requests marks and
/// reports.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    reports: Reports,
    /// The last mark that this replica was too busy for.
    skipped: LogIndex,
    /// The newest checkpoint that is being noted on the disk as confirmed.
    persisting: Option<LogIndex>,
    /// The newest mark at which digests contradict each other, while no majority confirms it or a newer one.
    disputed: Option<LogIndex>,
    /// Marks requested in this dispute.
    dispute_marks: u32,
    /// Ticks since a mark was proposed that is not applied yet.
    outstanding_ticks: Option<u64>,
    /// Ticks since the last mark was applied.
    since_mark_ticks: u64,
    /// Ticks since this replica last reported to the others.
    since_report_ticks: u64,
    /// Ticks since it last requested a mark from the leader.
    since_request_ticks: u64,
    /// Ticks until the leader grants another replica's request for a mark again.
    request_cooldown_ticks: u64,

    /// The committed entries above the confirmed checkpoint have too many bytes.
    is_unconfirmed_full: bool,
    /// The same for the lower bound of bulk writes.
    is_full_for_bulk: bool,
    /// The leader takes part in the cut of a backup, which proposes the next mark.
    pub(crate) is_paused: bool,
}

/// A majority of the voters holds another state than this replica.
pub(super) struct Outvoted;

/// What another replica's report has brought.
pub(super) enum ReportOutcome {
    /// It was refused, or a later one has overtaken it.
    Ignored,
    Digests,
    /// Digests, and a request for a mark that this leader grants.
    WantsMark,
}

/// What a report requests from its receiver.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportRequest {
    Nothing,
    Answer,
    Mark,
}

impl Marks {
    /// Counts ticks in which nothing was to be done.
    pub(super) fn advance_ticks(&mut self, ticks: u64) {
        self.since_mark_ticks += ticks;
        self.since_report_ticks += ticks;
        self.since_request_ticks += ticks;
        self.request_cooldown_ticks = self.request_cooldown_ticks.saturating_sub(ticks);
    }

    /// Whether replicas hold different states, and no majority agrees on one.
    pub(super) fn is_disputed(&self) -> bool {
        self.disputed.is_some()
    }

    /// Whether a voter's last report contradicts this replica.
    pub(super) fn is_contradicted_by(&self, voter: ReplicaId) -> bool {
        self.reports.is_contradicted_by(voter)
    }

    /// Whether the leader must take no writes until a mark is confirmed.
    pub(crate) fn is_unconfirmed_full(&self) -> bool {
        self.is_unconfirmed_full
    }

    /// Forgets the checkpoints of a state that is lost. The reports of others stay true.
    pub(super) fn lose_state(&mut self) {
        self.reports.own.clear();
        self.persisting = None;
        self.disputed = None;
        self.outstanding_ticks = None;
    }

    /// Notes that the replica has applied a mark.
    pub(super) fn record_applied(&mut self) {
        self.outstanding_ticks = None;
        self.since_mark_ticks = 0;
    }

    /// Tells the others that this replica makes no checkpoint at a mark, so that the leader does not wait for it.
    pub(super) fn skip(&mut self, index: LogIndex, consensus: &Consensus, cx: &mut Context<'_>) {
        point!(MarkSkipped);
        self.skipped = index;
        cx.notice(Notice::MarkSkipped { shard: consensus.shard(), index });
        self.report_to_all(ReportRequest::Nothing, consensus, cx);
    }

    /// Adds a durable checkpoint of this replica.
    pub(super) fn add_checkpoint(&mut self, boundary: Boundary, digest: Digest, consensus: &Consensus) {
        self.reports.own.push_back(OwnCheckpoint { boundary, digest });
        // Reports are short. But a checkpoint that is confirmed, being noted or disputed must stay in them, since other
        // replicas may still need its digest for their verdicts.
        self.reports.evict_oldest([consensus.confirmed_checkpoint(), self.persisting, self.disputed]);
    }

    /// Notes the checkpoint that a load has found confirmed on the disk.
    pub(super) fn restore_confirmed(&mut self, confirmed: Option<LogIndex>) {
        self.persisting = confirmed;
    }

    /// The disk has noted a confirmation. Returns the checkpoint's place, if it is still held here.
    pub(super) fn finish_persisting(&mut self, index: LogIndex) -> Option<Boundary> {
        self.persisting = self.persisting.filter(|noting| *noting > index);
        self.reports.own_at(index).map(|own| own.boundary.clone())
    }

    /// Notes that another replica has requested a state.
    pub(super) fn record_state_request(&mut self, asker: ReplicaId, steady: Time) {
        self.reports.state_requests.entry(asker).or_insert(StateRequestTimes { first: steady, last: steady }).last =
            steady;
    }

    /// Requests the reports of the others now and then. The report that ends a doubt is sent once, and may be lost.
    pub(crate) fn request_reports(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        if self.since_report_ticks >= RESEND_TICKS {
            self.report_to_all(ReportRequest::Answer, consensus, cx);
        }
    }

    /// Whether no majority agrees with the newest checkpoint yet.
    fn is_newest_unconfirmed(&self, consensus: &Consensus) -> bool {
        self.reports.newest().is_some_and(|newest| consensus.confirmed_checkpoint() < Some(newest))
    }

    /// Takes another replica's report, and answers it if that is requested.
    pub(super) fn take_report(
        &mut self,
        from: NodeId,
        report: MarkReport,
        is_disputed: bool,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> ReportOutcome {
        let MarkReport { number, checkpoints, skipped, wants_mark, wants_answer } = report;
        let rises = checkpoints.is_sorted_by(|one, next| one.index < next.index);
        let Some(sender) = consensus.replica_on(from).filter(|_| rises && checkpoints.len() <= REPORTED_MARKS_MAX)
        else {
            let reason = if consensus.replica_on(from).is_some() {
                MessageRefusal::InvalidCheckpointReport
            } else {
                MessageRefusal::SenderNotInGroup
            };
            cx.refuse_message(from, consensus.shard(), reason);
            return ReportOutcome::Ignored;
        };

        // Report numbers count up from a random one at each start of a node. So a number far away is from another
        // start, and a number close behind is from a report that a newer one has overtaken.
        let is_stale = |known: &Report| known.number.wrapping_sub(number) < STALE_REPORT_WINDOW;
        if self.reports.others.get(&sender).is_some_and(is_stale) {
            return ReportOutcome::Ignored;
        }

        let newest = self.reports.newest();
        if !checkpoints.is_empty() {
            // A replica that reports a checkpoint has a state again, so its agreement is needed again.
            self.reports.state_requests.remove(&sender);
        }
        let before = self.reports.others.insert(sender, Report { number, checkpoints, skipped });
        let reach = |report: &Report| (report.skipped, report.checkpoints.last().map(|mark| mark.index));
        let report = &self.reports.others[&sender];
        if before.as_ref().map(reach) != Some(reach(report))
            && newest.is_some_and(|newest| report.digest_at(newest).is_none())
        {
            // A voter that has not reported on the newest checkpoint answers again: a dispute may soon be over.
            self.dispute_marks = 0;
        }

        // A peer that floods the leader with requests gets few more marks than an honest one.
        let grants_mark = wants_mark
            && consensus.leads()
            && self.request_cooldown_ticks == 0
            && (!is_disputed || self.expects_more_reports(consensus));
        if grants_mark {
            self.request_cooldown_ticks = RESEND_TICKS / 2;
        }

        // A replica without checkpoints has nothing to tell. It reports by itself once it has loaded a state.
        if wants_answer && !self.reports.own.is_empty() {
            self.report_to(from, ReportRequest::Nothing, consensus, cx);
        }
        if grants_mark { ReportOutcome::WantsMark } else { ReportOutcome::Digests }
    }

    /// Compares this replica's checkpoints with all reports, the newest first.
    ///
    /// # Errors
    /// If a majority holds another state.
    pub(super) fn compare(&mut self, consensus: &Consensus, cx: &mut Context<'_>) -> Result<(), Outvoted> {
        let configuration = consensus.configuration();
        // A majority agreed at this index, so that the state was right there, whatever was reported of earlier
        // checkpoints.
        let known = consensus.confirmed_checkpoint();
        let mut confirmed = known;
        let mut split = None;
        let is_news = |own: &&OwnCheckpoint| Some(own.boundary.index) > known;

        // Newest first: agreement on a later state settles all earlier ones.
        for own in self.reports.own.iter().rev().take_while(is_news) {
            match self.reports.agreement(own, consensus.id(), configuration) {
                Agreement::Undecided => {}
                Agreement::Split => split = split.or(Some(own.boundary.index)),
                Agreement::Confirmed => {
                    confirmed = Some(own.boundary.index);
                    break;
                }
                Agreement::Outvoted(majority) => {
                    point!(StateDivergedFromQuorum);
                    let shard = consensus.shard();
                    let index = own.boundary.index;
                    let own = own.digest;
                    let held_by = self.holders(index, consensus).into_iter().filter(|(_, digest)| *digest == majority);
                    let held_by = held_by.map(|(node, _)| node).collect();
                    cx.notice(Notice::Diverged { shard, index, own, majority, held_by });
                    return Err(Outvoted);
                }
            }
        }

        // A replica that has skipped a mark has no digest there, but can still see that the others disagree.
        let contested = self.reports.contested_above(confirmed, consensus.id(), configuration);

        // A dispute stays until a checkpoint at or above it is confirmed. The replica that contradicted may have taken
        // another state over or be gone, but that proves neither side right.
        let unsettled = self.disputed.filter(|index| Some(*index) > confirmed);
        self.set_disputed(split.max(contested).max(unsettled), consensus, cx);
        debug_assert!(
            self.disputed.is_none() || self.disputed > confirmed,
            "a confirmation ends every dispute at or below it"
        );

        // The agreement counts only once it is on the disk. `confirmation_persisted` goes on from there.
        if known.max(self.persisting) < confirmed {
            self.persisting = confirmed;
            self.persist_confirmation(consensus, cx);
        }
        Ok(())
    }

    fn set_disputed(&mut self, disputed: Option<LogIndex>, consensus: &Consensus, cx: &mut Context<'_>) {
        let shard = consensus.shard();
        match (self.disputed, disputed) {
            (None, Some(index)) => {
                point!(StatesDisputed);
                self.dispute_marks = 0;
                cx.notice(Notice::Disputed { shard, index, held: self.holders(index, consensus) });
            }
            (Some(_), None) => {
                point!(DisputeSettled);
                cx.notice(Notice::DisputeResolved { shard });
            }
            _ => {}
        }
        self.disputed = disputed;
    }

    /// The nodes that are known to hold a checkpoint at an index, with its digest.
    fn holders(&self, index: LogIndex, consensus: &Consensus) -> Vec<(NodeId, Digest)> {
        let held = self.reports.held_at(index, consensus.id(), consensus.configuration());
        held.into_iter().filter_map(|(voter, digest)| Some((consensus.node_of(voter)?, digest))).collect()
    }

    /// Has it noted on the disk that a checkpoint is confirmed.
    fn persist_confirmation(&self, consensus: &Consensus, cx: &mut Context<'_>) {
        if let Some(own) = self.persisting.and_then(|index| self.reports.own_at(index)) {
            let shard = consensus.shard();
            let replica = consensus.id();
            let index = own.boundary.index;
            let digest = own.digest;
            cx.start_job(CheckpointJob::Confirmed { shard, replica, index, digest });
        }
    }

    /// Reports a checkpoint that was just made. Called after [`Self::compare`]: if the last report that was lacking has
    /// come, there is nothing to request any more.
    pub(crate) fn report_checkpoint(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        let wants = if self.is_newest_unconfirmed(consensus) { ReportRequest::Answer } else { ReportRequest::Nothing };
        self.report_to_all(wants, consensus, cx);
    }

    /// Reports the checkpoints of a state that was just loaded, and requests the reports of the others.
    pub(super) fn report_loaded(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.report_to_all(ReportRequest::Answer, consensus, cx);
    }

    fn report_to_all(&mut self, wants: ReportRequest, consensus: &Consensus, cx: &mut Context<'_>) {
        self.since_report_ticks = 0;
        for to in consensus.other_nodes() {
            self.report_to(to, wants, consensus, cx);
        }
    }

    fn report_to(&self, to: NodeId, wants: ReportRequest, consensus: &Consensus, cx: &mut Context<'_>) {
        let report = MarkReport {
            number: cx.unique.next_number(),
            checkpoints: self.reports.own_digests(),
            skipped: self.skipped,
            wants_mark: wants == ReportRequest::Mark,
            wants_answer: wants == ReportRequest::Answer,
        };
        cx.send(to, PeerMessage::Marks { shard: consensus.shard(), report });
    }

    /// Whether a tick would only count.
    pub(super) fn is_quiescent(&self, consensus: &Consensus) -> bool {
        !self.is_unconfirmed_full
            && self.disputed.is_none()
            && self.reports.state_requests.is_empty()
            && self.outstanding_ticks.is_none()
            && !self.is_newest_unconfirmed(consensus)
    }

    /// Each tick: reports again where no answer came, and says whether a further mark may end a dispute.
    pub(super) fn tick(&mut self, is_disputed: bool, consensus: &Consensus, cx: &mut Context<'_>) -> bool {
        self.advance_ticks(1);
        self.reports
            .state_requests
            .retain(|_, asking| cx.steady.micros_since(asking.last) < STATE_REQUEST_AGE_MICROS_MAX);

        // A proposed mark can be lost, for example with the leadership. Without a timeout it would block all further
        // marks.
        let outstanding_ticks = self.outstanding_ticks.map(|ticks| ticks + 1);
        self.outstanding_ticks = outstanding_ticks.filter(|ticks| *ticks < MARK_TIMEOUT_TICKS);

        // Reports can be lost, so they are repeated until the newest checkpoint is confirmed.
        if self.since_report_ticks >= RESEND_TICKS && self.is_newest_unconfirmed(consensus) {
            // The disk may have had no room to note the confirmation.
            self.persist_confirmation(consensus, cx);
            self.report_to_all(ReportRequest::Answer, consensus, cx);
        }

        let bytes_max = UNCONFIRMED_FACTOR_MAX * cx.settings.checkpoint_log_bytes_max();
        self.is_unconfirmed_full = has_unconfirmed_bytes(bytes_max, consensus.applicable_index(), consensus);
        self.is_full_for_bulk =
            has_unconfirmed_bytes(WriteClass::Bulk.bound(bytes_max), consensus.applicable_index(), consensus);

        // Each further mark in a dispute costs every replica a checkpoint, and may end nothing. So the pauses double.
        let pause_ticks = DISPUTE_TICKS << self.dispute_marks.min(DISPUTE_DOUBLINGS_MAX);
        let has_paused = self.since_mark_ticks.min(self.since_request_ticks) >= pause_ticks;
        let wants_mark = is_disputed && has_paused && self.expects_more_reports(consensus);
        self.dispute_marks += u32::from(wants_mark);
        wants_mark
    }

    /// Whether a leader that holds writes back, since too much is committed and not confirmed, should try a further mark.
    /// Replicas may each have made a checkpoint of their own, without a mark and at another index: then nothing is left
    /// to confirm, and with no writes coming nothing else would be due for a mark until the next periodic one.
    pub(super) fn blocks_writes(&self, consensus: &Consensus) -> bool {
        self.is_full_for_bulk && consensus.leads() && !self.is_disputed() && self.since_mark_ticks >= RESEND_TICKS
    }

    /// Whether a voter that has not reported on the newest checkpoint here may yet do so, this replica included. Only
    /// the leader knows which voters answer.
    fn expects_more_reports(&self, consensus: &Consensus) -> bool {
        let Some(newest) = self.reports.newest() else { return true };
        let answers = |voter: &ReplicaId| !consensus.leads() || consensus.is_recently_active(*voter);
        let has_reported =
            |voter: &ReplicaId| self.reports.others.get(voter).is_some_and(|report| report.digest_at(newest).is_some());
        let mut others = consensus.configuration().all_voters().filter(|voter| *voter != consensus.id());
        self.disputed > Some(newest) || others.any(|voter| answers(&voter) && !has_reported(&voter))
    }

    /// True if this leader must propose a mark. A follower requests one from the leader.
    pub(super) fn request_mark(&mut self, is_full: bool, consensus: &Consensus, cx: &mut Context<'_>) -> bool {
        if consensus.leads() {
            // Unless memory forces it, the next mark waits for the slow replicas, or they would skip every other one.
            let may_propose = !consensus.is_transferring_leadership()
                && !self.is_paused
                && self.outstanding_ticks.is_none()
                && self.since_mark_ticks >= MARK_INTERVAL_TICKS_MIN
                && (is_full || self.is_last_mark_settled(consensus));
            if may_propose {
                self.outstanding_ticks = Some(0);
            }
            return may_propose;
        }

        if let Some(leader) = consensus.leader()
            && self.since_request_ticks >= RESEND_TICKS
        {
            self.since_request_ticks = 0;
            self.report_to(leader, ReportRequest::Mark, consensus, cx);
        }
        false
    }

    /// Whether the newest checkpoint is confirmed, or no further report on it is worth a wait.
    pub(crate) fn is_last_mark_settled(&self, consensus: &Consensus) -> bool {
        let Some(newest) = self.reports.newest().filter(|_| self.is_newest_unconfirmed(consensus)) else {
            return true;
        };

        // A voter that does not even answer heartbeats is not waited for.
        let is_awaited = |voter: ReplicaId| {
            voter != consensus.id()
                && consensus.is_recently_active(voter)
                && !self.reports.others.get(&voter).is_some_and(|report| report.has_answered(newest))
        };
        self.since_mark_ticks >= REPORT_TIMEOUT_TICKS || !consensus.configuration().all_voters().any(is_awaited)
    }
}

/// Whether the unconfirmed entries, with so many bytes that will follow them, are below their bound for bulk writes.
pub(super) fn has_budget_for_bulk(unproposed: usize, consensus: &Consensus, settings: &Settings) -> bool {
    let bytes_max = WriteClass::Bulk.bound(UNCONFIRMED_FACTOR_MAX * settings.checkpoint_log_bytes_max());
    !has_unconfirmed_bytes(bytes_max.saturating_sub(unproposed), consensus.last_index(), consensus)
}

/// Whether the unconfirmed entries up to an index have so many bytes.
fn has_unconfirmed_bytes(bytes: usize, up_to: LogIndex, consensus: &Consensus) -> bool {
    let log = consensus.log();
    // Most often all that is kept is less: then nothing has to be counted.
    log.bytes() >= bytes && {
        let confirmed = consensus.confirmed_checkpoint().map_or(0, |confirmed| log.bytes_up_to(confirmed));
        log.bytes_up_to(up_to).saturating_sub(confirmed) >= bytes
    }
}
