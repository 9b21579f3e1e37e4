//! Consistency checks between a shard's replicas. At a *mark*, a special log entry, all replicas freeze their state and
//! compare its digest. [`super::checkpoints`] explains why, and where this fits into the checkpoint lifecycle.
//!
//! # How it works
//!
//! The leader proposes a mark when a checkpoint is due. A replica that applies the mark freezes its memtable at that
//! point and writes a checkpoint. A replica that is still busy with its previous checkpoint skips the mark and reports
//! that instead of waiting. Each replica sends the digests of its newest checkpoints to all others ([`MarkReport`]),
//! repeating this until its newest checkpoint is confirmed, and the others respond with their own digests. Each replica
//! evaluates the reports independently, so no result depends on a leader or has to survive a restart:
//!
//! - *Confirmed*: a quorum of the voters has the same digest as one of this replica's checkpoints. Only confirmed
//!   checkpoints are sent to other replicas, and the log is retained from the newest one on.
//! - *Outvoted*: a quorum of the voters, not counting this replica, has a different digest. This replica discards its
//!   state and fetches the quorum's.
//! - *Split*: a voter has a different digest, and there is no quorum either way. No replica can determine which state
//!   is right, so this one serves no clients until a mark at or after that index is confirmed. A replica that was too
//!   busy to take a checkpoint at that mark does the same if the others contradict each other.
//!
//! Voters that lost their state can't agree with anything, and don't get a new state until a checkpoint is confirmed.
//! If a quorum is impossible without them, the agreement of all other voters confirms the checkpoint, since no better
//! evidence will ever be available.
//!
//! Invariant: a replica only discards its state if a quorum of the voters, not counting itself, has a different one. A
//! single differing replica shows that some state is wrong, but not which.
//!
//! Invariant: no checkpoint is sent to another node, and no log is truncated, unless a confirmed checkpoint covers it.
//! The confirmation is recorded on disk first. A replica that lost it in a restart would have nothing to send to a
//! lagging replica, and with a third replica gone, no quorum could ever agree again.
//!
//! Invariant: no replica waits for a mark, and a busy replica skips it. Reports may be lost, duplicated or delayed by
//! minutes.
//!
//! If confirmation is delayed, the leader rejects writes once too much is committed but unconfirmed. It keeps proposing
//! marks.
//!
//! [`reports`] explains why these results are correct, and in which cases they can't be.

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

/// Retry interval in ticks. A replica resends its checkpoint digests at this interval until a quorum confirms its
/// newest checkpoint. A follower also uses it when asking the leader to start a checkpoint.
const RESEND_TICKS: u64 = 20;
/// Maximum number of ticks that the leader waits for responsive replicas to report on the last group-wide checkpoint
/// before it starts the next one. A replica counts as responsive if it responds to heartbeats.
const REPORT_TIMEOUT_TICKS: u64 = 100;
/// Number of ticks after which a proposed mark (the log entry that makes all replicas take a checkpoint) is considered
/// lost if it hasn't been applied.
const MARK_TIMEOUT_TICKS: u64 = 40;
/// Minimum number of ticks between two marks, the log entries that make all replicas take a checkpoint.
const MARK_INTERVAL_TICKS_MIN: u64 = 2;

/// Number of ticks to wait before requesting an extra group-wide checkpoint when the replicas' digests conflict. The
/// delay doubles with each request, up to `DISPUTE_DOUBLINGS_MAX` times. An extra checkpoint only helps if a responsive
/// voter hasn't reported its digest yet.
const DISPUTE_TICKS: u64 = 40;
const DISPUTE_DOUBLINGS_MAX: u32 = 8;
/// How long a peer's request for a copy of the shard's state is remembered, in microseconds. A replica that has lost
/// its state repeats the request every second, so after this long without a request it may have recovered.
const STATE_REQUEST_AGE_MICROS_MAX: u64 = 20_000_000;
/// Limit on the size of the committed entries after the newest quorum-confirmed checkpoint, as a multiple of
/// `checkpoint_log_bytes_max`. Beyond this limit, the leader rejects writes.
const UNCONFIRMED_FACTOR_MAX: usize = 4;

