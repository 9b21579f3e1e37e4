//! Upgrades the nodes one by one, as an operator does, and now and then puts one back while an older one is left.
//!
//! All nodes begin as the server of `--older`. *Can't produce* the way back once the last node is upgraded: a node of the
//! older version then refuses to start. From then on the cluster must rise to the level of this build.

use std::time::Duration;

use kv_core::level::Level;

use crate::chaos::world::{World, changes::Change};

/// A node that is told to end must have ended within this time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The cluster must be whole this long after a node was exchanged.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// The cluster leaves this time to go back before it raises its level.
const LEVEL_RAISE_DELAY: Duration = Duration::from_secs(60);

/// Exchanges the server of one node. Nothing is left to do once all nodes are upgraded.
pub(super) async fn swap_binary(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let (older, newer): (Vec<usize>, Vec<usize>) =
        world.nodes().into_iter().partition(|node| world.cluster.borrow().is_older(*node));
    if older.is_empty() {
        return Ok(false);
    }

    // If the last older node left meanwhile, the level could rise and shut out the one that goes back.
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
        // A node that stays out can hold the rise up for ever.
        && world.permanently_down.borrow().is_empty()
    {
        world.record_missed_deadline(format!("upgrade: {why}"));
    }
    Ok(true)
}

/// Waits until the cluster has the level of this build.
async fn wait_for_level_raise(world: &World) -> Result<(), String> {
    let mut change = Change::new(world).after(LEVEL_RAISE_DELAY);
    let aim = format!("the cluster has level {}", Level::NEWEST);
    while change.poll(&aim).await?.level < Level::NEWEST.0 {}
    println!("upgraded    {aim} after {} s of the run", world.recorder.micros() / 1_000_000);
    Ok(())
}

/// Tells a node to end, and waits until it has.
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
