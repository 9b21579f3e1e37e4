//! Drives a node's shard leaders through the steps of a cut, one cut at a time.
//!
//! Invariant: after holding back writes for snapshot readers, even for a failed cut, the node rejects new reader holds
//! for [`COOLDOWN_FACTOR`] times the duration of the hold. The node enforces this itself, regardless of what
//! coordinators request.

use super::{
    attempt::{PIN_TIMEOUT_FACTOR, READER_HOLD_MICROS_MAX},
    pins::{PinRequest, Pins},
    scope::{COOLDOWN_FACTOR, SnapshotScope},
};
use crate::{
    model::{
        backup::HOLD_MICROS_MAX,
        range::RangeSet,
        snapshot::{CutName, Loss},
        types::{ShardId, Time},
    },
    turn::{
        io::Notice,
        message::{CutPurpose, CutRefusal, CutStep},
    },
};

#[derive(Default)]
pub(super) struct Holds {
    current: Option<Hold>,
    /// The snapshot or backup attempt that most recently asked this node to pause writes. Used to ignore duplicate
    /// messages.
    last: Option<CutName>,
    /// The earliest time at which this node may pause writes for a snapshot again.
    cooldown_until: Time,
}

/// A coordinator's request that shard leaders on this node hold back their writes for a snapshot or backup cut.
pub(super) struct HoldRequest {
    pub(super) cut: CutName,
    pub(super) purpose: CutPurpose,
    pub(super) keys: RangeSet,
    pub(super) shards: Vec<ShardId>,
    /// Maximum time to hold back writes, in microseconds.
    pub(super) micros: u64,
}

struct Hold {
    cut: CutName,
    purpose: CutPurpose,
    keys: RangeSet,
    ticket: u64,
    /// The shards led by this node that haven't finished their part in the snapshot or backup yet.
    shards: Vec<ShardId>,
    stage: Stage,
    /// The deadline for the current stage of the snapshot or backup attempt on this node.
    due: Time,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Writes are being held back, starting at the given time.
    Holding(Time),
    /// The write pause timed out, and writes are allowed again. The snapshot or backup can still succeed if no write
    /// arrives in the meantime.
    Expired,
    /// The coordinator ended the write pause. The shard leaders are now pinning their state for the snapshot and
    /// confirming their leadership.
    Released,
}

impl Holds {
    pub(super) fn is_idle(&self) -> bool {
        self.current.is_none()
    }

    /// Handles the `Ready` message that starts a cross-shard snapshot or backup, by reporting to the coordinator which
    /// shard leaders on this node can take part.
    pub(super) fn ready(
        &self,
        cut: CutName,
        purpose: &CutPurpose,
        keys: &RangeSet,
        pins: &mut Pins,
        scope: &mut SnapshotScope<'_>,
    ) {
        // Ignore duplicates, which would free capacity a second time and could evict another snapshot.
        if self.last == Some(cut) || pins.has(cut) {
            return;
        }

        let leaders: Vec<_> = scope.replicas.iter().filter_map(|own| own.ready_for_cut(purpose.backup())).collect();
        let shards: Vec<_> = leaders.iter().map(|leader| leader.shard).collect();
        if let CutPurpose::Snapshots(users) = purpose
            && !shards.is_empty()
            && let Err(refusal) = self
                .check_cooldown(scope.time())
                .and_then(|()| pins.ensure_capacity(PinRequest { users, keys, shards: &shards }, scope))
        {
            return scope.report(cut, CutStep::Refused(refusal));
        }

        // Wake quiescent replicas now, so that writes aren't held back while they wake up.
        for shard in shards {
            let _awake = scope.replicas.get_mut(shard);
        }
        scope.report(cut, CutStep::Leaders(leaders));
    }

    fn check_cooldown(&self, now: Time) -> Result<(), CutRefusal> {
        let is_holding = self.current.as_ref().is_some_and(|hold| matches!(hold.stage, Stage::Holding(_)));
        if is_holding || now < self.cooldown_until {
            point!(CutWaitedForARest);
            return Err(CutRefusal::Cooldown(self.cooldown_until.micros_since(now)));
        }
        Ok(())
    }

