//! Tracks a coordinator's open snapshots. It renews their pins, and releases a cut's pins once the last snapshot of
//! that cut ends.

use std::collections::{BTreeMap, VecDeque};

use super::{
    pins::{CONTACT_TIMEOUT_MICROS, ENDED_MAX},
    scope::{Caller, SnapshotScope, distinct},
};
use crate::{
    model::{
        error::Error,
        range::KeyRange,
        snapshot::{
            AGE_MICROS_MAX, CutName, IDLE_MICROS_MAX, Loss, SnapshotAnswer, SnapshotId, SnapshotPart, SnapshotTable,
        },
        types::{NodeId, Time, UserId},
    },
    turn::{io::Notice, message::CutStep},
};

/// Interval in microseconds at which a snapshot's coordinator asks the other nodes to keep their state pinned.
const RENEW_INTERVAL_MICROS: u64 = 3_000_000;
/// Idle time in microseconds after which a snapshot counts as abandoned, if its client marked it as evictable and has
/// not renewed it since.
const ABANDONED_MICROS: u64 = 1_000_000;
/// Idle time in microseconds after which a snapshot counts as abandoned, if its client marked it as evictable and has
/// renewed it at least once since.
const ABANDONED_LATER_MICROS: u64 = 5_000_000;

#[derive(Default)]
pub(super) struct SnapshotRegistry {
    cuts: BTreeMap<CutName, OpenCut>,
    /// The most recently ended snapshots and why each ended, so that clients can be given the reason.
    ended: VecDeque<(SnapshotId, Loss)>,
}

struct OpenCut {
    parts: Vec<SnapshotPart>,
    /// The open snapshots that share the same pinned shard states, keyed by the `number` field of their `SnapshotId`.
    snapshots: BTreeMap<u64, OpenSnapshot>,
    opened: Time,
    /// When this coordinator last asked the nodes to keep their state pinned for this group of snapshots.
    last_renew_sent: Time,
    /// When each node last confirmed that it still has its state pinned for this group of snapshots.
    confirmed: BTreeMap<NodeId, Time>,
}

struct OpenSnapshot {
    range: KeyRange,
    user: UserId,
    renewed: Time,
    /// When the snapshot was marked as evictable, or `None` if it isn't evictable.
    evictable_since: Option<Time>,
}

impl OpenSnapshot {
    /// Returns the snapshot's eviction priority as a sort key, or `None` if the snapshot isn't abandoned. The smallest
    /// key is evicted first. Snapshots that were never renewed after becoming evictable sort first, and ties go to the
    /// least recently renewed.
    fn abandoned(&self, now: Time) -> Option<(bool, Time)> {
        let was_renewed = self.renewed > self.evictable_since?;
        let micros_min = if was_renewed { ABANDONED_LATER_MICROS } else { ABANDONED_MICROS };
        (now.micros_since(self.renewed) >= micros_min).then_some((was_renewed, self.renewed))
    }
}

impl SnapshotRegistry {
    /// Opens a snapshot of the pinned shards in `parts` for each request in `callers`, and sends the responses.
    pub(super) fn open(
        &mut self,
        cut: CutName,
        parts: Vec<SnapshotPart>,
        callers: Vec<Caller>,
        scope: &mut SnapshotScope<'_>,
    ) {
        let now = scope.time();
        let mut snapshots = BTreeMap::new();
        for Caller { request, range, user, .. } in callers {
            let id = SnapshotId { cut, number: scope.random() };
            scope.answer(request, table(id, &range, &parts));
            snapshots.insert(id.number, OpenSnapshot { range, user, renewed: now, evictable_since: None });
        }

        let confirmed = parts.iter().map(|part| (part.node, now)).collect();
        self.cuts.insert(cut, OpenCut { parts, snapshots, opened: now, last_renew_sent: now, confirmed });
        // All requests may have timed out in the meantime.
        self.end_pins_if_unused(cut, Loss::Closed, scope);
    }

