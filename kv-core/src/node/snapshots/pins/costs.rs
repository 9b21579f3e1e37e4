//! The memory of pins: what they keep now, and what they will keep once checkpoints have replaced all memtables.

use std::collections::BTreeMap;

use super::{CUTS_MAX, PinnedShard, SnapshotScope};
use crate::{replica::cut::PinOrigin, state::memtable::tables::Footprint, storage::disk::Replaced};

/// The parts of the memtables' budget by which pins are judged, in bytes.
pub(super) struct PinBudget {
    /// Pins never keep more. With a smaller rest, checkpoints would be tiny.
    pub(super) max: usize,
    /// Pins may keep so much, whatever writers want, while checkpoints work.
    pub(super) guaranteed: usize,
    /// Up to here, all pins together are small.
    pub(super) small: usize,
    /// The even share of one cut in the assured bytes.
    pub(super) per_cut: usize,
}

impl PinBudget {
    pub(super) fn of(scope: &SnapshotScope<'_>) -> Self {
        let budget = scope.cx.settings.tables_bytes_max;
        Self { max: budget / 8 * 7, guaranteed: budget / 2, small: budget / 8, per_cut: budget / 2 / CUTS_MAX }
    }
}

/// The memory of one pin, as it is and once it has narrowed.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    pub(super) origin: PinOrigin,
    pub(super) footprint: Footprint,
    pub(super) narrow_bytes: usize,
}

impl PinnedShard {
    pub(super) fn cost(&self) -> Cost {
        let footprint = self.pin.footprint();
        Cost { origin: self.origin, footprint, narrow_bytes: self.narrow_bytes.unwrap_or(footprint.copied_bytes) }
    }

    /// Its footprint without the memtables that its replica still has.
    pub(super) fn unshared(&self, scope: &SnapshotScope<'_>) -> Footprint {
        let own = self.pin.footprint();
        self.live_state(scope.replicas).map_or(own, |state| own.without(state.footprint()))
    }
}

/// The memory of all pins of one replica. Many copies of a range may take more than the memtables that they share.
pub(super) struct ReplicaCost {
    pub(super) shared_bytes: usize,
    pub(super) narrow_bytes: usize,
}

pub(super) fn by_replica(costs: impl Iterator<Item = Cost>) -> BTreeMap<PinOrigin, ReplicaCost> {
    let mut costs: Vec<_> = costs.collect();
    costs.sort_by_key(|cost| cost.origin);

    let total = |costs: &[Cost]| ReplicaCost {
        shared_bytes: sum(costs.iter().map(|cost| (cost.origin, cost.footprint))),
        narrow_bytes: costs.iter().map(|cost| cost.narrow_bytes).sum(),
    };
    costs.chunk_by(|a, b| a.origin == b.origin).map(|costs| (costs[0].origin, total(costs))).collect()
}

/// The memory of memtables that these pins will keep in the end, about.
pub(super) fn final_bytes(costs: impl Iterator<Item = Cost>) -> usize {
    by_replica(costs).values().map(|cost| cost.shared_bytes.min(cost.narrow_bytes)).sum()
}

/// The memory and the files that these pins keep, and their replicas don't.
pub(super) fn kept_by<'a>(
    pinned: impl Iterator<Item = &'a PinnedShard> + Clone,
    scope: &SnapshotScope<'_>,
) -> Replaced {
    let unshared = pinned.clone().map(|pinned| (pinned.origin, pinned.unshared(scope)));
    let mut kept = replaced(pinned, scope);
    kept.memory_bytes += sum(unshared) as u64;
    kept
}

pub(super) fn replaced<'a>(pinned: impl Iterator<Item = &'a PinnedShard>, scope: &SnapshotScope<'_>) -> Replaced {
    scope.cx.store.replaced(&pinned.map(|pinned| pinned.pin.tree()).collect::<Vec<_>>())
}

/// The bytes of several footprints. Of the pins of one memtable, the last has all records of the others.
fn sum(footprints: impl Iterator<Item = (PinOrigin, Footprint)>) -> usize {
    let mut memtables = BTreeMap::new();
    let mut copied_bytes = 0;
    for (origin, footprint) in footprints {
        copied_bytes += footprint.copied_bytes;
        for (number, bytes) in footprint.shared.into_iter().flatten() {
            let largest = memtables.entry((origin, number)).or_insert(0);
            *largest = bytes.max(*largest);
        }
    }
    copied_bytes + memtables.into_values().sum::<usize>()
}
