//! Ages a running cluster: brings its storage into the state that it would have after running for months.
//!
//! A node counts as *aged* once its metrics show all of the following:
//!
//! - Its WAL has recycled every segment that it had before.
//! - Most of its replicas have an empty Raft log, including that of the meta shard.
//! - It has compacted checkpoint files.
//!
//! With a large memory budget, a node only empties an idle shard's log when the WAL reaches 512 MiB, which takes too
//! long for a test. With the smallest budget, it does so when its logs together exceed about 7 MiB. Aging therefore
//! requires [`AGING_FLAGS`], and fills the logs with *padding*: large transactions whose requirement fails. They pass
//! through the WAL and change the client's session, but no key and no revision.
//!
//! Each step looks at the metrics, and then sends padding in one of two ways:
//!
//! - **One shard** gets enough to trigger a checkpoint. Its log then ends at a confirmed checkpoint, and is among the
//!   node's largest, so the node truncates all of it when later padding needs the memory. The last three shards stay
//!   busy, which rolls the WAL over and produces files to compact.
//! - The meta shard can't be padded. So **a burst** gives several shards too little for a checkpoint, but together more
//!   than the node's limit. The node then checkpoints and truncates all its logs. Depending on timing, a log may keep
//!   one last checkpoint mark, so it can take several bursts.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::{join_all, try_join_all};
use kv_client::{Bytes, Client, ErrorKind, Revision, Transaction};
use kv_core::{
    ring,
    types::{META_SHARD, ShardId},
};
use rustls::ClientConfig;
use tokio::time::{Instant, sleep};

use super::{
    metrics::{ReplicaMetrics, StorageMetrics, scrape},
    until,
};

/// The flags of `kv-server serve` that [`age`] requires. A host needs this budget for each of its nodes.
pub const AGING_FLAGS: [&str; 2] = ["--memory-bytes", "128MiB"];

/// Maximum time for aging a cluster. It usually takes a few seconds.
const AGING_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time to wait for the checkpoint that one step should cause. The next step then proceeds without it.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for which a node may fail to return its metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between scrapes while waiting for checkpoints.
const SCRAPE_INTERVAL: Duration = Duration::from_millis(100);

/// Padding for a single shard: enough to trigger a checkpoint, but less than the 2 MiB that a log retains afterwards.
const PADDING_BYTES: usize = 2_040_000;
/// Padding for each shard of a burst: just too little to trigger a checkpoint.
const BURST_PADDING_BYTES: usize = 1_340_000;
/// Number of a node's shards that a burst pads.
const BURST_SHARDS: usize = 6;

/// Ages the running cluster whose nodes serve HTTP at the addresses `nodes`, without changing any key. With TLS, `tls`
/// holds the certificates for fetching their metrics.
///
/// Afterwards, each node has rolled its WAL over and compacted files, and most of its Raft logs are empty, including
/// that of the meta shard. The next write to a shard, or a change of its leader, ends that state for the shard.
///
/// The nodes must run with [`AGING_FLAGS`], and have at least six shards each, or none. Nothing else should write in the
/// meantime. On a busy machine, first set `slow-ms` to 0, because the detection of slow nodes moves leaderships.
///
/// # Errors
/// Fails if the nodes don't meet these requirements, if a call fails, or if the metrics don't show an aged cluster in
/// time.
pub async fn age(client: &Client, nodes: &[SocketAddr], tls: Option<&Arc<ClientConfig>>) -> Result<(), String> {
    let began = Instant::now();
    let mut aging = Aging { client, addresses: nodes, tls, nodes: Vec::new(), steps: 0, padded_at: BTreeMap::new() };
    aging.refresh().await?;
    aging.nodes.iter().try_for_each(NodeProgress::check_requirements)?;

    while let Some((node, missing)) = aging.nodes.iter().find_map(|node| Some((node, node.missing()?))) {
        if began.elapsed() > AGING_TIMEOUT {
            return Err(format!("a node is not aged after {} steps: {missing}: {:?}", aging.steps, node.now));
        }
        if aging.nodes.iter().any(NodeProgress::has_meta_entries) {
            aging.pad(&aging.shards_for_burst(), BURST_PADDING_BYTES).await?;
            aging.wait_for_checkpoint(META_SHARD).await?;
        } else {
            let shard = aging.next_shard(node);
            aging.pad(&[shard], PADDING_BYTES).await?;
            aging.wait_for_checkpoint(shard).await?;
        }
    }
    Ok(())
}

/// The state of one call to [`age`].
struct Aging<'a> {
    client: &'a Client,
    addresses: &'a [SocketAddr],
    tls: Option<&'a Arc<ClientConfig>>,
    nodes: Vec<NodeProgress>,
    steps: u64,
    /// The step in which each shard was last padded.
    padded_at: BTreeMap<ShardId, u64>,
}

