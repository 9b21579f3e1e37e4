//! Tests of the client while the members of the cluster change: replicas move, nodes join and leave.

use crate::fake;

use std::time::Duration;

use fake::Cluster;
use kv_client::{Client, ClientBuilder};
use kv_proto::v1;

/// A client that knows only the first node's address.
fn of_first(cluster: &Cluster) -> ClientBuilder {
    Client::builder().endpoints([&cluster.nodes[0].address]).deadline(Duration::from_secs(20))
}

/// Moves all replicas to these nodes. The first leads.
fn move_to(cluster: &Cluster, nodes: &[u64]) {
    let mut store = cluster.store.lock();
    store.leaders = (0..=3).map(|shard| (shard, nodes[0])).collect();
    for row in &mut store.map.shards {
        row.epoch += 1;
        let place = |node: &u64| v1::ReplicaPlace { replica: 100 * row.epoch + 10 * row.shard + node, node: *node };
        row.replicas = nodes.iter().map(place).collect();
    }
    store.map.version += 1;
}

#[tokio::test]
async fn a_refusal_that_names_a_node_which_is_new_is_followed() {
    let mut cluster = Cluster::start(2);
    let client = of_first(&cluster).connect().await.unwrap();
    client.put("a", "1").await.unwrap();
    cluster.join(3);
    // The client hears of node 3 by refusals only. These name it as leader, with the shard's new row.
    cluster.store.lock().pushes_map = false;
    move_to(&cluster, &[3, 1]);
    client.put("a", "2").await.unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "2");
    let store = cluster.store.lock();
    let last = store.seen.last().unwrap();
    assert_eq!((last.node, last.op.epoch, store.revision()), (3, 2, 2));
}

#[tokio::test]
async fn a_client_that_was_idle_finds_replicas_that_have_all_moved() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.join(4);
    cluster.join(5);
    move_to(&cluster, &[5, 4]);
    cluster.kill(1);
    cluster.kill(2);
    client.put("a", "2").await.unwrap();
    assert_eq!(cluster.store.lock().seen.last().unwrap().node, 5);
}

#[tokio::test]
async fn the_connection_to_a_node_that_has_left_is_closed() {
    let cluster = Cluster::start(3);
    cluster.store.lock().leaders = (0..=3).map(|shard| (shard, 3)).collect();
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    assert_eq!(cluster.store.lock().streams.get(&3), Some(&1));

    move_to(&cluster, &[1, 2]);
    cluster.store.lock().map.nodes.retain(|node| node.node != 3);
    client.put("a", "2").await.unwrap();
    let closed = async {
        while cluster.store.lock().streams.get(&3) != Some(&0) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), closed).await.expect("the connection is closed");
    client.put("a", "3").await.unwrap();
    assert_eq!(cluster.store.lock().seen.last().unwrap().node, 1);
}

#[tokio::test]
async fn a_node_that_is_silent_does_not_delay_news_of_others() {
    let mut cluster = Cluster::start(2);
    // It accepts connections and never answers, as a machine that hangs does.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let node = v1::Node { node: 9, client_address: address, weight: 1, ..Default::default() };
    cluster.store.lock().map.nodes.push(node);
    // Less than the 15 s after which a connection that hangs is given up.
    let patient = of_first(&cluster).connect_timeout(Duration::from_secs(60)).deadline(Duration::from_secs(8));
    let client = patient.connect().await.unwrap();
    client.put("a", "0").await.unwrap();
    cluster.store.lock().pushes_map = false;
    // Each of these moves can only be found with another map.
    for id in 3..=5 {
        cluster.join(id);
        cluster.store.lock().map.nodes.sort_by_key(|node| node.node);
        move_to(&cluster, &[id, 1]);
        client.put("a", id.to_string()).await.unwrap();
        assert_eq!(cluster.store.lock().seen.last().unwrap().node, id);
    }
}
