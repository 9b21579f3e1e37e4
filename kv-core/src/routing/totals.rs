//! Aggregate totals over a range of keys, which shards compute page by page for counts.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::{command::counter, error::Error};

/// Maximum length in bytes of a [`Grouping`]'s separator.
pub const SEPARATOR_BYTES_MAX: usize = 16;
/// The overhead in bytes that each group of a count is charged against memory limits, in addition to its prefix.
pub const GROUP_BYTES: usize = 128;

/// Aggregate statistics for a set of keys: their number and size, and the sum, minimum and maximum of the values that
/// are counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// The number of keys counted.
    pub keys: u64,
    /// The total size of the keys, in bytes.
    pub key_bytes: u64,
    /// The total size of the values, in bytes.
    pub value_bytes: u64,
    /// The number of values that are counters, meaning an `i64` in canonical (shortest) decimal form.
    pub counters: u64,
    /// The sum of all counter values.
    pub sum: i128,
    /// The smallest counter value, or `None` if there are no counters.
    pub min: Option<i64>,
    /// The largest counter value, or `None` if there are no counters.
    pub max: Option<i64>,
}

impl Totals {
    /// Adds `other`, the totals for a different set of keys, to these totals.
    pub fn merge(&mut self, other: &Self) {
        // Real totals never overflow, but these may have come from the network.
        self.keys = self.keys.saturating_add(other.keys);
        self.key_bytes = self.key_bytes.saturating_add(other.key_bytes);
        self.value_bytes = self.value_bytes.saturating_add(other.value_bytes);
        self.counters = self.counters.saturating_add(other.counters);
        self.sum = self.sum.saturating_add(other.sum);
        self.min = self.min.into_iter().chain(other.min).min();
        self.max = self.max.max(other.max);
    }

    #[inline]
    fn count(&mut self, key: &[u8], value: &[u8]) {
        self.keys += 1;
        self.key_bytes += key.len() as u64;
        self.value_bytes += value.len() as u64;
        if let Some(number) = counter::parse(value) {
            self.counters += 1;
            self.sum += i128::from(number);
            self.min = Some(self.min.map_or(number, |min| min.min(number)));
            self.max = self.max.max(Some(number));
        }
    }
}

/// A rule that maps each key to the prefix under which it is counted. The default maps all keys to the empty prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grouping {
    /// Number of leading bytes of the key that are always part of the group's prefix.
    pub prefix_bytes: usize,
    /// An optional separator that extends the group's prefix. If it occurs after the first `prefix_bytes` bytes of a
    /// key, the prefix runs up to and including its first occurrence there. Empty if there is no separator.
    pub separator: Bytes,
}

impl Grouping {
    /// Creates a grouping, copying the separator.
    ///
    /// # Errors
    /// Returns `Invalid` if the separator is longer than `SEPARATOR_BYTES_MAX`.
    pub fn new(prefix_bytes: usize, separator: &[u8]) -> Result<Self, Error> {
        if separator.len() > SEPARATOR_BYTES_MAX {
            let bytes = separator.len();
            return Err(Error::invalid(format!("the separator has {bytes} bytes; use at most {SEPARATOR_BYTES_MAX}")));
        }
        Ok(Self { prefix_bytes, separator: Bytes::copy_from_slice(separator) })
    }

    #[inline]
    fn prefix_of<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let (head, rest) = key.split_at(self.prefix_bytes.min(key.len()));
        let Some(first) = self.separator.first() else { return head };
        let found = rest.windows(self.separator.len()).position(|bytes| bytes[0] == *first && bytes == self.separator);
        found.map_or(head, |at| &key[..head.len() + at + self.separator.len()])
    }
}

/// Accumulates per-group totals over the entries of one page.
#[derive(Debug)]
pub(crate) struct Tally<'a> {
    grouping: &'a Grouping,
    /// The prefix and running totals of the most recent key's group, initially empty. Keys arrive in order, so most of
    /// them need no map lookup.
    current: (Bytes, Totals),
    earlier: BTreeMap<Bytes, Totals>,
}

impl<'a> Tally<'a> {
    pub(crate) fn new(grouping: &'a Grouping) -> Self {
        Self { grouping, current: Default::default(), earlier: BTreeMap::new() }
    }

    #[inline]
    pub(crate) fn count(&mut self, key: &[u8], value: &[u8]) {
        let prefix = self.grouping.prefix_of(key);
        if !prefix.iter().eq(&self.current.0) {
            self.begin(prefix);
        }
        self.current.1.count(key, value);
    }

    /// Returns the totals of each non-empty group, sorted by prefix.
    pub(crate) fn finish(mut self) -> Vec<(Bytes, Totals)> {
        // The current group is only stored when another one begins, so flush it.
        self.begin(b"");
        self.earlier.into_iter().collect()
    }

    fn begin(&mut self, prefix: &[u8]) {
        let (ended, totals) = std::mem::replace(&mut self.current, (Bytes::copy_from_slice(prefix), Totals::default()));
        if totals.keys > 0 {
            self.earlier.entry(ended).or_default().merge(&totals);
        }
    }
}
