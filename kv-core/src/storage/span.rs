//! A read of consecutive records from the key index: its bounds, its result and its failure.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;

/// A failed call to the key index. Its content can't be trusted any more, and must be rebuilt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the key index failed: {0}")]
pub struct StoreError(pub String);

/// The records that [`StateStore::scan`](super::disk::StateStore::scan) reads.
#[derive(Clone, Copy, Debug)]
pub struct Span<'a> {
    /// The lowest key.
    pub from: &'a [u8],
    /// The first key above the span.
    pub to: &'a [u8],
    /// Whether the highest key comes first.
    pub reverse: bool,
    /// Most records; at least 1.
    pub count_max: usize,
    /// The read ends with the record that reaches so many bytes of keys and values; at least 1.
    pub bytes_max: usize,
    /// Whether records may be slices of the buffers that were read. That saves two allocations for each, but a record
    /// then keeps its neighbours in memory.
    pub shares_buffers: bool,
}

impl Span<'_> {
    /// Whether a read of so many records and bytes has to end.
    #[must_use]
    pub fn is_full(&self, count: usize, bytes: usize) -> bool {
        count >= self.count_max || bytes >= self.bytes_max
    }

    /// Reads the span from ordered records in memory.
    #[must_use]
    pub fn read(&self, records: &BTreeMap<Bytes, Bytes>) -> Vec<(Bytes, Bytes)> {
        let bounds = (Bound::Included(self.from), Bound::Excluded(self.to.max(self.from)));
        let mut within = records.range::<[u8], _>(bounds);
        let mut found = Vec::new();
        let mut bytes = 0;
        while !self.is_full(found.len(), bytes)
            && let Some((key, value)) = if self.reverse { within.next_back() } else { within.next() }
        {
            bytes += key.len() + value.len();
            found.push((key.clone(), value.clone()));
        }
        found
    }
}

/// The result of [`StateStore::scan_in_turn`](super::disk::StateStore::scan_in_turn).
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Scanned {
    /// The first records of the span, with `None` for a deleted key. At least one if `has_more`.
    pub records: Vec<(Bytes, Option<Bytes>)>,
    /// Whether further records may follow.
    pub has_more: bool,
    /// The bytes that were read to find them.
    pub read_bytes: usize,
}

impl Scanned {
    /// The result for a tree that reads only the records that it returns.
    #[must_use]
    pub fn of(records: Vec<(Bytes, Bytes)>, span: &Span<'_>) -> Self {
        let read_bytes = records.iter().map(|(key, value)| key.len() + value.len()).sum();
        let has_more = span.is_full(records.len(), read_bytes);
        Self { records: records.into_iter().map(|(key, value)| (key, Some(value))).collect(), has_more, read_bytes }
    }
}
