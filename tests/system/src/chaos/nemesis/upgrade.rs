//! A nemesis that performs a rolling upgrade, as an operator would. While at least one node still runs the older
//! version, it occasionally rolls back an upgraded node.
//!
//! All nodes start with the `--older` binary, and the cluster is aged before the first upgrade. Each upgraded node must
//! become ready. Once the last node is upgraded, the cluster must raise its level to that of this build. If the run's
//! time is up before that, [`finish`] upgrades the remaining nodes.
//!
//! *Limitations:* this can't roll back after the last node is upgraded, because the older version then refuses to
//! start. While other faults are active, a node is stopped even if a shard needs it for a quorum.

use std::time::Duration;

use kv_core::level::Level;

use crate::{
    chaos::{
        restart::{self, READY_TIMEOUT},
        world::{World, changes::Change},
    },
    harness::until,
};

/// How long the cluster waits after an upgrade before it raises its feature level, to leave time for a rollback.
const LEVEL_RAISE_DELAY: Duration = Duration::from_mins(1);

/// Restarts one node with the newer server binary, or occasionally rolls one back to the older binary. Does nothing
/// once all nodes are upgraded.
pub(super) async fn swap_binary(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let (older, newer): (Vec<usize>, Vec<usize>) =
        world.nodes().into_iter().partition(|node| world.cluster.borrow().is_older(*node));
    if older.is_empty() {
        return Ok(false);
    }

    // Don't roll back while a node is leaving. If that were the last older node, the level could rise and lock out the
    // node being rolled back.
    let nobody_leaves = world.changes.leaving.try_lock().ok().filter(|_| !newer.is_empty() && random.u8(..4) == 0);
    let goes_back = nobody_leaves.is_some();
    let mut nodes = if goes_back { newer } else { older };
    if world.active_faults() == 1 {
        let Ok(stoppable) = restart::those_that_can_stop(world, &nodes).await else { return Ok(false) };
        nodes = stoppable;
    }
    let Some(taken) = world.reserve(nodes[random.usize(..nodes.len())]) else { return Ok(false) };
    let node = taken.node;
    let from = world.recorder.micros();

    world.cluster.borrow_mut().set_older(node, goes_back);
    restart::stop_and_start(world, node).await?;
    let detail = if goes_back { "back to the older version" } else { "to the newer version" };
    world.record("upgrade", from, &[node], detail.to_owned());

    let returned = if goes_back { wait_serving(world, node).await } else { restart::wait_ready(world, node).await };
    if let Err(why) = returned
        && world.active_faults() == 1
    {
        world.record_missed_deadline(format!("upgrade: {why}"));
        world.is_stopping.set(true);
    }

    drop(taken);
    if older_nodes(world).is_empty()
        && let Err(why) = wait_for_level_raise(world).await
        // A node that is permanently down can block the level raise forever.
        && world.permanently_down.borrow().is_empty()
    {
        world.record_missed_deadline(format!("upgrade: {why}"));
    }
    Ok(true)
}

/// Upgrades the nodes that still run the older binary, one at a time, and waits for the cluster's level to rise.
///
/// # Errors
/// Fails if a step doesn't finish in time.
pub(crate) async fn finish(world: &World) -> Result<(), String> {
    let older = older_nodes(world);
    if older.is_empty() {
        return Ok(());
    }
    restart::roll(world, older, |node| world.cluster.borrow_mut().set_older(node, false)).await?;
    wait_for_level_raise(world).await
}

fn older_nodes(world: &World) -> Vec<usize> {
    world.nodes().into_iter().filter(|node| world.cluster.borrow().is_older(*node)).collect()
}

/// Waits until all replicas of a node that was rolled back are serving. The node need not become ready, because release
/// 0.1.8 reports that an idle shard's replica has not caught up until that shard gets a write. It only gives that
/// reason if it has no other.
async fn wait_serving(world: &World, node: usize) -> Result<(), String> {
    let is_serving = async || match world.check_ready(node).await {
        Err(why) if why.ends_with("has not caught up yet") => Ok(()),
        checked => checked,
    };
    until(READY_TIMEOUT, is_serving)
        .await
        .map_err(|why| format!("{} s after its rollback, node {node} is {why}", READY_TIMEOUT.as_secs()))
}

/// Waits until the cluster reaches the newest feature level that this build supports.
async fn wait_for_level_raise(world: &World) -> Result<(), String> {
    let mut change = Change::new(world).after(LEVEL_RAISE_DELAY);
    let aim = format!("the cluster has level {}", Level::NEWEST);
    while change.poll(&aim).await?.level < Level::NEWEST.0 {}
    println!("upgraded    {aim} after {} s of the run", world.recorder.micros() / 1_000_000);
    Ok(())
}
