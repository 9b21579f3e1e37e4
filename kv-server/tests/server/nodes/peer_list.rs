//! Tests nodes that are all started with the same `--peers` list.

use std::{fs, net::TcpListener};

use kv_core::types::{ClusterId, NodeId};
use kv_server::{Failure, Listeners, Server, Trouble, testing::until};
use tempfile::TempDir;

use super::*;
use crate::support::{read_all, write_all};

/// Four simulated machines that each run at most one node. The first three are listed in `--peers`. A machine's ports
/// stay bound while its node is down.
struct Hosts {
    directory: TempDir,
    ports: [[TcpListener; 2]; 4],
    servers: [Option<Server>; 4],
    cluster_id: Option<ClusterId>,
}

impl Hosts {
    async fn bootstrap(count: usize) -> (Self, Client) {
        let ports = [(); 4].map(|()| [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap()));
        let mut hosts =
            Self { directory: TempDir::new().unwrap(), ports, servers: Default::default(), cluster_id: None };
        // A first start with an unlisted address must not exclude the node from the later bootstrap.
        hosts.start_as(0, 3).unwrap();
        (0..count).for_each(|host| hosts.start(host).unwrap());
        hosts.servers[1].as_ref().unwrap().init().await.unwrap();
        hosts.ready().await;
        let endpoints = hosts.servers.iter().flatten().map(|server| server.addresses().client.to_string());
        let client = Client::builder().endpoints(endpoints).deadline(TIMEOUT).connect().await.unwrap();
        (hosts, client)
    }

    fn start(&mut self, host: usize) -> Result<(), Failure> {
        self.start_as(host, host)
    }

    /// Starts a node on the machine with index `host`, passing the address of the machine with index `peer` as its
    /// `--peer` flag.
    fn start_as(&mut self, host: usize, peer: usize) -> Result<(), Failure> {
        self.servers[host] = None;
        let address = |host: usize| self.ports[host][0].local_addr().unwrap().to_string();
        let mut config = Config::joining(Vec::new(), address(peer), self.directory.path().join(host.to_string()));
        // The order of the list does not matter.
        config.peers = (host..host + 3).map(|listed| address(listed % 3)).collect();
        config.cluster_id = self.cluster_id;
        config.shards = 2;
        config.settings.shards_per_node = 0;
        let [peer, client] = self.ports[host].each_ref().map(|port| port.try_clone().unwrap());
        self.servers[host] = Some(Server::start_with(config, Listeners { peer, client, http: None })?);
        Ok(())
    }

    fn wipe(&mut self, host: usize) {
        self.servers[host] = None;
        fs::remove_dir_all(self.directory.path().join(host.to_string())).unwrap();
    }

    async fn ready(&self) {
        let running = || self.servers.iter().flatten().inspect(|server| assert!(server.ending().is_none()));
        until(async || running().all(|server| server.unready().is_none())).await;
    }

