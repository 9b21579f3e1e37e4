//! The final phase of a chaos run. Once all faults are undone, the cluster must become healthy, complete a rolling
//! restart, accept writes, and still have every acknowledged write.

use std::{
    fs,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use kv_client::ClientBuilder;
use kv_judge::checkers::outcome::Kind;
use tokio::time::timeout;

use crate::chaos::{
    nemesis::{Nemesis, upgrade},
    restart,
    world::{World, changes, watch},
};

/// Maximum time for the cluster to become healthy after all faults are undone.
const HEALTHY_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum time for each shard to accept a write once the cluster is healthy again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for fetching a node's metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of panic lines to quote from a node's log. Any others are only counted.
const LINES_SHOWN_MAX: usize = 5;

/// Restarts the nodes that are down, saves their metrics, performs a rolling restart, checks that every shard accepts
/// a write, and reads back every key.
pub(crate) async fn heal(world: &World, nemeses: &[Nemesis], builder: ClientBuilder) -> Result<(), String> {
    watch::handle_unexpected_exits(world);
    for node in world.nodes() {
        let is_down =
            world.cluster.borrow().process(node).is_none() && !world.permanently_down.borrow().contains(&node);
        if is_down {
            world.cluster.borrow_mut().spawn(node)?;
        }
    }

    if is_intact(world)
        && let Err(why) = changes::settle(world).await
    {
        world.record_missed_deadline(why);
    }
    if is_intact(world)
        && nemeses.contains(&Nemesis::Upgrade)
        && let Err(why) = upgrade::finish(world).await
    {
        world.record_missed_deadline(format!("upgrade: {why}"));
    }
    if let Err(lacks) = world.wait_healthy(HEALTHY_TIMEOUT).await {
        world.record_missed_deadline(format!(
            "not whole {} s after all faults were undone: {lacks}",
            HEALTHY_TIMEOUT.as_secs()
        ));
    }

    // The restart resets the nodes' counters. It must precede the probes, which write to the idle shards.
    save_metrics(world).await;
    restart_all(world).await;

    let shards = world.arcs.borrow().shards();
    let probes = join_all(shards.iter().map(|shard| world.probe(*shard))).await;
    for (shard, took) in shards.iter().zip(probes) {
        match took {
            Some(took) if took <= WRITE_TIMEOUT => {}
            Some(took) => {
                world.record_missed_deadline(format!("a write to shard {shard} took {took:?} after all was whole"))
            }
            None => world.record_missed_deadline(format!("shard {shard} took no write after all was whole")),
        }
    }

    // Stop the workloads first, so that the final reads see every acknowledged write.
    let load = world.load.borrow_mut().take();
    if let Some(mut load) = load {
        load.stop().await?;
        if let Some(count) = load.snapshots() {
            println!("snapshots   {count} taken during the transactions");
        }
        // Use a new client, so that the result doesn't depend on what the other clients cached.
        let client = builder.connect().await.unwrap_or_else(|error| {
            world.record_missed_deadline(format!("no client could connect in the end: {error}"));
            world.client.clone()
        });
        let (keys, unread) = load.final_reads(client).await;
        if !unread.is_empty() {
            world.record_missed_deadline(format!(
                "{} of {keys} keys could not be read in the end, first {}",
                unread.len(),
                unread[0]
            ));
        }
    }

    let data = world.data.borrow_mut().take();
    if let Some(mut data) = data {
        let findings = data.finish().await?;
        for finding in &findings {
            finding.add_to(&mut world.outcome.borrow_mut());
            // The cluster is healthy now, so the final read should have succeeded.
            if let Some(why) = finding.unread() {
                world.record_missed_deadline(why);
            }
        }
        *world.findings.borrow_mut() = findings;
    }

    // Refresh the shard map, because the checkers need to know about any automatic split since the last poll.
    world.status().await?;
    Ok(())
}

/// Returns whether changes to the cluster must still finish. They may not after a violation, or with a node permanently
/// down.
fn is_intact(world: &World) -> bool {
    let has_failed = [Kind::Violation, Kind::Slow].into_iter().any(|kind| world.outcome.borrow().count(kind) > 0);
    world.permanently_down.borrow().is_empty() && !has_failed
}

/// Performs a rolling restart of all nodes while the workloads run. It is skipped if the run has already failed.
async fn restart_all(world: &World) {
    if !is_intact(world) || world.outcome.borrow().count(Kind::Application) > 0 {
        println!("restart     skipped, because the run has failed or a node is permanently down");
        return;
    }

    let began = Instant::now();
    match restart::roll(world, world.nodes(), |_| {}).await {
        Ok(()) => println!("restart     all nodes, one at a time, in {:.1} s", began.elapsed().as_secs_f64()),
        Err(why) => world.record_missed_deadline(format!("the rolling restart did not finish: {why}")),
    }
}

async fn save_metrics(world: &World) {
    let access = world.cluster.borrow().access.clone();
    for node in world.nodes() {
        let (address, directory) = {
            let cluster = world.cluster.borrow();
            (cluster.addresses(node).http, cluster.setup().directory.clone())
        };
        // A node that is permanently down has no metrics.
        if let Ok(Some(text)) = timeout(METRICS_TIMEOUT, access.get(address, "/metrics")).await {
            let _kept = fs::write(directory.join(format!("node-{node}.metrics")), text);
        }
    }
}

/// Scans the nodes' logs for panics, and records a violation for each node that has any. Even a caught panic
/// quarantines a replica or stops the node, so it is always a bug.
pub(super) fn check_for_panics(world: &World) {
    for node in world.cluster.borrow().machines() {
        let text = fs::read(world.cluster.borrow().log_file(node)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> =
            text.lines().filter(|line| line.contains("panicked") || line.contains("quarantined")).collect();
        if !lines.is_empty() {
            let shown = lines[..lines.len().min(LINES_SHOWN_MAX)].join("\n");
            world
                .outcome
                .borrow_mut()
                .add(Kind::Violation, format!("node {node} logged {} lines of panics: {shown}", lines.len()));
        }
    }
}
