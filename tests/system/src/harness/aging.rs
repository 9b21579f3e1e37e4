//! Ages a running cluster: brings its storage into the state that it would have after running for months.
//!
//! A node counts as *aged* once its metrics show all of the following:
//!
//! - Its WAL has recycled every segment that it had before.
//! - Most of its replicas of data shards have an empty Raft log.
//! - Its Raft log of the meta shard is truncated up to the last few entries.
//! - It has compacted checkpoint files.
//!
//! With a large memory budget, a node only empties an idle shard's log when the WAL reaches 512 MiB, which takes too
//! long for a test. With the smallest budget, it does so when its logs together exceed about 7 MiB. Aging therefore
//! requires [`AGING_FLAGS`], and fills the logs with *padding*: large transactions whose requirement fails. They pass
//! through the WAL and change the client's session, but no key and no revision.
//!
//! Each step pads one shard whose log has entries, with enough bytes to trigger a checkpoint. The log then ends at a
//! confirmed checkpoint, and is among the node's largest, so the node truncates all of it when later padding needs the
//! memory. The last three shards stay busy, which rolls the WAL over and produces files to compact.
//!
//! The meta shard can't be padded. A node checkpoints it and truncates its log when the WAL reaches four segments. That
//! usually empties the log. But if a checkpoint already covered some of its entries, or if the nodes get there at
//! different times, the log keeps one checkpoint mark, which no client can reliably remove. A test that wants an empty
//! log should therefore raise `--checkpoint-ticks`, or age the cluster in its first minute.

