//! Benchmarks failover: put latency while a leader is killed, frozen, or has a slow disk.
//!
//! Puts start at a constant rate, even while earlier puts are still in flight, and a put's latency includes all its
//! retries. kv-client retries automatically. For etcd, puts are sent to a follower and this module retries them.
//!
//! In the kill scenario, additional clients saturate the cluster, so that the surviving nodes have diverging Raft logs
//! and full queues. Their puts are included in the results.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_bench::{
    fault::{Fault, HEALTHY, INTERVAL, LONGEST, P99_AFTER, P99_BEFORE, REACTION, TIMELINE},
    kind::Kind,
    results::{Series, quantile},
    workload::{DATA_SETS, OVERWRITE},
};
use kv_tests::harness::SyscallInjector;
use rustix::process::Signal;
use tokio::{
    task::JoinSet,
    time::{interval, sleep, timeout},
};

use super::{
    Run,
    cluster::Cluster,
    joined, millis,
    store::Store,
    table::{Bound, Table},
    value, with_timeout,
};
use crate::{systems::NODES, values::new_value};

/// Interval between the starts of consecutive puts.
const PACE: Duration = Duration::from_millis(1);
/// Interval between the failover benchmark's fixed-rate puts when other clients are also saturating the cluster. With a
/// shorter interval, puts would pile up in etcd's queues and time out.
const SATURATED_PACE: Duration = Duration::from_millis(20);
/// Length of the initial part of a failover run, over which the baseline latency is measured. Puts that start in this
/// period complete before the fault is injected, even on a saturated cluster.
const UNTOUCHED: Duration = Duration::from_millis(1_500);
/// Number of distinct keys that the failover benchmark writes.
const KEYS: u64 = 100_000;
/// Timeout for each attempt of an etcd put. It matches the time after which kv-client abandons an unresponsive node.
const ETCD_ATTEMPT: Duration = Duration::from_millis(500);
/// Delay before retrying a put that etcd rejected.
const ETCD_PAUSE: Duration = Duration::from_millis(10);
/// The strace fault injection argument that delays a system call by 100 ms.
const SLOW_SYNC: &str = "delay_enter=100000";

/// The start time and latency of an acknowledged put.
struct Put {
    /// When the put started, relative to the start of the first put.
    began: Duration,
    took: Duration,
}

/// Runs the failover benchmark once for `fault` on a new cluster, and adds the results to `table`.
pub(super) async fn measure(run: &Run<'_>, fault: Fault, table: &mut Table) -> Result<(), String> {
    let mut cluster = run.cluster(&run.args.steady.server_flags()).await?;
    let puts = put_through(fault, &mut cluster).await?;
    report(fault, run.kind, &puts, table);
    Ok(())
}

/// Sends a stream of puts and injects `fault` at the leader partway through. Returns the timing of every put.
async fn put_through(fault: Fault, cluster: &mut Cluster) -> Result<Vec<Put>, String> {
    let leader = cluster.leader(&key(0)).await?;
    let store = match cluster.system.kind {
        Kind::Etcd => Store::Etcd(cluster.channel((leader + 1) % NODES).await?),
        _ => cluster.store().await?,
    };
    // Warm up, so that the connections and sessions are already open.
    for number in 0..100 {
        store.put(&key(number), new_value(DATA_SETS[0].value_bytes)).await?;
    }

    let make_fault = async {
        sleep(HEALTHY).await;
        begin(fault, cluster, leader)
    };
    let time = HEALTHY + fault.duration();
    let (callers, pace) = if fault == Fault::Kill { (OVERWRITE.callers, SATURATED_PACE) } else { (0, PACE) };
    let (paced, load, slow_disk) =
        tokio::join!(put_steadily(&store, pace, time), saturate(&store, callers, time), make_fault);
    if slow_disk?.is_some_and(|tampered| tampered.detach("sync") == 0) {
        return Err("strace has delayed no sync: may this user trace processes?".to_owned());
    }
    Ok(paced?.into_iter().chain(load?).collect())
}

