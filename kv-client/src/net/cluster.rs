//! The client's connection to a cluster: its links to nodes, its sessions, and its routing state.
//!
//! Links and background tasks run on a single Tokio runtime, initially the one on which the client connected. If that
//! runtime shuts down or stalls, they migrate to a caller's runtime. The shard map and the sessions are preserved, so
//! in-flight writes can be retried.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::future::join3;
use kv_core::types::NodeId;
use tokio::{
    runtime::Handle,
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    dial::{dialer::Dialer, settings::Settings},
    link::Link,
    sessions::Sessions,
    topology::{discovery::discover, refresh::keep_fresh, routing::Routing},
};
use crate::model::{error::Result, poison::lock};

/// Maximum number of links (request streams) to one node that are used for long polls. Together they carry up to 64,000
/// long polls, which is below the server's per-shard limit. Additional long polls fail with `Overloaded`.
const WAIT_LINKS_MAX: u8 = 64;
/// The share of a stream's in-flight request limit that long polls may use, in parts per 1,024. The rest is headroom,
/// in case several threads pick the same stream concurrently.
const WAITS_PER_1024: usize = 1_000;
/// Interval at which idle long-poll links are closed.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// If the client's runtime doesn't start a task within this time, it is considered stalled and the client migrates to
/// another runtime.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The client's connection to a cluster, including its routing state, sessions and links to nodes.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) routing: Arc<Routing>,
    pub(crate) sessions: Sessions,
    /// The sessions in which renewals run while other writes have filled the window of the shard's usual session.
    pub(crate) renewal_sessions: Sessions,
    pub(crate) dialer: Arc<Dialer>,
    /// The seed addresses supplied by the application.
    endpoints: Vec<String>,
    runtime_state: Arc<Mutex<RuntimeState>>,
}

/// The part of the client's state that is tied to one Tokio runtime.
#[derive(Debug)]
struct RuntimeState {
    runtime: Handle,
    /// The links to nodes, keyed by node and kind of traffic. Each link is paired with the version of the node address
    /// table against which its address was last checked.
    links: BTreeMap<(NodeId, Lane), (u64, Arc<Link>)>,
    /// The task that keeps the shard map and the links to nodes up to date, or `None` once the client is closed. The
    /// task never exits on its own, so a finished task means that its Tokio runtime has shut down.
    maintenance_task: Option<AbortHandle>,
    /// When the runtime was last checked for a stall.
    checked_at: Option<Instant>,
}

/// The kind of traffic that a link to a node carries. Long polls for topic messages use separate links, because they
/// could exhaust a stream's in-flight limit for seconds and block ordinary calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    Calls,
    /// The long-poll link with this index. All long-poll links to a node share one connection, because a user may be
    /// limited to two connections per node.
    Waits(u8),
}

impl Cluster {
    /// Discovers the cluster through the configured endpoints and starts the background maintenance task.
    ///
    /// # Errors
    /// Fails if the certificates or the token are unusable, or if [`discover`] fails.
    pub(crate) async fn connect(settings: &Settings, deadline: Instant) -> Result<Self> {
        let dialer = Dialer::new(settings)?;
        let routing = Arc::new(discover(&settings.endpoints, settings.cluster, &dialer, deadline).await?);
        if let Some(zone) = &settings.zone {
            routing.router().set_zone(zone.clone());
        }
        if let Some(warning) = routing.router().zone_warning() {
            tracing::warn!("{warning}");
        }

        let dialer = Arc::new(dialer.restrict_to_cluster(routing.cluster()));
        let runtime_state = RuntimeState {
            runtime: Handle::current(),
            links: BTreeMap::new(),
            maintenance_task: None,
            checked_at: None,
        };
        let runtime_state = Arc::new(Mutex::new(runtime_state));
        let cluster = Self {
            routing,
            sessions: Sessions::default(),
            renewal_sessions: Sessions::default(),
            dialer,
            endpoints: settings.endpoints.clone(),
            runtime_state,
        };
        lock(&cluster.runtime_state).maintenance_task = Some(cluster.spawn_maintenance());
        Ok(cluster)
    }

    /// Returns the runtime on which the client's background tasks run.
    pub(crate) fn runtime(&self) -> Handle {
        self.runtime_state().runtime.clone()
    }

    /// Migrates the client to the caller's runtime if its current runtime has shut down.
    pub(crate) fn migrate_if_runtime_ended(&self) {
        drop(self.runtime_state());
    }

    /// Checks in the background whether the Tokio runtime that runs the client's tasks has stalled. If so, moves those
    /// tasks to the caller's runtime. A stall can occur because a single-threaded runtime only runs while some thread
    /// blocks on it.
    pub(crate) fn check_runtime(self: &Arc<Self>) {
        let Ok(here) = Handle::try_current() else { return };
        let mut runtime_state = lock(&self.runtime_state);
        if runtime_state.runtime.id() == here.id()
            || runtime_state.checked_at.is_some_and(|at| at.elapsed() < STALL_TIMEOUT)
        {
            return;
        }
        runtime_state.checked_at = Some(Instant::now());
        let suspect = runtime_state.runtime.clone();
        drop(runtime_state);

        let cluster = Arc::clone(self);
        here.spawn(async move {
            let is_stalled = timeout(STALL_TIMEOUT, suspect.spawn(async {})).await.is_err();
            let runtime_state = lock(&cluster.runtime_state);
            if is_stalled && runtime_state.runtime.id() == suspect.id() {
                cluster.migrate_to_current_runtime(runtime_state);
            }
        });
    }

