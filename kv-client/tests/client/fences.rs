//! Tests fenced puts and deletes, in memory and on a real node.

use std::time::Duration;

use kv_client::{Client, Durability, Entry, ErrorKind, Outcome, Previous, Result, Revision, testing::MemoryKv};
use kv_server::testing::TestCluster;

const HOUR: Duration = Duration::from_hours(1);

/// Asserts that the write failed with `Conflict`, and returns the key that caused the conflict.
#[track_caller]
fn conflicting_key<T: std::fmt::Debug>(result: Result<T>) -> String {
    let error = result.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Conflict, Outcome::NotApplied));
    String::from_utf8(error.key().unwrap().to_vec()).unwrap()
}

async fn check_options(client: &Client) -> Result<()> {
    let guard = client.lock("options.lock").ttl(HOUR).await?;
    let has_ttl = async || client.ttl("a").await.unwrap().unwrap().ttl.is_some();

    let first = client.put("a", "1").fence(&guard).if_absent().ttl(HOUR).return_previous().await?;
    let revision = client.get("a").await?.unwrap().revision;
    assert_eq!((first.revision, first.previous), (Some(revision), Previous::Absent));
    assert!(has_ttl().await);
    assert_eq!(conflicting_key(client.put("a", "2").if_absent().fence(&guard).await), "a");
    assert_eq!(conflicting_key(client.delete("a").fence(&guard).if_revision(revision.next()).await), "a");

    let second = client.put("a", "2").keep_ttl().if_revision(revision).return_previous().fence(&guard).await?;
    assert_eq!(second.previous, Previous::Entry(Entry { value: "1".into(), revision }));
    assert!(has_ttl().await);
    let third = client.put("a", "3").fence(&guard).await?;
    assert_eq!((third.previous, third.durability), (Previous::NotAsked, Durability::Sync));
    assert!(!has_ttl().await);

    let unsynced = client.put("a", "4").fence(&guard).durability(Durability::Async).await;
    assert_eq!(unsynced.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(client.put(guard.name(), "4").fence(&guard).await.unwrap_err().kind(), ErrorKind::Invalid);

    assert!(client.delete("a").fence(&guard).await?.revision > third.revision);
    assert_eq!(client.delete("a").fence(&guard).await?.revision, Some(Revision(0)));
    guard.release().await
}

async fn check_lost_lock(client: &Client) -> Result<()> {
    let lost = client.lock("lost").ttl(HOUR).await?;
    let held = client.lock("held").ttl(HOUR).await?;
    client.delete("lost").durability(Durability::Sync).await?;
    let successor = client.lock("lost").ttl(HOUR).await?;
    client.put("b", "new").fence(&successor).fence(&held).await?;

    assert_eq!(conflicting_key(client.put("b", "old").fence(&lost).await), "lost");
    assert_eq!(conflicting_key(client.delete("b").fence(&lost).await), "lost");
    assert_eq!(conflicting_key(client.put("b", "old").fence(&lost).fence(&held).await), "lost");
    assert_eq!(conflicting_key(client.put("b", "old").fence(&held).fence(&lost).await), "lost");
    assert_eq!(client.get("b").await?.unwrap().value, "new");
    Ok(())
}

#[tokio::test]
async fn a_fenced_write_keeps_its_options_and_needs_its_locks_in_memory() -> Result<()> {
    let client = MemoryKv::new().client();
    check_options(&client).await?;
    check_lost_lock(&client).await
}

#[tokio::test]
async fn a_fenced_write_keeps_its_options_and_needs_its_locks_across_shards() -> Result<()> {
    let cluster = TestCluster::start_with(1, None, |config| config.shards = 3).await.unwrap();
    let builder = Client::builder().url(&cluster.url())?.deadline(Duration::from_mins(1));
    let client = builder.durability(Durability::Async).connect().await?;
    check_options(&client).await?;
    check_lost_lock(&client).await
}
