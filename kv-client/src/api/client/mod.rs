//! The client that an application holds.

use std::{
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kv_core::{shard_map::ShardMap, types::ClusterId, watch::WatchToken};
use tokio::{sync::OnceCell, time::Instant};

use super::{
    builder::ClientBuilder,
    near_cache::{NearCache, NearCacheStatistics},
    operations::{
        update::{Next, Update},
        watch::{Feed, Subscription},
        write::{Delete, Get, GetMany, Put, WaitDurable},
    },
};
use crate::{
    admin::{
        Admin,
        status::{self, ClusterDetail, ClusterStatus},
    },
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Answer, Operation},
        types::{Consistency, Durability, Entry, Token},
    },
    net::watch::follower::follow,
    net::{claim::Claim, cluster::Cluster},
    testing::MemoryKv,
};

/// A client of one cluster. It is cheap to clone, can be used from many tasks at once, and is closed when its last
/// clone is dropped.
///
/// Each operation goes to the node that leads the key's shard, over one connection per node. Operations of concurrent
/// callers are joined into batches automatically, so many callers at once are faster than one after another. Every call
/// has a deadline, and is retried within it: a caller sees the failure of a node as latency.
///
/// # Dropping a future
/// A call ends when its future is dropped. That is harmless for a read. A write may already have been sent: it then
/// happens once or not at all, and the client does not report which.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    /// The locks on whose tokens the operations of this handle rely. Handles of the application have none.
    claims: Vec<Arc<Claim>>,
}

// A caller that panics leaves nothing half done: no code of a caller runs while the client changes its own state. The
// cell in `Backend` would hide that.
impl UnwindSafe for Client {}
impl RefUnwindSafe for Client {}

#[derive(Debug)]
struct Inner {
    backend: Backend,
    settings: ClientBuilder,
}

#[derive(Debug)]
enum Backend {
    /// Empty until the cluster is found.
    Cluster(OnceCell<Arc<Cluster>>),
    Memory(MemoryKv),
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Backend::Cluster(found) = &self.backend
            && let Some(cluster) = found.get()
        {
            cluster.close();
        }
    }
}

impl Client {
    /// Connects to a cluster with default settings. See [`ClientBuilder`] for others.
    ///
    /// ```no_run
    /// # async fn example() -> kv_client::Result<()> {
    /// let client = kv_client::Client::connect("kv://127.0.0.1:7101,127.0.0.1:7102").await?;
    /// client.put("hello", "world").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`ClientBuilder::url`] and [`ClientBuilder::connect`].
    pub async fn connect(url: impl AsRef<str>) -> Result<Self> {
        Self::builder().url(url.as_ref())?.connect().await
    }

