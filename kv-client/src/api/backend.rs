//! The backend that executes a client's operations: a cluster with the client's near-cache in front of it, an
//! in-process store, or a snapshot of either.
//!
//! The backend of a [prefixed client](Client::prefixed) translates the keys of single-key operations itself. Operations
//! on ranges and transactions need full keys earlier, to find their shards and queues. They call [`Backend::unprefixed`]
//! first, and a backend that still has its prefix rejects them, so that no operation can bypass the prefix by mistake.

use std::{
    collections::HashMap,
    fmt::{self, Debug},
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use kv_core::{error::Error as CoreError, range::KeyRange, shard_map::ShardMap, types::Key, watch::WatchToken};
use kv_proto::v1;
use tokio::{
    runtime::{self, Handle},
    time::{Instant, timeout_at},
};
use tracing::Instrument;

use super::{
    client::Client,
    near_cache::{self, NearCaches},
    operations::contention::queues::KeyQueues,
    records,
    releases::Releases,
};
use crate::{
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        operation::{Answer, Feed, Operation, Subscription, Write},
        poison::lock,
        prefix::Prefix,
        snapshot::{View, check_read},
        types::{Consistency, DEADLINE_DEFAULT, Durability, TIMEOUT_MAX},
    },
    net::{
        call::trace::{span, traced},
        claim::Claim,
        cluster::Cluster,
        convert, dial, snapshot,
        spawned_future::{SpawnedFuture, runtime_ended},
        watch::{connections::Connections, follower::follow},
    },
};

/// A client's configuration: its connection settings, its client-side caches, and the defaults for its operations.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) dial: dial::settings::Settings,
    pub(crate) near_caches: Vec<near_cache::Settings>,
    // Defaults for operations that don't set their own.
    pub(crate) deadline: Duration,
    pub(crate) consistency: Consistency,
    pub(crate) durability: Option<Durability>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            dial: dial::settings::Settings::default(),
            near_caches: Vec::new(),
            deadline: DEADLINE_DEFAULT,
            consistency: Consistency::default(),
            durability: None,
        }
    }
}

/// An in-process store. Outside of this crate's tests, the only implementation is
/// [`MemoryKv`](crate::testing::MemoryKv).
pub(crate) trait LocalStore: Debug + Send + Sync {
    /// Executes an operation against the store and returns its result.
    fn run(&self, operation: Operation) -> BoxFuture<'_, Result<Answer>>;

    /// Starts a watch. Returns its initial resume token and the feed of subsequent updates.
    fn subscribe(&self, subscription: Subscription) -> Result<(WatchToken, Feed)>;

    /// Opens a snapshot of a key range.
    fn snapshot(&self, range: &KeyRange) -> Result<Box<dyn View>>;
}

/// Executes a client's calls directly on a node in the same process. This lets the server implement its topic API with
/// the client library's code.
pub trait Relay: Debug + Send + Sync {
    /// Executes one call on the local node, with `time` as its timeout. The call is not part of a client session, which
    /// is the mechanism that deduplicates retried writes.
    fn call(
        &self,
        call: v1::op::Operation,
        time: Duration,
    ) -> BoxFuture<'_, std::result::Result<v1::result::Result, CoreError>>;

    /// Returns the maximum number of bytes that a topic subscriber should prefetch. The limit exists because all
    /// subscribers in the node's process share its memory.
    fn read_ahead_bytes(&self) -> u64 {
        u64::MAX
    }
}

/// A cluster that the client has discovered, along with the watch connections and near-caches that depend on it.
pub(super) struct ConnectedCluster {
    pub(super) cluster: Arc<Cluster>,
    watches: Arc<Connections>,
    near_caches: NearCaches,
}

impl ConnectedCluster {
    /// Discovers the cluster and creates the near-caches for it.
    ///
    /// # Errors
    /// Same as [`Cluster::connect`].
    pub(super) async fn discover(settings: &Settings, deadline: Instant) -> Result<Self> {
        let cluster = Arc::new(Cluster::connect(&settings.dial, deadline).await?);
        let near_caches = NearCaches::new(&settings.near_caches, &cluster);
        Ok(Self { cluster, watches: Arc::default(), near_caches })
    }
}

