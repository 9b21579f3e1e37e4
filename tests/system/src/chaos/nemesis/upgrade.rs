//! A nemesis that performs a rolling upgrade, as an operator would. While at least one node still runs the older
//! version, it occasionally rolls back an upgraded node.
//!
//! All nodes start with the `--older` binary. Once the last node is upgraded, the cluster must raise its level to that
//! of this build.
//!
//! *Limitations:* this can't roll back after the last node is upgraded, because the older version then refuses to
//! start.

use std::time::Duration;

use kv_core::level::Level;

use crate::chaos::world::{World, changes::Change};

/// Maximum time for a node to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for the cluster to become healthy after a node restarts with a different binary.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cluster waits after an upgrade before it raises its feature level, to leave time for a rollback.
const LEVEL_RAISE_DELAY: Duration = Duration::from_secs(60);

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
    let nodes = if goes_back { newer } else { older };
    let Some(taken) = world.reserve(nodes[random.usize(..nodes.len())]) else { return Ok(false) };
    let node = taken.node;
    let from = world.recorder.micros();

    world.may_exit.borrow_mut().insert(node);
    shut_down(world, node).await;
    world.cluster.borrow_mut().set_older(node, goes_back);
    let began = world.cluster.borrow_mut().spawn(node);
    world.may_exit.borrow_mut().remove(&node);
    began?;
    let detail = if goes_back { "back to the older version" } else { "to the newer version" };
    world.record("upgrade", from, &[node], detail.to_owned());

    if let Err(lacks) = world.wait_healthy(HEALTHY_TIMEOUT).await
        && world.active_faults() == 1
    {
        world.record_missed_deadline(format!(
            "not whole {} s after node {node} was exchanged: {lacks}",
            HEALTHY_TIMEOUT.as_secs()
        ));
    }

    let is_done = !world.nodes().into_iter().any(|node| world.cluster.borrow().is_older(node));
    drop(taken);
    if is_done
        && let Err(why) = wait_for_level_raise(world).await
        // A node that is permanently down can block the level raise forever.
        && world.permanently_down.borrow().is_empty()
    {
        world.record_missed_deadline(format!("upgrade: {why}"));
    }
    Ok(true)
}

/// Waits until the cluster reaches the newest feature level that this build supports.
async fn wait_for_level_raise(world: &World) -> Result<(), String> {
    let mut change = Change::new(world).after(LEVEL_RAISE_DELAY);
    let aim = format!("the cluster has level {}", Level::NEWEST);
    while change.poll(&aim).await?.level < Level::NEWEST.0 {}
    println!("upgraded    {aim} after {} s of the run", world.recorder.micros() / 1_000_000);
    Ok(())
}

/// Sends SIGTERM to a node and waits for it to exit. On timeout, records a missed deadline and kills the node.
async fn shut_down(world: &World, node: usize) {
    world.cluster.borrow_mut().terminate(node);
    if world.wait_for_exit(node, EXIT_TIMEOUT).await.is_none() {
        world.record_missed_deadline(format!(
            "node {node} was told to end, and still runs after {} s",
            EXIT_TIMEOUT.as_secs()
        ));
        world.kill(&[node]);
    }
}
