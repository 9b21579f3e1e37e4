//! The client that an application holds. Each method only makes the builder of an [operation](super::operations).
//!
//! This file has the operations on single keys, and [`multi_key`] those on several.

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
        update::{Next, Update},
        write::{Delete, Put, WaitDurable},
    },
};
use crate::model::{
    error::{Error, Result},
    types::{Entry, Token},
    value::IntoValue,
};

/// A client of one cluster. It is cheap to clone, can be used from many tasks at once, and is closed when its last
/// clone is dropped.
///
/// Each operation goes to the node that leads the key's shard, over one connection per node. Operations of concurrent
/// callers are joined into batches automatically, so many callers at once are faster than one after another. Every call
/// has a deadline, and is retried within it: a caller sees the failure of a node as latency.
///
/// One caller's deadline does not affect other callers. An idle client keeps one connection, to learn of new nodes. On
/// a runtime with one thread, the client paces its writes into larger batches, which saves the servers 10 to 20 % of
/// their CPU.
///
/// After a cluster is restored from copies of its directories, the client takes the older map once most nodes have
/// reported that map for a second. It then opens new sessions, and empties its near-caches. Writes that were under way
/// fail with `SessionExpired` and an unknown outcome. If the restore has skipped `kv-server recover`, two holders of a
/// lock can get the same fencing token. The client tells them apart by the lock's value, so keep that value unique.
///
/// # Runtimes
/// The connections run in the Tokio runtime that has connected. If it ends or stops running, they move to the runtime of
/// a later call. Locks, snapshots and watched maps are not kept up beyond the end of their runtime.
///
/// # Dropping a future
/// After its first poll, a request and its retries go on even if the future is not polled.
///
/// A call ends when its future is dropped. That is harmless for a read. A write may already have been sent: it then
/// happens once or not at all, and the client does not report which.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) backend: Backend,
}

impl Client {
    /// A client whose calls a node runs, with this default deadline.
    #[doc(hidden)] // For the server.
    pub fn relayed(relay: impl super::backend::Relay + 'static, deadline: Duration) -> Self {
        Self { backend: Backend::relayed(relay, deadline) }
    }

