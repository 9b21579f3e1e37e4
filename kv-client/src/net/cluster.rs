//! The client's connection to a cluster: its links, its sessions, and its knowledge of the cluster.
//!
//! Links and background tasks live in one Tokio runtime, at first the one that has connected. If that runtime ends or
//! stops running, they move to the runtime of a caller. The map and the sessions stay, so writes under way can be retried.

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

/// Most links for waits to one node. Their 64,000 waits stay below the limit of one shard. The next wait fails as
/// overloaded.
const WAIT_LINKS_MAX: u8 = 64;
/// Of 1,024 places on a link, waits take this many. The rest is for threads that choose the link at the same moment.
const WAITS_PER_1024: usize = 1_000;
/// The interval at which idle links for waits are closed.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A runtime that starts no task within this time is left.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// A cluster, as its client sees it.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) routing: Arc<Routing>,
    pub(crate) sessions: Sessions,
    pub(crate) dialer: Arc<Dialer>,
    /// The addresses that the application gave.
    endpoints: Vec<String>,
    runtime_state: Arc<Mutex<RuntimeState>>,
}

/// All that is bound to one runtime.
#[derive(Debug)]
struct RuntimeState {
    runtime: Handle,
    /// Each link with the version of the addresses at which its own address was last checked.
    links: BTreeMap<(NodeId, Lane), (u64, Arc<Link>)>,
    /// The task that keeps the map and the links up to date. It ends only with its runtime. `None` once the client is closed.
    maintenance_task: Option<AbortHandle>,
    /// The last check of whether the runtime runs.
    checked_at: Option<Instant>,
}

/// The use of a link. Waits for messages have their own, since they would take all places of a stream for seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    Calls,
    /// The links for waits share one connection, because a user may be limited to two for each node.
    Waits(u8),
}

impl Cluster {
    /// Finds the cluster.
    ///
    /// # Errors
    /// Those of [`discover`].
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
            dialer,
            endpoints: settings.endpoints.clone(),
            runtime_state,
        };
        lock(&cluster.runtime_state).maintenance_task = Some(cluster.spawn_maintenance());
        Ok(cluster)
    }

    /// The runtime for the client's background tasks.
    pub(crate) fn runtime(&self) -> Handle {
        self.runtime_state().runtime.clone()
    }

    /// Moves to the caller's runtime, if the client's own has ended.
    pub(crate) fn migrate_if_runtime_ended(&self) {
        drop(self.runtime_state());
    }

    /// Checks in the background whether the client's runtime runs, and leaves it otherwise. One with a single thread
    /// runs only while somebody blocks on it.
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

    /// Locks the home, after a move to the caller's runtime if the last one has ended.
    fn runtime_state(&self) -> MutexGuard<'_, RuntimeState> {
        let runtime_state = lock(&self.runtime_state);
        if !runtime_state.maintenance_task.as_ref().is_some_and(AbortHandle::is_finished) {
            return runtime_state;
        }
        self.migrate_to_current_runtime(runtime_state);
        lock(&self.runtime_state)
    }

    fn migrate_to_current_runtime(&self, mut runtime_state: MutexGuard<'_, RuntimeState>) {
        let Some(upkeep) = &runtime_state.maintenance_task else { return };
        upkeep.abort();
        runtime_state.runtime = Handle::current();
        runtime_state.maintenance_task = Some(self.spawn_maintenance());
        self.routing.streams.abandon();
        let links = std::mem::take(&mut runtime_state.links);

        // The calls that fail by this need the lock.
        drop(runtime_state);
        links.values().for_each(|(_, link)| link.close());
    }

    fn spawn_maintenance(&self) -> AbortHandle {
        let refresh = keep_fresh(self.routing.clone(), self.endpoints.clone(), self.dialer.clone());
        let forget = forget_former_nodes(self.routing.clone(), self.runtime_state.clone());
        tokio::spawn(join3(refresh, forget, close_idle_links(self.runtime_state.clone()))).abort_handle()
    }

    /// Records that a node could not be reached at this address, so that another known address is tried next. Returns
    /// the reason, with advice if the address is one that only the node itself has named.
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

    /// The link to a node, made when it is first used. A node that has moved gets a new one. `None` if the node's
    /// address is not known.
    pub(crate) fn link(&self, node: NodeId, lane: Lane) -> Option<Arc<Link>> {
        // The version is read before the address: if the address changes in between, the next call checks it again.
        let version = self.routing.addresses_version();
        let RuntimeState { runtime, links, .. } = &mut *self.runtime_state();
        if let Some((_, link)) = links.get(&(node, lane)).filter(|(checked_at, _)| *checked_at == version) {
            return Some(link.clone());
        }

        // The version changes with the address of any node. This link stays if its own is the same.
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

    /// The first lane on which a wait would not queue behind others. `None` if all are full.
    ///
    /// Waits are renewed every few seconds, so they gather on the first lanes, and the last ones fall idle.
    pub(crate) fn lane_for_wait(&self, node: NodeId) -> Option<Lane> {
        let Some(first) = self.link(node, Lane::Waits(0)) else { return Some(Lane::Waits(0)) };
        let waits_max = (first.capacity() * WAITS_PER_1024).div_ceil(1_024);

        let links = &lock(&self.runtime_state).links;
        let has_capacity = |lane: &Lane| links.get(&(node, *lane)).is_none_or(|(_, link)| link.load() < waits_max);
        (0..WAIT_LINKS_MAX).map(Lane::Waits).find(has_capacity)
    }

    /// Stops the background tasks. Links are closed when their last user drops them.
    pub(crate) fn close(&self) {
        if let Some(upkeep) = lock(&self.runtime_state).maintenance_task.take() {
            upkeep.abort();
        }
        self.sessions.close();
    }
}

/// Closes the links for waits that no caller holds, except the first of each node. Runs until it is aborted.
async fn close_idle_links(runtime_state: Arc<Mutex<RuntimeState>>) {
    loop {
        sleep(IDLE_CHECK_INTERVAL).await;
        lock(&runtime_state)
            .links
            .retain(|(_, lane), (_, link)| !matches!(lane, Lane::Waits(1..)) || Arc::strong_count(link) > 1);
    }
}

/// Whenever a map was taken, closes the links to nodes that are no members any more, and forgets their addresses. A link
/// with calls under way is closed once the last one has ended. Runs until it is aborted.
async fn forget_former_nodes(routing: Arc<Routing>, runtime_state: Arc<Mutex<RuntimeState>>) {
    loop {
        // From now on a change wakes this task, even while it reads the map.
        let changed = routing.map_changed.notified();
        let members = routing.members();
        lock(&runtime_state).links.retain(|(node, _), _| members.contains(node));
        routing.forget_addresses(&members);
        changed.await;
    }
}