    /// Locks the runtime state, first migrating to the caller's runtime if the previous one has shut down.
    fn runtime_state(&self) -> MutexGuard<'_, RuntimeState> {
        let runtime_state = lock(&self.runtime_state);
        if !runtime_state.maintenance_task.as_ref().is_some_and(AbortHandle::is_finished) {
            return runtime_state;
        }
        self.migrate_to_current_runtime(runtime_state);
        lock(&self.runtime_state)
    }

    fn migrate_to_current_runtime(&self, mut runtime_state: MutexGuard<'_, RuntimeState>) {
        let Some(maintenance) = &runtime_state.maintenance_task else { return };
        maintenance.abort();
        runtime_state.runtime = Handle::current();
        runtime_state.maintenance_task = Some(self.spawn_maintenance());
        self.routing.streams.abandon();
        let links = std::mem::take(&mut runtime_state.links);

        // Closing the links fails their calls, and handling those failures needs this lock.
        drop(runtime_state);
        links.values().for_each(|(_, link)| link.close());
    }

    fn spawn_maintenance(&self) -> AbortHandle {
        let refresh = keep_fresh(self.routing.clone(), self.endpoints.clone(), self.dialer.clone());
        let forget = evict_former_nodes(self.routing.clone(), self.runtime_state.clone());
        tokio::spawn(join3(refresh, forget, close_idle_links(self.runtime_state.clone()))).abort_handle()
    }

    /// Records that `node` was unreachable at `address`, so that another known address is tried next.
    ///
    /// Returns `reason` for use as the error message. If the node advertised this address and it has never worked,
    /// appends a hint to set `--client-address`.
    pub(crate) fn record_unreachable(&self, node: NodeId, address: &str, reason: Arc<str>) -> Arc<str> {
        self.routing.node_failed_at(node, address);
        if self.endpoints.iter().any(|given| given == address) || self.routing.has_answered_at(node, address) {
            return reason;
        }
        format!(
            "{reason}; if node {node} runs and clients can't reach it at this address, set --client-address on that node"
        )
        .into()
    }

    /// Returns the link to a node, creating it on first use or when the node's address changed. Returns `None` if the
    /// node's address is unknown.
    pub(crate) fn link(&self, node: NodeId, lane: Lane) -> Option<Arc<Link>> {
        // Read the version before the address. If the address changes in between, the next call rechecks it.
        let version = self.routing.addresses_version();
        let RuntimeState { runtime, links, .. } = &mut *self.runtime_state();
        if let Some((_, link)) = links.get(&(node, lane)).filter(|(checked_at, _)| *checked_at == version) {
            return Some(link.clone());
        }

        // The version changes whenever any node's address does. Keep this link if its own address is unchanged.
        let address = self.routing.address(node)?;
        if let Some((checked_at, link)) = links.get_mut(&(node, lane)).filter(|(_, link)| link.address() == address) {
            *checked_at = version;
            return Some(link.clone());
        }

        let sibling = links.get(&(node, Lane::Waits(0))).map(|(_, link)| link);
        let sibling = sibling.filter(|link| link.address() == address);
        let connection = (lane != Lane::Calls).then(|| sibling.and_then(|link| link.connection()).unwrap_or_default());
        let link = Arc::new(Link::open(
            runtime,
            node,
            address,
            connection,
            self.dialer.timeout,
            self.dialer.clone(),
            self.routing.clone(),
        ));
        links.insert((node, lane), (version, link.clone()));
        Some(link)
    }

    /// Picks the stream to `node` on which to send a new long poll. Returns the first long-poll stream with spare
    /// capacity, or `None` if all are full.
    ///
    /// Long polls are reissued every few seconds, so always picking the first available stream lets the unneeded ones
    /// become idle.
    pub(crate) fn lane_for_wait(&self, node: NodeId) -> Option<Lane> {
        let Some(first) = self.link(node, Lane::Waits(0)) else { return Some(Lane::Waits(0)) };
        let waits_max = (first.capacity() * WAITS_PER_1024).div_ceil(1_024);

        let links = &lock(&self.runtime_state).links;
        let has_capacity = |lane: &Lane| links.get(&(node, *lane)).is_none_or(|(_, link)| link.load() < waits_max);
        (0..WAIT_LINKS_MAX).map(Lane::Waits).find(has_capacity)
    }

    /// Stops the background tasks. Links are closed when their last user drops them.
    pub(crate) fn close(&self) {
        if let Some(maintenance) = lock(&self.runtime_state).maintenance_task.take() {
            maintenance.abort();
        }
        self.sessions.close();
        self.renewal_sessions.close();
    }
}

/// Periodically closes idle long-poll links, but keeps each node's first long-poll link open. Runs until aborted.
async fn close_idle_links(runtime_state: Arc<Mutex<RuntimeState>>) {
    loop {
        sleep(IDLE_CHECK_INTERVAL).await;
        lock(&runtime_state)
            .links
            .retain(|(_, lane), (_, link)| !matches!(lane, Lane::Waits(1..)) || Arc::strong_count(link) > 1);
    }
}

/// After each shard map update, closes the links to nodes that left the cluster and removes their addresses. A link
/// with calls in flight is closed when the last of them finishes. Runs until aborted.
async fn evict_former_nodes(routing: Arc<Routing>, runtime_state: Arc<Mutex<RuntimeState>>) {
    loop {
        // Subscribe first, so that a change made while this task reads the map still wakes it.
        let changed = routing.map_changed.notified();
        let members = routing.members();
        lock(&runtime_state).links.retain(|(node, _), _| members.contains(node));
        routing.retain_addresses(&members);
        changed.await;
    }
}
