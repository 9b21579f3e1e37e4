//! Scenarios in which an upgrade hold ends, and the cluster's feature level rises, during a move or a split.

use kv_core::{command::ClusterCommand, io::Operation, level::Level, policy::PolicyChange, types::META_SHARD};

use super::{
    catch_up,
    stage::{SECOND, SHARD, ScenarioDriver, StepResult},
};
use crate::simulator::{plan::Plan, world::World};

/// Starts one node on the older build, so that the cluster starts at that build's feature level.
pub(super) fn older_node(plan: &mut Plan) {
    plan.members.older = 1;
    plan.settings.raise_ticks = 2;
}

pub(super) fn older_node_and_little_memory(plan: &mut Plan) {
    catch_up::little_memory(plan);
    older_node(plan);
}

/// Raises the cluster's feature level while a replica move is sending the base file.
pub(super) fn during_a_move(stage: &mut ScenarioDriver) -> StepResult {
    upgrade_with_a_hold(stage)?;
    let (_, receiver) = catch_up::begin(stage)?;
    stage.until("the base is under way", |world| catch_up::streams(world, receiver) != Ok(0))?;

    let has_risen = end_the_hold(stage);
    catch_up::end_with_one_base(stage, receiver);
    has_risen
}

/// Raises the cluster's feature level once a shard split is planned.
pub(super) fn during_a_split(stage: &mut ScenarioDriver) -> StepResult {
    upgrade_with_a_hold(stage)?;
    stage.request_split()?;
    end_the_hold(stage)?;
    stage.until_split()
}

/// Upgrades the one node that runs the older build, but keeps the cluster's feature level from rising. The scenario can
/// then let the level rise at any time, without another restart.
fn upgrade_with_a_hold(stage: &mut ScenarioDriver) -> StepResult {
    hold_level(stage, true)?;
    stage.world.upgrade_all();
    stage.until("the upgraded node runs", |world| world.machines[0].process.is_some())?;

    stage.run_for(4 * SECOND);
    (stage.world.observer.level(SHARD) < Some(Level::NEWEST)).ok_or("the shard keeps its level")
}

fn end_the_hold(stage: &mut ScenarioDriver) -> StepResult {
    hold_level(stage, false)?;
    stage.until("the shard has the newest level", |world| world.observer.level(SHARD) == Some(Level::NEWEST))
}

fn hold_level(stage: &mut ScenarioDriver, is_held: bool) -> StepResult {
    let is_stored = |world: &World| {
        let leader = world.leader_of(META_SHARD).and_then(|leader| world.machines[leader].process.as_ref());
        leader.and_then(|leader| leader.node.policy()).is_some_and(|policy| policy.holds_level == is_held)
    };
    for _ in 0..30 {
        if let Some(leader) = stage.world.leader_of(META_SHARD) {
            let command = ClusterCommand::Policy(PolicyChange::HoldLevel(is_held));
            stage.world.ask_for(leader, META_SHARD, Operation::ChangeCluster(Box::new(command)));
        }
        if stage.within(SECOND, is_stored) {
            return Ok(());
        }
    }
    Err("the hold is stored")
}
