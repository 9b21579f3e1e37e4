//! A leader's part in a [backup](crate::model::backup).
//!
//! It is in memory only. It ends with the leader's term or its state, after a time, and before it would make the shard
//! refuse writes for lack of checkpoints. Each later step of that backup fails then.
//!
//! From level 5 on, a [cut](super::cut) appends the mark, holds the writes and asks for the proof. The client's steps
//! only collect the results. Below that level the client's steps do all three.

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

/// Before and after the hold, a leader proposes no marks of its own for so many microseconds after the last step.
const PAUSE_MICROS: u64 = 30_000_000;
/// A pause that has lasted so long ends when the node needs checkpoints to take writes.
const PAUSE_UNDER_PRESSURE_MICROS: u64 = 10_000_000;

/// The backup in which a leader takes part.
pub(super) struct LeaderBackup {
    id: CutId,
    term: Term,
    /// Whether the meta shard's leader runs the cut, and not the client.
    is_coordinated: bool,
    stage: Stage,
    /// The stage has begun at this time of the steady clock.
    since: Time,
    /// The backup ends at this time.
    until: Time,
    /// The last request for the stage and the time of its arrival, until it is answered.
    waiting: Option<(RequestId, Time)>,
    /// The index of the mark, once that is proposed.
    mark: Option<LogIndex>,
    /// The state at the mark, once that is applied.
    marked: Option<AppliedState>,
    /// The proof that no other replica has led until the end of the hold.
    confirmation: Option<ConfirmationId>,
}

/// The client's last step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Prepare,
    /// With the last entry that must be applied before the answer.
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

    /// Whether the client's steps keep the leader from proposing.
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
    /// Takes one of the four steps that a leader does.
    pub(crate) fn backup_step(&mut self, request: RequestId, id: CutId, step: BackupStep, cx: &mut Context<'_>) {
        // The backup may have run out of time or lost its leader since the last turn, and must take no step then.
        self.advance_backup(cx);
        match self.begin_stage(id, step, cx) {
            Ok(backup) => backup.waiting = Some((request, cx.steady)),
            Err(error) => cx.reply(request, Err(error)),
        }
    }

    fn begin_stage(&mut self, id: CutId, step: BackupStep, cx: &mut Context<'_>) -> Result<&mut LeaderBackup, Error> {
        self.requests.check_backup(&self.consensus, &self.machine, cx)?;
        // A leader takes part in one backup at a time, and the newest wins. Its own marks pause, so that no replica is
        // still busy with a checkpoint when the backup's mark comes.
        if step == BackupStep::Prepare && self.backup.as_ref().is_none_or(|backup| backup.id != id) {
            self.end_backup("another backup has begun", cx);
            self.machine.marks.is_paused = true;
            let backup = LeaderBackup::new(id, self.term(), cx);
            return Ok(self.backup.insert(Box::new(backup)));
        }

        let is_over = || failed("the cut took too long, the leader has changed, or another backup has begun");
        let backup = self.backup.as_mut().filter(|backup| backup.id == id).ok_or_else(is_over)?;

        // The steps must come in their order, and each only after the last one was answered.
        match (backup.stage, step, backup.is_coordinated) {
            (Stage::Prepare, BackupStep::Prepare, _) => {
                // The caller has given the earlier request up.
                backup.answer(BackupAnswer::Pending, cx);
                backup.until = cx.steady.plus_micros(PAUSE_MICROS);
            }
            _ if backup.waiting.is_some() => return Err(is_over()),

            (Stage::Prepare, BackupStep::Hold { .. }, true) => {
                // The cut holds the writes, so this step waits for no entry.
                backup.begin(Stage::Hold(LogIndex(0)), cx.steady, PAUSE_MICROS);
            }
            // The meta shard's `Hold` goes to the coordinator, so that shard comes here from `Prepare`.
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
                // All marks are applied, so writes need not wait for the proof.
                backup.begin(Stage::Confirm, cx.steady, PAUSE_MICROS);
                self.confirm_backup_leadership(id);
            }
            _ => return Err(is_over()),
        }
        self.backup.as_deref_mut().ok_or_else(is_over)
    }

    /// Whether this leader has prepared this backup, and waits for a cut to append its mark.
    pub(crate) fn awaits_cut_of(&self, id: CutId) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.id == id && backup.is_coordinated && backup.mark.is_none())
    }

    /// Appends the backup's mark, ahead of all queued commands. False if the log takes none now.
    pub(super) fn append_mark(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(backup) = &mut self.backup else { return false };
        backup.mark = self.requests.propose_mark(&mut self.consensus, &self.machine, cx);
        backup.mark.is_some()
    }

    /// The hold of this backup has lasted for as long as it had to.
    pub(super) fn confirm_backup_leadership(&mut self, id: CutId) {
        if let Some(backup) = self.backup.as_mut().filter(|backup| backup.id == id) {
            backup.confirmation = Some(self.requests.request_confirmation());
        }
    }

    /// Answers the step whose wait is over, and ends a backup that can't go on.
    #[cold]
    pub(super) fn advance_backup(&mut self, cx: &mut Context<'_>) {
        let state = self.applied_state(cx);
        let Self { consensus, machine, requests, backup: Some(backup), .. } = self else { return };
        let Some(state) = state.filter(|_| consensus.leads() && consensus.term() == backup.term) else {
            return self.end_backup("the leader has changed", cx);
        };

        // A backup gives way to writes. Its pause keeps back the checkpoints that free memtables and log.
        let is_under_pressure = cx.pressure.are_memtables_full() || cx.pressure.is_log_full();
        let blocks_writes = is_under_pressure && cx.steady.micros_since(backup.since) >= PAUSE_UNDER_PRESSURE_MICROS;
        if cx.steady >= backup.until || blocks_writes || machine.marks.is_unconfirmed_full() {
            return self.end_backup("the cut took too long; disks or links are slow, or there are too many writes", cx);
        }

        // A replica that is still writing a checkpoint would skip the backup's mark, so Prepare waits until the last
        // mark is settled.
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
                    // The checkpoint of the mark is neither being written nor the newest one, so the backup would wait
                    // for it in vain.
                    self.end_backup("the leader has skipped the mark", cx);
                }
            }
            _ => {}
        }
    }

    /// A mark was just applied, which may be the backup's.
    pub(super) fn mark_applied(&mut self, cx: &mut Context<'_>) {
        if let (Some(state), Some(backup)) = (self.applied_state(cx), &mut self.backup)
            && (backup.mark, backup.term) == (Some(state.index), state.term)
        {
            backup.marked = Some(state);
            // No further entry need follow, and the followers begin their checkpoints only when they hear of the commit.
            self.consensus.broadcast_commit();
        }
    }

    /// Whether this leader pauses its marks for this backup, and holds no writes for it.
    pub(crate) fn pauses_for(&self, id: CutId) -> bool {
        self.backup.as_ref().is_some_and(|backup| backup.id == id && !backup.holds_writes())
    }

    /// Lengthens that pause.
    pub(crate) fn renew_pause(&mut self, id: CutId, now: Time) {
        if self.pauses_for(id)
            && let Some(backup) = &mut self.backup
        {
            backup.until = now.plus_micros(PAUSE_MICROS);
        }
    }

    /// Ends this backup, if the replica still takes part in it.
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

    /// Whether the checkpoint at a mark is the confirmed one here, or may still become it.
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
