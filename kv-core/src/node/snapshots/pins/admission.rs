//! Admission control for new snapshot pins. Rejecting a request also starts the work that frees capacity for it.

use std::collections::BTreeMap;

use super::{
    CUTS_MAX, Pins, SnapshotScope,
    costs::{Cost, PinBudget, final_bytes, replaced},
};
use crate::{
    model::{
        range::RangeSet,
        snapshot::Loss,
        types::{ShardId, Time, UserId},
    },
    node::replicas::Replicas,
    replica::Replica,
    state::ShardState,
    turn::message::{CutRefusal, CutStep},
};

/// Maximum number of pending background jobs that free the pinned state of ended snapshots. At this limit, the node
/// pins no state for new snapshots.
const FREEING_MAX: usize = 4 * CUTS_MAX;
/// Minimum interval in microseconds between the checkpoints that a node triggers to free memory for new snapshots.
const CHECKPOINT_MICROS: u64 = 1_000_000;

/// Describes the state that this node must pin for a snapshot: which shards and keys, and for which users.
#[derive(Clone, Copy)]
pub(crate) struct PinRequest<'a> {
    pub(crate) users: &'a [UserId],
    pub(crate) keys: &'a RangeSet,
    pub(crate) shards: &'a [ShardId],
}

impl<'a> PinRequest<'a> {
    pub(super) fn states(self, replicas: &'a Replicas) -> impl Iterator<Item = (&'a Replica, &'a ShardState)> {
        let replicas = self.shards.iter().filter_map(|shard| replicas.get(*shard));
        replicas.filter_map(|replica| Some((replica, replica.state()?)))
    }

    fn costs(self, replicas: &'a Replicas) -> Vec<Cost> {
        let costs = self.states(replicas).map(|(replica, state)| Cost {
            origin: replica.origin(),
            footprint: state.footprint(),
            narrow_bytes: state.bytes_needed_for(self.keys),
        });
        costs.collect()
    }
}

/// Records the last time that there wasn't enough memory for a new snapshot, which triggered checkpoints.
#[derive(Clone, Copy)]
pub(super) struct MemoryShortage {
    at: Time,
    /// Whether this memory shortage closely followed an earlier one, meaning that the checkpoints triggered then didn't
    /// free enough memory.
    is_persistent: bool,
}

impl Pins {
    /// Checks that the node has capacity to pin the requested state for a snapshot. May evict another user's snapshots
    /// to make space, if that user has more than a fair share.
    pub(crate) fn ensure_capacity(
        &mut self,
        demand: PinRequest<'_>,
        scope: &mut SnapshotScope<'_>,
    ) -> Result<(), CutRefusal> {
        if self.freeing.len() >= FREEING_MAX {
            return Err(CutRefusal::NoCapacity);
        }

        // Pins that are being freed or narrowed will release their memory soon, so the attempt is worth retrying.
        let shares = PinBudget::of(scope);
        let freeing_bytes: u64 = self.freeing.values().map(|kept| kept.memory_bytes).sum();
        let is_behind = self.is_narrowing() && self.kept.memory_bytes > shares.guaranteed as u64;
        if is_behind || freeing_bytes > shares.small as u64 {
            return Err(CutRefusal::Cooldown(0));
        }

        // There is usually enough memory even for all keys, which avoids sampling the memtables.
        let all_keys = PinRequest { keys: &RangeSet::default(), ..demand };
        loop {
            let has_memory = self.has_memory(all_keys, scope) || self.has_memory(demand, scope);
            let has_free_slot = self.cuts.len() < CUTS_MAX;
            if has_memory && has_free_slot {
                return Ok(());
            }

            // Try checkpoints first, since they don't cost anyone a snapshot. Evicting pins also wouldn't help if they
            // are small.
            let may_checkpoints_help = !has_memory && !self.start_checkpoints(demand, scope).is_persistent;
            if may_checkpoints_help || (!has_memory && self.final_bytes(&[], scope) <= shares.small) {
                return Err(CutRefusal::NoCapacity);
            }
            if !self.drop_for_fairness(demand.users, scope) {
                if !has_free_slot || self.bytes_excluding_largest() > shares.small {
                    self.request_abandoned_eviction(demand.users, scope);
                }
                return Err(CutRefusal::NoCapacity);
            }
        }
    }

