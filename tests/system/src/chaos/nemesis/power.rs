//! Nemeses that cut the power to one node or to all nodes. The nodes restart with their disks as they were at the
//! moment of the cut. The `disks` module describes the mechanism and its limitations.
//!
//! Just before the cut, a canary file is written next to the node's files without syncing. If it survives, the disk
//! lost nothing, and the cut doesn't count for that disk.

use std::time::Duration;

use futures_util::future::join_all;

use crate::chaos::{
    machines::{disks::Disk, tools::run_blocking},
    world::{NodeReservation, World},
};

/// How long the power stays off, in milliseconds.
const OUTAGE_MS: std::ops::Range<u64> = 100..3_000;
/// Maximum time to wait for a healthy cluster after cutting the power to all nodes, before the next cut.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(15);

/// Cuts the power to one random node, then restarts it. Returns whether unsynced data was lost.
pub(super) async fn one(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(taken) = world.reserve_any(random) else { return Ok(false) };
    cut(world, random, "power", vec![taken]).await
}

/// Cuts the power to all running nodes that no other nemesis has reserved, then restarts them. Returns whether unsynced
/// data was lost.
pub(super) async fn all(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let taken = world.reserve_all();
    if taken.is_empty() {
        return Ok(false);
    }
    let did = cut(world, random, "power-all", taken).await;
    // Give the cluster a chance to accept some writes before the next cut.
    let _healthy = world.wait_healthy(HEALTHY_TIMEOUT).await;
    did
}

async fn cut(
    world: &World,
    random: &mut fastrand::Rng,
    name: &str,
    taken: Vec<NodeReservation<'_>>,
) -> Result<bool, String> {
    let nodes: Vec<_> = taken.iter().map(|taken| taken.node).collect();
    let from = world.recorder.micros();

    // Suspend the nodes while their disks are copied, so that each copy reflects a single point in time.
    for node in &nodes {
        world.cluster.borrow_mut().stop(*node);
    }
    let disks: Result<Vec<_>, _> =
        nodes.iter().map(|node| world.cluster.borrow().disk(*node).ok_or("no disks")).collect();
    let disks = disks?;
    disks.iter().try_for_each(Disk::write_unsynced)?;
    let copies = join_all(disks.iter().cloned().map(|disk| run_blocking(move || disk.copy()))).await;
    world.kill(&nodes);

    let copies: Vec<_> = copies.into_iter().collect::<Result<_, _>>()?;
    let replaced = disks.into_iter().zip(copies).map(|(disk, copy)| {
        run_blocking(move || {
            disk.replace_with(&copy)?;
            disk.has_lost_unsynced()
        })
    });
    let lost = join_all(replaced).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let lost = lost.into_iter().filter(|lost| *lost).count();

    world.hold(Duration::from_millis(random.u64(OUTAGE_MS))).await;
    for node in &nodes {
        world.cluster.borrow_mut().spawn(*node)?;
    }

    if lost > 0 {
        let detail = format!("{lost} of {} disks as they were, without what was not written to them", nodes.len());
        world.record(name, from, &nodes, detail);
    }
    Ok(lost > 0)
}
