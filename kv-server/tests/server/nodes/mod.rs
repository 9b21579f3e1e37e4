//! The life of a node as its operator sees it: addresses, settings at a restart, and the log.

mod addresses;
mod cluster_settings;
mod log;
mod maintenance;
mod peer_list;
mod restarts;
mod settings;

use std::time::Duration;

use kv_client::{Client, admin::Node};
use kv_server::{Config, testing::TestCluster};
use tokio::time::timeout;

/// Only a test that fails waits so long.
const PATIENCE: Duration = Duration::from_secs(120);

async fn start(nodes: u64, mut change: impl FnMut(&mut Config)) -> TestCluster {
    let start = TestCluster::start_with(nodes, None, |config| {
        config.shards = 2;
        config.settings.shards_per_node = 0;
        config.settings.hand_over_ticks = 20;
        change(config);
    });
    timeout(PATIENCE, start).await.unwrap().unwrap()
}

async fn client(cluster: &TestCluster) -> Client {
    Client::builder().url(&cluster.url()).unwrap().deadline(PATIENCE).connect().await.unwrap()
}

/// A member as the cluster has recorded it.
async fn member(client: &Client, node: u64) -> Option<Node> {
    client.admin().layout().await.ok()?.nodes.into_iter().find(|known| known.node.0 == node)
}

/// Stops a node in order.
async fn stop(cluster: &mut TestCluster, node: u64) {
    let server = cluster.server(node).unwrap();
    server.shutdown();
    server.ended().await;
    cluster.kill(node).unwrap();
}

async fn restart(cluster: &mut TestCluster, node: u64) {
    stop(cluster, node).await;
    cluster.restart(node).unwrap();
    timeout(PATIENCE, cluster.ready()).await.unwrap().unwrap();
}