    /// Configures a client with other settings than the defaults.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::new()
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
    /// `Invalid` if the key is empty or too long; otherwise see [`ErrorKind`]. The outcome of a read is always
    /// `NotApplied`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get::new(self.clone(), key.as_ref())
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
    /// condition did not hold; otherwise see [`ErrorKind`]. The write happens at most once; [`Error::outcome`] says
    /// whether it may have happened.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Put {
        Put::new(self.clone(), key.as_ref(), value.into())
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
        Update::new(self.clone(), key.as_ref(), Box::new(move |held| Ok(decide(held).into())))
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
        Update::new(self.clone(), key.as_ref(), Box::new(move |held| decide(held).map(Into::into)))
    }

    /// Deletes a key. Deleting an absent key succeeds, changes nothing, and returns revision 0.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        Delete::new(self.clone(), key.as_ref())
    }

    /// Reads many keys at once. The results are in the order of the keys. Each key is read separately, so together they
    /// are not a snapshot.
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
        GetMany::new(self.clone(), keys)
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
        WaitDurable::new(self.clone(), token)
    }

    /// The state of all nodes and shards of the cluster. Asks every node; a node that does not answer is listed with
    /// the reason.
    ///
    /// # Errors
    /// `Invalid` for a client in memory; after [`ClientBuilder::connect_lazy`], those of [`ClientBuilder::connect`].
    pub async fn status(&self) -> Result<ClusterStatus> {
        Ok(self.detailed_status().await?.status)
    }

    /// The same as [`Client::status`], with more about each node: the commit that it was built from, and whether it has
    /// caught up.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn detailed_status(&self) -> Result<ClusterDetail> {
        let deadline = Instant::now() + self.inner.settings.deadline.min(TIMEOUT_MAX);
        status::ask_all(self.cluster(deadline).await?).await
    }

    /// The id of the cluster, for [`ClientBuilder::cluster`].
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn cluster_id(&self) -> Result<ClusterId> {
        Ok(self.cluster(self.instant(None)).await?.routing.cluster())
    }

    /// A handle to look at the members of the cluster and to change them: to drain and remove nodes, and to move
    /// replicas and leaderships. See [`admin`](crate::admin).
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }

    /// The counts and the size of the [near-cache](ClientBuilder::near_cache). All are 0 for a client without one.
    #[must_use]
    pub fn near_cache_statistics(&self) -> NearCacheStatistics {
        let Backend::Cluster(found) = &self.inner.backend else { return NearCacheStatistics::default() };
        found.get().and_then(|cluster| cluster.near.as_ref()).map(NearCache::statistics).unwrap_or_default()
    }

    /// A client of a cluster. If the cluster is not found yet, the first call looks for it.
    pub(crate) fn of_cluster(settings: ClientBuilder, found: Option<Cluster>) -> Self {
        let backend = Backend::Cluster(OnceCell::new_with(found.map(Arc::new)));
        Self { inner: Arc::new(Inner { backend, settings }), claims: Vec::new() }
    }

    pub(crate) fn memory(memory: MemoryKv) -> Self {
        let inner = Arc::new(Inner { backend: Backend::Memory(memory), settings: ClientBuilder::new() });
        Self { inner, claims: Vec::new() }
    }

    /// A handle whose operations fail if a restore has made the token of one of these locks void.
    pub(crate) fn relying_on(&self, claims: &[Arc<Claim>]) -> Self {
        Self { inner: self.inner.clone(), claims: claims.to_vec() }
    }

    pub(crate) fn consistency(&self) -> Consistency {
        self.inner.settings.consistency
    }

    pub(crate) fn durability(&self) -> Option<Durability> {
        self.inner.settings.durability
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.inner.settings.deadline
    }

    pub(crate) async fn run(&self, operation: Operation, deadline: Option<Duration>) -> Result<Answer> {
        match &self.inner.backend {
            Backend::Cluster(found) => {
                let deadline = self.instant(deadline);
                let cluster = self.found(found, deadline).await?;
                match &cluster.near {
                    Some(near) => near.run(cluster, &operation, &self.claims, deadline).await,
                    None => cluster.run(&operation, &self.claims, deadline).await,
                }
            }
            Backend::Memory(memory) => memory.run(operation),
        }
    }

    /// Starts a watch. Returns its first token, and its news from there on.
    pub(crate) async fn subscribe(
        &self,
        watch: Subscription,
        deadline: Option<Duration>,
    ) -> Result<(WatchToken, Feed)> {
        match &self.inner.backend {
            Backend::Cluster(found) => {
                let deadline = self.instant(deadline);
                follow(self.found(found, deadline).await?.clone(), watch, deadline).await
            }
            Backend::Memory(memory) => memory.subscribe(watch),
        }
    }

    /// Looks at the map of the shards. That of a store in memory is empty.
    pub(crate) async fn with_map<T>(&self, deadline: Option<Duration>, look: impl FnOnce(&ShardMap) -> T) -> Result<T> {
        let router = match &self.inner.backend {
            Backend::Cluster(found) => Some(self.found(found, self.instant(deadline)).await?.routing.router()),
            Backend::Memory(_) => None,
        };
        Ok(look(router.as_ref().and_then(|router| router.map()).unwrap_or(&ShardMap::default())))
    }

    /// The end of a call that begins now.
    fn instant(&self, deadline: Option<Duration>) -> Instant {
        Instant::now() + deadline.unwrap_or(self.inner.settings.deadline).min(TIMEOUT_MAX)
    }

    /// The cluster.
    ///
    /// # Errors
    /// `Invalid` for a client in memory; else those of [`ClientBuilder::connect`].
    pub(crate) async fn cluster(&self, deadline: Instant) -> Result<&Arc<Cluster>> {
        match &self.inner.backend {
            Backend::Cluster(found) => self.found(found, deadline).await,
            Backend::Memory(_) => Err(Error::not_applied(ErrorKind::Invalid, "a client in memory has no cluster")),
        }
    }

    /// The cluster. The first caller looks for it; if its deadline passes before, the next caller goes on.
    async fn found<'a>(&self, found: &'a OnceCell<Arc<Cluster>>, deadline: Instant) -> Result<&'a Arc<Cluster>> {
        if let Some(cluster) = found.get() {
            return Ok(cluster);
        }
        let looked_for =
            found.get_or_try_init(async || Ok(Arc::new(Cluster::connect(&self.inner.settings, deadline).await?)));
        tokio::time::timeout_at(deadline, looked_for).await.unwrap_or_else(|_| {
            Err(Error::not_applied(ErrorKind::Unavailable, "the cluster was not found before the deadline"))
        })
    }
}

/// The longest deadline of a call. A longer one is shortened to this.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
