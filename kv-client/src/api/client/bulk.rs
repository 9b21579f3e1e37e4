//! The methods of the client that work through a whole range: snapshots, counts, parallel scans, and deletions.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::totals::Totals;

use super::Client;
use crate::{
    api::operations::{
        bulk::{count::Count, delete_prefix::DeletePrefix, map_reduce::MapReduce},
        scan::{self, Scan},
        snapshot::OpenSnapshot,
    },
    model::{error::Result, keys::Keys, partition::Partition, types::KeyEntry},
};

impl Client {
    /// Opens a [`Snapshot`](crate::Snapshot): the keys of a range as they are at one moment during this call. It has
    /// every write that was acknowledged before the call, and each transaction completely or not at all.
    ///
    /// The opening pauses the writes of all shards for about one round trip between the nodes. A range within one hash
    /// tag usually needs no pause.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let accounts = kv_client::Keys::prefix("account/");
    /// client.put("account/ada", "100").await?;
    /// let snapshot = client.snapshot(accounts.clone()).await?;
    /// client.put("account/bob", "50").await?;
    /// assert_eq!(snapshot.count(accounts).await?.sum, 100);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Overloaded` if too many snapshots are open. Below level 5 the error is `Invalid`, or `Unsupported` from a node
    /// of an older release. Otherwise as [`Client::scan`].
    pub fn snapshot(&self, keys: impl Into<Keys>) -> OpenSnapshot {
        OpenSnapshot::new(self.backend.clone(), keys.into())
    }

    /// Counts the keys of a range and their bytes, and adds up the counters among them. The shards read the entries and
    /// send only totals. Like a [scan](Client::scan), a count is no [snapshot](Client::snapshot).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// client.increment("stock/nuts", 40).await?;
    /// client.increment("stock/bolts", 2).await?;
    /// let stock = client.count(kv_client::Keys::prefix("stock/")).await?;
    /// assert_eq!((stock.keys, stock.sum, stock.min), (2, 42, Some(2)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Client::scan`]. A shard that does not answer is an error, never a lower count.
    pub fn count<'a>(&self, keys: impl Into<Keys>) -> Count<'a> {
        Count::whole(self.backend.clone(), keys.into())
    }

    /// [Counts](Client::count) the keys of a prefix for each prefix of the next level, which ends with the next
    /// `separator`. Keys without a further separator count under `prefix` itself.
    ///
    /// # Errors
    /// `Invalid` unless the separator has 1 to 16 bytes, or if the result would pass 64 MiB, with 128 bytes for each
    /// prefix beside its own. Otherwise as [`Client::count`].
    pub fn count_by<'a>(
        &self,
        prefix: impl AsRef<[u8]>,
        separator: impl AsRef<[u8]>,
    ) -> Count<'a, BTreeMap<Bytes, Totals>> {
        Count::grouped(self.backend.clone(), prefix.as_ref(), separator.as_ref())
    }

    /// Cuts a range into partitions, one for each shard that may have its keys, as far as the client knows the shards.
    /// Each key of the range is in exactly one. Partitions of different calls may overlap: cut once, and hand them out.
    ///
    /// # Errors
    /// `Invalid` if a bound is too long; those of [`Client::connect`] if the client has not found its cluster yet.
    pub async fn partitions(&self, keys: impl Into<Keys>) -> Result<Vec<Partition>> {
        scan::partitions(&self.backend, keys.into(), None).await
    }

    /// Reads the keys of a partition in byte order. Otherwise the same as [`Client::scan`].
    pub fn scan_partition(&self, partition: &Partition) -> Scan {
        Scan::of_partition(self.backend.clone(), partition)
    }

    /// Maps each entry of a range to a value, and reduces these to one; `None` if there are no entries. Each
    /// [partition](Client::partitions) runs in a task of this process, so `reduce` must not depend on order or grouping.
    /// A partition that fails goes on behind its last key: `map` sees no key twice.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// client.put("a", "short").await?;
    /// client.put("b", "the longest").await?;
    /// assert_eq!(client.map_reduce(.., |entry| entry.value.len(), usize::max).await?, Some(11));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Client::scan`]. A failure that may pass ends the call only when a partition meets three in a row.
    ///
    /// # Panics
    /// If `map` or `reduce` does.
    pub fn map_reduce<T: Send + 'static>(
        &self,
        keys: impl Into<Keys>,
        map: impl Fn(KeyEntry) -> T + Send + Sync + 'static,
        reduce: impl Fn(T, T) -> T + Send + Sync + 'static,
    ) -> MapReduce<T> {
        MapReduce::new(self.backend.clone(), keys.into(), Box::new(map), Box::new(reduce))
    }

    /// Deletes the keys that begin with these bytes, and returns their number. It is not atomic: each key gets a sync
    /// delete of its own, with the client's deadline. A key that is written meanwhile may stay.
    ///
    /// # Errors
    /// `Invalid` if the prefix is empty, unless [that is meant](DeletePrefix::allow_all_keys). Otherwise the first error
    /// of the scan or of a delete. Its outcome is `NotApplied` only if no key was deleted. The same call deletes the rest.
    pub fn delete_prefix<'a>(&self, prefix: impl AsRef<[u8]>) -> DeletePrefix<'a> {
        DeletePrefix::new(self.backend.clone(), prefix.as_ref())
    }
}