/// Range of sequence numbers within which a replica's report of its checkpoint digests counts as outdated. A report
/// that is behind the sender's latest by less than this is ignored. A larger gap means that the sender restarted,
/// because it numbers its reports from a random starting value.
const STALE_REPORT_WINDOW: u64 = 1 << 32;

/// Tracks the comparison of checkpoint digests between a shard's replicas. Holds the known digests, and the timers for
/// sending digest reports and requesting marks (the log entries that make all replicas take a checkpoint).
#[derive(Debug, Default)]
pub(crate) struct Marks {
    reports: Reports,
    /// The log index of the last group-wide checkpoint that this replica skipped because it was still writing the
    /// previous one.
    skipped: LogIndex,
    /// The log index of the newest checkpoint whose confirmation is being written to disk.
    persisting: Option<LogIndex>,
    /// The log index of the newest checkpoint for which the replicas reported conflicting digests. Cleared once a
    /// quorum confirms a checkpoint at or after that index.
    disputed: Option<LogIndex>,
    /// Number of extra group-wide checkpoints requested to resolve the current conflict between the replicas' digests.
    dispute_marks: u32,
    /// Number of ticks since this leader proposed a mark (the log entry that makes all replicas take a checkpoint), or
    /// `None` if no mark is waiting to be applied.
    outstanding_ticks: Option<u64>,
    /// Number of ticks since this replica last applied a mark, the log entry that makes all replicas take a checkpoint.
    since_mark_ticks: u64,
    /// Number of ticks since this replica last sent its digest report to the other replicas.
    since_report_ticks: u64,
    /// Number of ticks since this follower last asked the leader to start a group-wide checkpoint.
    since_request_ticks: u64,
    /// Number of ticks until the leader accepts another request from a follower to start a group-wide checkpoint.
    request_cooldown_ticks: u64,

    /// Whether the committed entries after the newest quorum-confirmed checkpoint have reached the size at which the
    /// leader rejects writes.
    is_unconfirmed_full: bool,
    /// Whether the committed entries after the confirmed checkpoint have reached the lower size limit that applies to
    /// bulk writes.
    is_full_for_bulk: bool,
    /// Whether the leader has stopped proposing regular checkpoints because it is taking part in a backup. The backup
    /// triggers the next checkpoint itself.
    pub(crate) is_paused: bool,
}

/// Error returned when a quorum of the voters has a different state than this replica.
pub(super) struct Outvoted;

/// The result of handling another replica's checkpoint digest report.
pub(super) enum ReportOutcome {
    /// The report was rejected as invalid, or is older than one already received.
    Ignored,
    Digests,
    /// The reported checkpoint digests were recorded, and this leader accepted the sender's request to have all
    /// replicas take a new checkpoint.
    WantsMark,
}

/// What a checkpoint digest report asks its receiver to do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportRequest {
    Nothing,
    Answer,
    Mark,
}

impl Marks {
    /// Advances the timers by `ticks`, without doing any other work.
    pub(super) fn advance_ticks(&mut self, ticks: u64) {
        self.since_mark_ticks += ticks;
        self.since_report_ticks += ticks;
        self.since_request_ticks += ticks;
        self.request_cooldown_ticks = self.request_cooldown_ticks.saturating_sub(ticks);
    }

    /// Returns whether the replicas have different states and no quorum agrees on one.
    pub(super) fn is_disputed(&self) -> bool {
        self.disputed.is_some()
    }

    /// Returns whether the latest digest report from `voter` contradicts this replica's state.
    pub(super) fn is_contradicted_by(&self, voter: ReplicaId) -> bool {
        self.reports.is_contradicted_by(voter)
    }

    /// Returns whether the committed entries after the newest quorum-confirmed checkpoint have reached their size
    /// limit. If so, the leader must reject writes until a newer checkpoint is confirmed.
    pub(crate) fn is_unconfirmed_full(&self) -> bool {
        self.is_unconfirmed_full
    }