/// Explicitly closes the cluster connections and the client-side caches. Both are referenced by background tasks, so
/// they would otherwise never be dropped.
impl Drop for ConnectedCluster {
    fn drop(&mut self) {
        self.cluster.close();
        self.near_caches.close();
    }
}

/// Executes a client's operations. The backend is shared by the client, its clones and their operation builders, and is
/// closed when the last of them is dropped.
#[derive(Clone)]
pub(crate) struct Backend {
    shared: Arc<Shared>,
    /// The distributed locks that guard this backend's operations. If a cluster restore invalidates the fencing token
    /// of one of these locks, the operations fail. Empty for the backend of a [`Client`](crate::Client).
    claims: Vec<Arc<Claim>>,
    /// Whether writes may change the [records] of topics and blobs. This is only set for the code that maintains them.
    pub(super) has_record_access: bool,
    /// The prefix to which the keys of this backend's operations are relative.
    pub(super) prefix: Prefix,
}

// A panic in application code can't leave the client inconsistent, because no application code runs while the client
// updates its state. The cell in `Store` keeps the compiler from inferring this.
impl UnwindSafe for Backend {}
impl RefUnwindSafe for Backend {}

/// Formats the backend briefly, without in-flight calls or stored data, because the `Debug` output of every client and
/// operation includes it.
impl Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.shared.store {
            Store::Cluster(lazy) => f
                .debug_struct("Cluster")
                .field("endpoints", &self.shared.settings.dial.endpoints)
                .field("nodes", &lazy.first_addresses())
                .finish(),
            Store::Local(_) => f.write_str("Memory"),
            Store::Relayed(_) => f.write_str("Relayed"),
            Store::Snapshot { origin, .. } => f.debug_tuple("Snapshot").field(origin).finish(),
        }
    }
}

struct Shared {
    store: Store,
    settings: Settings,
    releases: Arc<Releases>,
    key_queues: KeyQueues,
}

enum Store {
    Cluster(LazyCluster),
    Local(Box<dyn LocalStore>),
    Relayed(Box<dyn Relay>),
    Snapshot {
        view: Box<dyn View>,
        range: KeyRange,
        /// The backend that opened the snapshot. It keeps the connection open and provides the shard map.
        origin: Backend,
    },
}

/// A cluster connection that is established lazily, on first use.
#[derive(Clone)]
struct LazyCluster {
    found: Arc<OnceLock<ConnectedCluster>>,
    /// One lock per Tokio runtime, held while a task on that runtime discovers the cluster's nodes. The lock isn't
    /// shared between runtimes, because the runtime that holds it may have stopped running.
    discovery_locks: Arc<Mutex<HashMap<runtime::Id, DiscoveryLock>>>,
}

type DiscoveryLock = Arc<tokio::sync::Mutex<()>>;

impl LazyCluster {
    /// Returns the addresses of the first few nodes that the client currently knows.
    fn first_addresses(&self) -> Vec<String> {
        const SHOWN_MAX: usize = 5;
        let Some(found) = self.found.get() else { return Vec::new() };
        let routing = &found.cluster.routing;
        routing.members().into_iter().filter_map(|node| routing.address(node)).take(SHOWN_MAX).collect()
    }

    fn discovery_lock(&self) -> DiscoveryLock {
        let mut locks = lock(&self.discovery_locks);
        locks.retain(|_, turn| Arc::strong_count(turn) > 1);
        locks.entry(Handle::current().id()).or_default().clone()
    }

    /// Discovers the cluster's nodes and connects to them. If another caller is already doing so, waits for it, and
    /// only makes its own attempt if that one fails.
    ///
    /// Discovery runs in a separate task, so that it can finish even if the caller gives up. This matters when a node
    /// is hung: discovery then takes half a second, which may be longer than every caller's deadline.
    async fn discover(self, settings: Settings, deadline: Instant) -> Result<()> {
        let late = |_| Error::not_applied(ErrorKind::Unavailable, "the cluster was not found before the deadline");
        let turn = timeout_at(deadline, self.discovery_lock().lock_owned()).await.map_err(late)?;
        if self.found.get().is_some() {
            return Ok(());
        }

        let search = tokio::spawn(async move {
            let connected =
                timeout_at(deadline, ConnectedCluster::discover(&settings, deadline)).await.map_err(late)??;
            self.found.get_or_init(|| connected);
            drop(turn);
            Ok(())
        });
        search.await.map_err(|_| runtime_ended())?
    }
}

