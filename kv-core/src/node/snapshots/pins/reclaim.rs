//! Reclaims resources from snapshot pins for writes, first by narrowing pins to their key ranges and then by dropping
//! them.

use super::{
    PinnedCut, PinnedShard, Pins, SnapshotScope,
    costs::{PinBudget, by_replica, kept_by, replaced},
};
use crate::{
    checkpoint::job::CheckpointJob,
    model::{snapshot::Loss, types::ReplicaId},
    storage::disk::Replaced,
};

/// How long the memtables must stay full before checkpoints are considered stuck, in microseconds.
const STUCK_MICROS: u64 = 4_000_000;

impl Pins {
    pub(crate) fn recount_soon(&mut self) {
        self.must_recount |= !self.cuts.is_empty();
    }

    pub(crate) fn kept(&self) -> Replaced {
        self.kept
    }

    /// Returns whether any pinned shard states are still waiting to be reduced to their snapshots' key ranges. That
    /// work needs more event loop turns.
    pub(crate) fn is_narrowing(&self) -> bool {
        !self.narrowing.is_empty()
    }

    /// Reduces pinned state to the snapshots' key ranges, and then evicts snapshots until the rest fit in the budget
    /// that they share with the memtables. Returns the number of bytes of that budget to reserve for the remaining
    /// snapshots.
    pub(crate) fn reclaim_memory(&mut self, scope: &mut SnapshotScope<'_>) -> usize {
        let shares = PinBudget::of(scope);
        let spare_bytes = scope.cx.settings.tables_bytes_max.saturating_sub(scope.replicas.memtable_bytes());
        let assured_bytes = if self.are_checkpoints_stuck(scope) { shares.small } else { shares.guaranteed };
        let spare_bytes = spare_bytes.min(shares.max).max(assured_bytes);

        self.narrow(scope);
        loop {
            if std::mem::take(&mut self.must_recount) {
                self.kept = kept_by(self.all(), scope);
                self.plan_narrowing(scope);
            }

            if self.kept.memory_bytes > spare_bytes as u64 && !self.is_narrowing() {
                point!(PinGaveUpMemory);
                self.evict_largest(memory_of, Loss::Memory, scope);
            } else if self.kept.files > scope.cx.store.replaced_files_max() {
                self.evict_largest(|cut, scope| replaced(cut.shards.values(), scope).files, Loss::Files, scope);
            } else {
                return shares.max.min(self.kept.memory_bytes as usize);
            }
        }
    }

    /// Returns whether checkpoints are unlikely to free memory for waiting writes. That is the case if the memtables
    /// have been full for too long, or if the disk is full. A full disk still accepts deletes, which need memory too.
    fn are_checkpoints_stuck(&mut self, scope: &SnapshotScope<'_>) -> bool {
        let now = scope.time();
        let is_full = scope.cx.pressure.are_memtables_full() && !self.cuts.is_empty();
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
        scope.cx.pressure.is_disk_full() || self.full_since.is_some_and(|since| now.micros_since(since) >= STUCK_MICROS)
    }

    /// Queues the pinned shard states that would use less memory if reduced to their snapshots' key ranges. Does
    /// nothing while the previous batch is still in progress.
    fn plan_narrowing(&mut self, scope: &SnapshotScope<'_>) {
        if self.is_narrowing() {
            return;
        }

        let are_small = self.kept.memory_bytes <= PinBudget::of(scope).small as u64;
        let mut replicas = None;
        let mut chosen = Vec::new();
        for (name, cut) in self.cuts.iter().filter(|(_, cut)| !cut.keys.has_all_keys()) {
            for (position, pinned) in &cut.shards {
                let Some(narrow_bytes) = pinned.narrow_bytes else { continue };

                // Most pins are dropped before a checkpoint replaces their memtables, so narrowing them early would be
                // wasted work.
                let kept = pinned.unshared(scope);
                if (are_small && kept.shared == [None; 2]) || narrow_bytes >= kept.bytes() / 8 * 7 {
                    continue;
                }

                // A memtable is only freed once all of its pins have released it.
                let all =
                    &replicas.get_or_insert_with(|| by_replica(self.all().map(PinnedShard::cost)))[&pinned.origin];
                if narrow_bytes < kept.copied_bytes || all.narrow_bytes < all.shared_bytes {
                    chosen.push((*name, *position));
                }
            }
        }

        // Narrow the pins of each shard consecutively, so that their shared memtables are freed early.
        chosen.sort_by_key(|(_, position)| *position);
        self.narrowing = chosen;
    }

