//! The client that applications use. Each method only creates the builder for an [operation](super::operations).
//!
//! This file contains the single-key operations, and [`multi_key`] contains the multi-key operations.

mod bulk;
mod multi_key;

use std::time::Duration;

use bytes::Bytes;
use kv_core::types::ClusterId;

use super::{
    backend::Backend,
    near_cache::{NearCacheStatistics, NearCaches},
    operations::{
        expiry::{GetTtl, Increment, Renew},
        get::{Get, GetMany},
        ready::ReadyCheck,
        update::{Next, Update},
        write::{Delete, Put, WaitDurable},
    },
};
use crate::model::{
    error::{Error, Result},
    types::{Entry, Token},
    value::IntoValue,
};

/// A client for one cluster. It is cheap to clone, can be used from many tasks concurrently, and is closed when its
/// last clone is dropped.
///
/// Each operation is sent to the leader of the key's shard, over a single connection per node. Concurrent operations
/// are batched automatically, so they achieve higher throughput than sequential ones. Every call has a deadline and is
/// retried until that deadline, so a node failure shows up as extra latency.
///
/// One caller's deadline doesn't affect other callers. An idle client keeps one connection open to discover new nodes.
/// On a single-threaded runtime, the client paces its writes into larger batches, which saves the servers 10 to 20 % of
/// their CPU.
///
/// # Cluster restores
/// A cluster that is restored from copies of its data directories comes back with an older shard map. The client
/// accepts that map once most nodes have reported it for a second. The client then opens new sessions and clears its
/// caches. In-flight writes fail with `SessionExpired` and an unknown outcome.
///
/// If `kv-server recover` was not run on the copies, two holders of a distributed lock can get the same fencing token.
/// The client tells the holders apart by the value stored in the lock, so give each holder a unique value.
///
/// # Runtimes
/// Connections run on the Tokio runtime in which the client connected. If that runtime shuts down or stops running,
/// they move to the runtime of a later call. Locks, snapshots and watched maps are no longer maintained after their
/// runtime shuts down.
///
/// # Dropping a future
/// Once a future has been polled, its request and retries continue even if it is not polled again.
///
/// Dropping the future cancels the call. This is harmless for a read. A write may already have been sent, in which case
/// it is applied either once or not at all, and the client doesn't report which.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) backend: Backend,
}

impl Client {
    /// Creates a client whose calls are executed by a node in the same process, with `deadline` as the default
    /// deadline.
    #[doc(hidden)] // Used by kv-server.
    pub fn relayed(relay: impl super::backend::Relay + 'static, deadline: Duration) -> Self {
        Self { backend: Backend::relayed(relay, deadline) }
    }

    /// Returns a clone whose writes may change the records of topics and blobs.
    #[doc(hidden)] // Outside of this crate, only for tests that forge records.
    #[must_use]
    pub fn with_record_access(&self) -> Self {
        let mut client = self.clone();
        client.backend.has_record_access = true;
        client
    }

    /// Returns a client that sees only the keys that start with `prefix`, such as those of one tenant. It prepends the
    /// prefix to the keys, ranges and lock names that you pass, and removes it from the keys in results, events and
    /// [`Error::key`]. It is as cheap as a clone, and shares this client's connections, settings and caches.
    ///
    /// * End the prefix with a separator. Otherwise `tenant/7` includes the keys of `tenant/70`. To escape a name that a
    ///   user chose, pass a [`KeyPath`](crate::KeyPath).
    /// * A hash tag in the prefix overrides the tags of the keys, so all keys are then in one shard.
    /// * The prefix counts towards the size limits of keys and transactions.
    /// * Topics, blobs, backups and calls about the whole cluster fail with `Invalid`. A transaction can still publish to
    ///   a topic from an unprefixed client, and can be fenced by any client's lock.
    /// * [Partitions](Client::partitions) and watch tokens only work with a client that has the same prefix.
    /// * **The prefix is not a security boundary**, because only the client applies it. Use permissions for that.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let tenant = client.prefixed("tenant/7/")?;
    /// tenant.put("plan", "free").await?;
    /// assert_eq!(tenant.scan(..).await?[0].key, "plan");
    /// assert_eq!(client.scan(..).await?[0].key, "tenant/7/plan");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with `Invalid` if the prefix is empty, is too long for any key, or has unbalanced or empty braces.
    pub fn prefixed(&self, prefix: impl AsRef<[u8]>) -> Result<Self> {
        let mut client = self.clone();
        client.backend.prefix = self.backend.prefix.join(prefix.as_ref())?;
        Ok(client)
    }

