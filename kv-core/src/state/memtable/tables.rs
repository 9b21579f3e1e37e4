//! The read path for records: first the active memtable, then the frozen memtable, and then the replica's tree in the
//! key index.
//!
//! The memtables include tombstones, which shadow records that were deleted after they were written to the tree.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc};

use bytes::Bytes;

pub use super::tree::Tree;
use super::{
    arena::RecordOffset,
    gaps::Gaps,
    order::{KeyOrder, MergedKeys, RUN_RECORDS_MAX},
    table::{FrozenMemtable, Memtable},
};
use crate::{
    model::types::LogIndex,
    state::record::RecordKey,
    storage::disk::{Scanned, Span, StoreError},
};

/// Maximum number of tombstones that one [`Memtables::walk`] skips before it stops.
const TOMBSTONES_MAX: usize = 4_096;
/// The fixed cost in bytes that each record is charged against an event loop turn's work budget, in addition to its
/// size.
pub(crate) const RECORD_COST_BYTES: usize = 128;

/// The first live records in a key span, as returned by `Memtables::walk`.
pub(crate) struct WalkResult {
    pub(crate) records: Vec<(Bytes, Bytes)>,
    /// The last key visited, if more records may follow.
    pub(crate) last: Option<Bytes>,
    /// The cost of scanning these records in bytes, to be charged against a work budget.
    pub(crate) cost: usize,
}

/// A record or tombstone visited during a scan, from either the key index or a memtable. Its data has not been copied
/// yet.
pub(crate) enum VisitedRecord<'a> {
    Stored(Bytes, Option<Bytes>),
    Changed(&'a Memtable, RecordOffset),
}

impl VisitedRecord<'_> {
    /// Returns the record's key and value. The value is `None` for a tombstone.
    #[inline]
    pub(crate) fn get(&self) -> (&[u8], Option<&[u8]>) {
        match self {
            Self::Stored(key, value) => (key, value.as_deref()),
            Self::Changed(table, place) => table.records.get(*place),
        }
    }

    pub(crate) fn into_live(self) -> Option<(Bytes, Bytes)> {
        match self {
            Self::Stored(key, value) => Some((key, value?)),
            Self::Changed(table, place) => {
                table.records.share(place).map(|value| (Bytes::copy_from_slice(table.records.key(place)), value))
            }
        }
    }
}

/// The memory that a pin (a point-in-time view of a shard) uses for its memtables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Footprint {
    /// The memtables (active and frozen) that a point-in-time view shares with the live shard state. Each is given as
    /// its sequence number and its size in bytes.
    pub(crate) shared: [Option<(u64, usize)>; 2],
    /// Number of bytes that the point-in-time view holds exclusively, instead of sharing them with the live shard
    /// state.
    pub(crate) copied_bytes: usize,
}

impl Footprint {
    pub(crate) fn bytes(self) -> usize {
        self.copied_bytes + self.shared.iter().flatten().map(|(_, bytes)| bytes).sum::<usize>()
    }

