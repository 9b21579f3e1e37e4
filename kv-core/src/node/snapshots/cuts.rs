//! The queue of a coordinator: it runs one attempt at a time, first for a backup, and then for all readers together.
//!
//! Invariant: a caller shares a cut only if it has come before the cut's first `Hold` left. The moment of an earlier
//! cut may lie before a write that the caller has seen.

use super::{
    attempt::{Attempt, HoldLimit, Stage},
    scope::{Caller, INTERVAL_MICROS, SnapshotScope, distinct, keys_of},
    tables::SnapshotRegistry,
};
use crate::{
    model::{
        backup::{BackupAnswer, CutId, HOLD_MICROS_MIN},
        error::{Error, ErrorKind},
        range::KeyRange,
        snapshot::CutName,
        types::{NodeId, RequestId, Time},
    },
    turn::{
        io::Answer,
        message::{CutPurpose, CutRefusal, CutStep},
    },
};

/// A caller that has waited for so many microseconds hears of the next failure. So it can name the cause when its
/// deadline passes.
const QUIET_MICROS: u64 = 1_000_000;
/// So many doublings take the shortest hold to the longest.
const DOUBLINGS_MAX: u32 = 6;

#[derive(Default)]
pub(super) struct CutScheduler {
    /// The readers that wait for the next `Hold`.
    waiting: Vec<Caller>,
    /// The readers that share the attempt.
    sharing: Vec<Caller>,
    waiting_backup: Option<Backup>,
    /// The backup that the attempt is for.
    running_backup: Option<Backup>,
    /// The last backup that has asked for a cut. With a second cut, its marks could be of two moments.
    last_backup: Option<CutId>,
    attempt: Option<Attempt>,
    /// No attempt begins before this time.
    next_at: Time,
    /// No attempt for readers begins before this time, since a node rests.
    cooldown_until: Time,
    /// The number of times that recent lapses double the hold.
    doublings: u32,
    /// After a node had no room for several ranges together: the only range that the next attempt is for. So a large
    /// range keeps no small one from opening.
    exclusive_range: Option<KeyRange>,
}

/// The `Hold` of a backup's client.
struct Backup {
    request: RequestId,
    id: CutId,
    hold_micros: u64,
    since: Time,
}

impl CutScheduler {
    pub(super) fn queue(&mut self, caller: Caller) {
        self.waiting.push(caller);
    }

    pub(super) fn queue_backup(&mut self, request: RequestId, id: CutId, micros: u64, scope: &mut SnapshotScope<'_>) {
        if self.last_backup.replace(id) == Some(id) {
            return scope
                .cx
                .reply(request, Err(Error::not_applied(ErrorKind::NoQuorum, "this backup has had its cut")));
        }
        let backup = Backup { request, id, hold_micros: micros.max(HOLD_MICROS_MIN), since: scope.time() };
        if let Some(older) = self.waiting_backup.replace(backup) {
            scope.cx.reply(older.request, Err(Error::not_applied(ErrorKind::NoQuorum, "another backup has begun")));
        }
    }

    pub(super) fn callers(&self) -> impl Iterator<Item = &Caller> {
        self.waiting.iter().chain(&self.sharing)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.attempt.is_none() && self.waiting.is_empty() && self.waiting_backup.is_none()
    }

    pub(super) fn begin_if_due(&mut self, scope: &mut SnapshotScope<'_>) {
        let now = scope.time();
        if self.attempt.is_some() || now < self.next_at {
            return;
        }

        self.running_backup = self.waiting_backup.take();
        let limit = match &self.running_backup {
            Some(backup) => HoldLimit::AtLeast(backup.hold_micros),
            None if self.waiting.is_empty() || now < self.cooldown_until => return,
            None => HoldLimit::Doubled(self.doublings),
        };
        self.next_at = now.plus_micros(INTERVAL_MICROS);
        self.exclusive_range.take_if(|only| self.waiting.iter().all(|caller| caller.range != *only));
        self.attempt = Some(Attempt::begin(self.purpose(), keys_of(self.served()), limit, scope));
    }

    /// The readers that the attempt is for.
    fn served(&self) -> impl Iterator<Item = &Caller> {
        self.callers()
            .filter(|caller| self.running_backup.is_none() && is_served(caller, self.exclusive_range.as_ref()))
    }

    fn purpose(&self) -> CutPurpose {
        match &self.running_backup {
            Some(backup) => CutPurpose::Backup(backup.id),
            None => CutPurpose::Snapshots(distinct(self.served().map(|caller| caller.user))),
        }
    }

