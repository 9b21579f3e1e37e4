//! Memory accounting for snapshot pins: what they retain now, and what they will retain once checkpoints have replaced
//! all memtables.

use std::collections::BTreeMap;

use super::{CUTS_MAX, PinnedShard, SnapshotScope};
use crate::{replica::cut::PinOrigin, state::memtable::tables::Footprint, storage::disk::Replaced};

/// Memory thresholds for snapshot pins, in bytes. Each is a fraction of the node's memtable budget.
pub(super) struct PinBudget {
    /// Hard limit on the memory that snapshots may pin, in bytes. Any more would leave so little for the memtables that
    /// checkpoints would become tiny.
    pub(super) max: usize,
    /// Bytes of memory that snapshots may pin regardless of write load, as long as checkpoints are making progress.
    pub(super) guaranteed: usize,
    /// Threshold in bytes up to which the memory pinned by snapshots is considered small. It is an eighth of the
    /// memtable budget.
    pub(super) small: usize,
    /// The fair share of memory for one pinned snapshot, in bytes: the guaranteed memory divided by the maximum number
    /// of pinned snapshots.
    pub(super) per_cut: usize,
}

impl PinBudget {
    pub(super) fn of(scope: &SnapshotScope<'_>) -> Self {
        let budget = scope.cx.settings.tables_bytes_max;
        Self { max: budget / 8 * 7, guaranteed: budget / 2, small: budget / 8, per_cut: budget / 2 / CUTS_MAX }
    }
}

/// The memory that a snapshot retains for one shard, both now and after it is reduced to just the snapshot's key
/// ranges.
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

    /// Returns the memory that the snapshot retains for this shard, excluding the memtables that the live replica still
    /// uses too.
    pub(super) fn unshared(&self, scope: &SnapshotScope<'_>) -> Footprint {
        let own = self.pin.footprint();
        self.live_state(scope.replicas).map_or(own, |state| own.without(state.footprint()))
    }
}

/// The memory that all snapshots of one replica would retain under two strategies: sharing whole memtables, or each
/// copying out its own key ranges. With many snapshots, the copies can be larger than the shared memtables.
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

/// Estimates the bytes of memtable memory that snapshots will retain in the long run. For each replica, the snapshots
/// can either share whole memtables or copy out their key ranges, and the estimate assumes the cheaper option.
pub(super) fn final_bytes(costs: impl Iterator<Item = Cost>) -> usize {
    by_replica(costs).values().map(|cost| cost.shared_bytes.min(cost.narrow_bytes)).sum()
}

/// Returns the memory and files that the given pinned shard states retain, but that the live replicas no longer use.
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

/// Returns the total memory footprint of several pinned shard states, in bytes. A memtable that several states share is
/// counted only once. Its size is taken from the state that saw it at its largest, which includes the records of the
/// earlier states.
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
