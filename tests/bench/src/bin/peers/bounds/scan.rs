//! Benchmarks a full scan of a newly loaded cluster: entries returned per CPU-second of the servers, and the time to
//! the first entry.
//!
//! The cost of a kv scan depends on where the entries are stored and on whether the client or a node merges the shards'
//! pages, so kv is measured in four cases. etcd has only one way to do a paginated read, so its result for a repeated
//! scan is compared with kv's last three cases.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_bench::kind::Kind;
use kv_proto::v1;
use tokio::{task::JoinSet, time::sleep};
use tonic::transport::Channel;

use super::{
    Run, VALUE_BYTES,
    cluster::Cluster,
    joined, millis,
    store::{Store, Visit, bytes, ranges},
    table::{Bound, Table},
    text, value, with_timeout,
};
use crate::measure::cpu_of_threads;

const PREFIX: &str = "scan/";
/// The number of concurrent writes, and the number of keys per write, with which the scan benchmark loads its data into
/// kv.
///
/// etcd uses `ETCD_WRITES` instead, because it loads multi-key transactions many times faster than single puts.
const KV_WRITES: (usize, usize) = (256, 1);
const ETCD_WRITES: (usize, usize) = (4, 100);
/// Delay before each scan, which lets the servers finish background work.
const REST: Duration = Duration::from_millis(500);
/// Server flags that make kv take a checkpoint one second after a write instead of one minute.
const EARLY_CHECKPOINTS: [&str; 2] = ["--checkpoint-ticks", "20"];

const FIRST: &str = "first scan after the writes";
const LATER: &str = "later scan";
const MERGED: &str = "later scan, merged by a node";
const INDEXED: &str = "first scan after a checkpoint";

/// The CPU efficiency of a scan, and its time to the first entry.
#[derive(Clone, Copy)]
struct Scanned {
    per_cpu_second: f64,
    first: Duration,
}

/// Runs the scan benchmark once on a new cluster, and adds the results to `table`.
pub(super) async fn measure(run: &Run<'_>, table: &mut Table) -> Result<(), String> {
    let entries: Vec<_> = (0..run.args.keys).map(|number| (format!("{PREFIX}{number:011}"), value(number))).collect();
    let cluster = run.cluster(&[]).await?;
    let store = fill(&cluster, &entries).await?;
    let first = scan(&cluster, &entries, async |checker| store.scan(PREFIX, checker).await).await?;
    let later = scan(&cluster, &entries, async |checker| store.scan(PREFIX, checker).await).await?;
    let (merged, indexed) = if let Store::Etcd(channel) = &store {
        let whole = scan(&cluster, &entries, async |checker| ranges(channel, PREFIX, 0, checker).await).await?;
        table.row("one range without pages: entries a CPU-second", 0, Bound::None).add(run.kind, whole.per_cpu_second);
        table.row("one range without pages: first entry, ms", 1, Bound::None).add(run.kind, millis(whole.first));
        (later, later)
    } else {
        let channel = cluster.channel(0).await?;
        let merged = scan(&cluster, &entries, async |checker| scan_at_node(&channel, checker).await).await?;
        drop((store, channel, cluster));
        (merged, scan_key_index(run, &entries).await?)
    };
    for (name, scanned) in [(FIRST, first), (LATER, later), (MERGED, merged), (INDEXED, indexed)] {
        add(table, run.kind, name, scanned);
    }
    Ok(())
}

fn add(table: &mut Table, kind: Kind, name: &str, scanned: Scanned) {
    table.row(&format!("{name}: entries a CPU-second"), 0, Bound::TimesEtcd(3.0)).add(kind, scanned.per_cpu_second);
    table.row(&format!("{name}: first entry, ms"), 1, Bound::AtMost(5.0)).add(kind, millis(scanned.first));
}

/// Loads `entries` into the cluster, and returns a `Store` whose connections are already open.
async fn fill(cluster: &Cluster, entries: &[(String, Bytes)]) -> Result<Store, String> {
    let (outstanding, keys) = if cluster.system.kind == Kind::Etcd { ETCD_WRITES } else { KV_WRITES };
    let stores = cluster.stores(outstanding).await?;
    let mut writers = JoinSet::new();
    for (writer, store) in stores.iter().cloned().enumerate() {
        let share: Vec<_> = entries.chunks(keys).skip(writer).step_by(outstanding).map(<[_]>::to_vec).collect();
        writers.spawn(async move {
            for entries in share {
                store.put_all(entries).await?;
            }
            Ok(())
        });
    }
    joined(writers).await?;
    Ok(stores[0].clone())
}

