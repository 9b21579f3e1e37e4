//! A lazily built sorted order of a memtable's keys, for scans.
//!
//! A memtable has no order until it is scanned, and writes never update it. The order consists of sorted runs of
//! bounded length, so that each step of building it takes bounded time. A scan first sorts the records added since the
//! previous scan into the last run, and then merges the runs as it reads.

use std::{cmp::Ordering, collections::BinaryHeap};

use super::{
    arena::{ArenaCursor, RecordOffset},
    table::Memtable,
};
use crate::storage::disk::Span;

/// Maximum number of records in a sorted run. Sorting a full run takes about half a millisecond.
pub(crate) const RUN_RECORDS_MAX: usize = 4_096;

/// The sorted order of one memtable's keys, stored as a list of sorted runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyOrder {
    runs: Vec<Vec<RecordOffset>>,
    /// The position in the memtable's arena up to which records have been sorted. Records after it are not in any
    /// sorted run yet.
    end: ArenaCursor,
}

impl KeyOrder {
    /// Returns whether every key in the memtable `table` has been sorted into a run.
    pub(crate) fn is_complete(&self, table: &Memtable) -> bool {
        !table.records.has_records_after(self.end)
    }

    /// Performs one step of sorting the memtable `table`. Adds records that aren't sorted yet to the last run, or to a
    /// new run if the last one is full. Then sorts that run, and returns its length.
    pub(crate) fn step(&mut self, table: &Memtable, run_records_max: usize) -> usize {
        let mut run = self.runs.pop_if(|last| last.len() < run_records_max).unwrap_or_default();
        let capacity = run_records_max - run.len();
        run.extend(std::iter::from_fn(|| table.records.next_added(&mut self.end)).take(capacity));
        // The stable sort takes advantage of the already sorted prefix.
        run.sort_by(|a, b| table.records.key(*a).cmp(table.records.key(*b)));
        let records = run.len();
        self.runs.push(run);
        records
    }
}

/// A merging iterator over the keys of several memtables within a span. Yields each key once, in the span's direction.
pub(crate) struct MergedKeys<'a>(BinaryHeap<Run<'a>>);

/// The remaining keys of one sorted run, as an element of the merge heap. Runs are ordered so that the top of the
/// max-heap holds the next key in scan order.
struct Run<'a> {
    key: &'a [u8],
    rest: &'a [RecordOffset],
    table: &'a Memtable,
    reverse: bool,
}

impl<'a> MergedKeys<'a> {
    pub(crate) fn new(memtables: impl Iterator<Item = (&'a Memtable, &'a KeyOrder)>, span: &Span<'_>) -> Self {
        let runs = memtables.flat_map(|(table, order)| order.runs.iter().map(move |run| (table, run)));
        let within = runs.filter_map(|(table, run)| {
            let run = &run[run.partition_point(|offset| table.records.key(*offset) < span.from)..];
            Run::new(table, &run[..run.partition_point(|offset| table.records.key(*offset) < span.to)], span.reverse)
        });
        Self(within.collect())
    }

    /// Returns the next key without consuming it.
    pub(crate) fn peek(&self) -> Option<&'a [u8]> {
        self.0.peek().map(|run| run.key)
    }

    /// Consumes `key` if it is the next key, and returns whether it was.
    pub(crate) fn skip_key(&mut self, key: &[u8]) -> bool {
        let is_next = self.peek() == Some(key);
        while self.peek() == Some(key)
            && let Some(run) = self.0.pop()
        {
            self.0.extend(Run::new(run.table, run.rest, run.reverse));
        }
        is_next
    }
}

impl<'a> Run<'a> {
    fn new(table: &'a Memtable, offsets: &'a [RecordOffset], reverse: bool) -> Option<Self> {
        let (offset, rest) = if reverse { offsets.split_last() } else { offsets.split_first() }?;
        Some(Self { key: table.records.key(*offset), rest, table, reverse })
    }
}

impl Ord for Run<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        if self.reverse { self.key.cmp(other.key) } else { other.key.cmp(self.key) }
    }
}

impl PartialOrd for Run<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Run<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl Eq for Run<'_> {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_give_each_key_once_however_records_move(
            writes in proptest::collection::vec((0..60_u8, 0..300_usize, any::<bool>()), 0..200),
            (from, to, reverse) in (0..30_u8, 20..70_u8, any::<bool>()),
            run_records_max in 1..20_usize,
        ) {
            let mut table = Memtable::default();
            let mut order = KeyOrder::default();
            let mut all = BTreeSet::new();
            for (key, bytes, is_ordered) in writes {
                table.set(&[key], (bytes > 20).then_some(&vec![0; bytes][..]));
                all.insert(key);
                if is_ordered && !order.is_complete(&table) {
                    order.step(&table, run_records_max);
                }
            }
            while !order.is_complete(&table) {
                prop_assert!(order.step(&table, run_records_max) <= run_records_max);
            }
            let span = Span { from: &[from], to: &[to], reverse, count_max: 1, bytes_max: 1, shares_buffers: false };
            let mut keys = MergedKeys::new([(&table, &order)].into_iter(), &span);
            let mut found: Vec<u8> = std::iter::from_fn(|| keys.peek().filter(|key| keys.skip_key(key)).map(|key| key[0])).collect();
            if reverse {
                found.reverse();
            }
            prop_assert_eq!(found, all.into_iter().filter(|key| (from..to).contains(key)).collect::<Vec<_>>());
        }
    }
}
