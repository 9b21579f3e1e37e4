//! Tests `Client::close`. The in-memory store responds without yielding, so a background release runs only if `close`
//! waits for it.

use std::assert_matches;
use std::time::Duration;

use kv_client::{ErrorKind, testing::MemoryKv, topics::TopicOptions};
use kv_server::testing::TestCluster;

use super::{builder_with_long_deadline, park};

#[tokio::test]
async fn close_waits_for_dropped_guards_and_leaves_the_others() {
    let client = MemoryKv::new().client();
    let _kept = client.lock("kept").await.unwrap();
    drop(client.lock("dropped").await.unwrap());
    assert!(client.get("dropped").await.unwrap().is_some());

    client.close().await.unwrap();
    assert_eq!(client.get("dropped").await.unwrap(), None);
    assert!(client.get("kept").await.unwrap().is_some());
}

#[tokio::test]
async fn close_waits_for_a_lock_that_is_won_after_its_caller_has_left() {
    let client = MemoryKv::new().client();
    let before = client.get("lock").read().await.unwrap().revision;
    drop(park(client.lock("lock")));

    client.close().await.unwrap();
    let read = client.get("lock").read().await.unwrap();
    assert_eq!((read.entry, read.revision.0), (None, before.0 + 2));
}

#[tokio::test]
async fn close_waits_for_the_jobs_of_a_dropped_consumer() {
    let client = MemoryKv::new().client();
    let jobs = client.topic("jobs");
    jobs.create(TopicOptions::queue()).await.unwrap();
    jobs.publish_batch(["a", "b"]).await.unwrap();
    let mut consumer = jobs.consume("workers").batch(2).await.unwrap();
    consumer.next().await.unwrap().unwrap().ack().await.unwrap();
    drop(consumer);

    let before = client.get("any").read().await.unwrap().revision;
    client.close().await.unwrap();
    assert!(client.get("any").read().await.unwrap().revision > before);
    assert_eq!(jobs.consume("workers").claim(Duration::ZERO).await.unwrap()[0].value, "b");
}

#[tokio::test]
async fn close_reports_a_release_that_fails() {
    let mut cluster = TestCluster::start_with(1, None, |config| config.shards = 1).await.unwrap();
    let client = builder_with_long_deadline(&cluster.url()).deadline(Duration::from_secs(1)).connect_lazy().unwrap();
    let guard = client.lock("lock").await.unwrap();
    cluster.kill(1).unwrap();
    drop(guard);
    let error = client.close().await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout, "{error}");
}

#[test]
fn close_reports_a_release_that_has_just_failed() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = MemoryKv::new().client();
    let guard = runtime().block_on(client.lock("lock").into_future()).unwrap();
    drop(guard);
    assert_eq!(runtime().block_on(client.close()).unwrap_err().kind(), ErrorKind::Unavailable);
}
