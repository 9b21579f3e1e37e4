//! Cuts the power of one node or of all. They come back with their disk as it was at the moment of the cut. `disks`
//! describes how, and what *can't be produced*. Before the cut a file is written beside the node's files and not
//! synced. A disk that still has it afterwards lost nothing, and the cut does not count for it.

use std::time::Duration;

use futures_util::future::join_all;

use crate::chaos::{
    machines::{disks::Disk, tools::run_blocking},
    world::{NodeReservation, World},
};

/// Milliseconds without power.
const OUTAGE_MS: std::ops::Range<u64> = 100..3_000;
/// How long the next cut waits for the cluster to be whole.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(15);

/// Cuts the power of one node.
pub(super) async fn one(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(taken) = world.reserve_any(random) else { return Ok(false) };
    cut(world, random, "power", vec![taken]).await
}

/// Cuts the power of all nodes.
pub(super) async fn all(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let taken = world.reserve_all();
    if taken.is_empty() {
        return Ok(false);
    }
    let did = cut(world, random, "power-all", taken).await;
    // The cluster should take some writes before the next cut.
    let _whole = world.wait_healthy(HEALTHY_TIMEOUT).await;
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

    // The nodes stand still while their disks are copied, so that each copy shows a single moment.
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
