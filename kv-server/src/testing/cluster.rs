//! Starts, kills and restarts the nodes of a [`TestCluster`], and partitions them.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use kv_client::Client;
use kv_core::types::NodeId;
use tempfile::TempDir;
use tokio::net::TcpSocket;

use super::leftovers::read_previous_members;
use crate::{
    config::{Config, Listeners, memory_budget::budget_bytes},
    net::{accept::listener, tls::Issued},
    node::server::{Addresses, Server},
    support::{
        faults::Faults,
        partitions::Links,
        stop::{Ending, Failure, Trouble},
    },
};

/// Maximum number of attempts to rebind a port when a node restarts. Another process may be using the port temporarily.
const BIND_ATTEMPTS: u32 = 50;
/// Delay between attempts to rebind a port.
const BIND_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An in-process cluster for tests. Dropping it kills the nodes and deletes their data, unless the caller supplied the
/// data directory.
#[derive(Debug)]
pub struct TestCluster {
    pub(super) nodes: BTreeMap<NodeId, NodeSlot>,
    pub(super) links: Links,
    pub(super) data: PathBuf,
    pub(super) certificates: Option<Certificates>,
    /// The temporary data directory, if one was created. It is deleted on drop.
    _temporary: Option<TempDir>,
}

#[derive(Debug)]
pub(super) struct NodeSlot {
    pub(super) config: Config,
    pub(super) addresses: Addresses,
    pub(super) server: Option<Server>,
    /// Sockets that reserve the node's ports while it is down, so that other tests can't take them.
    pub(super) reserved: Vec<TcpSocket>,
}

/// The TLS certificates of a test cluster. They are stored apart from its data and deleted when the cluster is dropped.
#[derive(Debug)]
pub(super) struct Certificates {
    pub(super) authority: PathBuf,
    pub(super) user: Issued,
    pub(super) directory: TempDir,
}

impl TestCluster {
    /// Starts a cluster of `nodes` nodes with default settings, and waits until they are ready.
    ///
    /// # Errors
    /// Fails if a node can't be started.
    pub async fn start(nodes: u64) -> Result<Self, Failure> {
        Self::start_with(nodes, None, |_| {}).await
    }

    /// Starts a cluster of `nodes` nodes, applying `change` to each node's configuration, and waits until they are
    /// ready. If a `data` directory is given, the data is kept there after the cluster is dropped. If that directory
    /// holds an earlier cluster, nodes that joined that cluster are also started, and nodes that were removed from it
    /// are not.
    ///
    /// # Errors
    /// Fails if a node can't be started, or fails before it is ready.
    pub async fn start_with(
        nodes: u64,
        data: Option<PathBuf>,
        mut change: impl FnMut(&mut Config),
    ) -> Result<Self, Failure> {
        let cluster = Self::launch(nodes, data, &mut change)?;
        cluster.ready().await?;
        Ok(cluster)
    }

