//! Tests clients that keep running while all of their cluster's data directories are restored from copies.

use std::{fs, path::Path, time::Duration};

use kv_client::{Client, Consistency, ErrorKind, Outcome, Transaction};
use kv_server::testing::TestCluster;
use tempfile::TempDir;

use crate::{
    client_data::{TIMEOUT, cluster, connect, one_node, put_all, with_timeout},
    support::copy,
};

const HOUR: Duration = Duration::from_hours(1);

async fn while_stopped(cluster: &mut TestCluster, work: impl FnOnce(&Path)) {
    let nodes: Vec<_> = cluster.nodes().collect();
    nodes.iter().for_each(|node| cluster.kill(*node).unwrap());
    work(cluster.directory());
    nodes.iter().for_each(|node| cluster.restart(*node).unwrap());
    cluster.ready().await.unwrap();
}

async fn back_up(cluster: &mut TestCluster) -> TempDir {
    let backup = tempfile::tempdir().unwrap();
    while_stopped(cluster, |data| copy(data, backup.path())).await;
    backup
}

async fn restore(cluster: &mut TestCluster, backup: &TempDir) {
    while_stopped(cluster, |data| {
        fs::remove_dir_all(data).unwrap();
        copy(backup.path(), data);
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_client_with_a_newer_map_writes_again() {
    let (mut cluster, client) = cluster().await;
    let keys: Vec<_> = (0..40).map(|number| format!("key/{number}")).collect();
    client.put("before", "v").ttl(HOUR).await.unwrap();
    let backup = back_up(&mut cluster).await;
    let shards = async || client.admin().layout().await.unwrap().shards;
    client.admin().split(shards().await.last().unwrap().shard).wait(TIMEOUT).await.unwrap();
    put_all(&client, &keys, "lost").await;
    restore(&mut cluster, &backup).await;
    // Start with gets, because the first request may be sent on a connection that is already dead.
    for key in &keys {
        assert_eq!(client.get(key).await.unwrap(), None);
    }
    put_all(&client, &keys, "new").await;
    let found = connect(&cluster).await.scan_prefix("key/").await.unwrap();
    assert_eq!(found.len(), keys.len());
    assert!(found.iter().all(|entry| entry.value == "new"));
}

#[tokio::test]
async fn of_two_holders_with_one_token_only_the_present_one_commits() {
    let (mut cluster, client) = one_node().await;
    // Take this lock first, so that the copy includes both the lock and the client's session.
    let kept = client.lock("{a}kept").ttl(HOUR).await.unwrap();
    let backup = back_up(&mut cluster).await;
    let mut former = Vec::new();
    for name in ["{a}fenced", "{a}released", "{a}free"] {
        former.push(client.lock(name).ttl(HOUR).await.unwrap());
    }
    let [fenced, released, free] = former.try_into().unwrap();
    restore(&mut cluster, &backup).await;
    let other = connect(&cluster).await;
    let present =
        [other.lock("{a}fenced").ttl(HOUR).await.unwrap(), other.lock("{a}released").ttl(HOUR).await.unwrap()];
    assert_eq!([present[0].token(), present[1].token()], [fenced.token(), released.token()]);
    client.get("{a}data").await.unwrap();

    let write =
        async |client: &Client, guard| client.transact(Transaction::new().fence(guard).put("{a}data", "v")).await;
    for (client, guard) in [(&client, &fenced), (&other, &fenced), (&client, &free)] {
        let error = write(client, guard).await.unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Conflict, Outcome::NotApplied), "{error}");
        with_timeout(guard.lost()).await;
    }
    assert_eq!(other.get("{a}data").await.unwrap(), None);
    assert_eq!(released.release().await.unwrap_err().kind(), ErrorKind::Conflict);
    for (client, guard) in [(&other, &present[0]), (&other, &present[1]), (&client, &kept)] {
        write(client, guard).await.unwrap();
    }
}

#[tokio::test]
async fn a_near_cache_evicts_a_value_whose_revision_was_reused() {
    let (mut cluster, writer) = one_node().await;
    writer.put("before", "v").ttl(HOUR).await.unwrap();
    let beginning = back_up(&mut cluster).await;
    let revision = connect(&cluster).await.put("near/a", "restored").await.unwrap().revision;
    let backup = back_up(&mut cluster).await;
    restore(&mut cluster, &beginning).await;
    assert_eq!(connect(&cluster).await.put("near/a", "lost").await.unwrap().revision, revision);

    let builder = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).near_cache("near/", 1 << 20);
    let client = builder.consistency(Consistency::Bounded(Duration::from_secs(1))).connect().await.unwrap();
    let hit = async |value: &str| loop {
        let hits = client.near_cache_statistics().hits;
        let entry = client.get("near/a").await.unwrap().unwrap();
        if entry.value == value && client.near_cache_statistics().hits > hits {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    with_timeout(hit("lost")).await;
    restore(&mut cluster, &backup).await;
    with_timeout(hit("restored")).await;
}