    /// Returns the owner of each open snapshot, with one item per snapshot.
    pub(super) fn users(&self) -> impl Iterator<Item = UserId> {
        self.cuts.values().flat_map(|cut| cut.snapshots.values()).map(|snapshot| snapshot.user)
    }

    /// Returns whether any open snapshot relies on state that `node` pinned for `cut`. A cut is the point in time that
    /// a group of snapshots shares.
    pub(super) fn depends_on(&self, cut: CutName, node: NodeId) -> bool {
        self.cuts.get(&cut).is_some_and(|cut| cut.confirmed.contains_key(&node))
    }

    pub(super) fn renew(&mut self, id: SnapshotId, now: Time) -> SnapshotAnswer {
        if let Some(cut) = self.cuts.get_mut(&id.cut)
            && let Some(snapshot) = cut.snapshots.get_mut(&id.number)
        {
            snapshot.renewed = now;
            return table(id, &snapshot.range, &cut.parts);
        }
        let ended = self.ended.iter().find(|(other, _)| *other == id);
        SnapshotAnswer::Lost(ended.map_or(Loss::Unknown, |(_, loss)| *loss))
    }

    /// Renews a snapshot and marks it as evictable, which allows it to be closed early if it is abandoned.
    pub(super) fn renew_as_evictable(
        &mut self,
        id: SnapshotId,
        user: UserId,
        now: Time,
    ) -> Result<SnapshotAnswer, Error> {
        self.check_owner(id, user)?;
        if let Some(snapshot) = self.cuts.get_mut(&id.cut).and_then(|cut| cut.snapshots.get_mut(&id.number)) {
            snapshot.evictable_since.get_or_insert(now);
        }
        Ok(self.renew(id, now))
    }

    /// Evicts one abandoned snapshot of `user`. Returns whether there was one to evict.
    pub(super) fn end_abandoned_snapshot(&mut self, user: UserId, scope: &mut SnapshotScope<'_>) -> bool {
        let now = scope.time();
        let abandoned = self.cuts.iter().flat_map(|(name, cut)| {
            let own = cut.snapshots.iter().filter(|(_, snapshot)| snapshot.user == user);
            own.filter_map(|(number, snapshot)| Some((snapshot.abandoned(now)?, *name, *number)))
        });
        let Some((_, name, number)) = abandoned.min() else { return false };
        self.end(name, Loss::Fairness, |other, _| other == number, scope);
        true
    }

    /// Tries to free capacity on `node` after it refused to pin more state for some users. Those users are the owners
    /// of the snapshots taken at `named`.
    ///
    /// Snapshots taken at the same point in time share their pinned state. This therefore looks for such a group that
    /// involves those users and that node, and evicts it if all of its snapshots are abandoned.
    pub(super) fn end_abandoned_cut(&mut self, named: CutName, node: NodeId, scope: &mut SnapshotScope<'_>) {
        let Some(named) = self.cuts.get(&named) else { return };
        let users = distinct(named.snapshots.values().map(|snapshot| snapshot.user));
        let is_theirs = |cut: &OpenCut| cut.snapshots.values().any(|snapshot| users.contains(&snapshot.user));

        let theirs = self.cuts.iter().filter(|(_, cut)| cut.confirmed.contains_key(&node) && is_theirs(cut));
        let abandoned = theirs.filter_map(|(name, cut)| {
            let all: Option<Vec<_>> = cut.snapshots.values().map(|snapshot| snapshot.abandoned(scope.time())).collect();
            Some((all?.into_iter().max(), *name))
        });
        if let Some((_, name)) = abandoned.min() {
            self.end_cut(name, Loss::Fairness, scope);
        }
    }

    pub(super) fn close(
        &mut self,
        id: SnapshotId,
        user: UserId,
        scope: &mut SnapshotScope<'_>,
    ) -> Result<SnapshotAnswer, Error> {
        self.check_owner(id, user)?;
        self.end(id.cut, Loss::Closed, |number, _| number == id.number, scope);
        Ok(SnapshotAnswer::Closed)
    }

