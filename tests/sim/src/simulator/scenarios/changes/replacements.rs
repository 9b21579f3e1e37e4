//! Scenarios in which an empty node requests to replace the member that has the same address.

use kv_core::{
    cluster_settings::Setting,
    shard_map::Standing,
    types::{META_SHARD, NodeId},
};

use super::{
    settings::set,
    stage::{SECOND, SHARD, ScenarioDriver, StepResult},
};
use crate::simulator::{plan::Plan, world::World};

pub(super) fn spares(plan: &mut Plan) {
    plan.members.joins = 2;
}

pub(super) fn short_minutes(plan: &mut Plan) {
    spares(plan);
    plan.settings.silence_ticks = 20;
}

/// Starts an empty node at the address of a member that was already declared dead, and has it request to replace that
/// member. The old member must still be removed, even though its address is already free.
pub(super) fn dead_member(stage: &mut ScenarioDriver) -> StepResult {
    let lost = stage.nodes(SHARD)[1];
    stage.lose(lost);
    stage.until("it is dead", |world| member_state(world, lost) == Standing::Dead)?;
    claim(stage, 0, lost);
    until_replaced(stage, lost)
}

/// Checks that a live member is not replaced when an empty node requests to take its place. In the meantime, the member
/// restarts occasionally, and so does the meta shard's leader, which decides on the request.
pub(super) fn living_member(stage: &mut ScenarioDriver) -> StepResult {
    let mut rng = stage.world.plan.stream("restarts");
    let member = rng.usize(..6);
    claim(stage, 0, member);
    for round in 0..8 {
        assert_member_kept(stage, member, rng.u64(5..9), "no living member is replaced");
        let restarted = if rng.bool() { member } else { stage.nodes(META_SHARD)[0] };
        // After a power failure, connections appear open until the node is back. The leader only notices the member's
        // absence after a kill.
        if round < 4 {
            stage.crash(restarted);
        } else {
            stage.world.stop(restarted, false, "killed");
        }
        stage.world.schedule_start(restarted, 3 * SECOND / 2);
    }
    stage.run_for(2 * SECOND);
    stage.lose(member);
    until_replaced(stage, member)
}

/// Checks that an empty node can't replace a lost member while a network partition leaves that member's shard without a
/// quorum. The replacement must wait until the partition heals.
pub(super) fn no_quorum(stage: &mut ScenarioDriver) -> StepResult {
    let [_, lost, away, ..] = stage.nodes(SHARD);
    cut_off(stage.world, away);
    stage.run_for(4 * SECOND);
    stage.lose(lost);
    claim(stage, 0, lost);
    assert_member_kept(stage, lost, 15, "no member is replaced whose shard has no majority");
    stage.world.network.heal();
    until_replaced(stage, lost)
}

/// Checks that an empty node can't replace a lost member while the operator has paused repairs. The replacement must
/// wait until repairs resume.
pub(super) fn paused(stage: &mut ScenarioDriver) -> StepResult {
    set(stage, Setting::RepairPaused, Some(1))?;
    let lost = stage.nodes(SHARD)[1];
    stage.lose(lost);
    claim(stage, 0, lost);
    assert_member_kept(stage, lost, 15, "no member is replaced while repairs are paused");

    set(stage, Setting::RepairPaused, None)?;
    until_replaced(stage, lost)
}

/// A lost member's replacement also fails, at a random point while it is receiving replicas, and must itself be
/// replaced.
pub(super) fn lost_twice(stage: &mut ScenarioDriver) -> StepResult {
    let mut rng = stage.world.plan.stream("partitions");
    let lost = stage.nodes(SHARD)[rng.usize(..3)];
    let successor = 6;
    stage.lose(lost);
    claim(stage, 0, lost);
    for _ in 0..rng.u32(..5) {
        cut_off(stage.world, rng.usize(..6));
        stage.run_for(rng.u64(..5 * SECOND));
        stage.world.network.heal();
    }
    stage.until("the empty node has joined", |world| world.machines[successor].process.is_some())?;
    stage.run_for(rng.u64(..3 * SECOND));
    stage.lose(successor);
    claim(stage, 1, lost);
    until_replaced(stage, lost).and_then(|()| until_replaced(stage, successor))
}

fn claim(stage: &mut ScenarioDriver, joiner: usize, initial_member: usize) {
    let address = stage.world.machines[initial_member].record().members[initial_member].peer_address.clone();
    stage.world.ask_to_replace(joiner, address);
}

fn cut_off(world: &mut World, node: usize) {
    for other in (0..world.machines.len()).filter(|other| *other != node) {
        world.network.cut_all(&[(node, other), (other, node)]);
    }
}

fn member_state(world: &World, node: usize) -> Standing {
    world.membership.map.members.standing(NodeId(node as u64 + 1))
}

/// Runs for `seconds` seconds, and fails the run with `property` if the cluster starts to remove the member in that
/// time.
fn assert_member_kept(stage: &mut ScenarioDriver, member: usize, seconds: u64, property: &'static str) {
    if stage.within(seconds * SECOND, |world| !member_state(world, member).takes_replicas()) {
        stage.world.fail(property, format!("node {} is being removed", member + 1));
    }
}

fn until_replaced(stage: &mut ScenarioDriver, member: usize) -> StepResult {
    if !stage.within(60 * SECOND, |world| member_state(world, member) == Standing::Removed) {
        stage.world.fail("an empty node replaces the member at its address", format!("node {} stays", member + 1));
    }
    // The other spare machine joins with its own address.
    stage.world.ask_to_join(1);
    Ok(())
}
