//! Gathers the records of a span that an engine reads.

use bytes::Bytes;
use kv_core::disk::Span;

use super::values::real_bytes;

/// The records that a scan has found so far.
pub(super) struct Gathered<'a> {
    pub(super) span: &'a Span<'a>,
    pub(super) records: Vec<(Bytes, Bytes)>,
    bytes: usize,
}

impl<'a> Gathered<'a> {
    pub(super) fn new(span: &'a Span<'a>) -> Self {
        Self { span, records: Vec::new(), bytes: 0 }
    }

    /// Adds the next record. A stub counts as much as its long value. Returns whether there is room for more.
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) -> bool {
        self.bytes += key.len() + real_bytes(key, value);
        self.records.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        !self.span.is_full(self.records.len(), self.bytes)
    }
}
