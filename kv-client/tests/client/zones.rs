//! Tests zone-aware routing for clients that specify their zone.

use std::time::Duration;

use kv_client::{Client, Consistency};
use kv_proto::v1;

use crate::fake::Cluster;

/// Starts a fake cluster with three nodes, in zones `a`, `b` and `c`.
fn cluster() -> Cluster {
    let cluster = Cluster::start(3);
    for (node, zone) in cluster.store.lock().map.nodes.iter_mut().zip(["a", "b", "c"]) {
        node.zone = zone.to_owned();
    }
    cluster
}

async fn in_zone(cluster: &Cluster, zone: &str) -> Client {
    let builder = Client::builder().url(&format!("{}?zone={zone}", cluster.url())).unwrap();
    builder.deadline(Duration::from_secs(20)).connect().await.unwrap()
}

/// Starts a watch that is rejected as invalid, and returns the node that the client asked first.
async fn first_node_of_a_watch(cluster: &Cluster, client: &Client) -> u64 {
    let error = Some(v1::ErrorDetail { kind: v1::ErrorKind::Invalid.into(), ..Default::default() });
    let rejection = v1::WatchResponse { id: 1, news: v1::WatchNews::Failed.into(), error, ..Default::default() };
    cluster.store.lock().watches.push_back(vec![rejection]);
    cluster.store.lock().watched.clear();

    client.watch_prefix("a").await.unwrap_err();
    cluster.store.lock().watched[0].0
}

#[tokio::test]
async fn stale_and_bounded_reads_stay_in_the_zone_while_it_answers() {
    let mut cluster = cluster();
    // A fake node only serves requests as the leader, but attempts sent to the other nodes are recorded too.
    cluster.store.lock().leaders = (0..=3).map(|shard| (shard, 2)).collect();
    let client = in_zone(&cluster, "b").await;
    for consistency in [Consistency::Stale, Consistency::Bounded(Duration::from_secs(1))].repeat(10) {
        client.get("a").consistency(consistency).await.unwrap();
    }
    assert_eq!(cluster.store.lock().seen.iter().map(|seen| seen.node).collect::<Vec<_>>(), [2; 20]);

    cluster.kill(2);
    cluster.store.lock().leaders.clear();
    client.get("a").consistency(Consistency::Stale).await.unwrap();
}

#[tokio::test]
async fn a_watch_tries_its_zone_first() {
    let cluster = cluster();
    for (node, zone) in (1..).zip(["a", "b", "c"]) {
        let client = in_zone(&cluster, zone).await;
        assert_eq!(first_node_of_a_watch(&cluster, &client).await, node);
    }
}

#[tokio::test]
async fn the_builder_sets_the_zone_like_the_url() {
    let cluster = cluster();
    let builder = Client::builder().url(&cluster.url()).unwrap().zone("c");
    let client = builder.deadline(Duration::from_secs(20)).connect().await.unwrap();
    assert_eq!(first_node_of_a_watch(&cluster, &client).await, 3);
}

#[test]
#[cfg(feature = "cli")]
fn a_context_keeps_its_zone_and_kv_warns_of_one_without_nodes() {
    let cluster = cluster();
    let home = tempfile::tempdir().unwrap();
    let warnings = |line: &str| {
        let mut kv = std::process::Command::new(env!("CARGO_BIN_EXE_kv"));
        kv.env_clear().env("HOME", home.path()).env("KV_CONNECT_TIMEOUT", "60s");
        String::from_utf8(kv.args(line.split(' ')).output().unwrap().stderr).unwrap()
    };

    for zone in ["b", "d"] {
        warnings(&format!("context add {zone} {}?zone={zone}", cluster.url()));
    }
    assert_eq!(warnings("put a 1 --context b"), "");
    assert!(warnings("put a 1 --context d").contains("no node is in zone \"d\""));
}
