//! A nemesis that slows down the disk of the node that leads the most shards, until the node has transferred all of its
//! leaderships.
//!
//! `sync-slow` and `starve` stop after a few seconds, regardless of how the cluster reacts. This fault waits for the
//! reaction, so the leadership transfers happen under load, and it measures how long they take.

use std::time::{Duration, Instant};

use kv_client::admin::Layout;
use kv_core::level::Level;

use super::{process::busiest, sync::SYNCS};
use crate::{chaos::world::World, harness::SyscallInjector};

/// Delay added to each sync, in milliseconds. It is too short for the node to be considered stalled.
const DELAY_MS: std::ops::Range<u64> = 80..200;
/// Maximum time for a node with a slow disk to transfer all of its leaderships.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks of the shards' leaders.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node's disk stays slow after the node has transferred its leaderships away, in milliseconds.
const STAYS_SLOW_MS: std::ops::Range<u64> = 500..5_000;

/// Delays every disk sync on the node that leads the most shards, and checks that the node transfers its leaderships
/// away in time. Returns whether any sync was delayed.
pub(super) async fn slow_disk(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let alone = world.sole_fault().await;
    let (victim, led) = busiest(world, &world.status().await?);
    let Some(taken) = victim.and_then(|node| world.reserve(node)) else { return Ok(false) };
    let Some(process) = world.cluster.borrow().process(taken.node) else { return Ok(false) };
    let must_transfer_leadership = can_spare_a_leader(&world.layout().await?);

    let from = world.recorder.micros();
    let delay = random.u64(DELAY_MS);
    let trace = world.cluster.borrow().trace_file(taken.node);
    let tampered = SyscallInjector::new(process, SYNCS, &format!("delay_enter={}", delay * 1_000), trace)?;
    let took = wait_for_leader_transfers(world, taken.node).await?;
    let is_judged = must_transfer_leadership && alone.still_holds(world) && !world.is_stopping.get();
    world.hold(Duration::from_millis(random.u64(STAYS_SLOW_MS))).await;
    let late = tampered.detach("sync");
    if late == 0 {
        return Ok(false);
    }

    match took {
        Some(took) if is_judged => world.failovers.borrow_mut().slow_nodes.push(took),
        None if is_judged => {
            world.record_missed_deadline(format!(
                "node {} still leads {LEADER_TRANSFER_TIMEOUT:?} after its disk became slow",
                taken.node
            ));
        }
        _ => {}
    }
    let detail = format!("{delay} ms more, {late} times; it led {} shards", led.len());
    world.record("slow-node", from, &[taken.node], detail);
    Ok(true)
}

/// Returns whether a node that becomes slow can be expected to transfer its leaderships away. The cluster's feature
/// level must support slow node detection, and no node may already be marked as slow.
fn can_spare_a_leader(layout: &Layout) -> bool {
    layout.level >= Level::SLOW_NODES.0 && layout.nodes.iter().all(|node| !node.is_slow)
}

/// Waits until every shard is led by a node other than `node`, and returns how long that took. Returns `None` after
/// [`LEADER_TRANSFER_TIMEOUT`], or if the run stops first.
async fn wait_for_leader_transfers(world: &World, node: usize) -> Result<Option<Duration>, String> {
    let began = Instant::now();
    while began.elapsed() < LEADER_TRANSFER_TIMEOUT && !world.is_stopping.get() {
        let status = world.status().await?;
        let mut leaders = status.shards.iter().map(|shard| world.cluster.borrow().node_of(shard.leader?.0));
        if leaders.all(|leader| leader.is_some_and(|leader| leader != node)) {
            return Ok(Some(began.elapsed()));
        }
        world.hold(POLL_INTERVAL).await;
    }
    Ok(None)
}