    /// Takes a node's answer to a step.
    pub(super) fn handle_response(
        &mut self,
        cut: CutName,
        from: NodeId,
        answer: CutStep,
        tables: &mut SnapshotRegistry,
        scope: &mut SnapshotScope<'_>,
    ) {
        let Some(mut attempt) = self.attempt.take_if(|attempt| attempt.name == cut) else { return };
        match attempt.handle_response(from, answer, scope) {
            Ok(false) => self.attempt = Some(attempt),
            Ok(true) => self.advance_stage(attempt, tables, scope),
            Err(refusal) => self.fail(&attempt, refusal, scope),
        }
    }

    /// Goes on from a stage that is complete.
    fn advance_stage(&mut self, mut attempt: Attempt, tables: &mut SnapshotRegistry, scope: &mut SnapshotScope<'_>) {
        match attempt.stage {
            Stage::Ready => {
                if self.running_backup.is_none() {
                    self.sharing = self
                        .waiting
                        .extract_if(.., |caller| is_served(caller, self.exclusive_range.as_ref()))
                        .collect();
                }
                attempt.hold(self.purpose(), keys_of(self.served()), scope);
            }
            Stage::Hold => {
                attempt.release(scope);
                if let Some(backup) = self.running_backup.take() {
                    return scope.cx.reply(backup.request, Ok(Answer::Backup(Box::new(BackupAnswer::Done))));
                }
            }
            Stage::Release => {
                let needed: Vec<_> = self.sharing.iter().map(|caller| caller.range.arc()).collect();
                if let Err(refusal) = attempt.settle(&needed, scope) {
                    return self.fail(&attempt, refusal, scope);
                }
            }
            Stage::Settle => {
                point!(CutShared if self.sharing.len() > 1);
                self.doublings = self.doublings.saturating_sub(1);
                self.exclusive_range = None;
                return tables.open(attempt.name, attempt.parts(), std::mem::take(&mut self.sharing), scope);
            }
        }
        self.attempt = Some(attempt);
    }

    fn fail(&mut self, attempt: &Attempt, refusal: CutRefusal, scope: &mut SnapshotScope<'_>) {
        attempt.abandon(scope);
        let now = scope.time();
        let has_waited = |since: Time| now.micros_since(since) >= QUIET_MICROS;

        // A leader appends one mark for a backup, so only the client can repeat an attempt that has sent `Hold`.
        if let Some(backup) = self.running_backup.take() {
            if attempt.stage == Stage::Ready && !has_waited(backup.since) && self.waiting_backup.is_none() {
                self.waiting_backup = Some(backup);
            } else {
                scope.refuse(backup.request, refusal);
            }
            return;
        }

        match refusal {
            CutRefusal::Lapsed => self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX),
            CutRefusal::Cooldown(micros) => self.cooldown_until = now.plus_micros(micros.min(QUIET_MICROS)),
            _ => {}
        }

        // A node has judged its room only for the users and keys that it was told of. It may have room for others.
        let named_at = self.sharing.iter().map(|caller| caller.since).max().unwrap_or(attempt.began);
        self.waiting.append(&mut self.sharing);
        let only = self.exclusive_range.take();
        let is_judged = |caller: &Caller| caller.since <= named_at && is_served(caller, only.as_ref());
        let judged: Vec<_> = self.waiting.iter().filter(|caller| is_judged(caller)).collect();
        let is_one_range = judged.windows(2).all(|pair| pair[0].range == pair[1].range);

        let lacks_capacity = |caller: &Caller| refusal == CutRefusal::NoCapacity && is_one_range && is_judged(caller);
        for caller in self.waiting.extract_if(.., |caller| has_waited(caller.since) || lacks_capacity(caller)) {
            scope.refuse(caller.request, refusal);
        }
        if refusal == CutRefusal::NoCapacity {
            self.exclusive_range =
                self.waiting.iter().min_by_key(|caller| caller.since).map(|caller| caller.range.clone());
        }
    }

    pub(super) fn tick(&mut self, scope: &mut SnapshotScope<'_>) {
        if let Some(refusal) = self.attempt.as_ref().and_then(|attempt| attempt.overdue(scope))
            && let Some(attempt) = self.attempt.take()
        {
            self.fail(&attempt, refusal, scope);
        }

        let now = scope.time();
        for callers in [&mut self.waiting, &mut self.sharing] {
            callers.extract_if(.., |caller| caller.deadline <= now).for_each(|caller| scope.time_out(caller.request));
        }
    }
}

fn is_served(caller: &Caller, only: Option<&KeyRange>) -> bool {
    only.is_none_or(|only| caller.range == *only)
}
