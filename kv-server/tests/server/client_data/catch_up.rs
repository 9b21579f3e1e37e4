//! Tests watches that catch up from disk after their position has left the in-memory history.

use std::{collections::BTreeMap, time::Duration};

use kv_client::{Client, Event, Transaction, WatchToken, Watching};
use kv_server::testing::{TestCluster, until};

use crate::{
    client_data::{connect, event, put_all, text},
    support::{metric, start_cluster, until_deletes_are_recorded},
};

async fn cluster_with_short_history(nodes: u64, shards: u32) -> (TestCluster, Client) {
    let cluster = start_cluster(nodes, shards, |config| {
        config.settings.raise_ticks = 20;
        config.settings.checkpoint_ticks = 20;
        config.settings.watch_history_bytes = 10_000;
    })
    .await;
    until_deletes_are_recorded(&cluster).await;
    let client = connect(&cluster).await;
    (cluster, client)
}

fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

async fn overflow_history(client: &Client) {
    put_all(client, &numbered("other/", 60), vec![0; 5_000]).await;
}

/// Resumes a watch of `k/` until its first event is `first`. Retries are needed because a node only trims its history
/// and its deletes on ticks.
async fn resume_until(client: &Client, token: &WatchToken, first: Event) -> Watching {
    until(async || {
        let mut watching = client.watch_prefix("k/").after(token.clone()).catch_up().await.unwrap();
        (event(&mut watching).await == first).then_some(watching)
    })
    .await
}

#[tokio::test]
async fn after_a_restart_of_all_nodes_a_watch_gets_only_the_changed_keys() {
    let (mut cluster, client) = cluster_with_short_history(3, 3).await;
    put_all(&client, &numbered("k/unchanged/", 20), "old").await;
    put_all(&client, &["k/deleted", "k/deleted together", "k/recreated"].map(String::from), "old").await;
    let token = client.watch_prefix("k/").await.unwrap().token();

    client.delete("k/deleted").await.unwrap();
    client.delete("k/recreated").await.unwrap();
    client.put("k/recreated", "new").await.unwrap();
    let together = numbered("k/together/", 8);
    let transaction = together.iter().fold(Transaction::new(), |all, key| all.put(key, "new"));
    client.transact(transaction.delete("k/deleted together")).await.unwrap();
    let mut expiry = client.watch_prefix("k/expired").catch_up().await.unwrap();
    client.put("k/expired", "new").ttl(Duration::from_millis(1)).await.unwrap();
    while !matches!(event(&mut expiry).await, Event::Expired { .. }) {}
    drop(expiry);
    overflow_history(&client).await;

    (1..=3).for_each(|node| cluster.kill(node).unwrap());
    (1..=3).for_each(|node| cluster.restart(node).unwrap());
    cluster.ready().await.unwrap();

    let mut expected: BTreeMap<_, _> = together.into_iter().map(|key| (key, "new".to_owned())).collect();
    let others =
        [("k/deleted", "delete"), ("k/deleted together", "delete"), ("k/expired", "expired"), ("k/recreated", "new")];
    expected.extend(others.map(|(key, change)| (key.to_owned(), change.to_owned())));

    let client = connect(&cluster).await;
    let mut watching = resume_until(&client, &token, Event::CatchingUp).await;
    let mut is_catching_up = true;
    let mut latest = BTreeMap::new();
    while is_catching_up || latest != expected {
        match event(&mut watching).await {
            Event::Put(entry) => _ = latest.insert(text(&entry.key), text(&entry.value)),
            Event::Delete { key, .. } => _ = latest.insert(text(&key), "delete".to_owned()),
            Event::Expired { key, .. } => _ = latest.insert(text(&key), "expired".to_owned()),
            Event::CatchingUp => assert!(!std::mem::replace(&mut is_catching_up, true)),
            Event::CaughtUp => assert!(std::mem::replace(&mut is_catching_up, false)),
            other => panic!("{other:?}"),
        }
        assert!(latest.keys().all(|key| expected.contains_key(key)), "{latest:?}");
    }
}

#[tokio::test]
async fn a_catch_up_of_several_pages_resumes_from_any_token() {
    let (_cluster, client) = cluster_with_short_history(1, 1).await;
    let token = client.watch_prefix("k/").await.unwrap().token();
    let mut all = numbered("k/", 12);
    put_all(&client, &all, vec![0; 20_000]).await;
    overflow_history(&client).await;
    all.sort();

    let mut watching = resume_until(&client, &token, Event::CatchingUp).await;
    for key in &all {
        assert!(matches!(event(&mut watching).await, Event::Put(entry) if entry.key == *key), "{key}");
        watching = client.watch_prefix("k/").after(watching.token()).catch_up().await.unwrap();
        assert_eq!(event(&mut watching).await, Event::CatchingUp);
    }

    let mut without_option = client.watch_prefix("k/").after(watching.token()).await.unwrap();
    assert_eq!(event(&mut without_option).await, Event::HistoryLost);
    assert_eq!(event(&mut watching).await, Event::CaughtUp);
}

#[tokio::test]
async fn a_retention_of_zero_forgets_the_deletes_and_reports_lost_history() {
    let (cluster, client) = cluster_with_short_history(1, 1).await;
    client.put("k/1", "v").await.unwrap();
    let token = client.watch_prefix("k/").await.unwrap().token();
    client.delete("k/1").await.unwrap();
    overflow_history(&client).await;
    drop(resume_until(&client, &token, Event::CatchingUp).await);
    let deletion_bytes = async || metric(&cluster, 1, r#"kv_shard_deletion_bytes{shard="1"}"#).await;
    until(async || deletion_bytes().await > 0.0).await;

    until(async || client.admin().set("catch-up-hours", "0").await).await;
    until(async || deletion_bytes().await == 0.0).await;
    let mut watching = resume_until(&client, &token, Event::HistoryLost).await;
    assert_eq!(event(&mut watching).await, Event::Synced);
}
