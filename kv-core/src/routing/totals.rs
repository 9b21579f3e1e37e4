//! Counts: the totals of a range of keys, which shards compute page by page.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::{command::counter, error::Error};

/// Most bytes of the separator of a [`Grouping`].
pub const SEPARATOR_BYTES_MAX: usize = 16;
/// Bytes for which a group counts beside its prefix, where memory is bounded.
pub const GROUP_BYTES: usize = 128;

/// The number and size of some keys, and the sum and bounds of the counters among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// The number of keys.
    pub keys: u64,
    /// The bytes of the keys.
    pub key_bytes: u64,
    /// The bytes of their values.
    pub value_bytes: u64,
    /// The number of values that are counters: the shortest decimal text of an `i64`.
    pub counters: u64,
    /// The sum of the counters.
    pub sum: i128,
    /// The least counter.
    pub min: Option<i64>,
    /// The greatest counter.
    pub max: Option<i64>,
}

impl Totals {
    /// Adds the totals of other keys.
    pub fn merge(&mut self, other: &Self) {
        // True totals never overflow, but these may come from the network.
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

/// The rule that gives each key a prefix, under which it is counted. By default that is empty for all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grouping {
    /// The prefix has the first so many bytes of the key.
    pub prefix_bytes: usize,
    /// If this follows anywhere behind them, the prefix ends with its first occurrence. Empty means none.
    pub separator: Bytes,
}

impl Grouping {
    /// A grouping with a copy of the separator.
    ///
    /// # Errors
    /// `Invalid` if the separator is too long.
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

/// Adds the entries of one page up, group by group.
#[derive(Debug)]
pub(crate) struct Tally<'a> {
    grouping: &'a Grouping,
    /// The group of the last key, unless it has no keys. Keys come in order, so most need no search for their group.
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

    /// The groups that have keys, ascending.
    pub(crate) fn finish(mut self) -> Vec<(Bytes, Totals)> {
        // Only the beginning of another group stores the current one.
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
