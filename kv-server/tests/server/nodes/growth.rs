//! Tests `init`, and the growth of a cluster that began with one node.

use std::net::TcpListener;

use kv_core::types::NodeId;
use kv_server::{Failure, Listeners, Server, testing::until};
use tempfile::TempDir;

use super::*;

/// A simulated machine, whose ports stay bound while its node is down.
struct Machine {
    directory: TempDir,
    ports: [TcpListener; 2],
}

impl Machine {
    fn new() -> Self {
        Self { directory: TempDir::new().unwrap(), ports: [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap()) }
    }

    fn peer(&self) -> String {
        self.ports[0].local_addr().unwrap().to_string()
    }

    /// Returns the configuration of a node on this machine that lists only `first` in `peers`.
    fn with_peers(&self, first: &Self) -> Config {
        Config {
            peers: vec![first.peer()],
            shards: 1,
            ..Config::joining(Vec::new(), self.peer(), self.directory.path())
        }
    }

    /// Returns the configuration of a node on this machine that lists only itself in `members`.
    fn with_members(&self) -> Config {
        Config { shards: 1, ..Config::new(NodeId(1), [(NodeId(1), self.peer())].into(), self.directory.path()) }
    }

    fn start(&self, config: Config) -> Result<Server, Failure> {
        let [peer, client] = self.ports.each_ref().map(|port| port.try_clone().unwrap());
        Server::start_with(config, Listeners { peer, client, http: None })
    }
}

async fn connect(server: &Server) -> Client {
    until(async || server.unready().is_none()).await;
    Client::builder().endpoints([server.addresses().client.to_string()]).deadline(TIMEOUT).connect().await.unwrap()
}

fn builder(servers: &[&Server]) -> kv_client::ClientBuilder {
    Client::builder().endpoints(servers.iter().map(|server| server.addresses().client.to_string())).deadline(TIMEOUT)
}

async fn waits_with(server: &Server, words: &str) {
    until(async || server.unready().expect("the node serves").contains(words)).await;
}

/// Grows a cluster to three nodes from one that runs on `first` with the configuration `alone`.
async fn grow(first: &Machine, alone: Config) {
    let server = first.start(alone.clone()).unwrap();
    let others = [Machine::new(), Machine::new()];
    let joiners = others.each_ref().map(|other| other.start(other.with_peers(first)).unwrap());
    waits_with(&joiners[0], "waiting for `kv init`").await;
    server.init().await.unwrap();

    connect(&server).await.put("order", "paid").await.unwrap();
    for joiner in &joiners {
        assert_eq!(connect(joiner).await.get("order").await.unwrap().unwrap().value, "paid");
    }

    drop(server);
    let server = first.start(alone).unwrap();
    assert_eq!(connect(&server).await.status().await.unwrap().nodes.len(), 3);
}

#[tokio::test]
async fn the_only_listed_member_gets_peers_without_a_restart() {
    let first = Machine::new();
    grow(&first, first.with_members()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_only_listed_peer_gets_peers_without_a_restart() {
    let first = Machine::new();
    grow(&first, first.with_peers(&first)).await;
}

#[tokio::test]
async fn an_initial_member_may_shorten_its_list_to_itself() {
    let mut cluster = start(2, |_| {}).await;
    cluster.kill(2).unwrap();
    cluster.configure(2, |config| config.members.retain(|node, _| node.0 == 2)).unwrap();
    cluster.restart(2).unwrap();
    client(&cluster).await.put("key", "value").await.unwrap();
}

#[tokio::test]
async fn init_needs_all_initial_nodes_and_creates_one_cluster_however_often_it_runs() {
    let machines = [Machine::new(), Machine::new(), Machine::new()];
    let start = |index: usize| {
        let members = (1..).map(NodeId).zip(machines.iter().map(Machine::peer)).collect();
        let config = Config::new(NodeId(index as u64 + 1), members, machines[index].directory.path());
        machines[index].start(Config { shards: 1, ..config }).unwrap()
    };

    let (first, second) = (start(0), start(1));
    waits_with(&second, &format!("nodes: node 3 at {}", machines[2].peer())).await;
    let error = builder(&[&second]).deadline(Duration::from_millis(1)).init().await.unwrap_err();
    assert!(error.message().contains("needs all initial nodes"), "{error}");
    assert_eq!(error.outcome(), kv_client::Outcome::NotApplied);

    let third = start(2);
    let (one, other) = (builder(&[&second]), builder(&[&third]));
    let (one, other) = tokio::join!(one.init(), other.init());
    assert!(one.unwrap() | other.unwrap(), "one of them has created the cluster");
    connect(&third).await.put("order", "paid").await.unwrap();
    assert!(!builder(&[&first]).init().await.unwrap(), "the cluster exists");
    assert!(connect(&first).await.get("order").await.unwrap().is_some());

    drop((first, second, third));
    machines.iter().for_each(|machine| std::fs::remove_dir_all(machine.directory.path()).unwrap());
    for emptied in [0, 1, 2].map(start).iter() {
        waits_with(emptied, "this node has no data").await;
    }
}

#[tokio::test]
async fn init_refuses_nodes_that_would_form_separate_clusters() {
    let machines = [Machine::new(), Machine::new()];
    let [one, other] = machines.each_ref().map(|machine| machine.start(machine.with_members()).unwrap());
    for server in [&one, &other] {
        waits_with(server, "waiting for `kv init`").await;
    }

    let error = builder(&[&one, &other]).init().await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (kv_client::ErrorKind::WrongCluster, kv_client::Outcome::NotApplied));
    for server in [&one, &other] {
        assert!(builder(&[server]).init().await.unwrap(), "the node was still waiting");
    }
}
