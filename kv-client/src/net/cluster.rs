//! The client's connection to a cluster: its links, its sessions, and its knowledge of the cluster.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join;
use kv_core::types::NodeId;
use tokio::{
    runtime::Handle,
    task::AbortHandle,
    time::{Instant, sleep},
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
const IDLE_CHECK: Duration = Duration::from_secs(5);

/// A cluster, as its client sees it.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) routing: Arc<Routing>,
    pub(crate) sessions: Sessions,
    pub(crate) dialer: Arc<Dialer>,
    /// The addresses that the application gave.
    endpoints: Vec<String>,
    links: Arc<Links>,
    pub(crate) runtime: Handle,
    refresh: AbortHandle,
    tidy: AbortHandle,
}

/// Each link with the version of the addresses at which its own address was last checked.
type Links = Mutex<BTreeMap<(NodeId, Lane), (u64, Arc<Link>)>>;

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
        let dialer = Arc::new(dialer.only_to(routing.cluster()));
        let runtime = Handle::current();
        let refresh = keep_fresh(routing.clone(), settings.endpoints.clone(), dialer.clone());
        let refresh = runtime.spawn(refresh).abort_handle();
        let links = Arc::new(Links::default());
        let tidy = join(forget_former_nodes(routing.clone(), links.clone()), close_idle_links(links.clone()));
        let tidy = runtime.spawn(tidy).abort_handle();
        Ok(Self {
            routing,
            sessions: Sessions::default(),
            dialer,
            endpoints: settings.endpoints.clone(),
            links,
            runtime,
            refresh,
            tidy,
        })
    }

    /// Records that a node could not be reached at this address, so that another known address is tried next. Returns
    /// the reason, with advice if the address is one that only the node itself has named.
    pub(crate) fn could_not_reach(&self, node: NodeId, address: &str, reason: Arc<str>) -> Arc<str> {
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
        let mut links = lock(&self.links);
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
        let sibling = sibling.filter(|link| lane != Lane::Calls && link.address() == address);
        let link = Arc::new(Link::open(
            &self.runtime,
            node,
            address,
            sibling.map(|link| link.connection()).unwrap_or_default(),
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

        let links = lock(&self.links);
        let has_room = |lane: &Lane| links.get(&(node, *lane)).is_none_or(|(_, link)| link.load() < waits_max);
        (0..WAIT_LINKS_MAX).map(Lane::Waits).find(has_room)
    }

    /// Stops the background tasks. Links are closed when their last user drops them.
    pub(crate) fn close(&self) {
        self.refresh.abort();
        self.tidy.abort();
        self.sessions.close();
    }
}

/// Closes the links for waits that no caller holds, except the first of each node. Runs until it is aborted.
async fn close_idle_links(links: Arc<Links>) {
    loop {
        sleep(IDLE_CHECK).await;
        lock(&links).retain(|(_, lane), (_, link)| !matches!(lane, Lane::Waits(1..)) || Arc::strong_count(link) > 1);
    }
}

/// Whenever a map was taken, closes the links to nodes that are no members any more, and forgets their addresses. A link
/// with calls under way is closed once the last one has ended. Runs until it is aborted.
async fn forget_former_nodes(routing: Arc<Routing>, links: Arc<Links>) {
    loop {
        // From now on a change wakes this task, even while it reads the map.
        let changed = routing.map_changed.notified();
        let members = routing.members();
        lock(&links).retain(|(node, _), _| members.contains(node));
        routing.forget_addresses(&members);
        changed.await;
    }
}