/// Measures a scan that is served from checkpoint files, through the key index. Starts a new kv cluster, writes
/// `entries`, and waits until they are all flushed from the memtables before scanning.
async fn scan_key_index(run: &Run<'_>, entries: &[(String, Bytes)]) -> Result<Scanned, String> {
    let cluster = run.cluster(&EARLY_CHECKPOINTS).await?;
    let store = fill(&cluster, entries).await?;
    let client = cluster.client().await?;
    let written: usize = entries.iter().map(|(key, _)| key.len() + VALUE_BYTES).sum();
    let checkpointed = async {
        loop {
            sleep(3 * REST).await;
            let shards = client.detailed_status().await.map_err(text)?.layout.shards;
            if shards.iter().filter_map(|shard| shard.data_bytes).sum::<u64>() >= written as u64 {
                return Ok(());
            }
        }
    };
    with_timeout("checkpoint of all entries", checkpointed).await?;
    scan(&cluster, entries, async |checker| store.scan(PREFIX, checker).await).await
}

/// Scans using kv's server-side `Scan` RPC. The node merges the pages from all shards, which the client would otherwise
/// do itself.
async fn scan_at_node(channel: &Channel, checker: &mut ScanChecker<'_>) -> Result<(), String> {
    let range = Some(v1::KeyRange { prefix: bytes(PREFIX), ..Default::default() });
    let pages =
        v1::kv_client::KvClient::new(channel.clone()).scan(v1::ScanRequest { range, ..Default::default() }).await;
    let mut pages = pages.map_err(text)?.into_inner();
    while let Some(page) = pages.message().await.map_err(text)? {
        page.entries.iter().try_for_each(|entry| checker.visit(&entry.key, &entry.value))?;
    }
    Ok(())
}

/// Measures the scan performed by `read`, and verifies that it returns exactly `entries`.
async fn scan(
    cluster: &Cluster,
    entries: &[(String, Bytes)],
    read: impl AsyncFnOnce(&mut ScanChecker<'_>) -> Result<(), String>,
) -> Result<Scanned, String> {
    sleep(REST).await;
    let processes = cluster.system.processes();
    let mut checker = ScanChecker { left: entries, first: None };
    let before = cpu_of_threads(&processes)?;
    let began = Instant::now();
    with_timeout("end of the scan", read(&mut checker)).await?;
    let cpu = cpu_of_threads(&processes)?.saturating_sub(before);
    if cpu.is_zero() {
        return Err("this kernel does not tell the CPU time of threads in /proc/PID/task/TID/schedstat".to_owned());
    }
    Ok(Scanned { per_cpu_second: entries.len() as f64 / cpu.as_secs_f64(), first: checker.end()? - began })
}

/// A scan visitor that verifies the returned entries against those that were written.
struct ScanChecker<'a> {
    left: &'a [(String, Bytes)],
    /// When the first entry arrived.
    first: Option<Instant>,
}

impl Visit for ScanChecker<'_> {
    fn visit(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        self.first.get_or_insert_with(Instant::now);
        match self.left.split_off_first() {
            Some(expected) if expected.0.as_bytes() == key && expected.1 == value => Ok(()),
            _ => Err(format!("the scan has {} out of order, or with a wrong value", key.escape_ascii())),
        }
    }
}

impl ScanChecker<'_> {
    /// Returns the time at which the first entry arrived. Fails if the scan did not return all expected entries.
    fn end(self) -> Result<Instant, String> {
        self.first.filter(|_| self.left.is_empty()).ok_or_else(|| format!("the scan lacks {} entries", self.left.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_written_entries_in_order_pass() {
        let entries = [("a".to_owned(), value(0)), ("b".to_owned(), value(1))];
        let passes = |scan: &[(&str, u64)]| {
            let mut checker = ScanChecker { left: &entries, first: None };
            scan.iter().all(|(key, number)| checker.visit(key.as_bytes(), &value(*number)).is_ok())
                && checker.end().is_ok()
        };
        assert!(passes(&[("a", 0), ("b", 1)]));
        assert!(!passes(&[("a", 0)]));
        assert!(!passes(&[("a", 0), ("b", 1), ("b", 1)]));
        assert!(!passes(&[("b", 1), ("a", 0)]));
        assert!(!passes(&[("a", 0), ("b", 0)]));
    }
}
