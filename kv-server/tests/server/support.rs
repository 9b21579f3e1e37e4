//! Helpers shared by all server tests: starting a cluster, reading its metrics and layout, and writing test keys.

use std::{
    fs,
    path::{Path, PathBuf},
};

use kv_client::{
    Client,
    admin::{Admin, Layout},
};
use kv_server::{
    Addresses, Config,
    testing::{TestCluster, until},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// Starts a cluster with the given numbers of nodes and shards, and waits until it is ready. `change` adjusts each
/// node's configuration.
pub(crate) async fn start_cluster(nodes: u64, shards: u32, mut change: impl FnMut(&mut Config)) -> TestCluster {
    let start = TestCluster::start_with(nodes, None, |config| {
        config.shards = shards;
        change(config);
    });
    start.await.unwrap()
}

/// Sends a GET request to the HTTP port of `node`, and returns the raw response, including the status line and headers.
pub(crate) async fn http_get(cluster: &TestCluster, node: u64, path: &str) -> String {
    http_get_at(cluster.addresses(node).unwrap(), path).await
}

/// Sends a GET request to the HTTP port in `addresses`, and returns the raw response, including the status line and
/// headers.
pub(crate) async fn http_get_at(addresses: Addresses, path: &str) -> String {
    let mut stream = TcpStream::connect(addresses.http.unwrap()).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: kv\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// Returns the raw response to `GET /metrics` from `node`.
pub(crate) async fn scrape(cluster: &TestCluster, node: u64) -> String {
    http_get(cluster, node, "/metrics").await
}

/// Returns the value of the metric `sample` on `node`. Returns NaN if the sample is missing, as happens when the node
/// is too busy to report.
pub(crate) async fn metric(cluster: &TestCluster, node: u64, sample: &str) -> f64 {
    let text = scrape(cluster, node).await;
    text.lines().find_map(|line| line.strip_prefix(sample)?.strip_prefix(' ')?.parse().ok()).unwrap_or(f64::NAN)
}

/// Waits until the value of the metric `sample` on node 1 satisfies `holds`. Panics if any scrape is missing the
/// sample.
pub(crate) async fn until_metric(cluster: &TestCluster, sample: &str, holds: impl Fn(u64) -> bool) {
    until(async || {
        let text = scrape(cluster, 1).await;
        let value = text.lines().find_map(|line| line.strip_prefix(sample)).unwrap().trim().parse().unwrap();
        if holds(value) { Ok(()) } else { Err(format!("{sample} {value}")) }
    })
    .await;
}

/// Polls the cluster's layout until it satisfies `holds`, and returns that layout.
pub(crate) async fn until_layout(admin: &Admin, holds: impl Fn(&Layout) -> bool) -> Layout {
    until(async || match admin.layout().await {
        Ok(layout) if holds(&layout) => Ok(layout),
        other => Err(other),
    })
    .await
}

pub(crate) async fn write_all(client: &Client, keys: std::ops::Range<u32>) {
    for key in keys {
        client.put(format!("key-{key}"), format!("value-{key}")).await.unwrap();
    }
}

pub(crate) async fn read_all(client: &Client, keys: std::ops::Range<u32>) {
    for key in keys {
        let entry = client.get(format!("key-{key}")).await.unwrap();
        assert_eq!(entry.unwrap().value, format!("value-{key}"));
    }
}

/// Returns an incompressible pseudo-random value of length `bytes`. The value is derived from `key`, so it is
/// reproducible and differs between keys.
pub(crate) fn random_value(key: impl AsRef<[u8]>, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    fastrand::Rng::with_seed(kv_core::ring::position(key.as_ref()).0).fill(&mut value);
    value
}

/// Recursively lists all files under `directory`.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Returns the paths of a node's completed checkpoint files, including those of the meta shard.
pub(crate) fn checkpoint_files(cluster: &TestCluster, node: u64) -> Vec<PathBuf> {
    let is_checkpoint = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_str().unwrap();
        path.extension().is_none() && (name.starts_with("base-") || name.starts_with("delta-"))
    };
    files(&cluster.data(node).join("checkpoints")).into_iter().filter(is_checkpoint).collect()
}

/// Returns the paths of a node's completed checkpoint files that are larger than 10,000 bytes. This selects the files
/// that hold test data, such as a large [`random_value`], and skips those with only the cluster's internal records.
pub(crate) fn data_files(cluster: &TestCluster, node: u64) -> Vec<PathBuf> {
    let mut all = checkpoint_files(cluster, node);
    all.retain(|path| path.metadata().is_ok_and(|data| data.len() > 10_000));
    all
}

/// Recursively copies the directory `from` to `to`.
pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name())),
            false => drop(fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

/// Waits until every data shard has reached the feature level at which it records deletes for catch-ups. Each node must
/// have a replica of the meta shard.
pub(crate) async fn until_deletes_are_recorded(cluster: &TestCluster) {
    for node in cluster.nodes() {
        until(async || {
            let text = http_get(cluster, node, "/metrics").await;
            let recording = text.matches("kv_shard_catch_up_seconds{").count();
            recording > 0 && recording + 1 == text.matches("kv_shard_leads{").count()
        })
        .await;
    }
}