    fn check_owner(&self, id: SnapshotId, user: UserId) -> Result<(), Error> {
        // A snapshot opened before authentication was enabled has no owner.
        let snapshot = self.cuts.get(&id.cut).and_then(|cut| cut.snapshots.get(&id.number));
        if snapshot.is_some_and(|snapshot| ![user, UserId::NOBODY].contains(&snapshot.user)) {
            return Err(Error::denied("only the user who opened a snapshot may close it"));
        }
        Ok(())
    }

    /// Records that `node` confirmed that its state for `cut` is still pinned. A cut is the point in time that a group
    /// of snapshots shares.
    pub(super) fn confirm(&mut self, cut: CutName, node: NodeId, now: Time) {
        if let Some(confirmed) = self.cuts.get_mut(&cut).and_then(|cut| cut.confirmed.get_mut(&node)) {
            *confirmed = now;
        }
    }

    /// Ends all snapshots that were taken at `cut` (their shared point in time), and releases their pinned state.
    /// `loss` is the reason to report to their clients.
    pub(super) fn end_cut(&mut self, cut: CutName, loss: Loss, scope: &mut SnapshotScope<'_>) {
        self.end(cut, loss, |_, _| true, scope);
    }

    /// Ends selected snapshots among those taken at the point in time `name`. `picks` selects them, and `loss` is the
    /// reason to report to their clients. The pinned state is released once no snapshot uses it.
    fn end(
        &mut self,
        name: CutName,
        loss: Loss,
        picks: impl Fn(u64, &OpenSnapshot) -> bool,
        scope: &mut SnapshotScope<'_>,
    ) {
        let Some(cut) = self.cuts.get_mut(&name) else { return };
        cut.snapshots.retain(|&number, snapshot| {
            if !picks(number, snapshot) {
                return true;
            }
            self.ended.push_front((SnapshotId { cut: name, number }, loss));
            if loss != Loss::Closed {
                scope.cx.notice(Notice::SnapshotLost(loss));
            }
            false
        });
        self.ended.truncate(ENDED_MAX);
        self.end_pins_if_unused(name, loss, scope);
    }

    fn end_pins_if_unused(&mut self, name: CutName, loss: Loss, scope: &mut SnapshotScope<'_>) {
        if let Some(cut) = self.cuts.get(&name).filter(|cut| cut.snapshots.is_empty()) {
            cut.confirmed.keys().for_each(|node| scope.send(*node, name, CutStep::End(loss)));
            self.cuts.remove(&name);
        }
    }

    pub(super) fn tick(&mut self, scope: &mut SnapshotScope<'_>) {
        let now = scope.time();
        for name in self.cuts.keys().copied().collect::<Vec<_>>() {
            self.end(name, Loss::Idle, |_, snapshot| now.micros_since(snapshot.renewed) >= IDLE_MICROS_MAX, scope);
            let Some(cut) = self.cuts.get_mut(&name) else { continue };

            if now.micros_since(cut.opened) >= AGE_MICROS_MAX {
                self.end_cut(name, Loss::Age, scope);
            } else if cut.confirmed.values().any(|at| now.micros_since(*at) >= CONTACT_TIMEOUT_MICROS) {
                self.end_cut(name, Loss::Silence, scope);
            } else if now.micros_since(cut.last_renew_sent) >= RENEW_INTERVAL_MICROS {
                cut.last_renew_sent = now;
                let users = distinct(cut.snapshots.values().map(|snapshot| snapshot.user));
                cut.confirmed.keys().for_each(|node| scope.send(*node, name, CutStep::Renew(users.clone())));
            }
        }
    }
}

fn table(id: SnapshotId, range: &KeyRange, parts: &[SnapshotPart]) -> SnapshotAnswer {
    let arc = range.arc();
    let parts = parts.iter().filter(|part| part.arc.overlaps(arc)).copied().collect();
    SnapshotAnswer::Table(SnapshotTable { id, range: range.clone(), parts })
}