    /// Reads a key. Returns `None` if the key is absent.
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
    /// // Any replica may answer, if the answer is at most a second old.
    /// let entry = client.get("hello").consistency(Consistency::Bounded(Duration::from_secs(1))).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if the key is empty or too long; otherwise see [`ErrorKind`](crate::ErrorKind). The outcome of a read
    /// is always `NotApplied`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get::new(self.backend.clone(), key.as_ref())
    }

    /// Writes a key.
    ///
    /// The value is converted to [`Bytes`], without a copy for a `String`, a `Vec<u8>`, a `&'static str` or `Bytes`.
    /// For borrowed text or bytes, as in `put(key, &string)`, use [`Client::put_copy`].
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
    /// `Invalid` if the key or the value is out of bounds, or if the options exclude each other; `Conflict` if a
    /// condition did not hold; otherwise see [`ErrorKind`](crate::ErrorKind). The write happens at most once;
    /// [`Error::outcome`] says whether it may have happened.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Put {
        Put::new(self.backend.clone(), key.as_ref(), value.into())
    }

    /// Writes a key with a copy of the value, which may be borrowed. Otherwise the same as [`Client::put`].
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
    /// As [`Client::put`].
    pub fn put_copy(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put {
        self.put(key, Bytes::copy_from_slice(value.as_ref()))
    }

    /// Changes a key depending on its current entry, by compare-and-set. The closure gets the entry, or `None` if the
    /// key is absent, and returns the new value. If another writer changes the key in between, the closure runs again
    /// with the new entry, until the deadline, so no other writer's change is lost. The closure may run several times
    /// and should have no side effects. Returns the entry that the key holds afterwards.
    ///
    /// The closure returns any value that [`Client::put`] takes, or a [`Next`], which can also delete the key or keep
    /// it as it is. For a closure that can fail, use [`Client::try_update`]. If the closure panics, nothing is written.
    ///
    /// The new value makes a key with a deadline permanent, as a put does. [`Update::keep_ttl`] keeps the deadline, and
    /// [`Update::ttl`] sets a new one.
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
    /// Those of [`Client::get`] and [`Client::put`], except `Conflict`. If other writers win every time until the
    /// deadline, the error is `Timeout`, and this call has not changed the key.
    pub fn update<'a, N: Into<Next>>(
        &self,
        key: impl AsRef<[u8]>,
        mut decide: impl FnMut(Option<&Entry>) -> N + Send + 'a,
    ) -> Update<'a> {
        Update::new(self.backend.clone(), key.as_ref(), Box::new(move |held| Ok(decide(held).into())))
    }

    /// The same as [`Client::update`], with a closure that can fail. Its error ends the update, and nothing is written.
    /// Errors of the client are converted to the closure's error type, as by `?`.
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
    /// That of the closure, and those of [`Client::update`].
    pub fn try_update<'a, N: Into<Next>, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        mut decide: impl FnMut(Option<&Entry>) -> std::result::Result<N, E> + Send + 'a,
    ) -> Update<'a, E> {
        Update::new(self.backend.clone(), key.as_ref(), Box::new(move |held| decide(held).map(Into::into)))
    }

    /// Deletes a key. Deleting an absent key succeeds, changes nothing, and returns revision 0.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        Delete::new(self.backend.clone(), key.as_ref())
    }

    /// Reads many keys at once. The results are in the order of the keys. Each key is read separately, so together they
    /// are not a [snapshot](Client::snapshot).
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

    /// Waits until an async write is durable or lost, and says which.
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
    /// As [`Client::get`].
    pub fn wait_durable(&self, token: Token) -> WaitDurable {
        WaitDurable::new(self.backend.clone(), token)
    }

    /// Reads a key with the time that it has left. Returns `None` if the key is absent.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use std::time::Duration;
    ///
    /// client.put("session/7", "ada").ttl(Duration::from_secs(60)).await?;
    /// client.renew("session/7", Duration::from_secs(3600)).await?;
    /// let entry = client.ttl("session/7").await?.expect("it is there");
    /// assert!(entry.ttl > Some(Duration::from_secs(60)));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Client::get`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> GetTtl {
        GetTtl::new(self.backend.clone(), key.as_ref())
    }

    /// Gives a key a new time to live, counted from now. Its value and its revision stay, so watches are not told. The
    /// write is always sync.
    ///
    /// # Errors
    /// `Conflict` if the key is absent; otherwise as [`Client::put`].
    pub fn renew(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Renew {
        Renew::new(self.backend.clone(), key.as_ref(), Some(ttl))
    }

    /// Removes a key's deadline, so that it lives for ever. Its value and its revision stay, so watches are not told. The write
    /// is always sync. The cluster must have level 3.
    ///
    /// # Errors
    /// As [`Client::renew`].
    pub fn remove_ttl(&self, key: impl AsRef<[u8]>) -> Renew {
        Renew::new(self.backend.clone(), key.as_ref(), None)
    }

    /// Adds to the number that a key holds, and returns the sum. A number is the shortest decimal text of an `i64`, and an
    /// absent key counts as 0. The key keeps its time to live. The write is always sync.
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
    /// `Invalid` if the value is no number, or the sum overflows; the key is unchanged then. Otherwise as
    /// [`Client::put`].
    pub fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Increment {
        Increment::new(self.backend.clone(), key.as_ref(), by)
    }

    /// Waits for the releases that dropped lock guards and consumers have begun in the background, also those of clones.
    /// Call it before the program ends, or the next run must wait until these locks and jobs time out.
    ///
    /// Guards and consumers that still exist keep what they hold. The client stays usable, and its connections close with
    /// its last clone.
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
    /// That of a release that has failed in the last 30 s; `Timeout` after the client's deadline.
    pub async fn close(&self) -> Result<()> {
        self.backend.releases().finish(self.backend.call_deadline(None)).await
    }

    /// The id of the cluster, for [`ClientBuilder::cluster`](crate::ClientBuilder::cluster).
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn cluster_id(&self) -> Result<ClusterId> {
        Ok(self.backend.cluster(self.backend.call_deadline(None)).await?.routing.cluster())
    }

    /// The counts and the size of the [near-caches](crate::ClientBuilder::near_cache), added up. All are 0 for a client without one.
    #[must_use]
    pub fn near_cache_statistics(&self) -> NearCacheStatistics {
        self.backend.near_caches().map(NearCaches::statistics).unwrap_or_default()
    }

    /// A warning if the client has found its cluster, and no node is in the client's [zone](crate::ClientBuilder::zone).
    #[doc(hidden)] // For `kv`, which has no log.
    #[must_use]
    pub fn zone_warning(&self) -> Option<String> {
        self.backend.found()?.cluster.routing.router().zone_warning()
    }

    /// The cluster's level, by the client's map.
    #[doc(hidden)] // For the server.
    pub async fn level(&self) -> Result<kv_core::level::Level> {
        self.backend.level().await
    }
}