/// Injects `fault` at the given node. For a slow disk, returns a guard that keeps the disk slow until it is dropped.
fn begin(fault: Fault, cluster: &mut Cluster, node: usize) -> Result<Option<SyscallInjector>, String> {
    match fault {
        Fault::Kill => cluster.system.signal(node, Signal::KILL),
        Fault::Freeze => cluster.system.signal(node, Signal::STOP),
        Fault::SlowDisk => {
            let process = cluster.system.processes()[node];
            return SyscallInjector::new(process, "fsync,fdatasync", SLOW_SYNC, cluster.file("trace")).map(Some);
        }
    }
    Ok(None)
}

/// Starts one put every `pace` for the duration `time`, and then waits for all puts to complete.
async fn put_steadily(store: &Store, pace: Duration, time: Duration) -> Result<Vec<Put>, String> {
    let start = Instant::now();
    let mut pace = interval(pace);
    let mut puts = JoinSet::new();
    for number in 0.. {
        pace.tick().await;
        let began = start.elapsed();
        if began >= time {
            break;
        }
        let store = store.clone();
        puts.spawn(async move {
            with_timeout("answer to a put", put(&store, number, value(number))).await?;
            Ok(Put { began, took: start.elapsed() - began })
        });
    }
    joined(puts).await
}

/// Saturates the cluster for the duration `time` with `callers` tasks, each of which starts its next put as soon as the
/// previous one completes.
async fn saturate(store: &Store, callers: u32, time: Duration) -> Result<Vec<Put>, String> {
    let start = Instant::now();
    let mut running = JoinSet::new();
    for _ in 0..callers {
        let store = store.clone();
        running.spawn(async move {
            let mut puts = Vec::new();
            while start.elapsed() < time {
                let began = start.elapsed();
                let value = new_value(DATA_SETS[0].value_bytes);
                with_timeout("answer to a put", put(&store, fastrand::u64(..KEYS), value)).await?;
                puts.push(Put { began, took: start.elapsed() - began });
            }
            Ok(puts)
        });
    }
    Ok(joined(running).await?.into_iter().flatten().collect())
}

async fn put(store: &Store, number: u64, value: Bytes) -> Result<(), String> {
    let key = key(number);
    if let Store::Kv(_) = store {
        return store.put(&key, value).await.map(drop);
    }
    loop {
        match timeout(ETCD_ATTEMPT, store.put(&key, value.clone())).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(_)) => sleep(ETCD_PAUSE).await,
            Err(_) => {}
        }
    }
}

fn key(number: u64) -> String {
    format!("failover/{:07}", number % KEYS)
}

/// Adds a failover run's latency statistics and latency timeline to `table`.
fn report(fault: Fault, kind: Kind, puts: &[Put], table: &mut Table) {
    let latency = |from: Duration, until: Duration, share: f64| {
        let chosen = puts.iter().filter(|put| (from..until).contains(&put.began));
        let latencies: Vec<_> = chosen.map(|put| millis(put.took)).collect();
        quantile(&latencies, share).unwrap_or(0.0)
    };
    let end = HEALTHY + fault.duration();

    let mut add = |name, value| table.row(&fault.metric_name(name), 1, Bound::None).add(kind, value);
    add(P99_BEFORE, latency(Duration::ZERO, UNTOUCHED, 0.99));
    if fault == Fault::SlowDisk {
        add(P99_AFTER, latency(HEALTHY + REACTION, end, 0.99));
    } else {
        // The fault also affects puts that were already in flight when it was injected.
        let met = puts.iter().filter(|put| put.began + put.took >= HEALTHY);
        add(LONGEST, millis(met.map(|put| put.took).max().unwrap_or_default()));
    }

    let starts = (0..).map(|number| INTERVAL * number).take_while(|start| *start < end);
    let timeline = starts.map(|start| latency(start, start + INTERVAL, 1.0));
    table.timelines.push(Series::new(fault.name(), kind, TIMELINE, timeline));
}
