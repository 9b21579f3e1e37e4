//! Types for range reads from the key index: the range and its limits, the result, and the error.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;

use crate::model::types::Revision;

/// An error from the key index. The index's contents can no longer be trusted, and it must be rebuilt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the key index failed: {0}")]
pub struct StoreError(pub String);

/// The key range, direction and limits of a [`StateStore::scan`](super::disk::StateStore::scan).
#[derive(Clone, Copy, Debug)]
pub struct Span<'a> {
    /// The inclusive lower bound of the key range.
    pub from: &'a [u8],
    /// The exclusive upper bound of the key range.
    pub to: &'a [u8],
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Maximum number of records to return. Must be at least 1.
    pub count_max: usize,
    /// Soft limit on the total size of the returned keys and values, in bytes. The scan stops after the record that
    /// reaches it. Must be at least 1.
    pub bytes_max: usize,
    /// Whether the returned records may be slices of the read buffers. This saves two allocations per record, but each
    /// record then keeps its neighbours in memory.
    pub shares_buffers: bool,
    /// If set, the scan may skip tombstones, and records whose place is at or below this revision. An older record of a
    /// skipped key can then be returned instead.
    pub changed_after: Option<Revision>,
}

impl Span<'_> {
    /// Returns whether a scan that has collected `count` records and `bytes` bytes has reached one of the span's
    /// limits.
    #[must_use]
    pub fn is_full(&self, count: usize, bytes: usize) -> bool {
        count >= self.count_max || bytes >= self.bytes_max
    }

    /// Scans this span in an in-memory map of records, respecting its direction and limits.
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

/// The result of a bounded scan with [`StateStore::scan_in_turn`](super::disk::StateStore::scan_in_turn).
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Scanned {
    /// The first records of the span, with a value of `None` for a tombstone. Never empty if `has_more` is true.
    pub records: Vec<(Bytes, Option<Bytes>)>,
    /// Whether the scan stopped at a limit, so that the span may contain more records.
    pub has_more: bool,
    /// Number of bytes that the scan read in order to find the records.
    pub read_bytes: usize,
}

impl Scanned {
    /// Builds the scan result for a store that has no tombstones to skip, and so reads only the records that it
    /// returns.
    #[must_use]
    pub fn of(records: Vec<(Bytes, Bytes)>, span: &Span<'_>) -> Self {
        let read_bytes = records.iter().map(|(key, value)| key.len() + value.len()).sum();
        let has_more = span.is_full(records.len(), read_bytes);
        Self { records: records.into_iter().map(|(key, value)| (key, Some(value))).collect(), has_more, read_bytes }
    }
}
