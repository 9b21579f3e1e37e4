//! Makes the disk of the busiest node slow, until the node has given its leaderships away.
//!
//! `sync-slow` and `starve` end after a few seconds, whatever the cluster does. This fault waits for the reaction, so the
//! hand-overs happen under load, and it measures how long they take.

use std::time::{Duration, Instant};

use kv_client::admin::Layout;
use kv_core::level::Level;

use super::{process::busiest, sync::SYNCS};
use crate::{chaos::world::World, harness::SyscallInjector};

/// Additional milliseconds of each sync. They are too few for the node to count as stalled.
const DELAY_MS: std::ops::Range<u64> = 80..200;
/// A slow node that still leads after this time has failed.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between two looks at the leaders.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Milliseconds for which the disk stays slow after the hand-overs.
const STAYS_SLOW_MS: std::ops::Range<u64> = 500..5_000;

/// Delays each sync of the node that leads most shards.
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

/// Whether the nodes judge each other, and all of them are fit to take leaderships.
fn can_spare_a_leader(layout: &Layout) -> bool {
    layout.level >= Level::SLOW_NODES.0 && layout.nodes.iter().all(|node| !node.is_slow)
}

/// The time until a node leads no shard; `None` if it still does after [`LEADER_TRANSFER_TIMEOUT`], or at the end of the run.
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
