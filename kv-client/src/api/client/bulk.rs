//! Client methods that process a whole key range: snapshots, counts, parallel scans and prefix deletes.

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
    /// Opens a [`Snapshot`](crate::Snapshot): a view of a key range at a single point in time during this call. The
    /// snapshot includes every write that was acknowledged before the call, and includes each transaction either
    /// completely or not at all.
    ///
    /// Opening a snapshot pauses writes on all shards for about one round trip between the nodes. There is usually no
    /// pause if all keys in the range share a hash tag, such as `{user7}`, which keeps them in one shard. Such a
    /// range only needs the pause if cross-shard transactions keep its keys locked.
    ///
    /// A heavy write load can prevent a snapshot from opening. A node may not have enough memory to retain the recently
    /// written keys of the range. A leader also ends the pause early, which fails the attempt, once 3 MiB of writes are
    /// waiting in its shard. With a high network latency, a stream of large values can make every attempt fail.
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
    /// Fails with `Overloaded` if too many snapshots are open. Other errors are the same as for [`Client::scan`].
    pub fn snapshot(&self, keys: impl Into<Keys>) -> OpenSnapshot {
        OpenSnapshot::new(self.backend.clone(), keys.into())
    }

    /// Counts the keys in a range and their size in bytes, and sums the values of any counters among them. The work is
    /// done on the shards, which return only totals. Like a [scan](Client::scan), a count is not a consistent
    /// point-in-time read. For that, use a [snapshot](Client::snapshot).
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
    /// Same as [`Client::scan`]. An unavailable shard causes an error, never an undercount.
    pub fn count<'a>(&self, keys: impl Into<Keys>) -> Count<'a> {
        Count::whole(self.backend.clone(), keys.into())
    }

    /// [Counts](Client::count) the keys under `prefix`, grouped like the entries of a directory. Each key is counted
    /// under its leading part, up to and including the first `separator` after `prefix`. Keys without such a separator
    /// are counted under `prefix` itself.
    ///
    /// # Errors
    /// Fails with `Invalid` if the separator is not 1 to 16 bytes long, or if the result would exceed 64 MiB. Each
    /// group counts towards that limit as the length of its prefix plus 128 bytes. Otherwise, same as
    /// [`Client::count`].
    pub fn count_by<'a>(
        &self,
        prefix: impl AsRef<[u8]>,
        separator: impl AsRef<[u8]>,
    ) -> Count<'a, BTreeMap<Bytes, Totals>> {
        Count::grouped(self.backend.clone(), prefix.as_ref(), separator.as_ref())
    }

    /// Splits a key range into partitions that can be scanned in parallel, one for each shard that may hold keys in the
    /// range according to the client's shard map. Every key in the range belongs to exactly one partition. Partitions
    /// from different calls may overlap, so call this once and distribute the results.
    ///
    /// # Errors
    /// Fails with `Invalid` if a range bound is too long. If the client has not discovered its cluster yet, this can
    /// also fail with the errors of [`Client::connect`].
    pub async fn partitions(&self, keys: impl Into<Keys>) -> Result<Vec<Partition>> {
        scan::partitions(&self.backend, keys.into(), None).await
    }

    /// Scans the keys of a single partition in byte order. See [`Client::scan`] for details.
    pub fn scan_partition(&self, partition: &Partition) -> Scan {
        Scan::of_partition(self.backend.clone(), partition)
    }

    /// Maps each entry in a range to a value, and reduces the values to a single result. Returns `None` if the range
    /// has no entries.
    ///
    /// Each [partition](Client::partitions) is processed by a separate task in this process, so `reduce` must be
    /// commutative and associative. If a partition's scan fails, it resumes after its last key, so `map` is never
    /// called twice for the same key.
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
    /// Same as [`Client::scan`]. Transient errors only fail the call if a partition hits three in a row.
    ///
    /// # Panics
    /// Panics if `map` or `reduce` panics.
    pub fn map_reduce<T: Send + 'static>(
        &self,
        keys: impl Into<Keys>,
        map: impl Fn(KeyEntry) -> T + Send + Sync + 'static,
        reduce: impl Fn(T, T) -> T + Send + Sync + 'static,
    ) -> MapReduce<T> {
        MapReduce::new(self.backend.clone(), keys.into(), Box::new(map), Box::new(reduce))
    }

    /// Deletes all keys that start with `prefix`, and returns how many were deleted. This is not atomic: the keys are
    /// removed in batches, each of which uses `Durability::Sync` and the client's default deadline. A key that is
    /// written concurrently may survive.
    ///
    /// # Errors
    /// Fails with `Invalid` if the prefix is empty, unless that is [explicitly allowed](DeletePrefix::allow_all_keys).
    /// Otherwise, returns the first error from the scan or from a delete. The error's outcome is `NotApplied` only if
    /// no key was deleted. Retry the call to delete the remaining keys.
    pub fn delete_prefix<'a>(&self, prefix: impl AsRef<[u8]>) -> DeletePrefix<'a> {
        DeletePrefix::new(self.backend.clone(), prefix.as_ref())
    }
}
