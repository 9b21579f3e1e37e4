//! The client's connection to a cluster: its links, its sessions, and its knowledge of the cluster.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use kv_core::types::NodeId;
use tokio::{runtime::Handle, task::AbortHandle, time::Instant};

use super::{
    dial::{dialer::Dialer, settings::Settings},
    link::Link,
    sessions::Sessions,
    topology::{discovery::discover, refresh::keep_fresh, routing::Routing},
};
use crate::model::{error::Result, poison::lock};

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
    Waits,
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
        let tidy = runtime.spawn(forget_former_nodes(routing.clone(), links.clone())).abort_handle();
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

        let link = Arc::new(Link::open(
            &self.runtime,
            node,
            address,
            self.dialer.timeout,
            self.dialer.clone(),
            self.routing.clone(),
        ));
        links.insert((node, lane), (version, link.clone()));
        Some(link)
    }

    /// Stops the background tasks. Links are closed when their last user drops them.
    pub(crate) fn close(&self) {
        self.refresh.abort();
        self.tidy.abort();
        self.sessions.close();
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