use std::{collections::BTreeMap, net::SocketAddr, ops::RangeInclusive, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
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
const AGING_TIMEOUT: Duration = Duration::from_mins(10);
/// Maximum time to wait for the checkpoint that one step should cause. The next step then proceeds without it.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a node may fail to return its metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between scrapes while waiting for checkpoints.
const SCRAPE_INTERVAL: Duration = Duration::from_millis(100);

/// Size of one step's padding: enough to trigger a checkpoint, but less than the 2 MiB that a log retains afterwards.
const PADDING_BYTES: usize = 2_040_000;
/// Maximum number of padded logs that may fit into a node's memory.
const BUSY_SHARDS_MAX: usize = 3;
/// Maximum size of the meta shard's log that counts as truncated. It allows for a few marks and new leaders' entries.
const META_LOG_BYTES_MAX: u64 = 512;

/// Ages the running cluster whose nodes serve HTTP at the addresses `nodes`, without changing any key. With TLS, `tls`
/// holds the certificates for fetching their metrics.
///
/// Afterwards, each node has rolled its WAL over and compacted files, and most of its Raft logs are empty. That of the
/// meta shard may keep a checkpoint mark. The next write to a shard, or a change of its leader, adds to its log again.
///
/// The nodes must run with [`AGING_FLAGS`], and have at least seven replicas each, or none. Nothing else should write
/// in the meantime. On a busy machine, first set `slow-ms` to 0, because the detection of slow nodes moves leaderships.
///
/// # Errors
/// Fails if the nodes don't meet these requirements, if a call fails, or if the metrics don't show an aged cluster in
/// time.
pub async fn age(client: &Client, nodes: &[SocketAddr], tls: Option<&Arc<ClientConfig>>) -> Result<(), String> {
    let began = Instant::now();
    let mut aging = Aging {
        client,
        addresses: nodes,
        tls,
        nodes: Vec::new(),
        steps: 0,
        padded_at: BTreeMap::new(),
        arcs: BTreeMap::new(),
    };
    aging.refresh().await?;
    aging.nodes.iter().try_for_each(NodeProgress::check_requirements)?;

    while let Some((node, missing)) = aging.nodes.iter().find_map(|node| Some((node, node.missing()?))) {
        if began.elapsed() > AGING_TIMEOUT {
            return Err(format!("a node is not aged after {} steps: {missing}: {:?}", aging.steps, node.now));
        }
        let shard = aging.next_shard(node);
        aging.pad(shard).await?;
        aging.wait_for_checkpoint(shard).await?;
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
    /// The range of ring positions that each shard owns.
    arcs: BTreeMap<ShardId, RangeInclusive<u64>>,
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

    /// Adds padding to the log of `shard`.
    async fn pad(&mut self, shard: ShardId) -> Result<(), String> {
        self.steps += 1;
        self.padded_at.insert(shard, self.steps);

        // A shard that was just split off may not be on the map yet. It gets its turn again later.
        let Some(tag) = self.tag_of(shard).await? else { return Ok(()) };
        match self.client.transact(padding(&tag)).await {
            // Padding has no effect, so a call that a busy node didn't finish merely wastes the step.
            Err(error) if matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Overloaded | ErrorKind::Timeout) => {
                Ok(())
            }
            Err(error) => Err(format!("a transaction that pads the log failed: {error}")),
            Ok(_) => Err("a transaction that pads the log was committed".to_owned()),
        }
    }

    /// Returns a key prefix whose hash tag belongs to `shard`, or `None` if the shard is not on the map.
    async fn tag_of(&mut self, shard: ShardId) -> Result<Option<String>, String> {
        if !self.arcs.contains_key(&shard) {
            let shards = self.client.admin().shards().await.map_err(|error| format!("no list of shards: {error}"))?;
            self.arcs = shards.into_iter().filter_map(|shard| Some((shard.shard, shard.arc?))).collect();
        }
        let Some(arc) = self.arcs.get(&shard) else { return Ok(None) };
        let mut tags = (0..=u64::MAX).map(|number| format!("aging/{{{number}}}"));
        Ok(tags.find(|tag| arc.contains(&ring::position(tag.as_bytes()).0)))
    }

    /// Refreshes the metrics until all replicas of `shard` have confirmed a checkpoint of the padding, or for at most
    /// [`CHECKPOINT_TIMEOUT`]. Several unconfirmed paddings would make a node write a mark to each of its logs.
    async fn wait_for_checkpoint(&mut self, shard: ShardId) -> Result<(), String> {
        let began = Instant::now();
        let applied_before = self.replicas(shard).map(|replica| replica.applied).max().unwrap_or(0);
        // The padding and the mark are two entries. A new leader's entry may follow them.
        let is_confirmed = |replica: &ReplicaMetrics| replica.applied >= applied_before + 2 && replica.unconfirmed <= 1;
        loop {
            sleep(SCRAPE_INTERVAL).await;
            self.refresh().await?;
            if self.replicas(shard).all(is_confirmed) || began.elapsed() > CHECKPOINT_TIMEOUT {
                return Ok(());
            }
        }
    }

    fn replicas(&self, shard: ShardId) -> impl Iterator<Item = &ReplicaMetrics> {
        self.nodes.iter().filter_map(move |node| node.now.replicas.get(&shard))
    }
}

/// Returns a transaction of [`PADDING_BYTES`] for the shard of `tag`. It requires a revision that no key reaches.
fn padding(tag: &str) -> Transaction {
    // A single value can't be that large.
    let half = Bytes::from(vec![0; PADDING_BYTES / 2]);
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
        if self.now.logs_bytes_max >= ((BUSY_SHARDS_MAX + 1) * PADDING_BYTES) as u64 {
            return Err(format!("only nodes that run with `{}` can be aged", AGING_FLAGS.join(" ")));
        }
        if (1..=2 * BUSY_SHARDS_MAX).contains(&self.now.replicas.len()) {
            return Err(format!("only nodes with more than {} replicas can be aged", 2 * BUSY_SHARDS_MAX));
        }
        Ok(())
    }

    fn data_shards(&self) -> impl Iterator<Item = ShardId> {
        self.now.replicas.keys().copied().filter(|shard| *shard != META_SHARD)
    }

    /// Returns why the node is not aged yet, or `None` if it is aged or has no replicas.
    fn missing(&self) -> Option<&'static str> {
        let replicas = &self.now.replicas;
        let busy = self.data_shards().filter(|shard| replicas[shard].log_bytes > 0).count();
        let written_bytes = self.now.wal_written_bytes.saturating_sub(self.wal_written_bytes_before);
        if replicas.is_empty() {
            None
        } else if replicas.get(&META_SHARD).is_some_and(|replica| replica.log_bytes > META_LOG_BYTES_MAX) {
            Some("the meta shard's log is not truncated")
        } else if busy > BUSY_SHARDS_MAX.max(replicas.len() / 3) {
            Some("too few logs are empty")
        } else if written_bytes <= self.now.wal_bytes {
            Some("the WAL has not rolled over")
        } else {
            (!self.has_compacted).then_some("no files were compacted")
        }
    }
}