    /// Returns whether this leader has proposed a mark that it hasn't applied yet.
    pub(crate) fn is_mark_pending(&self) -> bool {
        self.outstanding_ticks.is_some()
    }

    /// Clears this replica's own checkpoints after its state was lost. The other replicas' reports remain valid.
    pub(super) fn lose_state(&mut self) {
        self.reports.own.clear();
        self.persisting = None;
        self.disputed = None;
        self.outstanding_ticks = None;
    }

    /// Records that the replica applied a mark, the log entry that makes all replicas take a checkpoint.
    pub(super) fn record_applied(&mut self) {
        self.outstanding_ticks = None;
        self.since_mark_ticks = 0;
    }

    /// Notifies the other replicas that this replica is skipping the group-wide checkpoint at `index`, so that the
    /// leader doesn't wait for its digest.
    pub(super) fn skip(&mut self, index: LogIndex, consensus: &Consensus, cx: &mut Context<'_>) {
        point!(MarkSkipped);
        self.skipped = index;
        cx.notice(Notice::MarkSkipped { shard: consensus.shard(), index });
        self.report_to_all(ReportRequest::Nothing, consensus, cx);
    }

    /// Records one of this replica's durable checkpoints, along with its digest.
    pub(super) fn add_checkpoint(&mut self, boundary: Boundary, digest: Digest, consensus: &Consensus) {
        self.reports.own.push_back(OwnCheckpoint { boundary, digest });
        // Reports have a limited size. A checkpoint that is confirmed, being persisted as confirmed, or disputed must
        // stay in them, because other replicas may still need its digest for their comparisons.
        self.reports.evict_oldest([consensus.confirmed_checkpoint(), self.persisting, self.disputed]);
    }

    /// Records the checkpoint that was marked as confirmed on disk when the state was loaded.
    pub(super) fn restore_confirmed(&mut self, confirmed: Option<LogIndex>) {
        self.persisting = confirmed;
    }

    /// Records that the quorum's confirmation of the checkpoint at `index` is now on disk. Returns the checkpoint's
    /// index, term and configuration, or `None` if the checkpoint is no longer tracked.
    pub(super) fn finish_persisting(&mut self, index: LogIndex) -> Option<Boundary> {
        self.persisting = self.persisting.filter(|noting| *noting > index);
        self.reports.own_at(index).map(|own| own.boundary.clone())
    }

    /// Records that the replica `asker` requested a copy of the shard's state, which indicates that it lost its own.
    pub(super) fn record_state_request(&mut self, asker: ReplicaId, steady: Time) {
        self.reports.state_requests.entry(asker).or_insert(StateRequestTimes { first: steady, last: steady }).last =
            steady;
    }

    /// Requests the other replicas' checkpoint digests, at most once every `RESEND_TICKS` ticks.
    ///
    /// Called while a voter is suspected of having an incorrect state. A newer digest could clear the suspicion, but
    /// the voter only sends it once unless asked, and that message may have been lost.
    pub(crate) fn request_reports(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        if self.since_report_ticks >= RESEND_TICKS {
            self.report_to_all(ReportRequest::Answer, consensus, cx);
        }
    }

    /// Returns whether this replica's newest checkpoint hasn't been confirmed by a quorum yet.
    fn is_newest_unconfirmed(&self, consensus: &Consensus) -> bool {
        self.reports.newest().is_some_and(|newest| consensus.confirmed_checkpoint() < Some(newest))
    }

