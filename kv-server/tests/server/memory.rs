//! A node with little memory accepts all writes, and its memory returns below its limits.

use std::time::Duration;

use kv_server::testing::TestCluster;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    task::JoinSet,
    time::{sleep, timeout},
};

/// Much longer than any step takes, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
const MIB: u64 = 1024 * 1024;

/// The metrics as text.
async fn metrics(cluster: &TestCluster) -> String {
    let mut stream = tokio::net::TcpStream::connect(cluster.addresses(1).unwrap().http.unwrap()).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: kv\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

/// The sum of a metric over all shards, or its value for the node.
fn sum(metrics: &str, name: &str) -> u64 {
    let lines = metrics.lines().filter(|line| line.starts_with(name));
    let values: Vec<u64> = lines.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect();
    assert!(!values.is_empty(), "there is no {name}");
    values.iter().sum()
}

#[tokio::test]
async fn bounds_follow_from_the_budget_and_hold_under_load() {
    let cluster = TestCluster::start_with(1, None, |config| {
        config.shards = 2;
        config.memory_bytes = Some(128 * 1024 * 1024);
    });
    let cluster = cluster.await.unwrap();
    let client = cluster.client().await.unwrap();
    let mut writers = JoinSet::new();
    for writer in 0..8 {
        let client = client.clone();
        writers.spawn(async move {
            for number in 0..64 {
                client.put(format!("{writer}/{number}"), vec![writer; 64 * 1024]).await.unwrap();
            }
        });
    }
    writers.join_all().await;

    let text = metrics(&cluster).await;
    assert_eq!(sum(&text, "kv_memory_budget_bytes "), 128 * MIB);
    // With the default limits each of the two shards keeps 16 MiB of log.
    let log_max = sum(&text, "kv_memory_log_max_bytes ");
    assert!(log_max < 16 * MIB, "{log_max}");
    let shrinks = async {
        while sum(&metrics(&cluster).await, "kv_shard_log_bytes{") > log_max {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, shrinks).await.unwrap();
    assert_eq!(client.get("7/63").await.unwrap().unwrap().value, vec![7; 64 * 1024]);
}
