//! A leader's part in the [cut](crate::model::backup) of a backup.
//!
//! It is in memory only. It ends with the leader's term or its state, after a time, and before it would make the shard
//! refuse writes. Each later step of that cut fails then.

use bytes::Bytes;

use super::Replica;
use crate::{
    model::{
        backup::{
            AppliedState, BackupAnswer, BackupStep, CutId, HOLD_MICROS_MAX, HOLD_MICROS_MIN, PREPARE_ANSWER_MICROS,
        },
        command::{Command, two_phase::Step},
        error::{Error, ErrorKind, RETRY_SOON_MS},
        types::{Durability, LogIndex, RequestId, Term, Time},
    },
    turn::{
        Context,
        io::{Answer, Operation, Request},
    },
};

/// Before and after the hold, a leader proposes no marks of its own for so many microseconds after the cut's last step.
const PAUSE_MICROS: u64 = 30_000_000;
/// A pause that has lasted so long ends when the node needs checkpoints to take writes.
const PRESSED_PAUSE_MICROS: u64 = 10_000_000;
/// Most bytes of the steps that a leader holds back. It refuses further ones, and their coordinators send them again.
const HELD_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The cut in which a leader takes part.
pub(super) struct LeaderCut {
    id: CutId,
    term: Term,
    stage: Stage,
    /// The stage has begun at this time of the steady clock.
    since: Time,
    /// The cut ends at this time.
    until: Time,
    /// The last request for the stage and the time of its arrival, until it is answered.
    waiting: Option<(RequestId, Time)>,
    held: Vec<Request>,
    held_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Prepare,
    /// With the last entry that may decide a transaction, once all earlier commands are proposed.
    Hold(Option<LogIndex>),
    /// With the mark, once it is applied.
    Mark(Option<LogIndex>),
    /// The commit of the entry at `proof` shows that no other replica has led before it was proposed.
    Prove {
        mark: LogIndex,
        proof: LogIndex,
    },
}

impl LeaderCut {
    fn new(id: CutId, term: Term, now: Time) -> Self {
        let until = now.plus_micros(PAUSE_MICROS);
        Self { id, term, stage: Stage::Prepare, since: now, until, waiting: None, held: Vec::new(), held_bytes: 0 }
    }

    fn begin(&mut self, stage: Stage, now: Time, micros: u64) {
        self.stage = stage;
        self.since = now;
        self.until = now.plus_micros(micros);
    }

    /// Whether an operation must wait for the end of the hold.
    pub(super) fn holds_back(&self, operation: &Operation) -> bool {
        let (Stage::Hold(_) | Stage::Mark(_), Operation::Step(step)) = (self.stage, operation) else { return false };
        matches!(**step, Step::Decide(_) | Step::Forget(_))
    }

    /// Keeps such a request until then.
    #[cold]
    pub(super) fn hold(&mut self, request: Request, cx: &mut Context<'_>) {
        match &request.operation {
            Operation::Step(step) if self.held_bytes < HELD_BYTES_MAX => {
                self.held_bytes += step.bytes_about();
                self.held.push(request);
            }
            _ => cx.reply(request.id, Err(Error::overloaded("a backup holds transactions back", RETRY_SOON_MS))),
        }
    }

    fn answer(&mut self, answer: BackupAnswer, cx: &mut Context<'_>) {
        if let Some((request, _)) = self.waiting.take() {
            cx.reply(request, Ok(Answer::Backup(Box::new(answer))));
        }
    }
}

impl Replica {
    /// Takes one of the four steps that a leader does.
    pub(crate) fn cut_step(&mut self, request: RequestId, id: CutId, step: BackupStep, cx: &mut Context<'_>) {
        // The cut may have run out of time or lost its leader since the last turn, and must take no further step then.
        self.advance_cut(cx);
        match self.begin_stage(id, step, cx) {
            Ok(cut) => cut.waiting = Some((request, cx.steady)),
            Err(error) => cx.reply(request, Err(error)),
        }
    }

    fn begin_stage(&mut self, id: CutId, step: BackupStep, cx: &mut Context<'_>) -> Result<&mut LeaderCut, Error> {
        self.requests.check_backup(&self.consensus, &self.machine, cx)?;
        // A leader takes part in one cut at a time, and the newest wins. Its own marks pause, so that no replica is
        // still busy with a checkpoint when the cut's mark comes.
        if step == BackupStep::Prepare && self.cut.as_ref().is_none_or(|cut| cut.id != id) {
            self.end_cut("another backup has begun", cx);
            self.machine.marks.is_paused = true;
            let cut = LeaderCut::new(id, self.term(), cx.steady);
            return Ok(self.cut.insert(Box::new(cut)));
        }

        let is_over = || failed("the cut took too long, the leader has changed, or another backup has begun");
        let cut = self.cut.as_mut().filter(|cut| cut.id == id).ok_or_else(is_over)?;

        // The steps must come in their order, and each only after the last one was answered.
        match (cut.stage, step) {
            (Stage::Prepare, BackupStep::Prepare) => {
                // The caller has given the earlier request up.
                cut.answer(BackupAnswer::Pending, cx);
                cut.until = cx.steady.plus_micros(PAUSE_MICROS);
            }
            _ if cut.waiting.is_some() => return Err(is_over()),
            (Stage::Prepare, BackupStep::Hold { micros }) => {
                cut.begin(Stage::Hold(None), cx.steady, micros.clamp(HOLD_MICROS_MIN, HOLD_MICROS_MAX));
            }
            (Stage::Hold(_), BackupStep::Mark) if self.requests.queue_own(Command::Mark) => {
                cut.stage = Stage::Mark(None)
            }
            (Stage::Mark(Some(mark)), BackupStep::Prove) if !self.consensus.is_handing_over() => {
                let proof = self.consensus.propose(Bytes::new()).map_err(|_| failed("the leader is overloaded"))?;
                cut.begin(Stage::Prove { mark, proof }, cx.steady, PAUSE_MICROS);
                // All marks are applied, so transactions need not wait for the proof.
                let held = std::mem::take(&mut cut.held);
                self.admit_held(held, cx);
            }
            _ => return Err(is_over()),
        }
        self.cut.as_deref_mut().ok_or_else(is_over)
    }

