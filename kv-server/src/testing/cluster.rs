//! Starts the nodes of a [`TestCluster`], kills and restarts them, and cuts their links.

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

/// Attempts to bind a port again after a restart. Another process may use it in the meantime.
const BIND_ATTEMPTS: u32 = 50;
/// Pause between these attempts.
const BIND_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Several nodes in one process. Dropping it kills them and removes their data, unless it was given a directory.
#[derive(Debug)]
pub struct TestCluster {
    pub(super) nodes: BTreeMap<NodeId, NodeSlot>,
    pub(super) links: Links,
    pub(super) data: PathBuf,
    pub(super) certificates: Option<Certificates>,
    /// Removes the directory when it is dropped.
    _temporary: Option<TempDir>,
}

#[derive(Debug)]
pub(super) struct NodeSlot {
    pub(super) config: Config,
    pub(super) addresses: Addresses,
    pub(super) server: Option<Server>,
    /// Keeps its ports from other tests while it is down.
    pub(super) reserved: Vec<TcpSocket>,
}

/// The certificates of a cluster. They are removed with it, and are never among its data.
#[derive(Debug)]
pub(super) struct Certificates {
    pub(super) authority: PathBuf,
    pub(super) user: Issued,
    pub(super) directory: TempDir,
}

impl TestCluster {
    /// Starts `nodes` nodes with default settings and waits until they are ready.
    ///
    /// # Errors
    /// If a node can't be started.
    pub async fn start(nodes: u64) -> Result<Self, Failure> {
        Self::start_with(nodes, None, |_| {}).await
    }

    /// Starts `nodes` nodes with configurations changed by `change`, and waits until they are ready. Their data stays
    /// in the directory. If it has the data of an earlier cluster, nodes that joined that one start too, and those that
    /// were removed from it do not.
    ///
    /// # Errors
    /// If a node can't be started, or ends before it is ready.
    pub async fn start_with(
        nodes: u64,
        data: Option<PathBuf>,
        mut change: impl FnMut(&mut Config),
    ) -> Result<Self, Failure> {
        let cluster = Self::launch(nodes, data, &mut change)?;
        cluster.ready().await?;
        Ok(cluster)
    }

    /// Starts the nodes. It is not generic, so that each test compiles only its own `change`.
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

        // All ports for peers are bound first, because each node's configuration needs the addresses of all.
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

    /// Waits until every running node is ready.
    ///
    /// # Errors
    /// If a node ends before.
    pub async fn ready(&self) -> Result<(), Failure> {
        for server in self.nodes.values().filter_map(|slot| slot.server.as_ref()) {
            server.ready().await;
            if let Some(Ending::Failed(failure)) = server.ending() {
                return Err(failure);
            }
        }
        Ok(())
    }

    /// The nodes' ids.
    pub fn nodes(&self) -> impl Iterator<Item = u64> {
        self.nodes.keys().map(|id| id.0)
    }

    /// The server of a node, if it is running.
    #[must_use]
    pub fn server(&self, node: u64) -> Option<&Server> {
        self.nodes.get(&NodeId(node))?.server.as_ref()
    }

    /// The addresses of a node. They stay the same when it is restarted.
    #[must_use]
    pub fn addresses(&self, node: u64) -> Option<Addresses> {
        Some(self.nodes.get(&NodeId(node))?.addresses)
    }

    /// The data directory of a node.
    #[must_use]
    pub fn data(&self, node: u64) -> PathBuf {
        let slot = self.nodes.get(&NodeId(node));
        slot.map_or_else(|| self.data.join(node.to_string()), |slot| slot.config.data.clone())
    }

    /// The directory that contains all nodes' data.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.data
    }

    /// Connects a client that knows all nodes.
    ///
    /// # Errors
    /// If no node answers.
    pub async fn client(&self) -> kv_client::Result<Client> {
        self.builder()?.connect().await
    }

    /// Ends the threads of a node where they are, without a flush.
    ///
    /// # Errors
    /// If there is no such node, or it is not running.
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

    /// Starts a node again on its ports and its data. It is ready some moments later.
    ///
    /// # Errors
    /// If there is no such node, it is running, or its data or an address is refused.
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

    /// Changes the configuration of a node from its next start on.
    ///
    /// # Errors
    /// If there is no such node.
    pub fn configure(&mut self, node: u64, change: impl FnOnce(&mut Config)) -> Result<(), Failure> {
        change(&mut self.slot(node)?.config);
        Ok(())
    }

    /// The faults of a node. They persist when it is restarted.
    #[must_use]
    pub fn faults(&self, node: u64) -> Option<&Faults> {
        Some(&self.nodes.get(&NodeId(node))?.config.faults)
    }

    /// Cuts all links between the nodes of two groups, in both directions.
    ///
    /// # Errors
    /// If there is no such node. Nothing is cut then.
    pub fn partition(&self, one: &[u64], other: &[u64]) -> Result<(), Failure> {
        let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        let (one, other) = (ids(one), ids(other));
        if let Some(unknown) = one.iter().chain(&other).find(|node| !self.nodes.contains_key(node)) {
            return Err(self.unknown_node(*unknown));
        }
        self.links.partition(&one, &other);
        Ok(())
    }

    /// Cuts the direction from one node to another only.
    ///
    /// # Errors
    /// If there is no such node.
    pub fn cut_one_way(&self, from: u64, to: u64) -> Result<(), Failure> {
        let (from, to) = (NodeId(from), NodeId(to));
        if let Some(unknown) = [from, to].into_iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(self.unknown_node(unknown));
        }
        self.links.cut_one_way(from, to);
        Ok(())
    }

    /// Restores all links.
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

/// Binds a port without listening. Linux then refuses connections to it, and gives it only to a listener that names it.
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
