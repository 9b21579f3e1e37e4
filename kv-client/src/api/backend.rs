//! The place where a client's operations run: a cluster with the client's near-cache before it, a store in this process,
//! or a snapshot of either.

use std::{
    collections::HashMap,
    fmt::{self, Debug},
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use futures_util::future::{BoxFuture, Either};
use kv_core::{
    error::Error as CoreError, level::Level, range::KeyRange, shard_map::ShardMap, topic::Wait, watch::WatchToken,
};
use kv_proto::{limits, v1};
use tokio::{
    runtime::{self, Handle},
    time::{Instant, timeout_at},
};
use tracing::{Instrument, Span};

use super::{
    near_cache::{self, NearCaches},
    releases::Releases,
};
use crate::{
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        operation::{Answer, Feed, Operation, Subscription},
        poison::lock,
        snapshot::{View, check_read},
        types::{Consistency, Durability},
    },
    net::{
        claim::Claim,
        cluster::Cluster,
        convert, dial, snapshot,
        spawned_future::{SpawnedFuture, runtime_ended},
        watch::{connections::Connections, follower::follow},
    },
};

/// Deadline of a call that sets none.
pub const DEADLINE_DEFAULT: Duration = limits::DEADLINE_DEFAULT;

/// The longest deadline of a call. A longer one is shortened to this.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// The settings of a client.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) dial: dial::settings::Settings,
    pub(crate) near_caches: Vec<near_cache::Settings>,
    // The defaults of operations that set none.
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

/// A store in this process, which answers at once. [`MemoryKv`](crate::testing::MemoryKv) is the only one.
pub(crate) trait LocalStore: Debug + Send + Sync {
    /// Runs an operation.
    fn run(&self, operation: Operation) -> Result<Answer>;

    /// Starts a watch. Returns its first token, and its news from there on.
    fn subscribe(&self, subscription: Subscription) -> Result<(WatchToken, Feed)>;

    /// Opens a snapshot.
    fn snapshot(&self, range: &KeyRange) -> Result<Box<dyn View>>;

    /// Waits until a partition has messages.
    fn await_messages(&self, wait: Wait) -> BoxFuture<'_, Result<Answer>>;
}

/// A node that runs single calls for a client in its own process. So the node serves topics with the client's code.
pub trait Relay: Debug + Send + Sync {
    /// Runs a call within this time. It has no session.
    fn call(
        &self,
        call: v1::op::Operation,
        time: Duration,
    ) -> BoxFuture<'_, std::result::Result<v1::result::Result, CoreError>>;

    /// The level of the node's cluster.
    fn level(&self) -> Level;

    /// The bytes that a subscriber should read ahead at most, since it shares the node's memory with others.
    fn read_ahead_bytes(&self) -> u64 {
        u64::MAX
    }
}

/// A cluster that the client has found, with the parts of the client that depend on it.
pub(super) struct ConnectedCluster {
    pub(super) cluster: Arc<Cluster>,
    watches: Arc<Connections>,
    near_caches: NearCaches,
}

impl ConnectedCluster {
    /// Finds the cluster.
    ///
    /// # Errors
    /// Those of [`Cluster::connect`].
    pub(super) async fn find(settings: &Settings, deadline: Instant) -> Result<Self> {
        let cluster = Arc::new(Cluster::connect(&settings.dial, deadline).await?);
        let near_caches = NearCaches::new(&settings.near_caches, &cluster);
        Ok(Self { cluster, watches: Arc::default(), near_caches })
    }
}

/// Background tasks hold the cluster and the cache, so these would never be dropped by themselves.
impl Drop for ConnectedCluster {
    fn drop(&mut self) {
        self.cluster.close();
        self.near_caches.close();
    }
}

/// Runs operations. A client, its clones and the builders of their operations share one; the last of them closes it.
#[derive(Clone)]
pub(crate) struct Backend {
    shared: Arc<Shared>,
    /// The locks on whose tokens the operations of this clone rely. That of a [`Client`](crate::Client) has none.
    claims: Vec<Arc<Claim>>,
}

// A caller that panics leaves nothing half done: no code of a caller runs while the client changes its own state. The
// cell in `Store` would hide that.
impl UnwindSafe for Backend {}
impl RefUnwindSafe for Backend {}

/// Every handle shows its backend, so this shows nothing of the calls under way or of the stored data.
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
}

enum Store {
    Cluster(LazyCluster),
    Local(Box<dyn LocalStore>),
    Relayed(Box<dyn Relay>),
    Snapshot {
        view: Box<dyn View>,
        range: KeyRange,
        /// The backend that has opened it, which stays connected and has the map.
        origin: Backend,
    },
}

/// A cluster that may not have been found yet.
#[derive(Clone)]
struct LazyCluster {
    found: Arc<OnceLock<ConnectedCluster>>,
    /// Each runtime has one search at a time. It waits for no other runtime, which may have stopped running.
    discovery_locks: Arc<Mutex<HashMap<runtime::Id, DiscoveryLock>>>,
}

type DiscoveryLock = Arc<tokio::sync::Mutex<()>>;

