//! Tests client routing during membership changes: replicas move, nodes join and leave, and addresses are reused by
//! other clusters.

use crate::fake;

use std::time::Duration;

use fake::Cluster;
use kv_client::{Client, ClientBuilder, ErrorKind};
use kv_proto::v1;

/// Returns a client builder whose only endpoint is the cluster's first node.
fn builder_for_first_node(cluster: &Cluster) -> ClientBuilder {
    Client::builder().endpoints([&cluster.nodes[0].address]).deadline(Duration::from_secs(20))
}

/// Moves every shard's replicas to `nodes`, making the first of them the leader.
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
    let client = builder_for_first_node(&cluster).connect().await.unwrap();
    client.put("a", "1").await.unwrap();
    cluster.join(3);
    // The client only learns about node 3 from rejections, which name it as the leader and include the shard's new map
    // entry.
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
async fn an_unresponsive_node_does_not_delay_map_updates_from_others() {
    let mut cluster = Cluster::start(2);
    // This listener accepts connections but never responds, like a hung machine.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let node = v1::Node { node: 9, client_address: address, weight: 1, ..Default::default() };
    cluster.store.lock().map.nodes.push(node);
    // The deadline is shorter than the 15 s after which the client abandons a hung connection.
    let slow_builder =
        builder_for_first_node(&cluster).connect_timeout(Duration::from_mins(1)).deadline(Duration::from_secs(8));
    let client = slow_builder.connect().await.unwrap();
    client.put("a", "0").await.unwrap();
    cluster.store.lock().pushes_map = false;
    // The client can only discover each of these moves by fetching a new shard map.
    for id in 3..=5 {
        cluster.join(id);
        cluster.store.lock().map.nodes.sort_by_key(|node| node.node);
        move_to(&cluster, &[id, 1]);
        client.put("a", id.to_string()).await.unwrap();
        assert_eq!(cluster.store.lock().seen.last().unwrap().node, id);
    }
}

/// Starts a TCP proxy to `address` that delays each new connection by 700 ms, and returns the proxy's address.
async fn start_slow_proxy(address: String) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let slow = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = tokio::net::TcpStream::connect(&address).await.unwrap();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(700)).await;
                tokio::io::copy_bidirectional(&mut near, &mut far).await
            });
        }
    });
    slow
}

#[tokio::test]
async fn a_node_of_another_cluster_that_answers_first_gets_no_write() {
    let ours = Cluster::start(1);
    let other = Cluster::start(1);
    let addresses = format!("{},{}", other.url(), start_slow_proxy(ours.nodes[0].address.clone()).await);
    let connect = |url: String| {
        let long_timeout = Duration::from_mins(1);
        Client::builder().url(&url).unwrap().deadline(long_timeout).connect_timeout(long_timeout).connect()
    };
    assert_eq!(connect(addresses.clone()).await.unwrap_err().kind(), ErrorKind::WrongCluster);
    let id = ours.client().await.cluster_id().await.unwrap();
    assert_eq!(connect(format!("{}?cluster={id}", other.url())).await.unwrap_err().kind(), ErrorKind::WrongCluster);
    let expecting_ours = Client::builder().url(&other.url()).unwrap().cluster(id);
    let refused = expecting_ours.deadline(Duration::from_mins(1)).connect().await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::WrongCluster);
    connect(format!("{addresses}?cluster={id}")).await.unwrap().put("a", "1").await.unwrap();
    assert_eq!((ours.store.lock().revision(), other.store.lock().seen.len()), (1, 0));
}

#[tokio::test]
async fn a_node_of_another_cluster_at_a_members_address_gets_no_admin_operation_and_no_watch() {
    let ours = Cluster::start(1);
    let other = Cluster::start(1);
    ours.raise_level();
    let node = v1::Node { node: 2, client_address: other.nodes[0].address.clone(), weight: 1, ..Default::default() };
    ours.store.lock().map.nodes.push(node);
    let client = builder_for_first_node(&ours).connect().await.unwrap();
    // Admin operations connect to nodes the same way as status requests, so this covers both.
    let report = client.status().await.unwrap().nodes.remove(1).report;
    assert!(report.unwrap_err().contains("another cluster"));
    client.watch(..).deadline(Duration::from_millis(300)).await.unwrap_err();
    assert!(other.store.lock().watched.is_empty());
}

#[tokio::test]
async fn a_client_opens_new_sessions_when_most_nodes_keep_reporting_an_older_map() {
    let mut cluster = Cluster::start(3);
    let restored = cluster.store.lock().map.clone();
    cluster.join(4);
    move_to(&cluster, &[4]);
    let client = builder_for_first_node(&cluster).connect().await.unwrap();
    client.put("a", "1").await.unwrap();
    cluster.kill(4);
    cluster.store.lock().leaders.clear();
    cluster.store.lock().map = restored;
    client.get("a").await.unwrap();
    client.put("a", "2").await.unwrap();
    let stamps = cluster.store.lock().stamps();
    assert_ne!(stamps[0].0, stamps[1].0);
}

#[test]
#[cfg(feature = "cli")]
fn a_context_remembers_its_cluster() {
    let cluster = Cluster::start(1);
    let home = tempfile::tempdir().unwrap();
    let ran = |line: &str| {
        let mut kv = std::process::Command::new(env!("CARGO_BIN_EXE_kv"));
        let output =
            kv.env_clear().env("HOME", home.path()).env("KV_CONNECT_TIMEOUT", "60s").args(line.split(' ')).output();
        output.map(|output| (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())).unwrap()
    };
    let url = cluster.url();
    let id = format!("{:032x}", cluster.store.lock().id);
    assert_eq!(ran(&format!("context add found {url}")).0, 0);
    assert_eq!(ran(&format!("context add named {url}?cluster={id}")).0, 0);
    assert_eq!(ran("put a 1").0, 0);
    cluster.store.lock().id ^= 1;
    for name in ["found", "named"] {
        let (code, err) = ran(&format!("put a 2 --context {name}"));
        assert_eq!(code, 1, "{err}");
        assert!(err.contains(&id), "{err}");
    }
}