    /// Reduces queued pinned states to their snapshots' key ranges, up to a limit per event loop turn. This work has
    /// its own budget, because writes may be waiting for the memory that it frees.
    fn narrow(&mut self, scope: &mut SnapshotScope<'_>) {
        let mut budget = scope.cx.settings.apply_bytes_max / 2 + 1;
        while let Some((name, position)) = self.narrowing.last() {
            if let Some(cut) = self.cuts.get_mut(name)
                && let Some(pinned) = cut.shards.get_mut(position)
            {
                let Some(tables) = pinned.pin.narrow(&cut.keys, &mut budget) else { return };
                tables.into_iter().for_each(|table| scope.cx.start_job(CheckpointJob::Free { table }));
                pinned.narrow_bytes = None;
            }
            self.narrowing.pop();
            self.must_recount = true;
        }
    }

    /// Evicts snapshots until releasing their pinned files frees `wanted_bytes` of disk space, or until snapshots
    /// retain no more disk space. Returns the number of bytes that are about to be freed.
    pub(crate) fn free_disk(&mut self, wanted_bytes: u64, scope: &mut SnapshotScope<'_>) -> u64 {
        loop {
            let freeing_bytes = self.freeing.values().map(|kept| kept.file_bytes).sum();
            if freeing_bytes >= wanted_bytes || replaced(self.all(), scope).file_bytes == 0 {
                return freeing_bytes;
            }
            point!(PinGaveUpDisk);
            self.evict_largest(|cut, scope| replaced(cut.shards.values(), scope).file_bytes, Loss::Disk, scope);
        }
    }

    /// Sends dropped pins to the checkpoint thread to be freed, because freeing a memtable or closing a deleted file
    /// can be slow.
    pub(super) fn unpin(&mut self, dropped: Vec<PinnedShard>, scope: &mut SnapshotScope<'_>) {
        let Some(first) = dropped.first() else { return };
        let before = kept_by(self.all().chain(&dropped), scope);
        self.kept = kept_by(self.all(), scope);

        // It may now be worthwhile to narrow the pins that shared memtables with the dropped ones.
        self.recount_soon();

        // Saturate, because a compaction may finish between the two counts.
        let freed = Replaced {
            memory_bytes: before.memory_bytes.saturating_sub(self.kept.memory_bytes),
            file_bytes: before.file_bytes.saturating_sub(self.kept.file_bytes),
            files: before.files.saturating_sub(self.kept.files),
        };
        self.freeing.insert(first.pin.tree(), freed);
        scope.cx.start_job(CheckpointJob::Unpin { pins: dropped.into_iter().map(|pinned| pinned.pin).collect() });
    }

    pub(crate) fn unpinned(&mut self, first: ReplicaId) {
        self.freeing.remove(&first);
    }

    fn evict_largest(
        &mut self,
        size: fn(&PinnedCut, &SnapshotScope<'_>) -> u64,
        loss: Loss,
        scope: &mut SnapshotScope<'_>,
    ) {
        let largest = self.cuts.iter().max_by_key(|(_, cut)| size(cut, scope));
        let (&name, _) = largest.expect("only pins keep anything");
        self.drop_and_notify(name, loss, scope);
    }
}

/// Returns the bytes of memory attributed to one snapshot's pinned shards. A snapshot of a few keys isn't charged for a
/// whole memtable that it shares with a larger snapshot.
fn memory_of(cut: &PinnedCut, scope: &SnapshotScope<'_>) -> u64 {
    let pins = cut.shards.values();
    let table_bytes: usize =
        pins.clone().map(|pinned| pinned.cost().narrow_bytes.min(pinned.unshared(scope).bytes())).sum();
    replaced(pins, scope).memory_bytes + table_bytes as u64
}
