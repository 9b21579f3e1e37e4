//! A lazily built sorted order of a memtable's keys, for scans.
//!
//! A memtable has no order until it is scanned, and writes never update it. The order consists of sorted runs of
//! bounded length, so that each step of building it takes bounded time. A scan first sorts the records added since the
//! previous scan into the last run, and then merges the runs as it reads.

use std::{
    cmp::Ordering,
    collections::{BinaryHeap, binary_heap::PeekMut},
    hint::black_box,
};

use super::{
    arena::{ArenaCursor, RecordOffset},
    table::Memtable,
};
use crate::storage::disk::Span;

/// Maximum number of records in a sorted run. Sorting a full run takes about half a millisecond.
pub(crate) const RUN_RECORDS_MAX: usize = 4_096;
/// Number of keys of a sorted run that a scan loads into the CPU's cache at a time. They are scattered over the
/// memtable, and a CPU only overlaps their cache misses if the loads follow each other closely.
const PREFETCHED_KEYS: usize = 16;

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

/// A merging iterator over the keys of several memtables within a span. Yields each key once, in the span's direction,
/// with its newest record.
pub(crate) struct MergedKeys<'a>(BinaryHeap<Run<'a>>);

/// The remaining keys of one sorted run, as an element of the merge heap. Runs are ordered so that the top of the
/// max-heap holds the next key in scan order.
#[derive(Clone, Copy)]
struct Run<'a> {
    key: &'a [u8],
    /// The location of the record that has `key`.
    offset: RecordOffset,
    rest: &'a [RecordOffset],
    table: &'a Memtable,
    /// The position of `table` among the merged memtables, which is higher for a newer memtable.
    table_number: usize,
    reverse: bool,
}

impl<'a> MergedKeys<'a> {
    /// Starts merging `memtables`, which must be completely sorted, and be listed from oldest to newest.
    pub(crate) fn new(memtables: impl Iterator<Item = (&'a Memtable, &'a KeyOrder)>, span: &Span<'_>) -> Self {
        let runs = memtables
            .enumerate()
            .flat_map(|(number, (table, order))| order.runs.iter().map(move |run| (number, table, run)));
        let within = runs.filter_map(|(number, table, run)| {
            let run = &run[run.partition_point(|offset| table.records.key(*offset) < span.from)..];
            let run = &run[..run.partition_point(|offset| table.records.key(*offset) < span.to)];
            Run::new(table, number, run, span.reverse)
        });
        Self(within.collect())
    }

    /// Returns the next key without consuming it.
    pub(crate) fn peek(&self) -> Option<&'a [u8]> {
        self.0.peek().map(|run| run.key)
    }

    /// Consumes the next key, and returns the memtable and the location of its newest record.
    pub(crate) fn pop(&mut self) -> Option<(&'a Memtable, RecordOffset)> {
        let mut newest = *self.0.peek()?;
        while let Some(mut run) = self.0.peek_mut().filter(|run| run.key == newest.key) {
            // A record only ever moves to the end of its arena, so the last of its locations is the current one.
            if (run.table_number, run.offset.0) > (newest.table_number, newest.offset.0) {
                newest = *run;
            }
            match Run::new(run.table, run.table_number, run.rest, run.reverse) {
                Some(rest) => *run = rest,
                None => _ = PeekMut::pop(run),
            }
        }
        debug_assert_eq!(newest.table.offset_of(newest.key), Some(newest.offset), "the record is current");
        Some((newest.table, newest.offset))
    }
}

impl<'a> Run<'a> {
    fn new(table: &'a Memtable, table_number: usize, offsets: &'a [RecordOffset], reverse: bool) -> Option<Self> {
        let (offset, rest) = if reverse { offsets.split_last() } else { offsets.split_first() }?;
        if rest.len().is_multiple_of(PREFETCHED_KEYS) {
            let upcoming = if reverse { rest.last_chunk() } else { rest.first_chunk::<PREFETCHED_KEYS>() };
            upcoming.into_iter().flatten().for_each(|offset| _ = black_box(table.records.key(*offset).last().copied()));
        }
        Some(Self { key: table.records.key(*offset), offset: *offset, rest, table, table_number, reverse })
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
        fn runs_give_each_current_record_once_however_records_move(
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
            let span = Span { from: &[from], to: &[to], reverse, count_max: 1, bytes_max: 1, shares_buffers: false, changed_after: None };
            let mut keys = MergedKeys::new([(&table, &order)].into_iter(), &span);
            let mut found = Vec::new();
            while let Some((table, offset)) = keys.pop() {
                let key = table.records.key(offset);
                prop_assert_eq!(Some(offset), table.offset_of(key));
                found.push(key[0]);
            }
            if reverse {
                found.reverse();
            }
            prop_assert_eq!(found, all.into_iter().filter(|key| (from..to).contains(key)).collect::<Vec<_>>());
        }
    }
}