    /// Makes the requested shard leaders hold back their writes, for at most `request.micros` microseconds.
    pub(super) fn hold(&mut self, request: HoldRequest, pins: &mut Pins, scope: &mut SnapshotScope<'_>) {
        let HoldRequest { cut, purpose, keys, shards, micros } = request;
        let now = scope.time();
        let backup = purpose.backup();
        if self.last.replace(cut) == Some(cut) || pins.has(cut) {
            return;
        }
        if backup.is_none()
            && let Err(refusal) = self.check_cooldown(now)
        {
            return scope.report(cut, CutStep::Refused(refusal));
        }

        // An earlier cut may still be active if its `End` message was lost or the meta shard has a new leader.
        self.fail(CutRefusal::NoLeader, pins, scope);

        let SnapshotScope { replicas, cx, .. } = scope;
        let holds =
            |shard: &ShardId| replicas.work_on(*shard, cx, |replica, cx| replica.hold(backup, cx)) == Some(true);
        let do_all_hold = !shards.is_empty() && shards.is_sorted_by(|a, b| a < b) && shards.iter().all(holds);

        let ticket = scope.cx.unique.next_number();
        let micros_max = if backup.is_some() { HOLD_MICROS_MAX } else { READER_HOLD_MICROS_MAX };
        let due = now.plus_micros(micros.min(micros_max));
        self.current = Some(Hold { cut, purpose, keys, ticket, shards, stage: Stage::Holding(now), due });
        if do_all_hold {
            scope.report(cut, CutStep::Held(ticket));
        } else {
            self.fail(CutRefusal::NoLeader, pins, scope);
        }
    }

    /// Enforces the deadline of the snapshot or backup attempt in progress. If the deadline passed or the coordinator
    /// is down, resumes the paused writes, or fails the attempt if writes have already resumed.
    pub(super) fn check_time(&mut self, pins: &mut Pins, scope: &mut SnapshotScope<'_>) {
        let is_over = |hold: &&Hold| hold.due <= scope.time() || scope.cx.health.is_lost(hold.cut.coordinator);
        match self.current.as_ref().filter(is_over).map(|hold| hold.stage) {
            Some(Stage::Holding(_)) => {
                point!(HoldLapsed);
                self.stop_holding(scope);
            }
            Some(Stage::Expired | Stage::Released) => self.fail(CutRefusal::Unresponsive, pins, scope),
            None => {}
        }
    }

    fn stop_holding(&mut self, scope: &mut SnapshotScope<'_>) {
        let Some(hold) = &mut self.current else { return };
        let Stage::Holding(since) = hold.stage else { return };
        for shard in &hold.shards {
            scope.replicas.work_on(*shard, &mut scope.cx, |replica, _| replica.stop_holding());
        }

        // A running node detects an expired hold within one tick. Any time beyond that means the node itself was
        // paused, so it isn't charged to readers.
        let now = scope.time();
        let micros = now.min(hold.due.plus_micros(scope.cx.settings.tick_micros)).micros_since(since);
        let is_for_backup = hold.purpose.backup().is_some();
        scope.cx.notice(Notice::WritesHeld { micros, is_for_backup });
        if !is_for_backup {
            self.cooldown_until = self.cooldown_until.max(now.plus_micros(COOLDOWN_FACTOR * micros));
        }

        hold.stage = Stage::Expired;
        hold.due = now.plus_micros(scope.timeout_micros());
    }

    /// Handles the coordinator's `Release` message, which means that the moment captured by the snapshot or backup has
    /// passed. Resumes writes and, for a snapshot, starts pinning each shard's state.
    pub(super) fn release(&mut self, cut: CutName, ticket: u64, pins: &mut Pins, scope: &mut SnapshotScope<'_>) {
        let is_awaited = |hold: &Hold| (hold.cut, hold.ticket) == (cut, ticket) && hold.stage != Stage::Released;
        if self.current.as_ref().is_some_and(is_awaited) {
            self.stop_holding(scope);
            self.release_leaders(pins, scope).unwrap_or_else(|refusal| self.fail(refusal, pins, scope));
        }
    }