    /// Answers the step whose wait is over, and ends a cut that can't go on.
    #[cold]
    pub(super) fn advance_cut(&mut self, cx: &mut Context<'_>) {
        let state = self.applied_state(cx);
        let Self { consensus, machine, requests, cut: Some(cut), .. } = self else { return };
        let Some(state) = state.filter(|_| consensus.leads() && consensus.term() == cut.term) else {
            return self.end_cut("the leader has changed", cx);
        };

        // A backup gives way to writes. Its pause keeps back the checkpoints that free memtables and log.
        let is_pressed = cx.pressure.are_memtables_full() || cx.pressure.is_log_full();
        let holds_up_writes = is_pressed && cx.steady.micros_since(cut.since) >= PRESSED_PAUSE_MICROS;
        if cx.steady >= cut.until || holds_up_writes || machine.marks.is_unconfirmed_full() {
            return self.end_cut("the cut took too long; disks or links are slow, or writes are too many", cx);
        }

        // Decisions that were admitted before the hold may still be queued. Only when all are proposed does the log's
        // last index cover them.
        if cut.stage == Stage::Hold(None) && !requests.has_queued() {
            cut.stage = Stage::Hold(Some(consensus.last_index()));
        }

        // A replica that is still writing a checkpoint would skip the cut's mark, so Prepare waits until the last mark
        // is settled.
        let is_ready = || !machine.is_busy() && !requests.has_mark() && machine.marks.is_last_mark_settled(consensus);
        let has_waited = cut.waiting.is_some_and(|(_, asked)| cx.steady.micros_since(asked) >= PREPARE_ANSWER_MICROS);
        match cut.stage {
            Stage::Prepare if state.term == cut.term && is_ready() => cut.answer(BackupAnswer::Applied(state), cx),
            Stage::Prepare if has_waited => cut.answer(BackupAnswer::Pending, cx),
            Stage::Hold(Some(last)) if state.index >= last => cut.answer(BackupAnswer::Done, cx),
            Stage::Prove { mark, proof } if state.index >= proof => {
                cut.answer(BackupAnswer::Done, cx);
                if !machine.is_busy() && machine.checkpoint_index() != Some(mark) {
                    // The checkpoint of the mark is neither being written nor the newest one, so the backup would wait
                    // for it in vain.
                    self.end_cut("the leader has skipped the mark", cx);
                }
            }
            _ => {}
        }
    }

    /// A mark was just applied. During the hold only the cut proposes one.
    pub(super) fn cut_marked(&mut self, cx: &mut Context<'_>) {
        if let (Some(state), Some(cut)) = (self.applied_state(cx), &mut self.cut)
            && (cut.stage, cut.term) == (Stage::Mark(None), state.term)
        {
            cut.stage = Stage::Mark(Some(state.index));
            cut.answer(BackupAnswer::Applied(state), cx);
        }
    }

    /// Whether this leader is in the pause before or after the hold of a cut.
    pub(crate) fn pauses_for(&self, id: CutId) -> bool {
        self.cut.as_ref().is_some_and(|cut| cut.id == id && matches!(cut.stage, Stage::Prepare | Stage::Prove { .. }))
    }

    /// Lengthens that pause.
    pub(crate) fn renew_pause(&mut self, id: CutId, now: Time) {
        if self.pauses_for(id)
            && let Some(cut) = &mut self.cut
        {
            cut.until = now.plus_micros(PAUSE_MICROS);
        }
    }

    /// Ends this cut, if the replica still takes part in it.
    pub(crate) fn release_cut(&mut self, id: CutId, cx: &mut Context<'_>) {
        if self.cut.as_ref().is_some_and(|cut| cut.id == id) {
            self.end_cut("the backup was given up", cx);
        }
    }

    pub(super) fn end_cut(&mut self, reason: &'static str, cx: &mut Context<'_>) {
        let Some(cut) = self.cut.take() else { return };
        self.machine.marks.is_paused = false;
        cut.waiting.into_iter().for_each(|(request, _)| cx.reply(request, Err(failed(reason))));
        self.admit_held(cut.held, cx);
    }

    fn admit_held(&mut self, held: Vec<Request>, cx: &mut Context<'_>) {
        held.into_iter().for_each(|request| self.request(request, Durability::Sync, cx));
    }

    /// Whether the checkpoint at a mark is the confirmed one here, or may still become it.
    pub(crate) fn may_confirm(&self, mark: LogIndex) -> bool {
        let may_write = |applied| applied < mark || self.machine.is_busy();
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
