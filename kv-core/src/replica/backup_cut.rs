//! A shard leader's role in a [backup](crate::model::backup).
//!
//! This state is only kept in memory. It is discarded when the leader's term ends or its state is lost, after a
//! timeout, and before the paused checkpoints would make the shard reject writes. All later steps of that backup then
//! fail.
//!
//! From cluster level 5 on, a [cut](super::cut) appends the checkpoint mark, holds back writes and requests the
//! leadership confirmation, and the client's steps only collect the results. Below that level, the client's steps do
//! all three.

use super::{Replica, requests::ConfirmationId};
use crate::{
    model::{
        backup::{
            AppliedState, BackupAnswer, BackupStep, CutId, HOLD_MICROS_MAX, HOLD_MICROS_MIN, PREPARE_ANSWER_MICROS,
        },
        error::{Error, ErrorKind},
        level::Level,
        types::{LogIndex, RequestId, Term, Time},
    },
    turn::{Context, io::Answer},
};

/// How long a leader postpones its regular checkpoints after each request from a backup client, in microseconds. The
/// same limit applies before and after the backup's write pause.
const PAUSE_MICROS: u64 = 30_000_000;
/// Once a backup's current stage has lasted this many microseconds, the leader aborts the backup if the node's
/// memtables or WAL are full. A backup postpones checkpoints, and the node needs a checkpoint before it can accept
/// writes again.
const PAUSE_UNDER_PRESSURE_MICROS: u64 = 10_000_000;

/// A shard leader's state for the backup that it is taking part in.
pub(super) struct LeaderBackup {
    id: CutId,
    term: Term,
    /// Whether the meta shard's leader coordinates the backup across shards. If `false`, the backup client coordinates
    /// the shards itself.
    is_coordinated: bool,
    stage: Stage,
    /// When the backup's current stage began, on the node's steady (monotonic) clock.
    since: Time,
    /// The deadline at which the leader abandons the backup.
    until: Time,
    /// The unanswered client request for the current stage, if any, and the time at which it arrived.
    waiting: Option<(RequestId, Time)>,
    /// The log index of the backup's checkpoint mark, once it has been proposed.
    mark: Option<LogIndex>,
    /// The shard's state at the log index of the backup's checkpoint. `None` until the entry at that index is applied.
    marked: Option<AppliedState>,
    /// The id of the ReadIndex check which confirms that no other replica became leader while the backup was pausing
    /// writes.
    confirmation: Option<ConfirmationId>,
}

/// The stage that a backup has reached on a shard leader, named after the last step that the client requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Prepare,
    /// The backup client asked the leader to pause writes. The leader responds once it has applied its log up to the
    /// given index.
    Hold(LogIndex),
    Mark,
    Confirm,
}

impl LeaderBackup {
    fn new(id: CutId, term: Term, cx: &Context<'_>) -> Self {
        Self {
            id,
            term,
            is_coordinated: cx.map.map().members.level >= Level::SNAPSHOTS,
            stage: Stage::Prepare,
            since: cx.steady,
            until: cx.steady.plus_micros(PAUSE_MICROS),
            waiting: None,
            mark: None,
            marked: None,
            confirmation: None,
        }
    }

    fn begin(&mut self, stage: Stage, now: Time, micros: u64) {
        self.stage = stage;
        self.since = now;
        self.until = now.plus_micros(micros);
    }

    /// Returns whether the leader must not propose writes, because a backup that the client coordinates has paused
    /// them.
    pub(super) fn holds_writes(&self) -> bool {
        !self.is_coordinated && matches!(self.stage, Stage::Hold(_) | Stage::Mark)
    }

    fn answer(&mut self, answer: BackupAnswer, cx: &mut Context<'_>) {
        if let Some((request, _)) = self.waiting.take() {
            cx.reply(request, Ok(Answer::Backup(Box::new(answer))));
        }
    }
}

impl Replica {
    /// Handles a backup client's request on a shard leader. `step` is one of:
    ///
    /// - `Prepare`, which postpones regular checkpoints.
    /// - `Hold`, which pauses writes.
    /// - `Mark`, which triggers the backup's checkpoint.
    /// - `Prove`, which confirms that this replica is still the leader.
    pub(crate) fn backup_step(&mut self, request: RequestId, id: CutId, step: BackupStep, cx: &mut Context<'_>) {
        // The backup may have timed out, or the replica may have lost leadership, since the last turn. It must not take
        // another step in that case.
        self.advance_backup(cx);
        match self.begin_stage(id, step, cx) {
            Ok(backup) => backup.waiting = Some((request, cx.steady)),
            Err(error) => cx.reply(request, Err(error)),
        }
    }

