//! The coordinator's queue of cut requests. It runs one attempt at a time, serving a backup first and then all waiting
//! snapshot readers together.
//!
//! Invariant: a request only shares a cut if it arrived before the cut's first `Hold` was sent. An earlier cut might
//! predate a write that the client already observed.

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

/// How long a snapshot or backup request is silently retried, in microseconds. After that, the next failure is returned
/// to the client, so that it has a cause to report when its deadline passes.
const QUIET_MICROS: u64 = 1_000_000;
/// Maximum number of times that the limit on a snapshot's write pause is doubled. This is enough to take the limit from
/// its minimum to its maximum.
const DOUBLINGS_MAX: u32 = 6;

#[derive(Default)]
pub(super) struct CutScheduler {
    /// Snapshot requests that are waiting for a cut (a consistent point across all shards). They join the next attempt
    /// at the moment that it starts pausing writes.
    waiting: Vec<Caller>,
    /// Snapshot requests that share the current attempt at a cut (a consistent point across all shards).
    sharing: Vec<Caller>,
    waiting_backup: Option<Backup>,
    /// The backup request that is currently being served, if any.
    running_backup: Option<Backup>,
    /// The id of the last backup that requested a cut (a consistent point across all shards). Each backup may request
    /// only one cut, because a second could leave it with checkpoints from different points in time.
    last_backup: Option<CutId>,
    attempt: Option<Attempt>,
    /// The earliest time at which this node may start its next attempt at a cross-shard snapshot or backup.
    next_at: Time,
    /// The earliest time for the next attempt at a cross-shard snapshot. It is set when a node reports that it paused
    /// writes too recently. Backups are not affected.
    cooldown_until: Time,
    /// Number of times to double the limit on how long a snapshot may pause writes. It grows when attempts fail by
    /// exceeding that limit.
    doublings: u32,
    /// If set, the next snapshot attempt only serves the requests for this key range. It is set when a node has no
    /// capacity for all requested ranges together, so that a large range can't block the snapshot of a small one.
    exclusive_range: Option<KeyRange>,
}

/// A backup client's request for a cut (a consistent point across all shards). The request is answered once the cut is
/// taken.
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
                .reply(request, Err(Error::not_applied(ErrorKind::NoQuorum, "this backup has already taken its cut")));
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

    /// Returns the snapshot requests that the current attempt will serve if it succeeds.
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

    /// Handles a node's response in the protocol that takes a cut (a consistent point across all shards). Ignores the
    /// response unless it belongs to the current attempt.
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

    /// Moves a snapshot or backup attempt to the next phase of the protocol, or finishes it after its last phase.
    /// Called when the current phase is complete.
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

        // A leader appends only one checkpoint mark per backup id, so once `Hold` was sent, only the client can retry.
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

        // A node only checked its capacity for the users and keys named in the attempt. It may still have capacity for
        // other requests.
        let named_at = self.sharing.iter().map(|caller| caller.since).max().unwrap_or(attempt.began);
        self.waiting.append(&mut self.sharing);
        let only = self.exclusive_range.take();
        let is_affected = |caller: &Caller| caller.since <= named_at && is_served(caller, only.as_ref());
        let affected: Vec<_> = self.waiting.iter().filter(|caller| is_affected(caller)).collect();
        let is_one_range = affected.array_windows().all(|[a, b]| a.range == b.range);

        let is_over_capacity =
            |caller: &Caller| refusal == CutRefusal::NoCapacity && is_one_range && is_affected(caller);
        for caller in self.waiting.extract_if(.., |caller| has_waited(caller.since) || is_over_capacity(caller)) {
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