impl LazyCluster {
    /// The addresses of the first few nodes that the client knows by now.
    fn first_addresses(&self) -> Vec<String> {
        const SHOWN_MAX: usize = 5;
        let Some(found) = self.found.get() else { return Vec::new() };
        let routing = &found.cluster.routing;
        routing.members().into_iter().filter_map(|node| routing.address(node)).take(SHOWN_MAX).collect()
    }

    fn discovery_lock(&self) -> DiscoveryLock {
        let mut turns = lock(&self.discovery_locks);
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns.entry(Handle::current().id()).or_default().clone()
    }

    /// Looks for the cluster, unless the search of an earlier caller finds it.
    ///
    /// A search outlives its caller. With a frozen node it takes half a second, which callers may never have.
    async fn find(self, settings: Settings, deadline: Instant) -> Result<()> {
        let late = |_| Error::not_applied(ErrorKind::Unavailable, "the cluster was not found before the deadline");
        let turn = timeout_at(deadline, self.discovery_lock().lock_owned()).await.map_err(late)?;
        if self.found.get().is_some() {
            return Ok(());
        }

        let search = tokio::spawn(async move {
            let connected = timeout_at(deadline, ConnectedCluster::find(&settings, deadline)).await.map_err(late)??;
            self.found.get_or_init(|| connected);
            drop(turn);
            Ok(())
        });
        search.await.map_err(|_| runtime_ended())?
    }
}

impl Backend {
    /// A cluster. If it is not found yet, the first call looks for it.
    pub(super) fn of_cluster(settings: Settings, connected: Option<ConnectedCluster>) -> Self {
        let found = Arc::new(connected.map(OnceLock::from).unwrap_or_default());
        Self::new(Store::Cluster(LazyCluster { found, discovery_locks: Arc::default() }), settings)
    }

    pub(crate) fn local(store: impl LocalStore + 'static) -> Self {
        Self::new(Store::Local(Box::new(store)), Settings::default())
    }

    pub(super) fn relayed(relay: impl Relay + 'static, deadline: Duration) -> Self {
        Self::new(Store::Relayed(Box::new(relay)), Settings { deadline, ..Settings::default() })
    }

    fn new(store: Store, settings: Settings) -> Self {
        Self { shared: Arc::new(Shared { store, settings, releases: Arc::default() }), claims: Vec::new() }
    }

    /// A clone whose operations fail if a restore has made the token of one of these locks void.
    pub(super) fn with_claims(&self, claims: &[Arc<Claim>]) -> Self {
        Self { shared: self.shared.clone(), claims: claims.to_vec() }
    }

    pub(super) fn releases(&self) -> &Arc<Releases> {
        &self.shared.releases
    }

    pub(super) fn consistency(&self) -> Consistency {
        self.shared.settings.consistency
    }

    pub(super) fn durability(&self) -> Option<Durability> {
        self.shared.settings.durability
    }

    /// See [`Relay::read_ahead_bytes`].
    pub(crate) fn read_ahead_bytes(&self) -> u64 {
        match &self.shared.store {
            Store::Relayed(relay) => relay.read_ahead_bytes(),
            Store::Cluster(_) | Store::Local(_) | Store::Snapshot { .. } => u64::MAX,
        }
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.shared.settings.deadline
    }

    /// The end of a call that begins now, and has this deadline or the default.
    pub(crate) fn call_deadline(&self, deadline: Option<Duration>) -> Instant {
        Instant::now() + self.call_timeout(deadline)
    }

    fn call_timeout(&self, deadline: Option<Duration>) -> Duration {
        deadline.unwrap_or(self.deadline()).min(TIMEOUT_MAX)
    }

    /// The cluster, if the client has found it.
    pub(super) fn found(&self) -> Option<&ConnectedCluster> {
        let Store::Cluster(lazy) = &self.shared.store else { return None };
        lazy.found.get()
    }

    /// The near-caches, if the client has found its cluster.
    pub(super) fn near_caches(&self) -> Option<&NearCaches> {
        Some(&self.found()?.near_caches)
    }

    /// Runs an operation. It may begin before the first poll.
    pub(super) fn run(&self, operation: Operation, deadline: Option<Duration>) -> impl Future<Output = Result<Answer>> {
        let span = span(|| operation.name());
        if span.is_disabled()
            && let Store::Cluster(lazy) = &self.shared.store
            && let Some(connected) = lazy.found.get()
            && !connected.near_caches.applies_to(&operation)
        {
            let time = self.call_timeout(deadline);
            return Either::Left(connected.cluster.run_within(operation, &self.claims, time));
        }

        // Without the box, the future of every call would be as large as this one, and be copied several times.
        Either::Right(Box::pin(self.run_in_store(operation, deadline).instrument(span)))
    }