    /// Stores another replica's checkpoint digest report, and responds with this replica's own if requested.
    pub(super) fn handle_report(
        &mut self,
        from: NodeId,
        report: MarkReport,
        is_disputed: bool,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> ReportOutcome {
        let MarkReport { number, checkpoints, skipped, wants_mark, wants_answer } = report;
        let is_ascending = checkpoints.is_sorted_by(|one, next| one.index < next.index);
        let Some(sender) =
            consensus.replica_on(from).filter(|_| is_ascending && checkpoints.len() <= REPORTED_MARKS_MAX)
        else {
            let reason = if consensus.replica_on(from).is_some() {
                MessageRefusal::InvalidCheckpointReport
            } else {
                MessageRefusal::SenderNotInGroup
            };
            cx.refuse_message(from, consensus.shard(), reason);
            return ReportOutcome::Ignored;
        };

        // Report numbers count up from a random value chosen at node startup. A distant number therefore comes from a
        // different run of the node, and a slightly lower one belongs to a stale report.
        let is_stale = |known: &Report| known.number.wrapping_sub(number) < STALE_REPORT_WINDOW;
        if self.reports.others.get(&sender).is_some_and(is_stale) {
            return ReportOutcome::Ignored;
        }

        let newest = self.reports.newest();
        if !checkpoints.is_empty() {
            // A replica that reports a checkpoint has a state again, so its agreement is required again.
            self.reports.state_requests.remove(&sender);
        }
        let before = self.reports.others.insert(sender, Report { number, checkpoints, skipped });
        let progress = |report: &Report| (report.skipped, report.checkpoints.last().map(|mark| mark.index));
        let report = &self.reports.others[&sender];
        if before.as_ref().map(progress) != Some(progress(report))
            && newest.is_some_and(|newest| report.digest_at(newest).is_none())
        {
            // A voter that hasn't reported on the newest checkpoint is making progress again, so a dispute may be
            // resolved soon. Reset the backoff.
            self.dispute_marks = 0;
        }

        // The cooldown keeps a peer that floods the leader with requests from getting many more marks than a correct
        // peer.
        let grants_mark = wants_mark
            && consensus.leads()
            && self.request_cooldown_ticks == 0
            && (!is_disputed || self.expects_more_reports(consensus));
        if grants_mark {
            self.request_cooldown_ticks = RESEND_TICKS / 2;
        }

        // A replica without checkpoints has nothing to report. It sends a report automatically once it has loaded a
        // state.
        if wants_answer && !self.reports.own.is_empty() {
            self.report_to(from, ReportRequest::Nothing, consensus, cx);
        }
        if grants_mark { ReportOutcome::WantsMark } else { ReportOutcome::Digests }
    }

    /// Compares this replica's checkpoint digests with all received reports, starting with the newest checkpoint.
    ///
    /// # Errors
    /// Fails if a quorum of the voters has a different state than this replica.
    pub(super) fn compare(&mut self, consensus: &Consensus, cx: &mut Context<'_>) -> Result<(), Outvoted> {
        let configuration = consensus.configuration();
        // A quorum agreed at this index, so the state was correct there regardless of any reports about earlier
        // checkpoints.
        let known = consensus.confirmed_checkpoint();
        let mut confirmed = known;
        let mut split = None;
        let is_newer = |own: &&OwnCheckpoint| Some(own.boundary.index) > known;

        // Check the newest first, because agreement on a later state settles all earlier ones.
        for own in self.reports.own.iter().rev().take_while(is_newer) {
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

        // A replica that skipped a mark has no digest for it, but can still detect that the others disagree.
        let contested = self.reports.contested_above(confirmed, consensus.id(), configuration);

        // A dispute lasts until a checkpoint at or after its index is confirmed. The contradicting replica may have
        // replaced its state or be gone, but that doesn't establish which side was right.
        let unsettled = self.disputed.filter(|index| Some(*index) > confirmed);
        self.set_disputed(split.max(contested).max(unsettled), consensus, cx);
        debug_assert!(
            self.disputed.is_none() || self.disputed > confirmed,
            "a confirmation ends every dispute at or below it"
        );

        // The agreement only counts once it is on disk. `confirmation_persisted` continues from there.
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

    /// Returns the node id and digest of each voter that is known to have a checkpoint at `index`.
    fn holders(&self, index: LogIndex, consensus: &Consensus) -> Vec<(NodeId, Digest)> {
        let held = self.reports.voter_digests_at(index, consensus.id(), consensus.configuration());
        held.into_iter().filter_map(|(voter, digest)| Some((consensus.node_of(voter)?, digest))).collect()
    }

    /// Starts a job that records on disk that a quorum has confirmed the checkpoint at the log index `self.persisting`.
    fn persist_confirmation(&self, consensus: &Consensus, cx: &mut Context<'_>) {
        if let Some(own) = self.persisting.and_then(|index| self.reports.own_at(index)) {
            let shard = consensus.shard();
            let replica = consensus.id();
            let index = own.boundary.index;
            let digest = own.digest;
            cx.start_job(CheckpointJob::Confirmed { shard, replica, index, digest });
        }
    }

    /// Sends this replica's checkpoint digests to the other replicas after a checkpoint was written. Requests their
    /// digests in return, unless a quorum has already confirmed the checkpoint. Call this after [`Self::compare`],
    /// which determines that.
    pub(crate) fn report_checkpoint(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        let wants = if self.is_newest_unconfirmed(consensus) { ReportRequest::Answer } else { ReportRequest::Nothing };
        self.report_to_all(wants, consensus, cx);
    }

    /// Sends a digest report for a newly loaded state, and requests the other replicas' reports.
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

    /// Returns whether a tick would only advance counters, because no group-wide checkpoint is waiting to start or to
    /// be confirmed, and the replicas' digests don't conflict.
    pub(super) fn is_quiescent(&self, consensus: &Consensus) -> bool {
        !self.is_unconfirmed_full
            && self.disputed.is_none()
            && self.reports.state_requests.is_empty()
            && self.outstanding_ticks.is_none()
            && !self.is_newest_unconfirmed(consensus)
    }

    /// Advances the timers and resends unanswered checkpoint digest reports. Called on every tick. Returns whether an
    /// extra group-wide checkpoint should be requested to resolve a conflict between the replicas' digests.
    pub(super) fn tick(&mut self, is_disputed: bool, consensus: &Consensus, cx: &mut Context<'_>) -> bool {
        self.advance_ticks(1);
        self.reports
            .state_requests
            .retain(|_, asking| cx.steady.micros_since(asking.last) < STATE_REQUEST_AGE_MICROS_MAX);

        // A proposed mark can be lost, for example on a leader change. Without a timeout, it would block all later
        // marks.
        let outstanding_ticks = self.outstanding_ticks.map(|ticks| ticks + 1);
        self.outstanding_ticks = outstanding_ticks.filter(|ticks| *ticks < MARK_TIMEOUT_TICKS);

        // Reports can be lost, so resend them until the newest checkpoint is confirmed.
        if self.since_report_ticks >= RESEND_TICKS && self.is_newest_unconfirmed(consensus) {
            // Retry, because the disk may have been too full to record the confirmation.
            self.persist_confirmation(consensus, cx);
            self.report_to_all(ReportRequest::Answer, consensus, cx);
        }

        let bytes_max = UNCONFIRMED_FACTOR_MAX * cx.settings.checkpoint_log_bytes_max();
        self.is_unconfirmed_full = has_unconfirmed_bytes(bytes_max, consensus.applicable_index(), consensus);
        self.is_full_for_bulk =
            has_unconfirmed_bytes(WriteClass::Bulk.bound(bytes_max), consensus.applicable_index(), consensus);

        // Each extra mark during a dispute costs every replica a checkpoint and may not resolve anything, so back off
        // exponentially.
        let pause_ticks = DISPUTE_TICKS << self.dispute_marks.min(DISPUTE_DOUBLINGS_MAX);
        let has_paused = self.since_mark_ticks.min(self.since_request_ticks) >= pause_ticks;
        let wants_mark = is_disputed && has_paused && self.expects_more_reports(consensus);
        self.dispute_marks += u32::from(wants_mark);
        wants_mark
    }

    /// Returns whether this leader is holding back bulk writes because too much log has accumulated since the last
    /// quorum-confirmed checkpoint. If so, it should make all replicas take a new checkpoint.
    ///
    /// The log can accumulate when the replicas took their checkpoints independently, at different indexes, so that
    /// their digests can't be compared. With writes held back, nothing else would trigger a checkpoint before the next
    /// periodic one.
    pub(super) fn blocks_writes(&self, consensus: &Consensus) -> bool {
        self.is_full_for_bulk && consensus.leads() && !self.is_disputed() && self.since_mark_ticks >= RESEND_TICKS
    }

    /// Returns whether a missing checkpoint digest may still arrive. This is the case if another voter hasn't reported
    /// on this replica's newest checkpoint yet. It is also the case if this replica's own digest is missing, because it
    /// has no checkpoint or the other replicas' digests conflict at a later index.
    ///
    /// The leader ignores unresponsive voters. A follower can't tell which voters are responsive, so it counts them
    /// all.
    fn expects_more_reports(&self, consensus: &Consensus) -> bool {
        let Some(newest) = self.reports.newest() else { return true };
        let answers = |voter: &ReplicaId| !consensus.leads() || consensus.is_recently_active(*voter);
        let has_reported =
            |voter: &ReplicaId| self.reports.others.get(voter).is_some_and(|report| report.digest_at(newest).is_some());
        let mut others = consensus.configuration().all_voters().filter(|voter| *voter != consensus.id());
        self.disputed > Some(newest) || others.any(|voter| answers(&voter) && !has_reported(&voter))
    }

    /// Requests a mark, the log entry that makes all replicas take a checkpoint. On the leader, returns `true` if the
    /// caller must propose the mark now. A follower forwards the request to the leader and returns `false`.
    pub(super) fn request_mark(&mut self, is_full: bool, consensus: &Consensus, cx: &mut Context<'_>) -> bool {
        if consensus.leads() {
            // Unless memory is full, wait for slow replicas before the next mark. Otherwise they would skip every
            // second one.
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

    /// Returns whether the leader can stop waiting for digests of the newest checkpoint: a quorum has confirmed it, all
    /// responsive voters have reported, or the wait has timed out.
    pub(crate) fn is_last_mark_settled(&self, consensus: &Consensus) -> bool {
        let Some(newest) = self.reports.newest().filter(|_| self.is_newest_unconfirmed(consensus)) else {
            return true;
        };

        // Don't wait for a voter that doesn't even respond to heartbeats.
        let is_awaited = |voter: ReplicaId| {
            voter != consensus.id()
                && consensus.is_recently_active(voter)
                && !self.reports.others.get(&voter).is_some_and(|report| report.has_answered(newest))
        };
        self.since_mark_ticks >= REPORT_TIMEOUT_TICKS || !consensus.configuration().all_voters().any(is_awaited)
    }
}

/// Returns whether the entries after the confirmed checkpoint, plus `unproposed` bytes still to be proposed, are below
/// the size limit for bulk writes.
pub(super) fn has_budget_for_bulk(unproposed: usize, consensus: &Consensus, settings: &Settings) -> bool {
    let bytes_max = WriteClass::Bulk.bound(UNCONFIRMED_FACTOR_MAX * settings.checkpoint_log_bytes_max());
    !has_unconfirmed_bytes(bytes_max.saturating_sub(unproposed), consensus.last_index(), consensus)
}

/// Returns whether the entries after the confirmed checkpoint, up to index `up_to`, total at least `bytes` bytes.
fn has_unconfirmed_bytes(bytes: usize, up_to: LogIndex, consensus: &Consensus) -> bool {
    let log = consensus.log();
    // The whole retained log is usually smaller than that, which avoids summing the entries.
    log.bytes() >= bytes && {
        let confirmed = consensus.confirmed_checkpoint().map_or(0, |confirmed| log.bytes_up_to(confirmed));
        log.bytes_up_to(up_to).saturating_sub(confirmed) >= bytes
    }
}
