//! Tests checkpoint files with and without compression, and across a raise of the cluster's feature level.

use std::{fs, path::Path};

use futures_util::future::try_join_all;
use kv_client::Client;
use kv_core::level::Level;
use kv_server::{
    Config,
    testing::{TestCluster, until},
};

use crate::{
    data::support::TIMEOUT,
    support::{checkpoint_files, data_files, metric, random_value, start_cluster, until_layout},
};

/// Number of keys written per batch, for a total of 400 kB of values. The batch is kept small because a node leaves
/// large delta files uncompressed until its write load subsides.
const BATCH_KEYS: usize = 20;
const VALUE_BYTES: usize = 20_000;
const BATCH_BYTES: f64 = (BATCH_KEYS * VALUE_BYTES) as f64;
/// Byte offset of the format version in a checkpoint file's header.
const FORMAT_AT: usize = 6;

/// A single-node, single-shard test cluster that writes checkpoints frequently.
struct Node {
    cluster: TestCluster,
    client: Client,
    /// The keys of all batches written so far.
    keys: Vec<String>,
}

/// Returns a highly compressible value derived from `key`.
fn value(key: &str) -> Vec<u8> {
    key.bytes().cycle().take(VALUE_BYTES).collect()
}

fn format_of(path: &Path) -> Option<u8> {
    fs::read(path).ok()?.get(FORMAT_AT).copied()
}

impl Node {
    /// Starts a node that supports feature levels up to `level`, and waits until the cluster reaches that level.
    async fn start(level: Level) -> Self {
        let cluster = start_cluster(1, 1, |config| {
            config.settings.level = level;
            config.settings.raise_ticks = 4;
            config.settings.checkpoint_ticks = 4;
        })
        .await;

        let client = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap();
        until_layout(&client.admin(), |layout| layout.level == level.0).await;
        Self { cluster, client, keys: Vec::new() }
    }

    async fn restart(&mut self, change: impl FnOnce(&mut Config)) {
        self.cluster.kill(1).unwrap();
        self.cluster.configure(1, change).unwrap();
        self.cluster.restart(1).unwrap();
        self.cluster.ready().await.unwrap();
    }

    /// Keeps overwriting one key until the shard has a checkpoint file in format 2, the format that supports
    /// compression. This can take a moment, because a shard adopts a new feature level some time after the cluster
    /// does.
    async fn until_format_2(&self) {
        until(async || {
            self.client.put("probe", random_value("probe", 12_000)).await.unwrap();
            data_files(&self.cluster, 1).iter().any(|path| format_of(path) == Some(2))
        })
        .await;
    }

    /// Writes a batch of new keys, and waits until all of them are in checkpoint files.
    async fn write_batch(&mut self) {
        let first = self.keys.len();
        self.keys.extend((first..first + BATCH_KEYS).map(|number| format!("key-{number}")));
        let puts = self.keys[first..].iter().map(|key| self.client.put(key.as_str(), value(key)).into_future());
        try_join_all(puts).await.unwrap();

        // The keys and the probe entry together are smaller than one value, so the gauge reaches this size only when
        // every value is checkpointed.
        let bytes = (self.keys.len() * VALUE_BYTES) as f64;
        until(async || self.metric("kv_shard_data_bytes{shard=\"1\"}").await >= bytes).await;
    }

    async fn read_all(&self) {
        for key in &self.keys {
            let entry = self.client.get(key.as_str()).await.unwrap().unwrap();
            assert!(entry.value == value(key), "{key}");
        }
    }

    async fn metric(&self, sample: &str) -> f64 {
        metric(&self.cluster, 1, sample).await
    }

    /// Waits until the gauges for the stored and logical checkpoint sizes satisfy `holds`.
    async fn until_sizes(&self, holds: impl Fn(f64, f64) -> bool) {
        until(async || {
            let stored = self.metric("kv_checkpoint_stored_bytes").await;
            let logical = self.metric("kv_checkpoint_logical_bytes").await;
            if holds(stored, logical) { Ok(()) } else { Err(format!("{stored} of {logical} bytes are stored")) }
        })
        .await;
    }

    /// Returns the total size of the node's checkpoint files, in bytes.
    fn disk_bytes(&self) -> f64 {
        let files = checkpoint_files(&self.cluster, 1);
        let bytes: u64 = files.iter().flat_map(|path| path.metadata()).map(|data| data.len()).sum();
        bytes as f64
    }
}

#[tokio::test]
async fn data_that_compress_shrink_on_the_disk_and_the_gauges_show_it_also_after_a_restart() {
    let mut node = Node::start(Level::NEWEST).await;
    node.until_format_2().await;
    node.write_batch().await;

    let has_shrunk = |stored: f64, logical: f64| stored < BATCH_BYTES / 2.0 && logical >= BATCH_BYTES;
    node.until_sizes(has_shrunk).await;
    until(async || node.disk_bytes() < BATCH_BYTES / 2.0).await;
    node.read_all().await;

    node.restart(|_| {}).await;
    node.until_sizes(has_shrunk).await;
    node.read_all().await;
}

#[tokio::test]
async fn without_compression_new_files_keep_their_size_and_compressed_ones_are_still_read() {
    let mut node = Node::start(Level::NEWEST).await;
    node.until_format_2().await;
    node.write_batch().await;
    node.until_sizes(|stored, logical| stored < BATCH_BYTES / 2.0 && logical >= BATCH_BYTES).await;

    node.restart(|config| config.compression = false).await;
    node.read_all().await;

    node.write_batch().await;
    node.until_sizes(|stored, _| stored >= BATCH_BYTES).await;
    until(async || node.disk_bytes() >= BATCH_BYTES).await;
    node.read_all().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn files_of_format_2_follow_those_of_format_1_after_an_upgrade() {
    let mut node = Node::start(Level(3)).await;

    node.write_batch().await;
    node.until_sizes(|stored, logical| stored >= BATCH_BYTES && stored == logical).await;
    for path in checkpoint_files(&node.cluster, 1) {
        // A compaction may have deleted the file since it was listed.
        assert_eq!(format_of(&path).unwrap_or(1), 1, "{path:?}");
    }

    node.restart(|config| config.settings.level = Level::NEWEST).await;
    node.until_format_2().await;
    node.write_batch().await;
    node.until_sizes(|stored, logical| logical - stored > BATCH_BYTES / 2.0).await;
    node.read_all().await;

    node.restart(|_| {}).await;
    node.read_all().await;
}