impl Aging<'_> {
    /// Fetches the current metrics of all nodes.
    async fn refresh(&mut self) -> Result<(), String> {
        let scrapes = self.addresses.iter().map(|address| until(METRICS_TIMEOUT, || scrape(*address, self.tls)));
        for (index, metrics) in try_join_all(scrapes).await?.into_iter().flatten().enumerate() {
            match self.nodes.get_mut(index) {
                Some(node) => node.update(metrics),
                None => self.nodes.push(NodeProgress::new(metrics)),
            }
        }
        Ok(())
    }

    /// Returns the shard to pad next in order to age `node`. Shards whose logs have entries take turns, because each of
    /// them keeps a WAL segment in use.
    fn next_shard(&self, node: &NodeProgress) -> ShardId {
        let order = |shard: &ShardId| (node.now.replicas[shard].log_bytes == 0, self.padded_at.get(shard));
        node.data_shards().min_by_key(order).unwrap_or_default()
    }

    /// Returns shards that include [`BURST_SHARDS`] on each node with a replica of the meta shard. All of these nodes
    /// must truncate together, because one node's checkpoint mark would end up in the others' logs.
    fn shards_for_burst(&self) -> Vec<ShardId> {
        let mut chosen = Vec::new();
        for node in self.nodes.iter().filter(|node| node.now.replicas.contains_key(&META_SHARD)) {
            let (covered, others): (Vec<_>, Vec<_>) = node.data_shards().partition(|shard| chosen.contains(shard));
            chosen.extend(others.into_iter().take(BURST_SHARDS.saturating_sub(covered.len())));
        }
        chosen
    }

    /// Concurrently adds `bytes` of padding to the log of each of `shards`.
    async fn pad(&mut self, shards: &[ShardId], bytes: usize) -> Result<(), String> {
        self.steps += 1;
        self.padded_at.extend(shards.iter().map(|shard| (*shard, self.steps)));

        let layout = self.client.admin().shards().await.map_err(|error| format!("no list of shards: {error}"))?;
        let arcs = layout.iter().filter(|shard| shards.contains(&shard.shard)).filter_map(|shard| shard.arc.clone());
        let calls = arcs.filter_map(|arc| {
            let mut tags = (0_u64..).map(|number| format!("aging/{{{number}}}"));
            let tag = tags.find(|tag| arc.contains(&ring::position(tag.as_bytes()).0))?;
            Some(self.client.transact(padding(&tag, bytes)).into_future())
        });
        for result in join_all(calls).await {
            match result.map_err(|error| (error.kind(), error)) {
                // Padding has no effect, so a call that a busy node didn't finish merely wastes the step.
                Err((ErrorKind::Conflict | ErrorKind::Overloaded | ErrorKind::Timeout, _)) => {}
                Err((_, error)) => return Err(format!("a transaction that pads the log failed: {error}")),
                Ok(_) => return Err("a transaction that pads the log was committed".to_owned()),
            }
        }
        Ok(())
    }

    /// Refreshes the metrics until all replicas of `shard` have confirmed a new checkpoint, and its log has stopped
    /// changing. Gives up without an error after [`CHECKPOINT_TIMEOUT`].
    async fn wait_for_checkpoint(&mut self, shard: ShardId) -> Result<(), String> {
        let began = Instant::now();
        let applied_before = self.replicas(shard).iter().map(|replica| replica.applied).max();
        let is_confirmed =
            |replica: &ReplicaMetrics| Some(replica.applied) > applied_before && replica.unconfirmed == 0;
        loop {
            let previous = self.replicas(shard);
            sleep(SCRAPE_INTERVAL).await;
            self.refresh().await?;

            let replicas = self.replicas(shard);
            if (replicas == previous && replicas.iter().all(is_confirmed)) || began.elapsed() > CHECKPOINT_TIMEOUT {
                return Ok(());
            }
        }
    }

    fn replicas(&self, shard: ShardId) -> Vec<ReplicaMetrics> {
        self.nodes.iter().filter_map(|node| node.now.replicas.get(&shard).copied()).collect()
    }
}

/// Returns a transaction of about `bytes` bytes for the shard of `tag`. It requires a revision that no key reaches.
fn padding(tag: &str, bytes: usize) -> Transaction {
    // A single value can't be that large.
    let half = Bytes::from(vec![0; bytes / 2]);
    Transaction::new()
        .require(tag, Revision(u64::MAX))
        .put(format!("{tag}/1"), half.clone())
        .put(format!("{tag}/2"), half)
}

/// What one node's metrics have shown since aging began.
struct NodeProgress {
    now: StorageMetrics,
    wal_written_bytes_before: u64,
    /// Whether the node's checkpoint files have shrunk between two scrapes, which only a compaction causes here.
    has_compacted: bool,
}

impl NodeProgress {
    fn new(now: StorageMetrics) -> Self {
        Self { wal_written_bytes_before: now.wal_written_bytes, has_compacted: false, now }
    }

    fn update(&mut self, now: StorageMetrics) {
        self.has_compacted |= now.checkpoint_bytes < self.now.checkpoint_bytes;
        self.now = now;
    }

    fn check_requirements(&self) -> Result<(), String> {
        if self.now.logs_bytes_max >= (BURST_SHARDS * BURST_PADDING_BYTES) as u64 {
            return Err(format!("only nodes that run with `{}` can be aged", AGING_FLAGS.join(" ")));
        }
        if !self.now.replicas.is_empty() && self.data_shards().count() < BURST_SHARDS {
            return Err(format!("only nodes with at least {BURST_SHARDS} shards can be aged"));
        }
        Ok(())
    }

    fn data_shards(&self) -> impl Iterator<Item = ShardId> {
        self.now.replicas.keys().copied().filter(|shard| *shard != META_SHARD)
    }

    fn has_meta_entries(&self) -> bool {
        self.now.replicas.get(&META_SHARD).is_some_and(|replica| replica.log_bytes > 0)
    }

    /// Returns why the node is not aged yet, or `None` if it is aged or has no replicas.
    fn missing(&self) -> Option<&'static str> {
        let replicas = &self.now.replicas;
        let empty = replicas.values().filter(|replica| replica.log_bytes == 0).count();
        let written_bytes = self.now.wal_written_bytes.saturating_sub(self.wal_written_bytes_before);
        if replicas.is_empty() {
            None
        } else if self.has_meta_entries() {
            Some("the meta shard's log has entries")
        } else if 2 * empty <= replicas.len() {
            Some("too few logs are empty")
        } else if written_bytes <= self.now.wal_bytes {
            Some("the WAL has not rolled over")
        } else {
            (!self.has_compacted).then_some("no files were compacted")
        }
    }
}
