//! Tests clients that outlive all the nodes that they originally connected to.

use kv_client::Client;

use crate::client_data::{TIMEOUT, connect, one_node, put};

#[tokio::test]
async fn clients_that_only_watch_or_are_idle_outlive_all_their_nodes() {
    let (mut cluster, _) = one_node().await;
    let watcher = connect(&cluster).await;
    let idle = connect(&cluster).await;
    let mut watching = watcher.watch_prefix("config/").await.unwrap();
    let new = cluster.join().await.unwrap();
    // A client's `Debug` output lists the nodes that it knows, and formatting it sends no request.
    let address = cluster.addresses(new).unwrap().client.to_string();
    let began = std::time::Instant::now();
    while ![&watcher, &idle].iter().all(|client: &&Client| format!("{client:?}").contains(&address)) {
        assert!(began.elapsed() < TIMEOUT, "they never heard of the new node");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    cluster.remove(1).await.unwrap();
    idle.put("config/a", "v").await.unwrap();
    assert_eq!(put(&mut watching).await.key, "config/a");
}