    /// Starts the nodes without waiting for them to become ready. This is the non-generic part of `start_with`, split
    /// out so that it isn't recompiled for each test's `change` closure.
    fn launch(nodes: u64, data: Option<PathBuf>, change: &mut dyn FnMut(&mut Config)) -> Result<Self, Failure> {
        let (data, temporary) = match data {
            Some(data) => (data, None),
            None => {
                let temporary = tempfile::Builder::new().prefix("kv-").tempdir();
                let temporary = temporary.map_err(|error| Failure::new(Trouble::Disk, error.to_string()))?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };

        let left = read_previous_members(&data);
        let initial_members = (1..=nodes).map(|id| (NodeId(id), data.join(id.to_string())));
        let directories: BTreeMap<_, _> =
            initial_members.filter(|(id, _)| !left.removed.contains(id)).chain(left.joined.clone()).collect();

        // Bind all peer ports first, because each node's configuration needs the addresses of all nodes.
        let mut ports = BTreeMap::new();
        for id in directories.keys() {
            ports.insert(*id, listener::bind("peers", LOOPBACK, false)?);
        }
        let mut members = BTreeMap::new();
        for (id, port) in &ports {
            let address = port.local_addr().map_err(|error| Failure::new(Trouble::Address, error.to_string()))?;
            members.insert(*id, address.to_string());
        }

        let mut cluster =
            Self { nodes: BTreeMap::new(), links: Links::default(), data, certificates: None, _temporary: temporary };
        for (id, peer) in ports {
            let mut config = Config::new(id, members.clone(), &directories[&id]);
            config.http_listen = Some(LOOPBACK.to_owned());
            config.links = cluster.links.clone();
            config.memory_bytes = Some(budget_bytes(members.len()));
            change(&mut config);
            let http =
                config.http_listen.as_deref().map(|address| listener::bind("HTTP", address, false)).transpose()?;
            let listeners = Listeners { peer, client: listener::bind("clients", LOOPBACK, false)?, http };
            let server = Server::start_with(config.clone(), listeners)?;
            let addresses = server.addresses();
            cluster.nodes.insert(id, NodeSlot { config, addresses, server: Some(server), reserved: Vec::new() });
        }
        Ok(cluster)
    }

    /// Waits until every running node is ready. If all nodes are empty, they first become a new cluster.
    ///
    /// # Errors
    /// Fails if a node fails before it is ready.
    pub async fn ready(&self) -> Result<(), Failure> {
        for server in self.nodes.values().filter_map(|slot| slot.server.as_ref()) {
            // A node that fails is reported below, and one that was stopped is no error.
            let _stopped = server.init().await;
            server.ready().await;
            if let Some(Ending::Failed(failure)) = server.ending() {
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Returns the ids of the cluster's nodes, including those that are not running.
    pub fn nodes(&self) -> impl Iterator<Item = u64> {
        self.nodes.keys().map(|id| id.0)
    }

    /// Returns a node's server, or `None` if the node doesn't exist or is not running.
    #[must_use]
    pub fn server(&self, node: u64) -> Option<&Server> {
        self.nodes.get(&NodeId(node))?.server.as_ref()
    }

    /// Returns the addresses of a node, which stay the same across restarts.
    #[must_use]
    pub fn addresses(&self, node: u64) -> Option<Addresses> {
        Some(self.nodes.get(&NodeId(node))?.addresses)
    }

    /// Returns the path of a node's data directory.
    #[must_use]
    pub fn data(&self, node: u64) -> PathBuf {
        let slot = self.nodes.get(&NodeId(node));
        slot.map_or_else(|| self.data.join(node.to_string()), |slot| slot.config.data.clone())
    }

    /// Returns the directory that contains the data directories of all nodes.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.data
    }

    /// Connects a client that is configured with the addresses of all nodes.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn client(&self) -> kv_client::Result<Client> {
        self.builder()?.connect().await
    }

    /// Kills a node, stopping its threads immediately without flushing.
    ///
    /// # Errors
    /// Fails if the node doesn't exist or is not running.
    pub fn kill(&mut self, node: u64) -> Result<(), Failure> {
        let slot = self.slot(node)?;
        match slot.server.take() {
            Some(server) => {
                server.kill();
                let Addresses { peer, client, http } = slot.addresses;
                slot.reserved = [peer, client].into_iter().chain(http).filter_map(reserve).collect();
                Ok(())
            }
            None => Err(Failure::new(Trouble::Configuration, format!("node {node} is not running"))),
        }
    }

    /// Restarts a stopped node with the same ports and data. Returns without waiting for the node to become ready.
    ///
    /// # Errors
    /// Fails if the node doesn't exist or is already running, or if its data directory or one of its addresses can't be
    /// used.
    pub fn restart(&mut self, node: u64) -> Result<(), Failure> {
        let slot = self.slot(node)?;
        if slot.server.is_some() {
            return Err(Failure::new(Trouble::Configuration, format!("node {node} runs")));
        }
        let http = slot.addresses.http.map(|address| rebind("HTTP", address)).transpose()?;
        let listeners = Listeners {
            peer: rebind("peers", slot.addresses.peer)?,
            client: rebind("clients", slot.addresses.client)?,
            http,
        };
        slot.server = Some(Server::start_with(slot.config.clone(), listeners)?);
        slot.reserved.clear();
        Ok(())
    }

    /// Modifies a node's configuration. The change takes effect at the node's next restart.
    ///
    /// # Errors
    /// Fails if the node doesn't exist.
    pub fn configure(&mut self, node: u64, change: impl FnOnce(&mut Config)) -> Result<(), Failure> {
        change(&mut self.slot(node)?.config);
        Ok(())
    }

    /// Returns the handle for injecting faults into a node. Injected faults persist across restarts.
    #[must_use]
    pub fn faults(&self, node: u64) -> Option<&Faults> {
        Some(&self.nodes.get(&NodeId(node))?.config.faults)
    }

    /// Cuts all links between the nodes in `one` and the nodes in `other`, in both directions.
    ///
    /// # Errors
    /// Fails without cutting anything if one of the nodes doesn't exist.
    pub fn partition(&self, one: &[u64], other: &[u64]) -> Result<(), Failure> {
        let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        let (one, other) = (ids(one), ids(other));
        if let Some(unknown) = one.iter().chain(&other).find(|node| !self.nodes.contains_key(node)) {
            return Err(self.unknown_node(*unknown));
        }
        self.links.partition(&one, &other);
        Ok(())
    }

    /// Cuts the link from node `from` to node `to`, leaving the opposite direction intact.
    ///
    /// # Errors
    /// Fails if either node doesn't exist.
    pub fn cut_one_way(&self, from: u64, to: u64) -> Result<(), Failure> {
        let (from, to) = (NodeId(from), NodeId(to));
        if let Some(unknown) = [from, to].into_iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(self.unknown_node(unknown));
        }
        self.links.cut_one_way(from, to);
        Ok(())
    }

    /// Restores all links between nodes that were cut.
    pub fn heal(&self) {
        self.links.heal();
    }

    pub(super) fn slot(&mut self, node: u64) -> Result<&mut NodeSlot, Failure> {
        let unknown = self.unknown_node(NodeId(node));
        self.nodes.get_mut(&NodeId(node)).ok_or(unknown)
    }

    pub(super) fn unknown_node(&self, node: NodeId) -> Failure {
        let nodes: Vec<_> = self.nodes.keys().map(ToString::to_string).collect();
        Failure::new(Trouble::Configuration, format!("there is no node {node}; nodes are {}", nodes.join(", ")))
    }
}

pub(super) const LOOPBACK: &str = "127.0.0.1:0";

/// Reserves a port by binding it without listening. Linux then refuses connections to the port, and only assigns it to
/// a listener that requests it explicitly. Returns `None` on other systems.
fn reserve(address: SocketAddr) -> Option<TcpSocket> {
    let socket = TcpSocket::new_v4().ok().filter(|_| cfg!(target_os = "linux"))?;
    socket.set_reuseaddr(true).and_then(|()| socket.bind(address)).ok().map(|()| socket)
}

fn rebind(what: &str, address: SocketAddr) -> Result<std::net::TcpListener, Failure> {
    for _ in 1..BIND_ATTEMPTS {
        match listener::bind(what, &address.to_string(), false) {
            Err(failure) if failure.trouble == Trouble::Address => thread::sleep(BIND_RETRY_DELAY),
            other => return other,
        }
    }
    listener::bind(what, &address.to_string(), false)
}
