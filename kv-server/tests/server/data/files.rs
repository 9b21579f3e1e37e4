//! Tests reads from checkpoint files, after restarts and when files are corrupt.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::Client;
use kv_server::testing::until;

use crate::{
    data::support::cluster,
    support::{data_files, metric, random_value},
};

/// Writes `count` keys named `PREFIX0000`, `PREFIX0001` and so on, with incompressible values, and returns the keys.
async fn fill(client: &Client, prefix: &str, count: usize, value_bytes: usize) -> Vec<Bytes> {
    let keys: Vec<Bytes> = (0..count).map(|number| format!("{prefix}{number:04}").into()).collect();
    let puts = keys.iter().map(|key| client.put(key.clone(), random_value(key, value_bytes)).into_future());
    try_join_all(puts).await.unwrap();
    keys
}

async fn read_all(client: &Client, keys: &[Bytes], value_bytes: usize) {
    for key in keys {
        assert_eq!(client.get(key.clone()).await.unwrap().unwrap().value, random_value(key, value_bytes));
    }
}

#[tokio::test]
async fn a_killed_node_serves_from_its_files_and_verifies_them() {
    let (mut cluster, client) = cluster(1, 1, |config| config.settings.checkpoint_ticks = 4).await;
    let mut keys = Vec::new();
    for round in 0..3 {
        let before = data_files(&cluster, 1);
        keys.extend(fill(&client, &format!("{round}/"), 20, 12_000).await);
        client.delete(keys.remove(0)).await.unwrap();
        until(async || data_files(&cluster, 1).iter().any(|path| !before.contains(path))).await;
        cluster.kill(1).unwrap();
        cluster.restart(1).unwrap();
        cluster.ready().await.unwrap();
        read_all(&client, &keys, 12_000).await;
        assert_eq!(client.get("0/0000").await.unwrap(), None);
        until(async || metric(&cluster, 1, "kv_index_files_bytes").await > 0.0).await;
    }
    until(async || metric(&cluster, 1, "kv_replicas_unproven").await == 0.0).await;
}

#[tokio::test]
async fn a_hot_key_comes_from_the_cache_of_rows() {
    let (cluster, client) = cluster(1, 1, |config| config.settings.checkpoint_ticks = 4).await;
    let keys = fill(&client, "k", 1, 12_000).await;
    until(async || {
        read_all(&client, &keys, 12_000).await;
        metric(&cluster, 1, "kv_row_cache_hits_total").await > 0.0
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn files_corrupted_under_a_running_node_give_no_wrong_answer() {
    let (cluster, client) = cluster(3, 3, |config| {
        config.settings.checkpoint_ticks = 4;
    })
    .await;
    let keys = fill(&client, "k", 30, 12_000).await;
    let stored = || data_files(&cluster, 1).iter().flat_map(|path| path.metadata()).map(|data| data.len()).sum::<u64>();
    until(async || stored() >= 30 * 12_000).await;
    for file in data_files(&cluster, 1).iter().flat_map(|path| File::options().write(true).open(path)) {
        // This offset is inside the file's first large value.
        file.write_all_at(b"rot", 5_000).unwrap();
    }
    read_all(&client, &keys, 12_000).await;
    let is_corrupt = |path: &PathBuf| fs::read(path).is_ok_and(|bytes| bytes[5_000..].starts_with(b"rot"));
    until(async || !data_files(&cluster, 1).iter().any(is_corrupt)).await;
    read_all(&client, &keys, 12_000).await;
}
