//! Tests scans, expiry, counters, transactions, watches and locks the way an application uses them, through kv-client.
//!
//! The same [`scenarios`] run against the in-memory store and a real cluster. The other modules cover individual
//! features, and behaviour that only a cluster can show.

mod bulk;
mod catch_up;
mod deadlines;
mod faults;
mod long_lived;
mod near;
mod queues;
mod restores;
mod scenarios;
mod spread;
mod topics;
mod workers;

use std::time::Duration;

use bytes::Bytes;
use kv_client::{Client, Durability, Event, KeyEntry, Watching, testing::MemoryKv};
use kv_server::testing::TestCluster;

use crate::support::start_cluster;

/// Timeout for every request and wait. Only a failing test comes close to it.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Starts a cluster with three nodes and three shards, and connects a client to it.
async fn cluster() -> (TestCluster, Client) {
    let cluster = start_cluster(3, 3, |config| {
        config.settings.raise_ticks = 20;
        config.settings.checkpoint_ticks = 20;
    })
    .await;
    let client = connect(&cluster).await;
    (cluster, client)
}

/// Starts a single-node cluster with one shard, and connects a client to it.
async fn one_node() -> (TestCluster, Client) {
    let start = TestCluster::start_with(1, None, |config| {
        config.shards = 1;
        config.settings.raise_ticks = 20;
    });
    let cluster = start.await.unwrap();
    let client = connect(&cluster).await;
    (cluster, client)
}

async fn connect(cluster: &TestCluster) -> Client {
    Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap()
}

async fn with_timeout<T>(future: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("it happens in time")
}

/// Waits for the next watch event, skipping progress notifications.
async fn event(watching: &mut Watching) -> Event {
    with_timeout(async {
        loop {
            match watching.next().await.unwrap().unwrap() {
                Event::Progress(_) => {}
                event => return event,
            }
        }
    })
    .await
}

/// Waits for the next watch event and returns its entry. Panics if the event is not a put.
async fn put(watching: &mut Watching) -> KeyEntry {
    match event(watching).await {
        Event::Put(entry) => entry,
        other => panic!("{other:?}"),
    }
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn keys(entries: &[KeyEntry]) -> Vec<String> {
    entries.iter().map(|entry| text(&entry.key)).collect()
}

async fn put_all(client: &Client, keys: &[String], value: impl Into<Bytes>) {
    let value = value.into();
    for keys in keys.chunks(200) {
        let puts: Vec<_> = keys.iter().map(|key| tokio::spawn(client.put(key, value.clone()).into_future())).collect();
        for put in puts {
            put.await.unwrap().unwrap();
        }
    }
}

#[tokio::test]
async fn the_store_in_memory_passes_the_scenarios() {
    scenarios::all(&MemoryKv::new().client()).await;
}

#[tokio::test]
async fn a_cluster_passes_the_scenarios_and_refuses_in_the_same_words() {
    let (_cluster, client) = cluster().await;
    assert_eq!(scenarios::refusals(&client).await, scenarios::refusals(&MemoryKv::new().client()).await);
    scenarios::all(&client).await;
}

#[tokio::test]
async fn a_default_of_async_leaves_writes_with_a_result_sync() {
    let (cluster, _) = one_node().await;
    let builder = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT);
    let client = builder.durability(Durability::Async).connect().await.unwrap();

    let created = client.put("k", "1").if_absent().await.unwrap();
    let replaced = client.put("k", "2").return_previous().await.unwrap();
    let deleted = client.delete("k").if_revision(replaced.revision.unwrap()).await.unwrap();
    assert_eq!([created, replaced, deleted].map(|receipt| receipt.durability), [Durability::Sync; 3]);
}