    async fn waits_with(&self, host: usize, words: &str) {
        until(async || self.servers[host].as_ref().unwrap().unready().unwrap().contains(words)).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn each_wiped_node_replaces_the_member_at_its_address_even_without_initial_members() {
    let (mut hosts, client) = Hosts::bootstrap(3).await;
    write_all(&client, 0..20).await;
    for (host, id) in [(0, 4), (1, 5), (2, 6), (0, 7)] {
        hosts.wipe(host);
        hosts.start(host).unwrap();
        // Once the node is ready, it must be safe to wipe the next disk.
        hosts.ready().await;
        assert_eq!(hosts.servers[host].as_ref().unwrap().node(), Some(NodeId(id)));
        hosts.cluster_id = Some(client.status().await.unwrap().cluster);
    }
    (0..3).for_each(|host| hosts.start(host).unwrap());
    read_all(&client, 0..20).await;
    hosts.cluster_id = Some(ClusterId(7));
    assert_eq!(hosts.start(0).unwrap_err().trouble, Trouble::DataDirectory);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_is_being_replaced_is_not_taken_for_the_node_at_its_address() {
    let (mut hosts, client) = Hosts::bootstrap(3).await;
    let admin = client.admin();
    let old = hosts.servers[0].as_ref().unwrap().node().unwrap();

    // Pausing repairs holds the replacement at its first step.
    until(async || admin.set("repair-paused", "true").await.is_ok()).await;
    hosts.wipe(0);
    hosts.start(0).unwrap();
    hosts.waits_with(0, "`repair-paused`").await;
    let layout = admin.layout().await.unwrap();
    assert!(layout.node(old).unwrap().is_address_taken());
    assert_eq!(layout.broken_links, []);

    until(async || admin.unset("repair-paused").await.is_ok()).await;
    hosts.ready().await;
    assert_eq!(hosts.servers[0].as_ref().unwrap().node(), Some(NodeId(4)));
}

#[tokio::test]
#[ignore = "slow"]
async fn two_emptied_nodes_name_the_cause_and_do_not_quote_each_other() {
    let (mut hosts, client) = Hosts::bootstrap(3).await;
    hosts.cluster_id = Some(client.status().await.unwrap().cluster);
    (0..2).for_each(|host| hosts.wipe(host));
    (0..2).for_each(|host| hosts.start(host).unwrap());

    for host in 0..2 {
        hosts.waits_with(host, "waits to join too").await;
        hosts.waits_with(host, "kv-server recover").await;
        let reason = hosts.servers[host].as_ref().unwrap().unready().unwrap();
        assert_eq!(reason.matches("waiting to join").count(), 1, "{reason}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_with_a_copied_address_does_not_replace_a_member_that_restarts() {
    let (mut hosts, client) = Hosts::bootstrap(3).await;
    hosts.start_as(3, 2).unwrap();
    hosts.waits_with(3, "a member has this address").await;
    hosts.servers[2] = None;
    // If the new node could take over the member's place, it would do so within this time.
    tokio::time::sleep(Duration::from_secs(10)).await;
    hosts.start(2).unwrap();
    let nodes = client.admin().nodes().await.unwrap();
    assert_eq!(nodes.len(), 3, "{nodes:?}");
    assert!(nodes.iter().all(|node| node.standing.takes_replicas()), "{nodes:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn listed_nodes_that_are_all_wiped_do_not_bootstrap_if_they_know_their_cluster() {
    let (mut hosts, client) = Hosts::bootstrap(4).await;
    let cluster = client.status().await.unwrap().cluster;
    for cluster_id in [None, Some(cluster)] {
        hosts.cluster_id = cluster_id;
        (0..3).for_each(|host| hosts.wipe(host));
        for host in 0..3 {
            hosts.start(host).unwrap();
            hosts.waits_with(host, &format!("waiting for a member of cluster {cluster}")).await;
        }
        hosts.servers[3] = None;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_standing_invitation_survives_a_restart_and_ends_when_it_is_withdrawn() {
    let mut tls = None;
    let start = TestCluster::start_encrypted_with(3, None, |config| {
        tls = config.tls.clone();
        config.shards = 2;
    });
    let mut cluster = start.await.unwrap();
    let admin = client(&cluster).await.admin();
    assert_eq!(until(async || admin.invite_standing("127.0.0.*").await.ok()).await, ["127.0.0.*"]);
    assert!(admin.invite_standing("*.*.kv").await.unwrap_err().to_string().contains("invalid host pattern"));
    (1..=3).for_each(|node| cluster.kill(node).unwrap());
    (1..=3).for_each(|node| cluster.restart(node).unwrap());
    let join = |node| {
        let [peer, client] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let peers = vec![cluster.addresses(2).unwrap().peer.to_string()];
        let config = Config::joining(Vec::new(), peer.local_addr().unwrap().to_string(), cluster.data(node));
        Server::start_with(Config { peers, tls: tls.clone(), ..config }, Listeners { peer, client, http: None })
            .unwrap()
    };
    let invited = join(4);
    until(async || invited.unready().is_none()).await;
    assert!(until(async || admin.withdraw_standing("127.0.0.*").await.ok()).await.is_empty());
    let refused = join(5);
    until(async || refused.unready().unwrap().contains("is not invited")).await;
}

#[test]
fn a_wrong_list_is_refused() {
    let refusal = |peers: &[&str], change: fn(&mut Config)| {
        let mut config = Config::joining(Vec::new(), "a:1", "data");
        config.peers = peers.iter().map(ToString::to_string).collect();
        change(&mut config);
        config.check().unwrap_err().message
    };
    assert!(refusal(&["a:1", "a:1"], |_| {}).contains("twice"));
    assert!(refusal(&["a:1", "0.0.0.0:1"], |_| {}).contains("can't connect"));
    assert!(refusal(&["a:1"], |config| config.node = NodeId(1)).contains("leave those out"));
    assert!(refusal(&["a:1"], |config| config.peer_address = None).contains("--peer "));
}
