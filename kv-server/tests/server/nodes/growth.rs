//! Tests that a node that could bootstrap a cluster alone never belongs to a cluster with other hosts.

use std::net::TcpListener;

use kv_core::types::NodeId;
use kv_server::{Failure, Host, Listeners, Server, Trouble, testing::until};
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

/// Waits until `joiner` reports that it is not admitted without `flag`.
async fn is_rejected(joiner: &Server, flag: &str) {
    until(async || {
        assert_eq!(joiner.node(), None, "the node was admitted");
        joiner.unready().is_some_and(|reason| reason.contains(flag))
    })
    .await;
}

/// Grows a cluster to three nodes from one that runs on `first` with the configuration `alone`.
async fn grow(first: &Machine, alone: Config) {
    let server = first.start(alone.clone()).unwrap();
    let client = connect(&server).await;
    client.put("order", "paid").await.unwrap();
    let id = client.status().await.unwrap().cluster;
    let flag = format!("`--cluster-id {id}`");

    // A node that is still alone restarts without the id.
    drop(server);
    let server = first.start(alone.clone()).unwrap();
    let others = [Machine::new(), Machine::new()];
    let joiners = others.each_ref().map(|other| other.start(other.with_peers(first)).unwrap());
    for joiner in &joiners {
        is_rejected(joiner, &flag).await;
    }

    drop(server);
    let server = first.start(Config { cluster_id: Some(id), ..alone.clone() }).unwrap();
    for joiner in &joiners {
        assert_eq!(connect(joiner).await.get("order").await.unwrap().unwrap().value, "paid");
    }
    assert_eq!(client.status().await.unwrap().nodes.len(), 3);

    server.shutdown();
    server.ended().await;
    drop(server);
    let failure = first.start(alone).unwrap_err();
    assert_eq!(failure.trouble, Trouble::Configuration);
    assert!(failure.message.contains(&flag), "{failure}");
}

#[tokio::test]
async fn the_only_listed_member_needs_the_cluster_id_to_have_peers() {
    let first = Machine::new();
    grow(&first, first.with_members()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_only_listed_peer_needs_the_cluster_id_to_have_peers() {
    let first = Machine::new();
    grow(&first, first.with_peers(&first)).await;
}

#[tokio::test]
async fn an_initial_member_needs_the_cluster_id_to_shorten_its_list_to_itself() {
    let mut cluster = start(2, |config| config.is_in_test_cluster = false).await;
    let id = client(&cluster).await.status().await.unwrap().cluster;
    cluster.kill(2).unwrap();
    cluster.configure(2, |config| config.members.retain(|node, _| node.0 == 2)).unwrap();
    let failure = cluster.restart(2).unwrap_err();
    assert!(failure.message.contains(&format!("`--cluster-id {id}`")), "{failure}");

    cluster.configure(2, |config| config.cluster_id = Some(id)).unwrap();
    cluster.restart(2).unwrap();
    client(&cluster).await.put("key", "value").await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_single_host_runs_several_members_without_the_cluster_id_but_admits_no_other_host() {
    let first = Machine::new();
    let config = Config { peer_listen: Some("127.0.0.1:0".to_owned()), ..first.with_members() };
    for _ in 0..2 {
        let host = Host::start(config.clone(), 2).unwrap();
        for member in host.members() {
            let id = connect(member).await.status().await.unwrap().cluster;
            let other = Machine::new();
            let join = vec![member.addresses().peer.to_string()];
            let joiner = other.start(Config::joining(join, other.peer(), other.directory.path())).unwrap();
            is_rejected(&joiner, &format!("node 1 is restarted with `--cluster-id {id}`")).await;
        }
    }
}
