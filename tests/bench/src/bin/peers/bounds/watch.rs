//! Benchmarks watches: the latency from a put to its watch event on an idle cluster, and the resources that many idle
//! watchers use on one node.

use std::time::{Duration, Instant};

use kv_bench::results::{number, quantile};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use super::{
    Run,
    cluster::Cluster,
    millis,
    store::bytes,
    table::{Bound, Table},
    value,
    watches::{Change, Watched, Watches},
    with_timeout,
};
use crate::{measure::Usage, systems::NODES};

/// Prefix of the keys used to measure watch latency. The hash tag (the part in braces) places all these keys in one
/// shard, so they have the same leader.
const PREFIX: &str = "{watch}/";
/// Number of timed puts per run for each watcher location (leader or follower).
const PUTS: u64 = 300;
/// Delay before each timed put, which lets the cluster become idle.
const PAUSE: Duration = Duration::from_millis(5);

/// Number of watchers opened to measure memory use.
const WATCHERS: u64 = 10_000;
/// How long the watchers stay idle while their memory and CPU use is measured. This is long enough for kv to send each
/// watcher two progress notifications with a new resume token.
const QUIET: Duration = Duration::from_secs(11);
/// At the end of the benchmark, one in this many watchers is sent an event, to check that the watchers still work.
const CHECKED_EVERY: usize = 100;
/// Maximum number of watch streams per connection, the same as in kv-client.
const STREAMS_MAX: usize = 128;

/// Measures the latency from a put to its watch event, first with the watcher on the leader and then on a follower.
pub(super) async fn delay(run: &Run<'_>, table: &mut Table) -> Result<(), String> {
    let cluster = run.cluster(&[]).await?;
    let leader = cluster.leader(PREFIX).await?;
    for (place, node) in [("the leader", leader), ("a follower", (leader + 1) % NODES)] {
        let (after_answer, after_call) = delays(&cluster, node).await?;
        for (name, delays, share, bound) in [
            ("acknowledgement to event, p50", &after_answer, 0.5, Bound::AtMost(2.0)),
            ("acknowledgement to event, p99", &after_answer, 0.99, Bound::None),
            ("call of the put to event, p50", &after_call, 0.5, Bound::None),
            ("call of the put to event, p99", &after_call, 0.99, Bound::None),
        ] {
            let delay = quantile(delays, share).ok_or("no event was timed")?;
            table.row(&format!("watcher at {place}: {name}, ms"), 2, bound).add(run.kind, delay);
        }
    }
    if cluster.leader(PREFIX).await? != leader {
        return Err("the leader has changed meanwhile; run it again on a quieter machine".to_owned());
    }
    Ok(())
}

/// Opens a watch on `node`, and measures how long the event for each put takes to arrive.
///
/// Returns two lists of latencies in milliseconds. The first is measured from the put's acknowledgement, and is
/// negative if the event arrived earlier. The second is measured from the start of the put.
async fn delays(cluster: &Cluster, node: usize) -> Result<(Vec<f64>, Vec<f64>), String> {
    let store = cluster.store().await?;
    let watched = [(1, Watched::Prefix(PREFIX.to_owned()))];
    let mut watches = Watches::open(cluster.system.kind, cluster.channel(node).await?, &watched).await?;

    let mut after_answer = Vec::new();
    let mut after_call = Vec::new();
    for number in 0..PUTS {
        sleep(PAUSE).await;
        let key = format!("{PREFIX}{number:08}");
        let began = Instant::now();
        let ((revision, answered), (change, came)) =
            tokio::try_join!(async { Ok((store.put(&key, value(number)).await?, millis(began.elapsed()))) }, async {
                Ok::<_, String>((with_timeout("event", watches.next()).await?, millis(began.elapsed())))
            },)?;
        check(&change, &Change { watch: 1, key: bytes(&key), revision, value: Some(value(number)) })?;
        after_answer.push(came - answered);
        after_call.push(came);
    }
    Ok((after_answer, after_call))
}

/// Measures the memory and CPU use of many idle watchers in three configurations: single-key watches that share one
/// gRPC stream, prefix watches that share one stream, and prefix watches with one stream each.
pub(super) async fn memory(run: &Run<'_>, table: &mut Table) -> Result<(), String> {
    for (name, watched, per_stream) in [
        ("keys on one stream", Watched::Key as fn(String) -> Watched, WATCHERS),
        ("prefixes on one stream", Watched::Prefix, WATCHERS),
        ("prefixes with a stream each", Watched::Prefix, 1),
    ] {
        let (grown, cpu) = cost(&run.cluster(&[]).await?, watched, per_stream as usize).await?;
        let name = format!("{} watchers of {name}", number(WATCHERS as f64, 0));
        table.row(&format!("{name}: MiB"), 0, Bound::AtMost(100.0)).add(run.kind, grown as f64 / f64::from(1 << 20));
        table.row(&format!("{name}: % of a core"), 1, Bound::None).add(run.kind, 100.0 * cpu.div_duration_f64(QUIET));
    }
    Ok(())
}

/// Opens many watchers on the first node. Returns how much that node's resident memory grew, in bytes, and how much CPU
/// time the node used while the watchers were idle.
async fn cost(cluster: &Cluster, watched: fn(String) -> Watched, per_stream: usize) -> Result<(u64, Duration), String> {
    let key = |id: u64| format!("watched/{id:07}/");
    let all: Vec<_> = (1..=WATCHERS).map(|id| (id, watched(key(id)))).collect();
    let store = cluster.store().await?;
    let node = [cluster.system.processes()[0]];
    let before = Usage::of(&node)?.resident_bytes;

    let (sender, mut changes) = mpsc::channel(1);
    let mut readers = JoinSet::new();
    for of_connection in all.chunks(per_stream * STREAMS_MAX) {
        let channel = cluster.channel(0).await?;
        for of_stream in of_connection.chunks(per_stream) {
            let mut watches = Watches::open(cluster.system.kind, channel.clone(), of_stream).await?;
            let sender = sender.clone();
            readers.spawn(async move { while sender.send(watches.next().await).await.is_ok() {} });
        }
    }

    let started = Usage::of(&node)?;
    if let Ok(news) = tokio::time::timeout(QUIET, changes.recv()).await {
        return Err(format!("a quiet watcher got {news:?}"));
    }
    let quiet = Usage::of(&node)?;

    for id in (1..=WATCHERS).step_by(CHECKED_EVERY) {
        let revision = store.put(&key(id), value(id)).await?;
        let change = with_timeout("event", async { changes.recv().await.ok_or("no watcher is left")? }).await?;
        check(&change, &Change { watch: id, key: bytes(&key(id)), revision, value: Some(value(id)) })?;
    }
    Ok((quiet.resident_bytes.saturating_sub(before), quiet.cpu.saturating_sub(started.cpu)))
}

fn check(change: &Change, expected: &Change) -> Result<(), String> {
    if change == expected { Ok(()) } else { Err(format!("a watcher got {change:?} in place of {expected:?}")) }
}
