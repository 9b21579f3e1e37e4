//! Tests large numbers of idle subscribers. A message is only delivered promptly if its subscriber's long-poll request
//! (a "wait") has reached the node.
//!
//! The fake node never completes a wait, and the client's clock is frozen while waits are counted. This ensures that no
//! wait is counted twice or replaces an earlier one.

use std::time::{Duration, Instant};

use kv_client::{
    Client, Error, ErrorKind,
    testing::MemoryKv,
    topics::{Topic, TopicOptions},
};
use kv_proto::v1::op::Operation;
use kv_server::testing::until;
use tokio::{task::JoinSet, time};

use crate::fake::Cluster;

/// A generous timeout that only a failing test should hit.
const TIMEOUT: Duration = Duration::from_mins(3);

/// Creates an empty topic named `room`. The fake node can't create topics, so the topic's keys are copied from an
/// in-memory store.
async fn room(cluster: &Cluster) -> Topic {
    let memory = MemoryKv::new().client();
    memory.topic("room").create(TopicOptions::default()).await.unwrap();

    let client = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap();
    for entry in memory.scan_prefix("topics/").await.unwrap() {
        client.with_record_access().put(entry.key, entry.value).await.unwrap();
    }
    client.topic("room")
}

/// Spawns `count` subscribers, each of which runs until it receives an `Overloaded` error and returns that error.
fn subscribe(room: &Topic, count: usize) -> JoinSet<Error> {
    let follow = |room: Topic| async move {
        let mut subscriber = room.subscribe().await.unwrap();
        loop {
            let error = subscriber.next().await.unwrap().unwrap_err();
            if error.kind() == ErrorKind::Overloaded {
                return error;
            }
        }
    };
    (0..count).map(|_| follow(room.clone())).collect()
}

/// Waits until the node has received `expected` long-poll (`AwaitMessages`) requests, and asserts that there are no
/// more. The waiting is done in a blocking task, which keeps a paused tokio clock from auto-advancing.
async fn expect_waits(cluster: &Cluster, expected: usize) {
    let store = cluster.store.clone();
    let counting = tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        loop {
            let count = store.lock().count(|operation| matches!(operation, Operation::AwaitMessages(_)));
            if count >= expected || began.elapsed() > TIMEOUT {
                return count;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    assert_eq!(counting.await.unwrap(), expected);
}

#[tokio::test]
#[ignore = "slow"]
async fn ten_thousand_subscribers_share_one_connection_and_their_streams_are_freed() {
    let cluster = Cluster::start(1);
    let room = room(&cluster).await;
    cluster.store.lock().connections.clear();

    time::pause();
    let subscribers = subscribe(&room, 10_000);
    expect_waits(&cluster, 10_000).await;
    assert_eq!(cluster.store.lock().connections.len(), 1);

    drop(subscribers);
    time::resume();
    until(async || cluster.store.lock().streams[&1] <= 2).await;
}

#[tokio::test]
async fn abandoned_waits_delay_nobody_and_a_subscriber_beyond_the_limit_gets_an_error() {
    let cluster = Cluster::start(1);
    let room = room(&cluster).await;
    cluster.store.lock().outstanding_max = 1;

    // The node still holds the wait of a dropped subscriber, so that stream stays at its limit.
    time::pause();
    let abandoned = subscribe(&room, 1);
    expect_waits(&cluster, 1).await;
    drop(abandoned);

    let mut subscribers = subscribe(&room, 70);
    expect_waits(&cluster, 64).await;

    time::resume();
    let error = time::timeout(TIMEOUT, subscribers.join_next()).await.unwrap().unwrap().unwrap();
    assert!(error.message().contains("more clients"), "{error}");
}