impl Backend {
    /// Creates a backend for a cluster. If `connected` is `None`, the first call discovers the cluster.
    pub(super) fn of_cluster(settings: Settings, connected: Option<ConnectedCluster>) -> Self {
        let found = Arc::new(connected.map_or_default(OnceLock::from));
        Self::new(Store::Cluster(LazyCluster { found, discovery_locks: Arc::default() }), settings)
    }

    pub(crate) fn local(store: impl LocalStore + 'static) -> Self {
        Self::new(Store::Local(Box::new(store)), Settings::default())
    }

    pub(super) fn relayed(relay: impl Relay + 'static, deadline: Duration) -> Self {
        Self::new(Store::Relayed(Box::new(relay)), Settings { deadline, ..Settings::default() })
    }

    fn new(store: Store, settings: Settings) -> Self {
        let shared = Shared { store, settings, releases: Arc::default(), key_queues: KeyQueues::default() };
        Self { shared: Arc::new(shared), claims: Vec::new(), has_record_access: false, prefix: Prefix::default() }
    }

    /// Returns a clone of this backend that is tied to the given distributed locks. Its operations fail if a cluster
    /// restore has invalidated the fencing token of any of these locks.
    pub(super) fn with_claims(&self, claims: &[Arc<Claim>]) -> Self {
        Self {
            shared: self.shared.clone(),
            claims: claims.to_vec(),
            has_record_access: self.has_record_access,
            prefix: self.prefix.clone(),
        }
    }

    /// Separates the prefix from this backend, which then takes full keys.
    ///
    /// # Errors
    /// Fails with `Invalid` if the backend belongs to a topic or blob bucket of a prefixed client.
    pub(super) fn unprefixed(mut self) -> Result<(Self, Prefix)> {
        if self.has_record_access {
            self.check_unprefixed("topics and blobs")?;
        }
        let prefix = std::mem::take(&mut self.prefix);
        Ok((self, prefix))
    }

    fn check_unprefixed(&self, what: &str) -> Result<()> {
        if self.prefix.is_set() {
            let message = format!("{what} are outside a prefixed client's keys; use the client that it was made from");
            return Err(Error::not_applied(ErrorKind::Invalid, message));
        }
        Ok(())
    }

    pub(super) fn releases(&self) -> &Arc<Releases> {
        &self.shared.releases
    }

    pub(super) fn key_queues(&self) -> &KeyQueues {
        &self.shared.key_queues
    }

    pub(super) fn consistency(&self) -> Consistency {
        self.shared.settings.consistency
    }

    pub(super) fn durability(&self) -> Option<Durability> {
        self.shared.settings.durability
    }

    /// Returns the maximum number of bytes that a topic subscriber should prefetch. See [`Relay::read_ahead_bytes`].
    pub(crate) fn read_ahead_bytes(&self) -> u64 {
        match &self.shared.store {
            Store::Relayed(relay) => relay.read_ahead_bytes(),
            Store::Cluster(_) | Store::Local(_) | Store::Snapshot { .. } => u64::MAX,
        }
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.shared.settings.deadline
    }

    /// Returns the instant at which a call that starts now times out. Uses the client's default timeout if `deadline`
    /// is `None`.
    pub(crate) fn call_deadline(&self, deadline: Option<Duration>) -> Instant {
        Instant::now() + self.call_timeout(deadline)
    }

    fn call_timeout(&self, deadline: Option<Duration>) -> Duration {
        deadline.unwrap_or(self.deadline()).min(TIMEOUT_MAX)
    }

    /// Returns the connected cluster, or `None` if the client has not discovered one.
    pub(super) fn found(&self) -> Option<&ConnectedCluster> {
        let Store::Cluster(lazy) = &self.shared.store else { return None };
        lazy.found.get()
    }

    /// Returns the near-caches, or `None` if the client has not discovered a cluster.
    pub(super) fn near_caches(&self) -> Option<&NearCaches> {
        Some(&self.found()?.near_caches)
    }

