//! Tests snapshots against the in-memory store and against real nodes.

mod failures;

use std::time::Duration;

use kv_client::{
    Client, Consistency, ErrorKind, Keys, Transaction,
    testing::{Failure, MemoryKv},
};
use kv_server::testing::TestCluster;

const TIMEOUT: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);

#[track_caller]
fn assert_fails<T>(result: kv_client::Result<T>, kind: ErrorKind, cause: &str) {
    let error = result.map(drop).unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(cause), "{error}");
}

async fn keeps_its_moment(client: &Client, prefix: &str) -> kv_client::Result<()> {
    let keys = || Keys::prefix(prefix);
    let key = |name: &str| format!("{prefix}{name}");
    client.transact(Transaction::new().put(key("a/1"), "1").put(key("a/2"), "2").put(key("b/1"), "4")).await?;
    let snapshot = client.snapshot(keys()).await?;
    client.transact(Transaction::new().put(key("a/1"), "8").delete(key("a/2")).put(key("c/1"), "16")).await?;
    client.get(key("a/1")).await?;

    assert_eq!(snapshot.get(key("a/1")).await?.unwrap().value, "1");
    assert_eq!(snapshot.get(key("c/1")).await?, None);
    let last = snapshot.scan(keys()).reverse().limit(2).await?;
    assert_eq!(last.iter().map(|entry| entry.number().unwrap()).collect::<Vec<_>>(), [4, 2]);
    assert_eq!(snapshot.count(keys()).await?.sum, 7);
    assert_eq!(snapshot.count_by(prefix, "/").await?.values().map(|totals| totals.sum).collect::<Vec<_>>(), [3, 4]);
    assert_eq!(snapshot.map_reduce(keys(), |entry| entry.number().unwrap(), i64::max).await?, Some(4));
    let beyond_prefix = || Keys::prefix("a").from("z");
    assert_eq!(snapshot.count(beyond_prefix()).await?.keys, 0);
    assert_eq!(client.snapshot(beyond_prefix()).await?.scan(beyond_prefix()).await?.len(), 0);

    assert_fails(snapshot.get("other").await, ErrorKind::Invalid, "outside");
    assert_fails(snapshot.scan(..).await, ErrorKind::Invalid, "outside");
    assert_fails(snapshot.count(..).await, ErrorKind::Invalid, "outside");
    assert_fails(snapshot.get(key("a/1")).consistency(Consistency::Bounded(HOUR)).await, ErrorKind::Invalid, "stale");
    assert_fails(snapshot.scan(keys()).consistency(Consistency::Stale).await, ErrorKind::Invalid, "stale");

    let unread = snapshot.scan(keys());
    snapshot.close().await?;
    snapshot.close().await?;
    assert_fails(unread.await, ErrorKind::HistoryLost, "it was closed");

    let outliving = client.snapshot(keys()).await?.scan(keys());
    client.delete(key("c/1")).await?;
    assert_eq!(outliving.await?.len(), 3);
    Ok(())
}

#[tokio::test]
async fn a_snapshot_in_memory_keeps_its_moment() -> kv_client::Result<()> {
    keeps_its_moment(&MemoryKv::new().client(), "s/").await
}

#[tokio::test]
async fn a_snapshot_of_a_cluster_keeps_its_moment_despite_the_clients_defaults() -> kv_client::Result<()> {
    let cluster = TestCluster::start_with(3, None, |config| config.shards = 3).await.unwrap();
    let builder = Client::builder().url(&cluster.url())?.deadline(TIMEOUT);
    let client = builder.consistency(Consistency::Bounded(HOUR)).near_cache("s/", 1 << 20).connect().await?;
    keeps_its_moment(&client, "s/").await?;
    keeps_its_moment(&client, "{tag}/").await
}

#[tokio::test(start_paused = true)]
async fn in_memory_time_stands_still_in_a_snapshot_and_a_test_can_make_it_fail() -> kv_client::Result<()> {
    let kv = MemoryKv::new();
    let client = kv.client();
    client.put("a", "1").ttl(HOUR).await?;
    kv.fail(Failure::new(ErrorKind::Overloaded));
    assert_fails(client.snapshot(..).await, ErrorKind::Overloaded, "planned");

    let snapshot = client.snapshot(..).await?;
    tokio::time::advance(2 * HOUR).await;
    assert_eq!(snapshot.scan(..).await?[0].ttl, Some(HOUR));

    kv.fail(Failure::new(ErrorKind::Unavailable).scans());
    assert_fails(snapshot.scan(..).await, ErrorKind::Unavailable, "planned");
    kv.forget_history();
    assert_fails(snapshot.get("a").await, ErrorKind::HistoryLost, "open a new snapshot");
    assert_eq!(client.snapshot(..).await?.get("a").await?, None);
    Ok(())
}