    /// Returns this memory footprint, excluding the memtables that are still in use according to `later`. `later` must
    /// be a newer footprint of the same shard state.
    pub(crate) fn without(self, later: Self) -> Self {
        let is_gone = |number: u64| later.shared.iter().flatten().all(|(other, _)| *other != number);
        Self { shared: self.shared.map(|table| table.filter(|(number, _)| is_gone(*number))), ..self }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Memtables {
    seed: u64,
    /// The active memtable's sequence number, which is the number of memtables frozen before it.
    number: u64,
    pub(crate) active: Memtable,
    pub(crate) frozen: Option<(LogIndex, FrozenMemtable)>,
    active_order: KeyOrder,
    frozen_order: KeyOrder,
    /// Records prefetched from the key index for the next log entry, which stay valid until that entry is applied. A
    /// concurrent checkpoint can't make them stale, because it only changes keys that are in the frozen memtable, and
    /// such keys are never prefetched.
    prefetched: BTreeMap<RecordKey, Option<Bytes>>,
    prefetched_bytes: usize,
    /// Known tombstone-only key ranges. This is a `RefCell` because scans add to it while only reading the state.
    pub(crate) gaps: RefCell<Gaps>,
}

impl Memtables {
    /// Creates empty memtables with the given hash seed.
    pub(crate) fn with_seed(seed: u64) -> Self {
        Self { seed, active: Memtable::with_seed(seed), ..Self::default() }
    }

    pub(crate) fn get(&self, tree: &Tree<'_>, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.get_changed(key).map_or_else(|| self.prefetched.get(key).cloned().map_or_else(|| tree.get(key), Ok), Ok)
    }

    /// Looks up `key` in the memtables and the prefetched records. Returns `None` if the lookup would need the key
    /// index, and `Some(None)` if the key is known to be absent.
    pub(crate) fn get_in_memory(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.get_changed(key).or_else(|| self.prefetched.get(key).cloned())
    }

    /// Returns whether a lookup of `key` can be served from the memtables or the prefetched records, without the key
    /// index.
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        self.get_changed(key).is_some() || self.prefetched.contains_key(key)
    }

    /// Prefetches a record for the next log entry. See [`ShardState::prefetch`](crate::state::ShardState::prefetch).
    pub(crate) fn prefetch(&mut self, tree: &Tree<'_>, key: &RecordKey, bytes_max: usize) -> Result<usize, StoreError> {
        if self.has(key) {
            return Ok(0);
        }
        let record = tree.get(key)?;
        let bytes = RECORD_COST_BYTES + key.len() + record.as_ref().map_or(0, Bytes::len);
        if self.prefetched_bytes + bytes > bytes_max {
            return Ok(bytes);
        }
        self.prefetched_bytes += bytes;
        self.prefetched.insert(key.clone(), record);
        Ok(0)
    }

    #[inline]
    pub(crate) fn clear_prefetched(&mut self) {
        if self.prefetched_bytes > 0 {
            (self.prefetched, self.prefetched_bytes) = Default::default();
        }
    }

    pub(crate) fn freeze(&mut self, index: LogIndex) -> FrozenMemtable {
        assert!(self.frozen.is_none(), "the previous frozen table is in the tree");
        let table = Arc::new(std::mem::replace(&mut self.active, Memtable::with_seed(self.seed)));
        self.frozen = Some((index, Arc::clone(&table)));
        self.number += 1;
        self.frozen_order = std::mem::take(&mut self.active_order);
        table
    }

    pub(crate) fn drop_frozen(&mut self, index: LogIndex) -> Option<FrozenMemtable> {
        let (_, table) = self.frozen.take_if(|(frozen, _)| *frozen == index)?;
        self.frozen_order = KeyOrder::default();
        Some(table)
    }

    /// Returns a snapshot of the memtables. Later writes to the original don't affect the snapshot, and vice versa.
    pub(crate) fn pin(&mut self) -> Self {
        self.active.records.seal();
        let mut pinned = self.clone();
        pinned.clear_prefetched();
        pinned
    }

    /// Returns the active memtable, followed by the frozen one if there is one.
    pub(super) fn newest_first(&self) -> impl Iterator<Item = &Memtable> {
        [&self.active].into_iter().chain(self.frozen.as_ref().map(|(_, table)| &**table))
    }

    /// Replaces all memtables with `active`, and returns the old ones.
    pub(super) fn replace_all(&mut self, active: Memtable) -> Vec<FrozenMemtable> {
        let new = Self { active, gaps: RefCell::new(self.gaps.take()), ..Self::with_seed(self.seed) };
        let old = std::mem::replace(self, new);
        [Arc::new(old.active)].into_iter().chain(old.frozen.map(|(_, table)| table)).collect()
    }

    /// Returns the memory that a point-in-time view (a pin) of these memtables would use if it were created now.
    pub(crate) fn footprint(&self) -> Footprint {
        let frozen = self.frozen.as_ref().map(|(_, table)| &**table);
        let order_bytes = self.active.order_bytes() + frozen.map_or(0, Memtable::order_bytes);
        Footprint {
            shared: [Some((self.number, self.active.bytes())), frozen.map(|table| (self.number - 1, table.bytes()))],
            copied_bytes: self.active.copied_bytes() + order_bytes,
        }
    }

    /// Continues sorting the memtables until `budget` (in bytes) runs out. Returns whether they are fully sorted.
    pub(crate) fn order(&mut self, budget: &mut usize) -> bool {
        let frozen = self.frozen.as_ref().map(|(_, table)| (&**table, &mut self.frozen_order));
        for (table, order) in frozen.into_iter().chain([(&self.active, &mut self.active_order)]) {
            while !order.is_complete(table) {
                if *budget == 0 {
                    return false;
                }
                *budget = budget.saturating_sub(RECORD_COST_BYTES * order.step(table, RUN_RECORDS_MAX));
            }
        }
        true
    }

    /// Returns the first live records in `span`. The memtables must be [sorted](Self::order).
    pub(crate) fn walk(&self, tree: &Tree<'_>, span: &Span<'_>) -> Result<WalkResult, StoreError> {
        let mut records = Vec::new();
        let (last, cost) = self.visit(tree, span, |record| records.extend(record.into_live()))?;
        Ok(WalkResult { records, last, cost })
    }

    /// Calls `visitor` for each record that [`Self::walk`] would return, and for the tombstones between them. Returns
    /// the last key visited and the work done, as in [`WalkResult::last`] and [`WalkResult::cost`].
    ///
    /// It is safe for the checkpoint thread to write to `tree` concurrently. That thread only writes keys that are in
    /// the frozen memtable, and the memtable's records take precedence in this scan.
    pub(crate) fn visit(
        &self,
        tree: &Tree<'_>,
        span: &Span<'_>,
        mut visitor: impl FnMut(VisitedRecord<'_>),
    ) -> Result<(Option<Bytes>, usize), StoreError> {
        assert!(self.active_order.is_complete(&self.active), "a walk would miss keys that are not ordered yet");
        let Scanned { records: stored, has_more, read_bytes } = tree.scan(span)?;
        let mut cost = read_bytes + RECORD_COST_BYTES * stored.len();
        let frozen = self.frozen.as_ref().map(|(_, table)| (&**table, &self.frozen_order));

        let mut changed = MergedKeys::new(frozen.into_iter().chain([(&self.active, &self.active_order)]), span);
        let comes_first = |key: &[u8], other: &[u8]| if span.reverse { key > other } else { key < other };
        let mut stored = stored.into_iter().peekable();
        let mut live = 0;
        let mut bytes = 0;
        let mut tombstones = 0;
        loop {
            // Merge the tree's records with the memtables' keys. If both have a key, the tree's record is consumed, but
            // the record from the newest memtable is the one visited.
            let next = stored.next_if(|(key, _)| changed.peek().is_none_or(|changed| !comes_first(changed, key)));
            let record = match (next, changed.peek()) {
                (Some((key, value)), newer) if newer != Some(&key[..]) => VisitedRecord::Stored(key, value),
                _ => {
                    let Some((table, offset)) = changed.pop() else { return Ok((None, cost)) };
                    let record = VisitedRecord::Changed(table, offset);
                    cost += RECORD_COST_BYTES + record.get().1.map_or(0, <[u8]>::len);
                    record
                }
            };

            let (key, value) = record.get();
            match value {
                Some(value) => {
                    live += 1;
                    bytes += key.len() + value.len();
                }
                None => tombstones += 1,
            }

            // The tree may have more keys after the last one that was read. Continuing with only the memtables would
            // skip them.
            let is_at_unread = has_more && stored.peek().is_none();
            let is_last = is_at_unread || span.is_full(live, bytes) || tombstones >= TOMBSTONES_MAX;
            let last = is_last.then(|| Bytes::copy_from_slice(key));
            visitor(record);
            if is_last {
                return Ok((last, cost));
            }
        }
    }

    fn get_changed(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.active.get(key).or_else(|| self.frozen.as_ref()?.1.get(key))
    }
}