    /// Executes an operation. The operation may start before the returned future is first polled.
    pub(super) fn run(&self, operation: Operation, deadline: Option<Duration>) -> impl Future<Output = Result<Answer>> {
        if self.prefix.is_set() {
            return Either::Right(self.run_prefixed(operation, deadline));
        }

        let unchecked =
            if self.has_record_access { Vec::new() } else { records::keys_to_check(operation.write_need()) };
        if !unchecked.is_empty() {
            return Either::Right(self.check_and_run(unchecked, operation, self.call_deadline(deadline)));
        }

        let span = span(|| operation.name());
        if span.is_disabled()
            && let Store::Cluster(lazy) = &self.shared.store
            && let Some(connected) = lazy.found.get()
            && !connected.near_caches.applies_to(&operation)
        {
            let time = self.call_timeout(deadline);
            return Either::Left(connected.cluster.run_within(operation, &self.claims, time));
        }

        // Without the box, every call's future would be as large as this one, and would be copied several times.
        let call: BoxFuture<'_, _> = if span.is_disabled() {
            Box::pin(self.run_in_store(operation, deadline))
        } else {
            let name = operation.name();
            let outcome = operation.outcome_if_cancelled();
            Box::pin(traced(span, name, outcome, self.run_in_store(operation, deadline)))
        };
        Either::Right(call)
    }

    /// Executes a single-key operation whose key is relative to the prefix.
    fn run_prefixed(&self, mut operation: Operation, deadline: Option<Duration>) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(async move {
            let (backend, prefix) = self.clone().unprefixed()?;
            match &mut operation {
                Operation::Get { key, .. } | Operation::Write(Write { key, .. }) => *key = prefix.full_key(key)?,
                Operation::WaitDurable(_) => {}
                Operation::Page { .. } | Operation::Transact(_) | Operation::AwaitMessages(_) => {
                    return Err(Error::not_applied(ErrorKind::Internal, "the operation ignored the client's prefix"));
                }
            }

            let mut answer = backend.run(operation, deadline).await.map_err(|error| prefix.strip_error(error))?;
            if let Answer::Found(Some(found)) = &mut answer {
                found.key = Key::new(prefix.strip(found.key.as_bytes().clone()))?;
            }
            Ok(answer)
        })
    }

    /// Executes a write, unless one of `keys` is a record of a topic or blob.
    fn check_and_run(&self, keys: Vec<Bytes>, write: Operation, deadline: Instant) -> BoxFuture<'_, Result<Answer>> {
        let client = Client { backend: Self { has_record_access: true, ..self.clone() } };
        Box::pin(async move {
            records::check_writes(&client, &keys, deadline).await?;
            client.backend.run(write, Some(deadline.saturating_duration_since(Instant::now()))).await
        })
    }

    async fn run_in_store(&self, operation: Operation, deadline: Option<Duration>) -> Result<Answer> {
        match &self.shared.store {
            Store::Cluster(lazy) => {
                let deadline = self.call_deadline(deadline);
                let Some(connected) = lazy.found.get() else {
                    return self.discover_and_run(lazy, operation, deadline).await;
                };
                connected.near_caches.run(&connected.cluster, operation, &self.claims, deadline).await
            }
            Store::Local(store) => store.run(operation).await,
            Store::Relayed(relay) => {
                let result =
                    relay.call(convert::operation(&operation, None), deadline.unwrap_or(self.deadline())).await?;
                Ok(convert::answer(&operation, Some(result))?)
            }
            Store::Snapshot { view, range, .. } => {
                check_read(range, &operation)?;
                view.read(operation, self.call_deadline(deadline)).await
            }
        }
    }

    /// Opens a snapshot of a key range, and returns a backend that reads from it.
    pub(super) async fn open_snapshot(self, range: KeyRange, deadline: Option<Duration>) -> Result<Self> {
        let (origin, prefix) = self.unprefixed()?;
        let range = prefix.full_range(range)?;
        let deadline = origin.call_deadline(deadline);
        let view = match &origin.shared.store {
            Store::Local(store) => store.snapshot(&range)?,
            _ => {
                let open = snapshot::open(origin.cluster(deadline).await?, range.clone(), deadline);
                traced(span(|| "snapshot"), "snapshot", Outcome::NotApplied, open).await?
            }
        };
        let settings = Settings { deadline: origin.deadline(), ..Settings::default() };
        Ok(Self { prefix, ..Self::new(Store::Snapshot { view, range, origin }, settings) })
    }

    /// Closes the snapshot that this backend reads from. Does nothing for other backends.
    pub(super) async fn close_snapshot(&self) -> Result<()> {
        let Store::Snapshot { view, .. } = &self.shared.store else { return Ok(()) };
        view.close().await
    }

    /// Starts a watch on a relative range. Returns its initial resume token and the feed of subsequent updates, which
    /// have full keys.
    pub(super) async fn subscribe(
        &self,
        watch: Subscription,
        deadline: Option<Duration>,
    ) -> Result<(WatchToken, Feed)> {
        let (_, prefix) = self.clone().unprefixed()?;
        let watch = Subscription { range: prefix.full_range(watch.range)?, ..watch };
        match &self.shared.store {
            Store::Cluster(lazy) => {
                let deadline = self.call_deadline(deadline);
                let connected = self.connected(lazy, deadline).await?;
                let start = follow(connected.cluster.clone(), connected.watches.clone(), watch, deadline);
                traced(span(|| "watch"), "watch", Outcome::NotApplied, start).await
            }
            Store::Local(store) => store.subscribe(watch),
            Store::Relayed(_) => {
                Err(Error::not_applied(ErrorKind::Invalid, "a relayed client does not support watches"))
            }
            Store::Snapshot { .. } => {
                Err(Error::not_applied(ErrorKind::Invalid, "a snapshot does not support watches"))
            }
        }
    }

    /// Calls `inspect` with the client's shard map. The map is empty for an in-process store.
    pub(super) async fn with_map<T>(
        &self,
        deadline: Option<Duration>,
        inspect: impl FnOnce(&ShardMap) -> T,
    ) -> Result<T> {
        let backend = if let Store::Snapshot { origin, .. } = &self.shared.store { origin } else { self };
        let router = match &backend.shared.store {
            Store::Cluster(lazy) => {
                Some(backend.connected(lazy, self.call_deadline(deadline)).await?.cluster.routing.router())
            }
            Store::Local(_) | Store::Relayed(_) | Store::Snapshot { .. } => None,
        };
        Ok(inspect(router.as_ref().and_then(|router| router.map()).unwrap_or(&ShardMap::default())))
    }

    /// Returns the cluster, discovering it first if necessary.
    ///
    /// # Errors
    /// Fails with `Invalid` if the backend has a prefix or is not a cluster, for example an in-memory store.
    /// Otherwise, same as [`Cluster::connect`].
    pub(crate) async fn cluster(&self, deadline: Instant) -> Result<&Arc<Cluster>> {
        self.check_unprefixed("calls about the whole cluster")?;
        match &self.shared.store {
            Store::Cluster(lazy) => Ok(&self.connected(lazy, deadline).await?.cluster),
            Store::Local(_) | Store::Relayed(_) | Store::Snapshot { .. } => {
                Err(Error::not_applied(ErrorKind::Invalid, "an in-memory client has no cluster"))
            }
        }
    }

    /// Returns the connected cluster, discovering it first if necessary, and ensures that its background tasks are
    /// running.
    async fn connected<'a>(&self, lazy: &'a LazyCluster, deadline: Instant) -> Result<&'a ConnectedCluster> {
        if lazy.found.get().is_none() {
            // Run this in a task. Otherwise a caller that stops being polled could hold the discovery lock and block
            // all other callers.
            let find = Box::pin(lazy.clone().discover(self.shared.settings.clone(), deadline));
            SpawnedFuture::spawn(&Handle::current(), Outcome::NotApplied, find).await?;
        }
        let connected = lazy.found.get().expect("a search succeeds only once the cluster is found");
        connected.cluster.migrate_if_runtime_ended();
        Ok(connected)
    }

    fn discover_and_run(&self, lazy: &LazyCluster, operation: Operation, deadline: Instant) -> SpawnedFuture<Answer> {
        let backend = self.clone();
        let lazy = lazy.clone();
        let outcome = operation.outcome_if_cancelled();
        let run = async move {
            let connected = backend.connected(&lazy, deadline).await?;
            connected.near_caches.run(&connected.cluster, operation, &backend.claims, deadline).await
        };
        SpawnedFuture::spawn(&Handle::current(), outcome, Box::pin(run.in_current_span()))
    }
}