    async fn run_in_store(&self, operation: Operation, deadline: Option<Duration>) -> Result<Answer> {
        match &self.shared.store {
            Store::Cluster(lazy) => {
                let deadline = self.call_deadline(deadline);
                let Some(connected) = lazy.found.get() else {
                    return self.find_and_run(lazy, operation, deadline).await;
                };
                connected.near_caches.run(&connected.cluster, operation, &self.claims, deadline).await
            }
            Store::Local(store) => match operation {
                Operation::AwaitMessages(wait) => store.await_messages(*wait).await,
                operation => store.run(operation),
            },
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

    /// Opens a snapshot, and returns the backend for its reads.
    pub(super) async fn open_snapshot(self, range: KeyRange, deadline: Option<Duration>) -> Result<Self> {
        let deadline = self.call_deadline(deadline);
        let view = match &self.shared.store {
            Store::Local(store) => store.snapshot(&range)?,
            _ => {
                snapshot::open(self.cluster(deadline).await?, range.clone(), deadline)
                    .instrument(span(|| "snapshot"))
                    .await?
            }
        };
        let settings = Settings { deadline: self.deadline(), ..Settings::default() };
        Ok(Self::new(Store::Snapshot { view, range, origin: self }, settings))
    }

    /// Closes the snapshot, if this is the backend of one.
    pub(super) async fn close_snapshot(&self) -> Result<()> {
        let Store::Snapshot { view, .. } = &self.shared.store else { return Ok(()) };
        view.close().await
    }

    /// Starts a watch. Returns its first token, and its news from there on.
    pub(super) async fn subscribe(
        &self,
        watch: Subscription,
        deadline: Option<Duration>,
    ) -> Result<(WatchToken, Feed)> {
        match &self.shared.store {
            Store::Cluster(lazy) => {
                let deadline = self.call_deadline(deadline);
                let connected = self.connected(lazy, deadline).await?;
                follow(connected.cluster.clone(), connected.watches.clone(), watch, deadline)
                    .instrument(span(|| "watch"))
                    .await
            }
            Store::Local(store) => store.subscribe(watch),
            Store::Relayed(_) => Err(Error::not_applied(ErrorKind::Invalid, "a relayed client has no watches")),
            Store::Snapshot { .. } => Err(Error::not_applied(ErrorKind::Invalid, "a snapshot has no watches")),
        }
    }

    /// The level of the cluster, as far as the client has heard. Levels only rise.
    pub(super) async fn level(&self) -> Result<Level> {
        match &self.shared.store {
            Store::Cluster(_) | Store::Snapshot { .. } => self.with_map(None, |map| map.members.level).await,
            Store::Local(_) => Ok(Level::NEWEST),
            Store::Relayed(relay) => Ok(relay.level()),
        }
    }

    /// Looks at the map of the shards. That of a local store is empty.
    pub(super) async fn with_map<T>(&self, deadline: Option<Duration>, look: impl FnOnce(&ShardMap) -> T) -> Result<T> {
        let backend = if let Store::Snapshot { origin, .. } = &self.shared.store { origin } else { self };
        let router = match &backend.shared.store {
            Store::Cluster(lazy) => {
                Some(backend.connected(lazy, self.call_deadline(deadline)).await?.cluster.routing.router())
            }
            Store::Local(_) | Store::Relayed(_) | Store::Snapshot { .. } => None,
        };
        Ok(look(router.as_ref().and_then(|router| router.map()).unwrap_or(&ShardMap::default())))
    }

    /// The cluster.
    ///
    /// # Errors
    /// `Invalid` for a local store; else those of [`Cluster::connect`].
    pub(crate) async fn cluster(&self, deadline: Instant) -> Result<&Arc<Cluster>> {
        match &self.shared.store {
            Store::Cluster(lazy) => Ok(&self.connected(lazy, deadline).await?.cluster),
            Store::Local(_) | Store::Relayed(_) | Store::Snapshot { .. } => {
                Err(Error::not_applied(ErrorKind::Invalid, "a client in memory has no cluster"))
            }
        }
    }

    /// The cluster, with its background tasks running. Looks for it if it is not found yet.
    async fn connected<'a>(&self, lazy: &'a LazyCluster, deadline: Instant) -> Result<&'a ConnectedCluster> {
        if lazy.found.get().is_none() {
            // In a task, since a caller that is not polled would keep its turn from all others.
            let find = Box::pin(lazy.clone().find(self.shared.settings.clone(), deadline));
            SpawnedFuture::spawn(&Handle::current(), Outcome::NotApplied, find).await?;
        }
        let connected = lazy.found.get().expect("a search succeeds only once the cluster is found");
        connected.cluster.migrate_if_runtime_ended();
        Ok(connected)
    }

    fn find_and_run(&self, lazy: &LazyCluster, operation: Operation, deadline: Instant) -> SpawnedFuture<Answer> {
        let backend = self.clone();
        let lazy = lazy.clone();
        let outcome = operation.outcome_if_cancelled();
        let run = Box::pin(async move {
            let connected = backend.connected(&lazy, deadline).await?;
            connected.near_caches.run(&connected.cluster, operation, &backend.claims, deadline).await
        });
        SpawnedFuture::spawn(&Handle::current(), outcome, run)
    }
}

/// The span of a request with all its retries. It has no key either, since keys may be secrets such as session ids.
fn span(operation: impl FnOnce() -> &'static str) -> Span {
    tracing::debug_span!(target: "kv_client", "kv", operation = operation())
}