    fn begin_stage(&mut self, id: CutId, step: BackupStep, cx: &mut Context<'_>) -> Result<&mut LeaderBackup, Error> {
        self.requests.check_backup(&self.consensus, &self.machine, cx)?;
        // A leader takes part in one backup at a time, and the newest wins. Its regular checkpoint marks are suspended,
        // so that no replica is still busy with a checkpoint when the backup's mark arrives.
        if step == BackupStep::Prepare && self.backup.as_ref().is_none_or(|backup| backup.id != id) {
            self.end_backup("another backup has begun", cx);
            self.machine.marks.is_paused = true;
            let backup = LeaderBackup::new(id, self.term(), cx);
            return Ok(self.backup.insert(Box::new(backup)));
        }

        let has_expired = || failed("the cut took too long, the leader has changed, or another backup has begun");
        let backup = self.backup.as_mut().filter(|backup| backup.id == id).ok_or_else(has_expired)?;

        // Steps must arrive in order, and each only after the previous one was answered.
        match (backup.stage, step, backup.is_coordinated) {
            (Stage::Prepare, BackupStep::Prepare, _) => {
                // The client has abandoned its earlier request.
                backup.answer(BackupAnswer::Pending, cx);
                backup.until = cx.steady.plus_micros(PAUSE_MICROS);
            }
            _ if backup.waiting.is_some() => return Err(has_expired()),

            (Stage::Prepare, BackupStep::Hold { .. }, true) => {
                // The cut holds back the writes, so this step doesn't wait for any entry.
                backup.begin(Stage::Hold(LogIndex(0)), cx.steady, PAUSE_MICROS);
            }
            // The meta shard's `Hold` is handled by the cut coordinator, so that shard gets here directly from
            // `Prepare`.
            (Stage::Prepare | Stage::Hold(_), BackupStep::Mark, true) if backup.mark.is_some() => {
                backup.begin(Stage::Mark, cx.steady, PAUSE_MICROS);
            }
            (Stage::Mark, BackupStep::Prove, true) => backup.begin(Stage::Confirm, cx.steady, PAUSE_MICROS),

            (Stage::Prepare, BackupStep::Hold { micros }, false) => {
                let stage = Stage::Hold(self.consensus.last_index());
                backup.begin(stage, cx.steady, micros.clamp(HOLD_MICROS_MIN, HOLD_MICROS_MAX));
            }
            (Stage::Hold(_), BackupStep::Mark, false) => {
                backup.stage = Stage::Mark;
                if !self.append_mark(cx) {
                    self.release_backup(id, cx);
                }
            }
            (Stage::Mark, BackupStep::Prove, false) => {
                // All shards have applied their marks, so writes can resume without waiting for the leadership
                // confirmation.
                backup.begin(Stage::Confirm, cx.steady, PAUSE_MICROS);
                self.confirm_backup_leadership(id);
            }
            _ => return Err(has_expired()),
        }
        self.backup.as_deref_mut().ok_or_else(has_expired)
    }

