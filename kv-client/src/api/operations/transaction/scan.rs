//! Scans inside an interactive transaction.
//!
//! A scan reads the store like any other, and adds a [`RangeRequirement`] to the commit. The requirement describes the
//! stored entries. The attempt's buffered writes are only laid over the entries that the closure gets.

use std::{collections::BTreeMap, future::IntoFuture, time::Duration};

use bytes::Bytes;
use kv_core::{
    command::{self, Lifetime, RangeDigest, RangeRequirement, transaction::RANGE_ENTRIES_MAX},
    range::KeyRange,
};

use super::interactive::{Txn, sum};
use crate::{
    api::operations::Call,
    model::{
        error::Result,
        keys::Keys,
        types::{KeyEntry, Revision},
    },
};

/// A range scan inside a transaction's closure, created by [`Txn::scan`].
#[derive(Debug)]
#[must_use = "nothing is read until it is awaited"]
pub struct TxnScan {
    txn: Txn,
    keys: Keys,
    after: Option<Bytes>,
    reverse: bool,
    keys_only: bool,
    limit: Option<u64>,
}

impl TxnScan {
    pub(super) fn new(txn: Txn, keys: Keys) -> Self {
        Self { txn, keys, after: None, reverse: false, keys_only: false, limit: None }
    }

    /// Returns entries in descending key order.
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Sets the maximum number of entries to return. If the scan reaches the limit, the transaction doesn't depend on
    /// the keys beyond the last one returned.
    pub fn limit(mut self, limit: u64) -> Self {
        self.limit = Some(limit);
        self
    }

    /// Fetches only the keys. Every returned entry has an empty value. Overwriting one of the keys still conflicts with
    /// the transaction.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Starts the scan just after `key` (exclusive), in the direction of the scan. An empty key starts from the
    /// beginning.
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.after = Some(Bytes::copy_from_slice(key.as_ref())).filter(|key| !key.is_empty());
        self
    }

    async fn run(self) -> Result<Vec<KeyEntry>> {
        let mut range = self.keys.clone().checked()?;
        if let Some(after) = &self.after {
            range = range.behind(after, self.reverse);
        }
        let limit = self.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
        if range.is_empty() || limit == 0 {
            return Ok(Vec::new());
        }
        self.txn.requirement(range.clone(), RangeDigest::default())?;

        // Each buffered delete may hide a stored entry. One entry beyond the maximum shows that there are too many.
        let writes = self.txn.writes_within(&range);
        let deletes = writes.mutations.iter().filter(|mutation| mutation.put.is_none()).count();
        let fetched_max = limit.saturating_add(deletes).min(RANGE_ENTRIES_MAX + 1);
        let mut scan = self.txn.scan_store(self.keys).limit(fetched_max as u64).after(self.after.unwrap_or_default());
        scan = if self.reverse { scan.reverse() } else { scan };
        let stored = if self.keys_only { scan.keys_only() } else { scan }.await?;

        let mut entries = overlay(&stored, &writes, self.keys_only);
        if self.reverse {
            entries.reverse();
        }
        entries.truncate(limit);
        if let Some(last) = entries.last().filter(|_| entries.len() == limit) {
            range = RangeRequirement::scanned(range, &last.key, self.reverse);
        }
        self.txn.require_range(range.clone(), digest(&stored, &range))?;

        // An increment fails like in a get, but only after the commit has been made to depend on its counter.
        for increment in writes.increments.iter().filter(|_| !self.keys_only) {
            let key = increment.key.as_bytes();
            if let Some(entry) = entries.iter_mut().find(|entry| entry.key == *key) {
                entry.value = sum(stored.iter().find(|old| old.key == *key).map(|old| &old.value), increment)?;
            }
        }
        Ok(entries)
    }
}

impl IntoFuture for TxnScan {
    type Output = Result<Vec<KeyEntry>>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

fn digest(stored: &[KeyEntry], range: &KeyRange) -> RangeDigest {
    stored.iter().filter(|entry| range.contains(&entry.key)).map(|entry| entry.revision).collect()
}

/// Returns the `stored` entries as they would be after `writes`, in ascending key order. A written entry has revision 0,
/// and an incremented one is left without a value.
fn overlay(stored: &[KeyEntry], writes: &command::Transaction, keys_only: bool) -> Vec<KeyEntry> {
    let mut entries: BTreeMap<_, _> = stored.iter().map(|entry| (entry.key.clone(), entry.clone())).collect();
    let mut write = |key: &Bytes, put: Option<(Bytes, Lifetime)>| {
        let old = entries.remove(key);
        let Some((value, lifetime)) = put else { return };
        let ttl = match lifetime {
            Lifetime::Kept => old.and_then(|old| old.ttl),
            lifetime => lifetime.ttl().map(|ttl| Duration::from_millis(ttl.millis())),
        };
        let value = if keys_only { Bytes::new() } else { value };
        entries.insert(key.clone(), KeyEntry { key: key.clone(), value, revision: Revision(0), ttl });
    };

    for mutation in &writes.mutations {
        let put = mutation.put.as_ref().map(|(value, lifetime)| (value.as_bytes().clone(), *lifetime));
        write(mutation.key.as_bytes(), put);
    }
    for increment in &writes.increments {
        let key = increment.key.as_bytes();
        write(key, Some((Bytes::new(), increment.lifetime(stored.iter().any(|old| old.key == *key)))));
    }
    entries.into_values().collect()
}
