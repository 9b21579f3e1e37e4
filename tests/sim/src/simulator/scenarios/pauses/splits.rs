//! Scenarios that split a shard which takes over a second to copy, and check that requests only wait for a fraction of
//! that time.

use kv_core::{shard_map::Split, types::NodeId};

use super::helpers::{MILLI, NO_PAUSE};
use crate::simulator::{
    plan::Plan,
    scenarios::changes::stage::{CHILD, SECOND, SHARD, ScenarioDriver, StepResult, is_cut, writes_entry},
    world::World,
};

const SPLIT_MICROS_MAX: u64 = 250 * MILLI;

/// Uses one shard with thousands of keys, frequent checkpoints, and a checkpoint thread that handles 2,000 records a
/// second.
pub(super) fn large_shard(plan: &mut Plan) {
    plan.shards = 1;
    plan.members.splits = 1;
    plan.workload.keys = 10_000;
    plan.workload.deletes_percent = 0;
    plan.settings.active_bytes_max = 8 * 1024;
    plan.slice_records_max = 2;
    plan.costs.step_micros = MILLI;
}

/// Like [`large_shard`], but one node runs the older build.
pub(super) fn older_node(plan: &mut Plan) {
    large_shard(plan);
    plan.members.older = 1;
}

/// Restarts both followers when the shard map lists them as ready, which makes them lose their advance copies.
pub(super) fn followers_restart(stage: &mut ScenarioDriver) -> StepResult {
    let [leader, followers @ ..] = fill(stage)?;
    stage.world.machines[leader].slow_factor = 2;
    stage.request_split()?;
    stage.until("the followers are ready", |world| followers.iter().all(|node| is_ready(world, *node)))?;

    stage.world.machines[leader].slow_factor = 1;
    for node in followers {
        stage.restart(node);
    }
    check_pause(stage)
}

/// Kills the node that the child shard prefers as its leader.
pub(super) fn preferred_leader_is_down(stage: &mut ScenarioDriver) -> StepResult {
    fill(stage)?;
    stage.request_split()?;
    let preferred = planned(stage.world).ok_or("the split is planned")?.replicas[0].node;
    stage.world.stop(preferred.0 as usize - 1, false, "killed");
    check_pause(stage)
}

/// Makes the leader wait for a quorum of copies during dozens of checkpoints. One follower is down, and the other
/// restarts before it can finish its copy.
pub(super) fn quorum_is_late(stage: &mut ScenarioDriver) -> StepResult {
    let [_, absent, late] = fill(stage)?;
    stage.world.stop(absent, false, "killed");
    stage.run_for(SECOND);
    stage.request_split()?;
    for _ in 0..30 {
        stage.restart(late);
        stage.run_for(SECOND);
    }
    check_pause(stage)
}

/// Splits the shard without any fault.
pub(super) fn undisturbed(stage: &mut ScenarioDriver) -> StepResult {
    fill(stage)?;
    stage.request_split()?;
    check_pause(stage)
}

/// Runs the workload long enough to fill the shard. Returns the three nodes, with the shard's leader first.
fn fill(stage: &mut ScenarioDriver) -> Result<[usize; 3], &'static str> {
    stage.run_for(30 * SECOND);
    let leader = stage.world.leader_of(SHARD).ok_or("the shard has a leader")?;
    Ok([leader, (leader + 1) % 3, (leader + 2) % 3])
}

fn planned(world: &World) -> Option<&Split> {
    world.membership.map.members.splits.get(&SHARD)
}

fn is_ready(world: &World, node: usize) -> bool {
    planned(world).is_some_and(|split| split.ready.contains(&NodeId(node as u64 + 1)))
}

/// Waits until the cut is proposed, and fails the run unless the child shard soon has a leader and is on the map.
///
/// This doesn't time the clients' calls. Simulated clients poll for a new map, whereas nodes push it to real clients.
fn check_pause(stage: &mut ScenarioDriver) -> StepResult {
    stage.until("the cut is proposed", |world| (0..3).any(|node| writes_entry(world, node, is_cut)))?;
    let serves = |world: &World| {
        world.leader_of(CHILD).is_some() && world.membership.map.shards.iter().any(|row| row.shard == CHILD)
    };
    if !stage.within(SPLIT_MICROS_MAX, serves) && stage.world.failure.is_none() {
        stage.world.fail(NO_PAUSE, format!("the new shard doesn't serve {SPLIT_MICROS_MAX} us after the cut"));
    }
    stage.until_split()
}