    fn release_leaders(&mut self, pins: &mut Pins, scope: &mut SnapshotScope<'_>) -> Result<(), CutRefusal> {
        let Some(hold) = &mut self.current else { return Ok(()) };
        hold.stage = Stage::Released;
        hold.due = scope.time().plus_micros(PIN_TIMEOUT_FACTOR * scope.timeout_micros());

        // Copying data into the pins also delays writes, so it extends the cooldown.
        if let CutPurpose::Snapshots(users) = &hold.purpose {
            let copy_micros =
                pins.admit(hold.cut, PinRequest { users, keys: &hold.keys, shards: &hold.shards }, scope)?;
            self.cooldown_until = self.cooldown_until.max(scope.time()).plus_micros(COOLDOWN_FACTOR * copy_micros);
        }
        for shard in &hold.shards {
            let released = scope.replicas.work_on(*shard, &mut scope.cx, |replica, cx| replica.release_hold(cx));
            released.unwrap_or(Err(CutRefusal::NoLeader))?;
        }

        self.current.take_if(|hold| hold.purpose.backup().is_some());
        Ok(())
    }

    /// Collects the state that this node's shard leaders pinned for a snapshot. Reports it to the coordinator once
    /// every leader has confirmed its leadership.
    pub(super) fn collect(&mut self, pins: &mut Pins, scope: &mut SnapshotScope<'_>) {
        self.try_to_collect(pins, scope).unwrap_or_else(|refusal| self.fail(refusal, pins, scope));
    }

    fn try_to_collect(&mut self, pins: &mut Pins, scope: &mut SnapshotScope<'_>) -> Result<(), CutRefusal> {
        let Some(hold) = self.current.as_mut().filter(|hold| hold.stage == Stage::Released) else { return Ok(()) };
        let mut unconfirmed = Vec::new();
        for &shard in &hold.shards {
            let replica = scope.replicas.get_mut(shard).ok_or(CutRefusal::NoLeader)?;
            let is_confirmed = replica.is_cut_confirmed()?;
            if let Some((origin, pin)) = replica.take_pin() {
                pins.add(hold.cut, shard, origin, pin, scope);
            }
            if is_confirmed {
                scope.replicas.work_on(shard, &mut scope.cx, |replica, cx| replica.end_cut(cx));
            } else {
                unconfirmed.push(shard);
            }
        }

        // A leader that failed to pin its state leaves a gap in the hash ring, which the coordinator detects.
        hold.shards = unconfirmed;
        if hold.shards.is_empty() {
            let report = pins.report(hold.cut, scope.cx.node)?;
            scope.report(hold.cut, CutStep::Pinned(report));
            self.current = None;
        }
        Ok(())
    }

    /// Aborts this node's part in the current snapshot or backup attempt, and notifies the coordinator.
    fn fail(&mut self, refusal: CutRefusal, pins: &mut Pins, scope: &mut SnapshotScope<'_>) {
        let Some(cut) = self.current.as_ref().map(|hold| hold.cut) else { return };
        self.end(cut, scope);
        pins.remove(cut, Loss::Unknown, scope);
        scope.report(cut, CutStep::Refused(refusal));
    }

    /// Ends this node's part in the snapshot or backup attempt `cut`, and resumes any paused writes. Does nothing if
    /// `cut` isn't the current attempt.
    pub(super) fn end(&mut self, cut: CutName, scope: &mut SnapshotScope<'_>) {
        if self.current.as_ref().is_some_and(|hold| hold.cut == cut) {
            self.stop_holding(scope);
            for shard in self.current.take().into_iter().flat_map(|hold| hold.shards) {
                scope.replicas.work_on(shard, &mut scope.cx, |replica, cx| replica.end_cut(cx));
            }
        }
    }
}