    /// Returns whether this leader has prepared for backup `id`, and is waiting for the meta shard's leader to trigger
    /// the backup's checkpoint.
    pub(crate) fn awaits_cut_of(&self, id: CutId) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.id == id && backup.is_coordinated && backup.mark.is_none())
    }

    /// Proposes the Raft log entry that triggers the backup's checkpoint, ahead of all queued commands. Returns `false`
    /// if the entry can't be proposed right now.
    pub(super) fn append_mark(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(backup) = &mut self.backup else { return false };
        backup.mark = self.requests.propose_mark(&mut self.consensus, &self.machine, cx);
        backup.mark.is_some()
    }

    /// Starts a ReadIndex check to confirm that this replica is still the leader for backup `id`. Called once the
    /// backup no longer needs writes to be paused.
    pub(super) fn confirm_backup_leadership(&mut self, id: CutId) {
        if let Some(backup) = self.backup.as_mut().filter(|backup| backup.id == id) {
            backup.confirmation = Some(self.requests.request_confirmation());
        }
    }

    /// Responds to the backup client's pending request, if the work for that request is done. Aborts the backup if it
    /// can't continue, for example after a leader change or a timeout.
    #[cold]
    pub(super) fn advance_backup(&mut self, cx: &mut Context<'_>) {
        let state = self.applied_state(cx);
        let Self { consensus, machine, requests, backup: Some(backup), .. } = self else { return };
        let Some(state) = state.filter(|_| consensus.leads() && consensus.term() == backup.term) else {
            return self.end_backup("the leader has changed", cx);
        };

        // Writes take priority over a backup, which suspends the checkpoints that free memtables and the Raft log.
        let is_under_pressure = cx.pressure.are_memtables_full() || cx.pressure.is_log_full();
        let blocks_writes = is_under_pressure && cx.steady.micros_since(backup.since) >= PAUSE_UNDER_PRESSURE_MICROS;
        if cx.steady >= backup.until || blocks_writes || machine.marks.is_unconfirmed_full() {
            return self.end_backup("the cut took too long; disks or links are slow, or there are too many writes", cx);
        }

        // A replica that is still writing a checkpoint would skip the backup's mark, so `Prepare` waits until the
        // previous mark is settled.
        let is_ready = || {
            !machine.is_checkpoint_in_progress()
                && !requests.has_mark()
                && machine.marks.is_last_mark_settled(consensus)
        };
        let has_waited = backup.waiting.is_some_and(|(_, at)| cx.steady.micros_since(at) >= PREPARE_ANSWER_MICROS);
        let is_confirmed = backup.confirmation.is_some_and(|proof| requests.is_leadership_confirmed(proof, machine));
        match (backup.stage, backup.marked) {
            (Stage::Prepare, _) if state.term == backup.term && is_ready() => {
                backup.answer(BackupAnswer::Applied(state), cx);
            }
            (Stage::Prepare, _) if has_waited => backup.answer(BackupAnswer::Pending, cx),
            (Stage::Hold(last), _) if state.index >= last => backup.answer(BackupAnswer::Done, cx),
            (Stage::Mark, Some(marked)) => backup.answer(BackupAnswer::Applied(marked), cx),
            (Stage::Confirm, Some(marked)) if is_confirmed => {
                backup.answer(BackupAnswer::Done, cx);
                if !machine.is_checkpoint_in_progress() && machine.checkpoint_index() != Some(marked.index) {
                    // The mark's checkpoint is neither in progress nor the latest one, so the backup would wait for a
                    // checkpoint that never comes.
                    self.end_backup("the leader has skipped the mark", cx);
                }
            }
            _ => {}
        }
    }

    /// Handles a newly applied checkpoint mark, the log entry that makes all replicas take a checkpoint. If the mark
    /// belongs to the current backup, records the shard's state at that point.
    pub(super) fn mark_applied(&mut self, cx: &mut Context<'_>) {
        if let (Some(state), Some(backup)) = (self.applied_state(cx), &mut self.backup)
            && (backup.mark, backup.term) == (Some(state.index), state.term)
        {
            backup.marked = Some(state);
            // There may be no later entry to carry the commit index, and followers only start their checkpoints once
            // they know that the mark is committed.
            self.consensus.broadcast_commit();
        }
    }

    /// Returns whether this leader is postponing its regular checkpoints for backup `id`. Returns `false` while the
    /// backup client also has the shard's writes paused.
    pub(crate) fn pauses_for(&self, id: CutId) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.id == id && !backup.holds_writes())
    }

    /// Extends the time for which this leader suspends its checkpoint marks for backup `id`.
    pub(crate) fn renew_pause(&mut self, id: CutId, now: Time) {
        if self.pauses_for(id)
            && let Some(backup) = &mut self.backup
        {
            backup.until = now.plus_micros(PAUSE_MICROS);
        }
    }

    /// Ends this replica's part in backup `id`, if that backup is still active.
    pub(crate) fn release_backup(&mut self, id: CutId, cx: &mut Context<'_>) {
        if self.backup.as_ref().is_some_and(|backup| backup.id == id) {
            self.end_backup("the cut failed, or the backup was abandoned", cx);
        }
    }

    pub(super) fn end_backup(&mut self, reason: &'static str, cx: &mut Context<'_>) {
        let Some(backup) = self.backup.take() else { return };
        self.machine.marks.is_paused = false;
        backup.waiting.into_iter().for_each(|(request, _)| cx.reply(request, Err(failed(reason))));
    }

    /// Returns whether a quorum may still confirm this replica's checkpoint at log index `mark`. Also returns `true` if
    /// that checkpoint is already the latest confirmed one.
    pub(crate) fn may_confirm(&self, mark: LogIndex) -> bool {
        let may_write = |applied| applied < mark || self.machine.is_checkpoint_in_progress();
        self.confirmed_index() <= Some(mark)
            && self
                .machine
                .applied()
                .is_some_and(|applied| may_write(applied) || self.machine.checkpoint_index() >= Some(mark))
    }

    fn applied_state(&self, cx: &Context<'_>) -> Option<AppliedState> {
        let state = self.state()?;
        let (index, term) = state.applied();
        let time = self.machine.time(cx);
        Some(AppliedState { index, term, arc: state.arc(), revision: state.revision(), time })
    }
}

fn failed(reason: &'static str) -> Error {
    Error::not_applied(ErrorKind::NoQuorum, reason)
}
