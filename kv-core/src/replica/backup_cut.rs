//! A shard leader's role in a [backup](crate::model::backup).
//!
//! This state is only kept in memory. It is discarded when the leader's term ends or its state is lost, after a
//! timeout, and before the paused checkpoints would make the shard reject writes. All later steps of that backup then
//! fail.
//!
//! A [cut](super::cut) appends the checkpoint mark, holds back writes and requests the leadership confirmation. The
//! client's steps only collect the results.

use super::{Replica, requests::ConfirmationId};
use crate::{
    model::{
        backup::{AppliedState, BackupAnswer, BackupStep, CutId, PREPARE_ANSWER_MICROS},
        error::{Error, ErrorKind},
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
    Hold,
    Mark,
    Confirm,
}

impl LeaderBackup {
    fn new(id: CutId, term: Term, cx: &Context<'_>) -> Self {
        Self {
            id,
            term,
            stage: Stage::Prepare,
            since: cx.steady,
            until: cx.steady.plus_micros(PAUSE_MICROS),
            waiting: None,
            mark: None,
            marked: None,
            confirmation: None,
        }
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
    /// - `Hold`, which needs no work here, because the cut pauses the writes.
    /// - `Mark`, which waits until the backup's checkpoint mark is applied.
    /// - `Prove`, which waits until this replica is confirmed as the leader.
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
        let stage = match (backup.stage, step) {
            (Stage::Prepare, BackupStep::Prepare) => {
                // The client has abandoned its earlier request.
                backup.answer(BackupAnswer::Pending, cx);
                Stage::Prepare
            }
            _ if backup.waiting.is_some() => return Err(has_expired()),
            (Stage::Prepare, BackupStep::Hold { .. }) => Stage::Hold,
            // The meta shard's `Hold` is handled by the cut coordinator, so that shard gets here directly from
            // `Prepare`.
            (Stage::Prepare | Stage::Hold, BackupStep::Mark) if backup.mark.is_some() => Stage::Mark,
            (Stage::Mark, BackupStep::Prove) => Stage::Confirm,
            _ => return Err(has_expired()),
        };
        if std::mem::replace(&mut backup.stage, stage) != stage {
            backup.since = cx.steady;
        }
        backup.until = cx.steady.plus_micros(PAUSE_MICROS);
        Ok(backup)
    }

    /// Returns whether this leader has prepared for backup `id`, and is waiting for the meta shard's leader to trigger
    /// the backup's checkpoint.
    pub(crate) fn awaits_cut_of(&self, id: CutId) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.id == id && backup.mark.is_none())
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
            (Stage::Hold, _) => backup.answer(BackupAnswer::Done, cx),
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

    /// Returns whether this leader is postponing its regular checkpoints for backup `id`.
    pub(crate) fn pauses_for(&self, id: CutId) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.id == id)
    }

    /// Extends the time for which this leader suspends its checkpoint marks for backup `id`.
    pub(crate) fn renew_pause(&mut self, id: CutId, now: Time) {
        if let Some(backup) = self.backup.as_mut().filter(|backup| backup.id == id) {
            backup.until = now.plus_micros(PAUSE_MICROS);
        }
    }

    /// Ends this replica's part in backup `id`, if that backup is still active.
    pub(crate) fn release_backup(&mut self, id: CutId, cx: &mut Context<'_>) {
        if self.pauses_for(id) {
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
