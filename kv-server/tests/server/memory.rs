//! Tests that a node with a small memory budget accepts all writes, and that its memory use falls back below its
//! limits.

use std::time::Duration;

use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::support::{scrape, start_cluster};

/// Timeout for each test step, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);
const MIB: u64 = 1024 * 1024;

/// Returns the sum of all samples in the Prometheus text `metrics` that start with `name`. For a per-shard metric, this
/// is the total over all shards.
fn sum(metrics: &str, name: &str) -> u64 {
    let lines = metrics.lines().filter(|line| line.starts_with(name));
    let values: Vec<u64> = lines.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect();
    assert!(!values.is_empty(), "there is no {name}");
    values.iter().sum()
}

#[tokio::test]
async fn bounds_follow_from_the_budget_and_hold_under_load() {
    let cluster = start_cluster(1, 2, |config| {
        config.memory_bytes = Some(128 * 1024 * 1024);
    })
    .await;
    let client = cluster.client().await.unwrap();
    let mut writers = JoinSet::new();
    for writer in 0..8 {
        let client = client.clone();
        writers.spawn(async move {
            for number in 0..64 {
                client.put(format!("{writer}/{number}"), vec![writer; 64 * 1024]).deadline(TIMEOUT).await.unwrap();
            }
        });
    }
    writers.join_all().await;

    let text = scrape(&cluster, 1).await;
    assert_eq!(sum(&text, "kv_memory_budget_bytes "), 128 * MIB);
    // With the default limits, each of the two shards would keep 16 MiB of Raft log.
    let log_max = sum(&text, "kv_memory_log_max_bytes ");
    assert!(log_max < 16 * MIB, "{log_max}");
    let shrinks = async {
        while sum(&scrape(&cluster, 1).await, "kv_shard_log_bytes{") > log_max {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, shrinks).await.unwrap();
    assert_eq!(client.get("7/63").await.unwrap().unwrap().value, vec![7; 64 * 1024]);
}
