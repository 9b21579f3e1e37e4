//! Decides whether a node has room for further pins. A refusal starts what frees that room.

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

/// A node makes no pins while so many jobs wait to free some.
const FREEING_MAX: usize = 4 * CUTS_MAX;
/// Refusals start checkpoints at most once in so many microseconds.
const CHECKPOINT_MICROS: u64 = 1_000_000;

/// The pins that a cut wants at this node.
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

/// The last refusal for lack of memory that has started checkpoints.
#[derive(Clone, Copy)]
pub(super) struct MemoryShortage {
    at: Time,
    /// Whether the checkpoints just before these have not helped.
    has_lasted: bool,
}

impl Pins {
    /// Checks that the node has room for these pins, if need be in place of another user's.
    pub(crate) fn ensure_capacity(
        &mut self,
        demand: PinRequest<'_>,
        scope: &mut SnapshotScope<'_>,
    ) -> Result<(), CutRefusal> {
        if self.freeing.len() >= FREEING_MAX {
            return Err(CutRefusal::NoCapacity);
        }

        // Pins that are dropped or narrow take their room for a moment longer, so the attempt is worth repeating.
        let shares = PinBudget::of(scope);
        let freeing_bytes: u64 = self.freeing.values().map(|kept| kept.memory_bytes).sum();
        let is_behind = self.is_narrowing() && self.kept.memory_bytes > shares.guaranteed as u64;
        if is_behind || freeing_bytes > shares.small as u64 {
            return Err(CutRefusal::Cooldown(0));
        }

        // Mostly there is room even for all keys, and no memtable has to be sampled.
        let all_keys = PinRequest { keys: &RangeSet::default(), ..demand };
        loop {
            let has_memory = self.has_memory(all_keys, scope) || self.has_memory(demand, scope);
            let has_place = self.cuts.len() < CUTS_MAX;
            if has_memory && has_place {
                return Ok(());
            }

            // Checkpoints come first, since they cost nobody a snapshot. And the end of small pins would not help.
            let may_checkpoints_help = !has_memory && !self.start_checkpoints(demand, scope).has_lasted;
            if may_checkpoints_help || (!has_memory && self.final_bytes(&[], scope) <= shares.small) {
                return Err(CutRefusal::NoCapacity);
            }
            if !self.drop_for_fairness(demand.users, scope) {
                if !has_place || self.bytes_excluding_largest() > shares.small {
                    self.ask_for_abandoned(demand.users, scope);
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

        // Busy memtables alone take half of the budget. So one cut of any size is admitted beside small ones, unless
        // writers would take its memory at once.
        let is_pressed = scope.replicas.memtable_bytes() > scope.cx.settings.tables_bytes_max / 4 * 3;
        !is_pressed && self.final_bytes(&[], scope) <= shares.small
    }

    /// The memory that all pins and these new ones will keep, once checkpoints have replaced all memtables.
    fn final_bytes(&self, new: &[Cost], scope: &SnapshotScope<'_>) -> usize {
        let costs = self.all().map(|pinned| pinned.cost()).chain(new.iter().copied());
        replaced(self.all(), scope).memory_bytes as usize + final_bytes(costs)
    }

    /// The memory of all cuts but the largest. If that is little, the end of further cuts would make no room.
    fn bytes_excluding_largest(&self) -> usize {
        let sizes =
            self.cuts.values().map(|cut| cut.shards.values().map(|pinned| pinned.cost().narrow_bytes).sum::<usize>());
        sizes.clone().sum::<usize>() - sizes.max().unwrap_or(0)
    }

    /// Has the memtables with many of the wanted keys written to files, where a pin needs no memory for them.
    fn start_checkpoints(&mut self, demand: PinRequest<'_>, scope: &mut SnapshotScope<'_>) -> MemoryShortage {
        let now = scope.time();
        let last_within = |micros| self.shortage.filter(|last| now.micros_since(last.at) < micros);
        if let Some(shortage) = last_within(CHECKPOINT_MICROS) {
            return shortage;
        }
        let has_lasted = last_within(3 * CHECKPOINT_MICROS).is_some();

        let bytes_max = PinBudget::of(scope).per_cut / demand.shards.len().max(1);
        let large = demand.states(scope.replicas).filter(|(_, state)| state.bytes_needed_for(demand.keys) > bytes_max);
        for shard in large.map(|(replica, _)| replica.shard()).collect::<Vec<_>>() {
            point!(CheckpointForAPin);
            scope.replicas.work_on(shard, &mut scope.cx, |replica, _| replica.request_checkpoint());
        }
        *self.shortage.insert(MemoryShortage { at: now, has_lasted })
    }

    /// Drops the newest cut of the user who has the most, if these users have fewer. Returns whether it did.
    fn drop_for_fairness(&mut self, users: &[UserId], scope: &mut SnapshotScope<'_>) -> bool {
        let Some(own) = self.cuts_of(users) else { return false };
        let greediest = self.cuts.iter().map(|(name, cut)| (self.cuts_of(&cut.users), cut.created_at, *name)).max();

        // With a difference of one, two users would take the last place from each other for ever.
        let Some((.., name)) = greediest.filter(|(count, ..)| *count > Some(own + 1)) else { return false };
        self.drop_and_notify(name, Loss::Fairness, scope);
        true
    }

    /// The number of cuts of that one of these users who has the fewest.
    fn cuts_of(&self, users: &[UserId]) -> Option<usize> {
        users.iter().map(|user| self.cuts.values().filter(|cut| cut.users.contains(user)).count()).min()
    }

    /// Only a coordinator knows which snapshots are abandoned. Each is told through its oldest cut of these users.
    fn ask_for_abandoned(&self, users: &[UserId], scope: &mut SnapshotScope<'_>) {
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
