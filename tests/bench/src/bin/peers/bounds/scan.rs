//! Scans of all entries of a new cluster: entries for each CPU-second of the servers, and the time to the first entry.
//!
//! A scan of kv costs more or less by where the entries are, and by who merges the shards' pages, so kv has four cases.
//! etcd has one way to read in pages. Its figure of a later scan stands beside the last three.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_bench::kind::Kind;
use kv_proto::v1;
use tokio::{task::JoinSet, time::sleep};
use tonic::transport::Channel;

use super::{
    Run, VALUE_BYTES,
    cluster::Cluster,
    in_time, joined, millis,
    store::{Store, Visit, bytes, ranges},
    table::{Bound, Table},
    text, value,
};
use crate::measure::cpu_of_threads;

const PREFIX: &str = "scan/";
/// While the keys are written: the number of outstanding writes, and the keys of each, for kv and for etcd. etcd gets
/// transactions only because they fill it many times faster.
const KV_WRITES: (usize, usize) = (256, 1);
const ETCD_WRITES: (usize, usize) = (4, 100);
/// Pause before each scan, in which the servers finish earlier work.
const REST: Duration = Duration::from_millis(500);
/// Settings with which kv makes a checkpoint a second after a write, not a minute.
const EARLY_CHECKPOINTS: [&str; 2] = ["--checkpoint-ticks", "20"];

const FIRST: &str = "first scan after the writes";
const LATER: &str = "later scan";
const MERGED: &str = "later scan, merged by a node";
const INDEXED: &str = "first scan after a checkpoint";

/// The result of one scan.
#[derive(Clone, Copy)]
struct Scanned {
    per_cpu_second: f64,
    first: Duration,
}

/// One run.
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

/// Writes the entries, and returns a store whose connections are open.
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

/// Scans a new cluster of kv whose checkpoints have moved all entries from the memtables to the key index.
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
    in_time("checkpoint of all entries", checkpointed).await?;
    scan(&cluster, entries, async |checker| store.scan(PREFIX, checker).await).await
}

/// Scans by kv's gRPC call, for which the node merges the pages of the shards.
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

/// Measures one scan, which must bring exactly these entries.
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
    in_time("end of the scan", read(&mut checker)).await?;
    let cpu = cpu_of_threads(&processes)?.saturating_sub(before);
    if cpu.is_zero() {
        return Err("this kernel does not tell the CPU time of threads in /proc/PID/task/TID/schedstat".to_owned());
    }
    Ok(Scanned { per_cpu_second: entries.len() as f64 / cpu.as_secs_f64(), first: checker.end()? - began })
}

/// Compares a scan with the entries that were written.
struct ScanChecker<'a> {
    left: &'a [(String, Bytes)],
    /// The time of the first entry.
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
    /// The time of the first entry, if all have come.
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
