//! Tests nodes whose addresses change, and nodes that are configured with a wrong address.

use std::net::TcpListener;

use kv_core::types::NodeId;
use kv_proto::v1::{JoinRequest, peer_client::PeerClient};
use kv_server::{Ending, Listeners, Server, testing::until, tls::TlsConfig};

use super::*;

fn listeners() -> (String, Listeners) {
    let bind = || TcpListener::bind("127.0.0.1:0").unwrap();
    let listeners = Listeners { peer: bind(), client: bind(), http: None };
    (listeners.peer.local_addr().unwrap().to_string(), listeners)
}

async fn waits_with(server: &Server, words: &str) {
    until(async || server.unready().is_some_and(|reason| reason.contains(words))).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_initial_member_and_joined_nodes_find_each_other_after_all_have_moved() {
    let mut cluster = start(1, |_| {}).await;
    for _ in 0..2 {
        cluster.join().await.unwrap();
    }
    let before = client(&cluster).await;
    before.put("key", "value").await.unwrap();
    let cluster_id = Some(before.status().await.unwrap().cluster);
    // Wait until the last node to join has its replicas.
    until(async || member(&before, 3).await.is_some_and(|node| node.replicas >= 2)).await;

    // Bind the new ports while the old ports are still in use, so that no node gets an old port again.
    let moved = [listeners(), listeners(), listeners()];
    (1..=3).for_each(|node| cluster.kill(node).unwrap());

    // The initial member is configured with no peers, and each other node only with its predecessor.
    let addresses = moved.each_ref().map(|(address, _)| address.clone());
    let servers = (1..).zip(moved).map(|(node, (own, listeners))| {
        let config = match node {
            1 => Config { shards: 2, cluster_id, ..Config::new(NodeId(1), [(NodeId(1), own)].into(), cluster.data(1)) },
            _ => Config::joining(vec![addresses[node as usize - 2].clone()], own, cluster.data(node)),
        };
        Server::start_with(config, listeners).unwrap()
    });
    let servers: Vec<_> = servers.collect();

    let endpoint = servers[2].addresses().client.to_string();
    let after = Client::builder().endpoints([endpoint]).deadline(TIMEOUT).connect().await.unwrap();
    for (node, address) in (1..).zip(&addresses) {
        let is_there = |known: Node| known.peer_address == *address && known.report.is_ok_and(|report| report.ready);
        // Wait until the map has the node's new address.
        until(async || member(&after, node).await.is_some_and(is_there)).await;
    }
    assert_eq!(after.get("key").await.unwrap().unwrap().value, "value");
}

#[tokio::test]
async fn a_node_that_has_just_moved_gives_a_new_node_its_new_address() {
    let mut cluster = start(1, |_| {}).await;
    crate::support::until_layout(&client(&cluster).await.admin(), |layout| layout.level > 1).await;
    let cluster_id = Some(client(&cluster).await.status().await.unwrap().cluster);
    let (moved, ports) = listeners();
    cluster.kill(1).unwrap();
    let members = [(NodeId(1), moved.clone())].into();
    let config = Config { shards: 2, cluster_id, ..Config::new(NodeId(1), members, cluster.data(1)) };
    let _server = Server::start_with(config, ports).unwrap();

    let (address, _ports) = listeners();
    let request = JoinRequest {
        incarnation: vec![7; 16].into(),
        peer_address: address.clone(),
        client_address: address,
        weight: 1,
        level: kv_core::level::Level::NEWEST.0,
        ..Default::default()
    };
    let member = PeerClient::connect(format!("http://{moved}")).await.unwrap();
    let answer = until(async || member.clone().join(request.clone()).await).await;
    assert_eq!(answer.into_inner().map.unwrap().nodes[0].peer_address, moved);
}

#[tokio::test]
async fn a_new_node_that_no_peer_reaches_is_not_ready_and_names_its_address() {
    let cluster = start(1, |_| {}).await;
    let join = vec![cluster.addresses(1).unwrap().peer.to_string()];
    // This port accepts connections but never responds.
    let (wrong, _silent) = listeners();
    let config = Config::joining(join.clone(), &wrong, cluster.data(2));
    let unreached = Server::start_with(config, listeners().1).unwrap();
    waits_with(&unreached, &format!("no peer has connected to this node at {wrong}")).await;
    drop(unreached);
    let (right, listeners) = listeners();
    let reached = Server::start_with(Config::joining(join, right, cluster.data(2)), listeners).unwrap();
    until(async || reached.unready().is_none()).await;
}

#[tokio::test]
async fn joining_at_the_client_port_reports_the_peer_port() {
    let cluster = TestCluster::start_encrypted_with(1, None, |config| config.shards = 1).await.unwrap();
    let ports = cluster.addresses(1).unwrap();
    let files = cluster.certificates().unwrap();
    let (own, listeners) = listeners();
    let tls = TlsConfig::new(files.join("node-localhost.pem"), files.join("node-localhost.key"), files.join("ca.pem"));
    let config = Config { tls: Some(tls), ..Config::joining(vec![ports.client.to_string()], own, cluster.data(2)) };
    let waiting = Server::start_with(config, listeners).unwrap();
    waits_with(&waiting, &format!("need the address for peers, which is {}", ports.peer)).await;
}

#[tokio::test]
async fn a_node_that_was_refused_on_an_empty_disk_can_join_as_it_is_advised() {
    let cluster = start(1, |_| {}).await;
    let initial_member = cluster.addresses(1).unwrap().peer.to_string();
    let data = cluster.data(2);
    // The id used in the first attempt must not block a second attempt with a different id.
    for node in [NodeId(7), NodeId(8)] {
        let (own, listeners) = listeners();
        let config = Config::new(node, [(NodeId(1), initial_member.clone()), (node, own)].into(), &data);
        let refused = Server::start_with(config, listeners).unwrap();
        let Ending::Failed(failure) = timeout(TIMEOUT, refused.ended()).await.unwrap() else { panic!("it is refused") };
        assert!(failure.message.contains("with --join"), "{failure}");
    }
    let (own, listeners) = listeners();
    let joined = Server::start_with(Config::joining(vec![initial_member], own, &data), listeners).unwrap();
    until(async || joined.unready().is_none()).await;
    assert_eq!(joined.node(), Some(NodeId(2)));
}
