//! Tests restarts with a smaller memory budget, a full disk, or an empty disk.

use std::fs;

use kv_client::ErrorKind;
use kv_core::settings::Settings;
use kv_server::{
    Config, Ending, Trouble,
    testing::{TestCluster, until},
};
use tokio::time::timeout;

use super::{TIMEOUT, client, restart, start};
use crate::support::{metric, random_value, scrape};

const MIB: usize = 1024 * 1024;

async fn until_limits_have(cluster: &TestCluster, words: &str) {
    until(async || fs::read_to_string(cluster.data(1).join("limits")).is_ok_and(|line| line.contains(words))).await;
}

/// Starts a single node with a 12 GiB memory budget, and writes 140 MB to its WAL. Then kills the node and configures a
/// budget of 128 MiB for its next start.
async fn killed_with_a_long_log() -> TestCluster {
    let mut cluster = start(1, |config| {
        config.shards = 12;
        config.memory_bytes = Some(12_288 * MIB);
    })
    .await;
    let client = client(&cluster).await;
    for key in 0..140 {
        client.put(key.to_string(), vec![key; 1_000_000]).await.unwrap();
    }

    until_limits_have(&cluster, &(12_288 * MIB).to_string()).await;
    cluster.kill(1).unwrap();
    cluster.configure(1, |config| config.memory_bytes = Some(128 * MIB)).unwrap();
    cluster
}

async fn log_bytes(cluster: &TestCluster) -> usize {
    let metrics = scrape(cluster, 1).await;
    let lines = metrics.lines().filter(|line| line.starts_with("kv_shard_log_bytes{"));
    lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<usize>().unwrap()).sum()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_budget_below_the_log_is_refused_and_reached_by_the_advised_step() {
    let mut cluster = killed_with_a_long_log().await;
    let refusal = cluster.restart(1).unwrap_err();
    assert_eq!(refusal.trouble, Trouble::Configuration);

    // Retried puts make the log larger, so the recommended budget varies.
    let (_, advice) = refusal.message.split_once("--memory-bytes ").unwrap();
    let step_mib: usize = advice.split_once("MiB").unwrap().0.parse().unwrap();
    cluster.configure(1, |config| config.memory_bytes = Some(step_mib * MIB)).unwrap();
    cluster.restart(1).unwrap();
    cluster.ready().await.unwrap();
    until(async || log_bytes(&cluster).await < step_mib * MIB / 7).await;

    cluster.configure(1, |config| config.memory_bytes = Some(128 * MIB)).unwrap();
    restart(&mut cluster, 1).await;
    let client = client(&cluster).await;
    for key in 0..140 {
        assert!(client.get(key.to_string()).await.unwrap().unwrap().value == vec![key; 1_000_000], "key {key}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_last_budget_is_never_refused_nor_any_after_an_older_release() {
    for line in [Some("1 134217728 1 1 0\n"), None] {
        let mut cluster = killed_with_a_long_log().await;
        let limits = cluster.data(1).join("limits");
        match line {
            Some(line) => fs::write(limits, line).unwrap(),
            None => fs::remove_file(limits).unwrap(),
        }

        cluster.restart(1).unwrap();
        cluster.ready().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_node_keeps_its_compaction_headroom_until_that_is_disabled() {
    let mut cluster = start(1, |config| {
        config.shards = 1;
        config.settings.checkpoint_ticks = 4;
    })
    .await;
    for key in ["a", "b"] {
        client(&cluster).await.put(key, random_value(key, 1_000_000)).await.unwrap();
    }
    until(async || metric(&cluster, 1, "kv_disk_merge_bytes").await >= 2e6).await;
    until_limits_have(&cluster, " 1 1 0\n").await;
    cluster.faults(1).unwrap().limit_disk(Settings::default().disk_reserve_bytes + 1_000_000);

    for _ in 0..2 {
        restart(&mut cluster, 1).await;
        let refusal = cluster.client().await.unwrap().put("small", "value").await.unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::DiskFull);
        assert!(refusal.to_string().contains("--merge-room false"), "{refusal}");
    }

    cluster.configure(1, |config| config.merge_room = Some(false)).unwrap();
    restart(&mut cluster, 1).await;
    client(&cluster).await.put("small", "value").await.unwrap();
}

#[tokio::test]
async fn a_wiped_initial_member_stops_when_contacted_and_resumes_with_its_old_directory() {
    let mut cluster = start(1, |_| {}).await;
    client(&cluster).await.put("key", "value").await.unwrap();
    cluster.join().await.unwrap();
    let old = cluster.data(1);
    let empty = cluster.directory().join("empty");
    cluster.configure(1, |config| config.data = empty).unwrap();
    cluster.configure(1, |config| config.listens_before_founding = true).unwrap();

    // Start the node twice, as a supervisor would. The second start sees the files left by the first, rejected start.
    for _ in 0..2 {
        cluster.kill(1).unwrap();
        cluster.restart(1).unwrap();
        let server = cluster.server(1).unwrap();
        timeout(TIMEOUT, server.ready()).await.unwrap();
        let Some(Ending::Failed(failure)) = server.ending() else { panic!("it has founded a second cluster") };
        assert_eq!(failure.trouble, Trouble::DataDirectory);
    }

    cluster.configure(1, |config| config.data = old).unwrap();
    restart(&mut cluster, 1).await;
    assert!(client(&cluster).await.get("key").await.unwrap().is_some());
}

#[tokio::test]
async fn a_new_cluster_starts_on_the_address_of_another_clusters_dead_node() {
    let mut cluster = start(1, |_| {}).await;
    let dead = cluster.join().await.unwrap();
    let address = cluster.addresses(dead).unwrap().peer.to_string();
    let empty = cluster.directory().join("empty");
    cluster.kill(dead).unwrap();

    // Node 1 of the old cluster keeps trying to connect to node 2 at this address.
    let node = kv_client::NodeId(1);
    let new = Config { shards: 1, listens_before_founding: true, ..Config::new(node, [(node, address)].into(), empty) };
    cluster.configure(dead, |config| *config = new).unwrap();
    cluster.restart(dead).unwrap();

    let server = cluster.server(dead).unwrap();
    timeout(TIMEOUT, server.init()).await.unwrap().unwrap();
    timeout(TIMEOUT, server.ready()).await.unwrap();
    assert!(server.ending().is_none(), "{:?}", server.ending());
}
