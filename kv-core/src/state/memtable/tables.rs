//! The lookup of records: first in the active memtable, then in the frozen memtable, then in the tree of the key index.
//!
//! The memtables also have tombstones, so that a record that was deleted after the tree was written is not found in the
//! tree.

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

/// Most deleted records that one [`Memtables::walk`] passes.
const TOMBSTONES_MAX: usize = 4_096;
/// Bytes for which a record counts beside its own, where the work of a turn is bounded.
pub(crate) const RECORD_COST_BYTES: usize = 128;

/// The first records of a span.
pub(crate) struct WalkResult {
    pub(crate) records: Vec<(Bytes, Bytes)>,
    /// If more may follow: the last key that was looked at.
    pub(crate) last: Option<Bytes>,
    /// The work that it took, in bytes.
    pub(crate) cost: usize,
}

/// A record or a tombstone, where a walk has met it. Nothing is copied yet.
pub(crate) enum VisitedRecord<'a> {
    Stored(Bytes, Option<Bytes>),
    Changed(&'a Memtable, RecordOffset),
}

impl VisitedRecord<'_> {
    /// Its key and its value; `None` for a tombstone.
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

/// The memory of a pin's memtables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Footprint {
    /// The active and the frozen memtable, each with its number within its state and the bytes of its records.
    pub(crate) shared: [Option<(u64, usize)>; 2],
    /// The bytes that the pin shares with nobody.
    pub(crate) copied_bytes: usize,
}

impl Footprint {
    pub(crate) fn bytes(self) -> usize {
        self.copied_bytes + self.shared.iter().flatten().map(|(_, bytes)| bytes).sum::<usize>()
    }

    /// The same without the memtables that a later footprint of the state still has.
    pub(crate) fn without(self, later: Self) -> Self {
        let is_gone = |number: u64| later.shared.iter().flatten().all(|(other, _)| *other != number);
        Self { shared: self.shared.map(|table| table.filter(|(number, _)| is_gone(*number))), ..self }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Memtables {
    seed: u64,
    /// The number of the active memtable: how many were frozen before it.
    number: u64,
    pub(crate) active: Memtable,
    pub(crate) frozen: Option<(LogIndex, FrozenMemtable)>,
    active_order: KeyOrder,
    frozen_order: KeyOrder,
    /// Records of the tree that the next entry reads. They are right until it is applied: a checkpoint changes only
    /// keys of the frozen memtable, which has none of these.
    prefetched: BTreeMap<RecordKey, Option<Bytes>>,
    prefetched_bytes: usize,
    /// Scans add to these, although they only read the state.
    pub(crate) gaps: RefCell<Gaps>,
}

impl Memtables {
    /// Empty memtables whose hashes have this seed.
    pub(crate) fn with_seed(seed: u64) -> Self {
        Self { seed, active: Memtable::with_seed(seed), ..Self::default() }
    }

    pub(crate) fn get(&self, tree: &Tree<'_>, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.get_changed(key).map_or_else(|| self.prefetched.get(key).cloned().map_or_else(|| tree.get(key), Ok), Ok)
    }

    /// The result of a lookup of this key, if that ends before the tree.
    pub(crate) fn get_in_memory(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.get_changed(key).or_else(|| self.prefetched.get(key).cloned())
    }

    /// Whether a lookup of this key ends before the tree.
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        self.get_changed(key).is_some() || self.prefetched.contains_key(key)
    }

    /// See [`ShardState::prefetch`](crate::state::ShardState::prefetch).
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

    /// Memtables with the same records, which later writes to either side don't reach.
    pub(crate) fn pin(&mut self) -> Self {
        self.active.records.seal();
        let mut pinned = self.clone();
        pinned.clear_prefetched();
        pinned
    }

    /// The active memtable, and then the frozen one.
    pub(super) fn newest_first(&self) -> impl Iterator<Item = &Memtable> {
        [&self.active].into_iter().chain(self.frozen.as_ref().map(|(_, table)| &**table))
    }

    /// Puts one memtable in the place of all, and returns those.
    pub(super) fn replace_all(&mut self, active: Memtable) -> Vec<FrozenMemtable> {
        let new = Self { active, gaps: RefCell::new(self.gaps.take()), ..Self::with_seed(self.seed) };
        let old = std::mem::replace(self, new);
        [Arc::new(old.active)].into_iter().chain(old.frozen.map(|(_, table)| table)).collect()
    }

    /// The memory of a pin that is made now.
    pub(crate) fn footprint(&self) -> Footprint {
        let frozen = self.frozen.as_ref().map(|(_, table)| &**table);
        let order_bytes = self.active.order_bytes() + frozen.map_or(0, Memtable::order_bytes);
        Footprint {
            shared: [Some((self.number, self.active.bytes())), frozen.map(|table| (self.number - 1, table.bytes()))],
            copied_bytes: self.active.copied_bytes() + order_bytes,
        }
    }

    /// Orders the memtables further, until the budget of bytes is used up. Returns whether they are ordered.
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

    /// The first live records of a span. The memtables must be [ordered](Self::order).
    pub(crate) fn walk(&self, tree: &Tree<'_>, span: &Span<'_>) -> Result<WalkResult, StoreError> {
        let mut records = Vec::new();
        let (last, cost) = self.visit(tree, span, |record| records.extend(record.into_live()))?;
        Ok(WalkResult { records, last, cost })
    }

    /// Shows `visitor` the records of a [walk](Self::walk), and the tombstones between them. Returns [`WalkResult::last`] and
    /// [`WalkResult::cost`].
    ///
    /// The checkpoint thread may write the tree meanwhile. It writes only keys of the frozen memtable, which hides them
    /// here.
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
            // The tree's records are merged with the memtables' keys. If both have a key, the stored record is used up
            // too, but the newest memtable's record is the one shown.
            let next = stored.next_if(|(key, _)| changed.peek().is_none_or(|changed| !comes_first(changed, key)));
            let record = match (next, changed.peek()) {
                (Some((key, value)), newer) if newer != Some(&key[..]) => VisitedRecord::Stored(key, value),
                (_, Some(key)) => {
                    changed.skip_key(key);
                    let mut tables = [&self.active].into_iter().chain(frozen.map(|(table, _)| table));
                    let record = tables.find_map(|table| Some(VisitedRecord::Changed(table, table.place_of(key)?)));
                    let record = record.expect("an order has only keys of its memtable");
                    cost += RECORD_COST_BYTES + record.get().1.map_or(0, <[u8]>::len);
                    record
                }
                (_, None) => return Ok((None, cost)),
            };

            let (key, value) = record.get();
            match value {
                Some(value) => {
                    live += 1;
                    bytes += key.len() + value.len();
                }
                None => tombstones += 1,
            }

            // The tree may have further keys behind the last one that was read. Going on with the memtables alone would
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
