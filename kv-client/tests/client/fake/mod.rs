//! A fake cluster that serves the real gRPC API over real sockets. All nodes share a single store, and tests can inject
//! faults. Every operation is recorded, so tests can inspect session stamps, batching and routing.

#![allow(dead_code, unreachable_pub, unused_imports, reason = "a module of tests: each test file uses a part of it")]

mod members;
mod node;
mod store;

use std::sync::{Arc, Mutex, MutexGuard};

use kv_proto::v1;

pub use members::{AdminOperation, Stage};
pub use node::Node;
pub use store::{Store, WriteFault};

/// A fake cluster of a few nodes, each of which initially holds a replica of every shard.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub store: Shared,
}

/// A handle to the store that all fake nodes share.
#[derive(Clone)]
pub struct Shared(Arc<Mutex<Store>>);

impl Shared {
    pub fn lock(&self) -> MutexGuard<'_, Store> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl Cluster {
    /// Starts a fake cluster with nodes 1 to `count` and three data shards, all led by node 1.
    ///
    /// Each cluster has a random id. A killed node's port may go to a node of another test, even in another process,
    /// and only the id tells the client that this node is not a member.
    pub fn start(count: u64) -> Self {
        let store = Shared(Arc::new(Mutex::new(Store::new(fastrand::u128(1..)))));
        let nodes: Vec<_> = (1..=count).map(|id| Node::start(id, store.clone())).collect();
        store.lock().map = map(1, &nodes);
        Self { nodes, store }
    }

    pub fn url(&self) -> String {
        let addresses: Vec<_> = self.nodes.iter().map(|node| node.address.clone()).collect();
        format!("kv://{}", addresses.join(","))
    }

    pub async fn client(&self) -> kv_client::Client {
        kv_client::Client::connect(self.url()).await.expect("the cluster is there")
    }

    /// Restarts a killed node on a new address and updates the shard map on all nodes.
    pub fn start_elsewhere(&mut self, id: u64) {
        self.nodes.push(Node::start(id, self.store.clone()));
        self.nodes.sort_by_key(|node| node.id);
        let version = self.store.lock().map.version + 1;
        self.store.lock().map = map(version, &self.nodes);
    }

    /// Stops a node as if its process had been killed, closing its sockets.
    pub fn kill(&mut self, id: u64) {
        self.store.lock().members.silent.insert(id);
        self.nodes.retain(|node| node.id != id);
    }

    /// Raises the cluster's feature level, which determines the enabled formats and features, to the newest one.
    pub fn raise_level(&self) {
        let mut store = self.store.lock();
        store.map.level = kv_core::level::Level::NEWEST.0;
        store.map.version += 1;
    }

    /// Starts a new node and adds it to the cluster, without any replicas.
    pub fn join(&mut self, id: u64) {
        let node = Node::start(id, self.store.clone());
        let mut store = self.store.lock();
        store.map.nodes.push(describe(&node));
        store.map.version += 1;
        drop(store);
        self.nodes.push(node);
    }
}

/// Reserves an address that refuses all connections for as long as the returned socket is kept alive.
pub fn refusing_address() -> (tokio::net::TcpSocket, String) {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
    let address = socket.local_addr().expect("bound").to_string();
    (socket, address)
}

/// Builds a shard map in which every node holds a replica of every shard, with the first node as the preferred leader.
pub fn map(version: u64, nodes: &[Node]) -> v1::ShardMap {
    let third = u64::MAX / 3;
    let row = |shard: u64, arc| v1::ShardRow {
        shard,
        arc,
        epoch: 1,
        replicas: nodes.iter().map(|node| v1::ReplicaPlace { replica: shard * 10 + node.id, node: node.id }).collect(),
    };
    let arc = |first, last| Some(v1::Arc { first, last });
    v1::ShardMap {
        version,
        nodes: nodes.iter().map(describe).collect(),
        shards: vec![
            row(0, None),
            row(1, arc(0, third)),
            row(2, arc(third + 1, 2 * third)),
            row(3, arc(2 * third + 1, u64::MAX)),
        ],
        ring_version: 1,
        level: 1,
        ..Default::default()
    }
}

fn describe(node: &Node) -> v1::Node {
    v1::Node {
        node: node.id,
        client_address: node.address.clone(),
        peer_address: format!("host{}:7201", node.id),
        weight: 1,
        ..Default::default()
    }
}
