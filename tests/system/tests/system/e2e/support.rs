//! Clusters and clients with deadlines that only a broken build reaches, and functions that wait for a condition.

use std::{future::Future, time::Duration};

use kv_client::Client;
use kv_server::testing::TestCluster;
use kv_tests::harness::{self, what_is_missing};
use tokio::time::timeout;

/// Far longer than any operation takes, even on a machine that runs other tests too.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A cluster that is ready.
pub(crate) async fn cluster(nodes: u64) -> TestCluster {
    timeout(PATIENCE, TestCluster::start(nodes)).await.expect("the cluster becomes ready").unwrap()
}

/// A client of all nodes, with a long deadline.
pub(crate) async fn client(cluster: &TestCluster) -> Client {
    client_of(cluster, PATIENCE).await
}

/// A client of all nodes, with this deadline.
pub(crate) async fn client_of(cluster: &TestCluster, deadline: Duration) -> Client {
    let addresses = cluster.nodes().map(|node| address(cluster, node)).collect::<Vec<_>>();
    Client::builder().endpoints(addresses).deadline(deadline).connect().await.unwrap()
}

/// A node's address for clients.
pub(crate) fn address(cluster: &TestCluster, node: u64) -> String {
    cluster.addresses(node).unwrap().client.to_string()
}

/// Calls a function until it returns a value, and fails the test if it never does.
pub(crate) async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut look: impl FnMut() -> F) -> T {
    let found = harness::until(PATIENCE, async || look().await.ok_or(())).await;
    found.unwrap_or_else(|()| panic!("it never came to be that {what}"))
}

/// Waits until all nodes that run are ready and every shard has a leader.
pub(crate) async fn whole(cluster: &TestCluster, client: &Client) {
    timeout(PATIENCE, cluster.ready()).await.expect("the nodes become ready").unwrap();
    let running = cluster.nodes().filter(|node| cluster.server(*node).is_some()).count();
    let look = async || what_is_missing(&client.status().await.unwrap(), running).map_or(Ok(()), Err);
    harness::until(PATIENCE, look).await.expect("the cluster becomes whole");
}

/// Keys that belong to many shards.
pub(crate) fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("key-{number}"))
}

/// Puts the first `count` of the [`keys`], each with itself as its value.
pub(crate) async fn put_keys(client: &Client, count: usize) {
    for key in keys(count) {
        client.put(&key, key.clone()).await.unwrap();
    }
}

/// Checks that the keys of [`put_keys`] have their values.
pub(crate) async fn assert_keys(client: &Client, count: usize) {
    for (key, entry) in keys(count).zip(client.get_many(keys(count)).await) {
        assert_eq!(entry.unwrap().unwrap().value, key);
    }
}