    fn has_memory(&self, demand: PinRequest<'_>, scope: &SnapshotScope<'_>) -> bool {
        let shares = PinBudget::of(scope);
        let new = demand.costs(scope.replicas);
        if final_bytes(new.iter().copied()) <= shares.per_cut || self.final_bytes(&new, scope) <= shares.guaranteed {
            return true;
        }

        // Under load, the memtables alone take half of the budget. One cut of any size is therefore admitted alongside
        // small ones, unless writes would reclaim its memory immediately.
        let is_under_pressure = scope.replicas.memtable_bytes() > scope.cx.settings.tables_bytes_max / 4 * 3;
        !is_under_pressure && self.final_bytes(&[], scope) <= shares.small
    }

    /// Estimates the bytes of memory that snapshots will retain once checkpoints have replaced all memtables. Counts
    /// the shard states that are already pinned, plus those described by `new`.
    fn final_bytes(&self, new: &[Cost], scope: &SnapshotScope<'_>) -> usize {
        let costs = self.all().map(|pinned| pinned.cost()).chain(new.iter().copied());
        replaced(self.all(), scope).memory_bytes as usize + final_bytes(costs)
    }

    /// Returns the total bytes of memory that the pinned snapshots need, not counting the largest snapshot. If the
    /// result is small, evicting those other snapshots isn't worthwhile.
    fn bytes_excluding_largest(&self) -> usize {
        let sizes =
            self.cuts.values().map(|cut| cut.shards.values().map(|pinned| pinned.cost().narrow_bytes).sum::<usize>());
        sizes.clone().sum::<usize>() - sizes.max().unwrap_or(0)
    }

    /// Requests checkpoints of the shards whose memtables contain many of the keys that a new snapshot needs. Once
    /// those keys are in files, the snapshot can retain them without using memory.
    fn start_checkpoints(&mut self, demand: PinRequest<'_>, scope: &mut SnapshotScope<'_>) -> MemoryShortage {
        let now = scope.time();
        let last_within = |micros| self.shortage.filter(|last| now.micros_since(last.at) < micros);
        if let Some(shortage) = last_within(CHECKPOINT_MICROS) {
            return shortage;
        }
        let is_persistent = last_within(3 * CHECKPOINT_MICROS).is_some();

        let bytes_max = PinBudget::of(scope).per_cut / demand.shards.len().max(1);
        let large = demand.states(scope.replicas).filter(|(_, state)| state.bytes_needed_for(demand.keys) > bytes_max);
        for shard in large.map(|(replica, _)| replica.shard()).collect::<Vec<_>>() {
            point!(CheckpointForAPin);
            scope.replicas.work_on(shard, &mut scope.cx, |replica, _| replica.request_checkpoint());
        }
        *self.shortage.insert(MemoryShortage { at: now, is_persistent })
    }

    /// Makes space for a snapshot of `users` by evicting the newest snapshot of the user who has the most. Does nothing
    /// unless that user has at least two more snapshots than one of `users`. Snapshots that share the same pinned state
    /// count as one, and are evicted together. Returns whether anything was evicted.
    fn drop_for_fairness(&mut self, users: &[UserId], scope: &mut SnapshotScope<'_>) -> bool {
        let Some(own) = self.cuts_of(users) else { return false };
        let most_cuts = self.cuts.iter().map(|(name, cut)| (self.cuts_of(&cut.users), cut.created_at, *name)).max();

        // With a difference of only one, two users would keep evicting each other from the last slot.
        let Some((.., name)) = most_cuts.filter(|(count, ..)| *count > Some(own + 1)) else { return false };
        self.drop_and_notify(name, Loss::Fairness, scope);
        true
    }

    /// Returns the lowest number of pinned snapshots that any of `users` has on this node, or `None` if `users` is
    /// empty. Snapshots that share the same pinned state count as one.
    fn cuts_of(&self, users: &[UserId]) -> Option<usize> {
        users.iter().map(|user| self.cuts.values().filter(|cut| cut.users.contains(user)).count()).min()
    }

    /// Asks the nodes that coordinate the snapshots of `users` to close abandoned ones, since only a coordinator knows
    /// which those are. The request is one `NoCapacity` message per coordinator. It identifies the users by naming
    /// their oldest snapshot on that coordinator.
    fn request_abandoned_eviction(&self, users: &[UserId], scope: &mut SnapshotScope<'_>) {
        let mut oldest = BTreeMap::new();
        for (name, cut) in &self.cuts {
            if cut.is_readable && cut.users.iter().any(|user| users.contains(user)) {
                let known = oldest.entry(name.coordinator).or_insert((cut.created_at, *name));
                *known = (cut.created_at, *name).min(*known);
            }
        }
        oldest.into_values().for_each(|(_, name)| scope.report(name, CutStep::Refused(CutRefusal::NoCapacity)));
    }
}