    /// Reads a key. Returns `None` if the key doesn't exist.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// # client.put("hello", "world").await?;
    /// use kv_client::Consistency;
    /// use std::time::Duration;
    ///
    /// let entry = client.get("hello").await?.expect("it is there");
    /// assert_eq!(entry.value, "world");
    /// // Any replica may serve this read, provided that the result is at most a second out of date.
    /// let entry = client.get("hello").consistency(Consistency::Bounded(Duration::from_secs(1))).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with `Invalid` if the key is empty or too long. See [`ErrorKind`](crate::ErrorKind) for other errors. The
    /// outcome of a failed read is always `NotApplied`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get::new(self.backend.clone(), key.as_ref())
    }

    /// Writes a value to a key.
    ///
    /// The value is converted to [`Bytes`], which doesn't copy a `String`, `Vec<u8>`, `&'static str` or `Bytes`. For a
    /// borrowed string or byte slice, as in `put(key, &string)`, use [`Client::put_copy`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use kv_client::{ErrorKind, Previous};
    ///
    /// let receipt = client.put("lock", "me").if_absent().await?;
    /// let error = client.put("lock", "you").if_absent().await.unwrap_err();
    /// assert_eq!((error.kind(), error.current()), (ErrorKind::Conflict, receipt.revision));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with `Invalid` if the key or value is outside the size limits or the options are incompatible, and with
    /// `Conflict` if a condition is not met. See [`ErrorKind`](crate::ErrorKind) for other errors. The write is applied
    /// at most once, and [`Error::outcome`] indicates whether it may have been applied.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Put {
        Put::new(self.backend.clone(), key.as_ref(), value.into())
    }

    /// Like [`Client::put`], but copies the value, so that it can be borrowed.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let name = String::from("Ada");
    /// client.put_copy("user/1", &name).await?;
    /// client.put_copy("initial/1", &name[..1]).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`Client::put`].
    pub fn put_copy(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put {
        self.put(key, Bytes::copy_from_slice(value.as_ref()))
    }

    /// Updates a key based on its current entry, using compare-and-set, and returns the resulting entry.
    ///
    /// The closure receives the current entry, or `None` if the key doesn't exist, and returns the new value. If
    /// another writer changes the key in the meantime, the update is retried with the new entry until the deadline, so
    /// no concurrent change is lost. The closure may therefore run several times and should have no side effects.
    /// Conflicting calls of one client take turns, as described for [`Client::transaction`].
    ///
    /// The closure can return any value that [`Client::put`] accepts, or a [`Next`], which can also delete the key or
    /// leave it unchanged. For a closure that can fail, use [`Client::try_update`]. If the closure panics, nothing is
    /// written.
    ///
    /// Like a put, writing a new value removes the key's TTL. Use [`Update::keep_ttl`] to keep the current expiry time,
    /// or [`Update::ttl`] to set a new one.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use kv_client::Next;
    ///
    /// let queue = client.update("queue", |old| match old {
    ///     Some(entry) => [&entry.value[..], b",job"].concat(),
    ///     None => b"job".to_vec(),
    /// });
    /// assert_eq!(queue.await?.expect("it was written").value, "job");
    ///
    /// let released = client.update("lock", |old| match old {
    ///     Some(entry) if entry.value == "me" => Next::Delete,
    ///     _ => Next::Keep,
    /// });
    /// assert_eq!(released.await?, None);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`Client::get`] and [`Client::put`], except that this never fails with `Conflict`. If every attempt
    /// loses to another writer until the deadline, the call fails with `Timeout` and has not changed the key.
    pub fn update<'a, N: Into<Next>>(
        &self,
        key: impl AsRef<[u8]>,
        mut decide: impl FnMut(Option<&Entry>) -> N + Send + 'a,
    ) -> Update<'a> {
        Update::new(self.backend.clone(), key.as_ref(), Box::new(move |held| Ok(decide(held).into())))
    }

    /// Like [`Client::update`], but with a closure that can fail. An error from the closure aborts the update without
    /// writing anything. Client errors are converted to the closure's error type, as with `?`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// type Failed = Box<dyn std::error::Error + Send + Sync>;
    ///
    /// client.put("visits", "41").await?;
    /// let visits = client.try_update("visits", |old| {
    ///     let count: u64 = old.map_or(Ok("0"), |entry| std::str::from_utf8(&entry.value))?.parse()?;
    ///     Ok::<_, Failed>((count + 1).to_string())
    /// });
    /// assert_eq!(visits.await?.expect("it was written").value, "42");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns the closure's error, or any error of [`Client::update`].
    pub fn try_update<'a, N: Into<Next>, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        mut decide: impl FnMut(Option<&Entry>) -> std::result::Result<N, E> + Send + 'a,
    ) -> Update<'a, E> {
        Update::new(self.backend.clone(), key.as_ref(), Box::new(move |held| decide(held).map(Into::into)))
    }

    /// Deletes a key. Deleting a key that doesn't exist succeeds without changing anything, and returns revision 0.
    ///
    /// # Errors
    /// Same as [`Client::put`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        Delete::new(self.backend.clone(), key.as_ref())
    }

    /// Reads multiple keys concurrently, and returns the results in the same order as the keys. Each key is read
    /// separately, so the results don't form a consistent [snapshot](Client::snapshot).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let entries: Vec<_> = client.get_many(["a", "b"]).await.into_iter().collect::<kv_client::Result<_>>()?;
    /// assert_eq!(entries, [None, None]);
    /// # Ok(()) }
    /// ```
    pub fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> GetMany {
        let keys = keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref())).collect();
        GetMany::new(self.backend.clone(), keys)
    }

    /// Waits until a write made with `Durability::Async` is known to be either durable or lost, and returns the
    /// outcome. `token` comes from the write's receipt.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use kv_client::{Durability, Fate};
    ///
    /// let receipt = client.put("hello", "world").durability(Durability::Async).await?;
    /// if let Some(token) = receipt.token {
    ///     assert_eq!(client.wait_durable(token).await?, Fate::Durable);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`Client::get`].
    pub fn wait_durable(&self, token: Token) -> WaitDurable {
        WaitDurable::new(self.backend.clone(), token)
    }

    /// Reads a key along with its remaining time to live. Returns `None` if the key doesn't exist.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use std::time::Duration;
    ///
    /// client.put("session/7", "ada").ttl(Duration::from_mins(1)).await?;
    /// client.renew("session/7", Duration::from_hours(1)).await?;
    /// let entry = client.ttl("session/7").await?.expect("it is there");
    /// assert!(entry.ttl > Some(Duration::from_mins(1)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`Client::get`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> GetTtl {
        GetTtl::new(self.backend.clone(), key.as_ref())
    }

    /// Sets a new time to live on a key, counted from now. The key's value and revision don't change, so watches are
    /// not notified. The write always uses `Durability::Sync`.
    ///
    /// # Errors
    /// Fails with `Conflict` if the key doesn't exist. Other errors are the same as for [`Client::put`].
    pub fn renew(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Renew {
        Renew::new(self.backend.clone(), key.as_ref(), Some(ttl))
    }

    /// Removes a key's time to live, so that it never expires. The key's value and revision don't change, so watches
    /// are not notified. The write always uses `Durability::Sync`.
    ///
    /// # Errors
    /// Same as [`Client::renew`].
    pub fn remove_ttl(&self, key: impl AsRef<[u8]>) -> Renew {
        Renew::new(self.backend.clone(), key.as_ref(), None)
    }

    /// Adds `by` to the counter stored at a key, and returns the new value. A counter is stored as the shortest decimal
    /// representation of an `i64`, and a missing key counts as 0. The key keeps its time to live. The write always uses
    /// `Durability::Sync`. To limit the result, add [`Increment::at_least`] or [`Increment::at_most`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// assert_eq!(client.increment("stock", 10).await?, 10);
    /// assert_eq!(client.increment("stock", -3).await?, 7);
    /// assert_eq!(client.get("stock").await?.expect("it is there").value, "7");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// * `Conflict` if the result would violate a bound. [`Error::counter`] returns the unchanged value.
    /// * `Invalid` if the value is not a number, the sum overflows, or the lower bound is above the upper bound.
    ///
    /// Other errors are the same as for [`Client::put`].
    pub fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Increment {
        Increment::new(self.backend.clone(), key.as_ref(), by)
    }

    /// Waits until dropped lock guards and topic consumers have finished releasing their locks and messages in the
    /// background. This covers all clones of the client. Call it before the program exits, or the program's next run
    /// has to wait for those locks and messages to time out.
    ///
    /// This method also waits until the keys of dropped [registrations](Client::register) are deleted.
    ///
    /// Guards and consumers that are still alive keep their locks and messages. The client remains usable, and its
    /// connections are closed when its last clone is dropped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let guard = client.lock("report").await?;
    /// drop(guard);
    /// client.close().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns the error of a release that failed in the last 30 s, or `Timeout` if the releases don't finish within
    /// the client's deadline.
    pub async fn close(&self) -> Result<()> {
        self.backend.releases().finish(self.backend.call_deadline(None)).await
    }

    /// Checks that every shard that stores keys has a leader with a quorum. Use it for an application's health check.
    ///
    /// The check sends one small linearizable read to each shard, and writes nothing. Like any call it retries until
    /// its deadline, so a leader election only delays it. It doesn't detect that writes would fail, as on a full disk.
    ///
    /// A user who may read only some keys must pass one of their prefixes to [`ReadyCheck::prefix`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// client.ready().prefix("shop/").deadline(std::time::Duration::from_secs(2)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with `Unavailable` or `Timeout` if a shard has no quorum, and names the shard in the message. Other errors
    /// are the same as for [`Client::scan`].
    pub fn ready(&self) -> ReadyCheck {
        ReadyCheck::new(self.backend.clone())
    }

    /// Returns the cluster's id, which can be passed to [`ClientBuilder::cluster`](crate::ClientBuilder::cluster).
    ///
    /// # Errors
    /// Same as [`Client::status`].
    pub async fn cluster_id(&self) -> Result<ClusterId> {
        Ok(self.backend.cluster(self.backend.call_deadline(None)).await?.routing.cluster())
    }

    /// Returns the counters and sizes of the client's [near-caches](crate::ClientBuilder::near_cache), summed over all
    /// caches. All values are 0 if the client has no near-cache.
    #[must_use]
    pub fn near_cache_statistics(&self) -> NearCacheStatistics {
        self.backend.near_caches().map_or_default(NearCaches::statistics)
    }

    /// Returns a warning if the client has discovered its cluster and none of the nodes is in the client's
    /// [zone](crate::ClientBuilder::zone).
    #[doc(hidden)] // Used by the `kv` command, which doesn't display log messages.
    #[must_use]
    pub fn zone_warning(&self) -> Option<String> {
        self.backend.found()?.cluster.routing.router().zone_warning()
    }
}
