//! Opens snapshots of key ranges that lie within a single hash tag. The shard's leader pins its state at the point
//! where it would serve a linearizable scan page, so no writes are held back.
//!
//! This doesn't work while a cross-shard transaction holds a write lock in the range, because only another shard knows
//! whether that transaction commits.

use std::collections::BTreeMap;

use super::{
    pins::{PinRequest, Pins},
    scope::{COOLDOWN_FACTOR, Caller, INTERVAL_MICROS, SnapshotScope, distinct, keys_of},
    tables::SnapshotRegistry,
};
use crate::{
    model::{
        snapshot::{Loss, SnapshotAnswer, SnapshotPart},
        types::{ShardId, Time},
    },
    replica::{cut::PinOrigin, requests::ConfirmationId},
    turn::message::CutRefusal,
};

/// How long a request for a single-shard snapshot waits while cross-shard transactions hold write locks in its key
/// range, in microseconds. After that, it falls back to a snapshot that is coordinated across all shards.
const LOCKED_MICROS_MAX: u64 = 20_000;

#[derive(Default)]
pub(super) struct SingleShardOpener {
    /// Pending requests to open a snapshot, in arrival order.
    waiting: Vec<PendingOpen>,
    /// For each recently pinned shard, the earliest time at which it may be pinned again.
    next_at: BTreeMap<ShardId, Time>,
    /// The earliest time at which this node may open another single-shard snapshot. Opening a snapshot copies data, and
    /// this cooldown keeps that work from starving writes.
    cooldown_until: Time,
}

struct PendingOpen {
    caller: Caller,
    shard: ShardId,
    origin: PinOrigin,
    confirmation: ConfirmationId,
    locked_since: Option<Time>,
}

impl SingleShardOpener {
    /// Queues a request to open a snapshot of a shard that this node leads. If the range spans more than one hash tag,
    /// responds with `NeedsCut` instead, which means that the snapshot must be coordinated across all shards.
    pub(super) fn queue(&mut self, caller: Caller, shard: ShardId, scope: &mut SnapshotScope<'_>) {
        let arc = caller.range.arc();
        let Some(replica) = scope.replicas.get_mut(shard).filter(|_| arc.first == arc.last) else {
            return scope.answer(caller.request, SnapshotAnswer::NeedsCut);
        };
        let confirmation = replica.request_confirmation();
        self.waiting.push(PendingOpen { caller, shard, origin: replica.origin(), confirmation, locked_since: None });
        scope.replicas.touch(shard);
    }

    pub(super) fn callers(&self) -> impl Iterator<Item = &Caller> {
        self.waiting.iter().map(|waiting| &waiting.caller)
    }

    /// Opens the single-shard snapshots that are ready, by pinning the current state of their shards. Requests for the
    /// same shard share one pinned state.
    pub(super) fn advance(&mut self, pins: &mut Pins, tables: &mut SnapshotRegistry, scope: &mut SnapshotScope<'_>) {
        let now = scope.time();
        self.next_at.retain(|_, next_at| now < *next_at);
        if now < self.cooldown_until {
            return;
        }

        let mut ready: Vec<(ShardId, Vec<PendingOpen>)> = Vec::new();
        for mut waiting in std::mem::take(&mut self.waiting) {
            let is_in_cooldown = self.next_at.contains_key(&waiting.shard);
            match if is_in_cooldown { Progress::Waits } else { waiting.check(scope) } {
                Progress::Answered => {}
                Progress::Waits => self.waiting.push(waiting),
                Progress::Ready => match ready.iter_mut().find(|(shard, _)| *shard == waiting.shard) {
                    Some((_, others)) => others.push(waiting),
                    None => ready.push((waiting.shard, vec![waiting])),
                },
            }
        }

        // Create small pins in the same turn, despite their short cooldowns. Otherwise each would have to wait for
        // another turn.
        for (shard, group) in ready {
            if self.cooldown_until < now.plus_micros(INTERVAL_MICROS) {
                self.pin(shard, group.into_iter().map(|waiting| waiting.caller).collect(), pins, tables, scope);
            } else {
                self.waiting.extend(group);
            }
        }
        self.waiting.sort_by_key(|waiting| waiting.caller.since);
    }

    fn pin(
        &mut self,
        shard: ShardId,
        callers: Vec<Caller>,
        pins: &mut Pins,
        tables: &mut SnapshotRegistry,
        scope: &mut SnapshotScope<'_>,
    ) {
        let now = scope.time();
        let cut = scope.new_cut();
        self.next_at.insert(shard, now.plus_micros(INTERVAL_MICROS));

        let users = distinct(callers.iter().map(|caller| caller.user));
        let demand = PinRequest { users: &users, keys: &keys_of(callers.iter()), shards: &[shard] };
        let pinned = pins.admit(cut, demand, scope).and_then(|copy_micros| {
            self.cooldown_until = self.cooldown_until.max(now).plus_micros(COOLDOWN_FACTOR * copy_micros);
            scope
                .replicas
                .work_on(shard, &mut scope.cx, |replica, cx| replica.pin(cx))
                .flatten()
                .ok_or(CutRefusal::NoLeader)
        });

        match pinned {
            Ok((origin, mut pin)) => {
                point!(PinnedWithoutACut);
                let part = SnapshotPart { shard, node: scope.cx.node, arc: pin.arc, index: pin.index };
                pin.commit_list = Vec::new();
                pins.add(cut, shard, origin, pin, scope);
                pins.open_unsettled(cut);
                tables.open(cut, vec![part], callers, scope);
            }
            Err(refusal) => {
                pins.remove(cut, Loss::Unknown, scope);
                callers.iter().for_each(|caller| scope.refuse(caller.request, refusal));
            }
        }
    }
}

enum Progress {
    Waits,
    /// The shard's current state can be pinned as the requested snapshot.
    Ready,
    /// The request was already answered, either with an error or with `NeedsCut` (the snapshot must be coordinated
    /// across all shards).
    Answered,
}

impl PendingOpen {
    fn check(&mut self, scope: &mut SnapshotScope<'_>) -> Progress {
        let now = scope.time();
        let Caller { request, range, deadline, .. } = &self.caller;
        if *deadline <= now {
            scope.time_out(*request);
            return Progress::Answered;
        }
        let Some(replica) = scope.replicas.get(self.shard).filter(|replica| replica.origin() == self.origin) else {
            scope.refuse(*request, CutRefusal::NoLeader);
            return Progress::Answered;
        };
        if let Err(error) = replica.check_snapshot(Some(range.arc().first), &scope.cx) {
            scope.cx.reply(*request, Err(error));
            return Progress::Answered;
        }

        // Any state at or after the leadership confirmation is acceptable, so check again in every turn.
        let Some(state) = replica.state().filter(|_| replica.is_leadership_confirmed(self.confirmation)) else {
            return Progress::Waits;
        };
        if !state.is_in_doubt(range) {
            return Progress::Ready;
        }
        if now.micros_since(*self.locked_since.get_or_insert(now)) < LOCKED_MICROS_MAX {
            return Progress::Waits;
        }
        point!(LockedTagNeededACut);
        scope.answer(*request, SnapshotAnswer::NeedsCut);
        Progress::Answered
    }
}
