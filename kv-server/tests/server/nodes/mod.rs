//! Tests a node's lifecycle from the operator's point of view: addresses, settings across restarts, and log output.

mod addresses;
mod cluster_settings;
mod growth;
mod log;
mod maintenance;
mod peer_list;
mod restarts;
mod settings;

use std::time::Duration;

use kv_client::{Client, admin::Node};
use kv_server::{Config, testing::TestCluster};
use tokio::time::timeout;

/// Timeout for calls and waits. Only a failing test should reach it.
const TIMEOUT: Duration = Duration::from_mins(2);

async fn start(nodes: u64, mut change: impl FnMut(&mut Config)) -> TestCluster {
    let start = TestCluster::start_with(nodes, None, |config| {
        config.shards = 2;
        config.settings.shards_per_node = 0;
        config.settings.hand_over_ticks = 20;
        change(config);
    });
    timeout(TIMEOUT, start).await.unwrap().unwrap()
}

async fn client(cluster: &TestCluster) -> Client {
    Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap()
}

/// Returns the entry for `node` in the cluster's layout, or `None` if the node is unknown or the request fails.
async fn member(client: &Client, node: u64) -> Option<Node> {
    client.admin().layout().await.ok()?.nodes.into_iter().find(|known| known.node.0 == node)
}

/// Shuts a node down gracefully, and waits until it has exited.
async fn stop(cluster: &mut TestCluster, node: u64) {
    let server = cluster.server(node).unwrap();
    server.shutdown();
    server.ended().await;
    cluster.kill(node).unwrap();
}

async fn restart(cluster: &mut TestCluster, node: u64) {
    stop(cluster, node).await;
    cluster.restart(node).unwrap();
    timeout(TIMEOUT, cluster.ready()).await.unwrap().unwrap();
}
