//! Test helpers that start clusters and clients and wait for conditions, with timeouts that only a broken build should
//! hit.

use std::{future::Future, time::Duration};

use kv_client::Client;
use kv_server::testing::TestCluster;
use kv_tests::harness::{self, unhealthy_reason};
use tokio::time::timeout;

/// Default test timeout. It is far longer than any operation takes, even on a machine that is busy with other tests.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

/// Starts a cluster with the given number of nodes and waits until it is ready.
pub(crate) async fn cluster(nodes: u64) -> TestCluster {
    timeout(TIMEOUT, TestCluster::start(nodes)).await.expect("the cluster becomes ready").unwrap()
}

/// Connects a client to all nodes of the cluster, with a generous request deadline.
pub(crate) async fn client(cluster: &TestCluster) -> Client {
    client_of(cluster, TIMEOUT).await
}

/// Connects a client to all nodes of the cluster, with the given request deadline.
pub(crate) async fn client_of(cluster: &TestCluster, deadline: Duration) -> Client {
    let addresses = cluster.nodes().map(|node| address(cluster, node)).collect::<Vec<_>>();
    Client::builder().endpoints(addresses).deadline(deadline).connect().await.unwrap()
}

/// Returns the address on which `node` serves clients.
pub(crate) fn address(cluster: &TestCluster, node: u64) -> String {
    cluster.addresses(node).unwrap().client.to_string()
}

/// Polls `check` until it returns `Some`, and returns the value. Panics on timeout, using `what` to describe the
/// condition.
pub(crate) async fn until_some<T, F: Future<Output = Option<T>>>(what: &str, mut check: impl FnMut() -> F) -> T {
    let found = harness::until(TIMEOUT, async || check().await.ok_or(())).await;
    found.unwrap_or_else(|()| panic!("it never came to be that {what}"))
}

/// Waits until all running nodes are ready and every shard has a leader.
pub(crate) async fn wait_until_healthy(cluster: &TestCluster, client: &Client) {
    timeout(TIMEOUT, cluster.ready()).await.expect("the nodes become ready").unwrap();
    let running = cluster.nodes().filter(|node| cluster.server(*node).is_some()).count();
    let check = async || unhealthy_reason(&client.status().await.unwrap(), running).map_or(Ok(()), Err);
    harness::until(TIMEOUT, check).await.expect("the cluster becomes whole");
}

/// Generates `count` test keys, starting at `key-0`, which are spread across many shards.
pub(crate) fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("key-{number}"))
}

/// Writes the first `count` test [`keys`], using each key as its own value.
pub(crate) async fn put_keys(client: &Client, count: usize) {
    for key in keys(count) {
        client.put(&key, key.clone()).await.unwrap();
    }
}

/// Asserts that the keys written by [`put_keys`] still have their values.
pub(crate) async fn assert_keys(client: &Client, count: usize) {
    for (key, entry) in keys(count).zip(client.get_many(keys(count)).await) {
        assert_eq!(entry.unwrap().unwrap().value, key);
    }
}
