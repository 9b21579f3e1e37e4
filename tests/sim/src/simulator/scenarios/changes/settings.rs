//! Scenarios that change cluster settings while the cluster is serving requests.

use kv_core::{
    cluster_settings::Setting,
    command::ClusterCommand,
    io::Operation,
    policy::PolicyChange,
    shard_map::Standing,
    types::{META_SHARD, NodeId},
};

use super::stage::{SECOND, SHARD, ScenarioDriver, StepResult};
use crate::{invariants::shards::settings_hold, simulator::world::World};

/// Raises the replication factor from three to five and lowers it again. During each change, the leaders of both the
/// shard and the meta shard crash.
pub(super) fn five_and_back(stage: &mut ScenarioDriver) -> StepResult {
    let mut rng = stage.world.plan.stream("crashes on the way");
    for replicas in [5, 3] {
        set(stage, Setting::Replication, Some(replicas))?;
        for shard in [SHARD, META_SHARD] {
            stage.run_for(rng.u64(..3 * SECOND / 2));
            stage.restart(stage.nodes(shard)[0]);
        }
        if !stage.within(60 * SECOND, |world| world.check_settings().is_ok())
            && let Err(what) = stage.world.check_settings()
        {
            stage.world.fail(settings_hold::NAME, what);
        }
    }
    Ok(())
}

/// Checks that an unresponsive node isn't declared dead before the configured repair delay elapses, or while repairs
/// are paused. The delay is configured in minutes, which this scenario shortens to one second each.
pub(super) fn repair_waits(stage: &mut ScenarioDriver) -> StepResult {
    set(stage, Setting::RepairMinutes, Some(30))?;
    let lost = stage.nodes(SHARD)[1];
    let is_dead = |world: &World| world.membership.map.members.standing(NodeId(lost as u64 + 1)) == Standing::Dead;
    stage.crash(lost);
    stage.run_for(20 * SECOND);
    set(stage, Setting::RepairPaused, Some(1))?;
    if stage.within(25 * SECOND, is_dead) {
        stage.world.fail("a repair waits as the settings say", format!("node {} is declared dead", lost + 1));
    }
    set(stage, Setting::RepairPaused, None)?;
    stage.until("the repair begins", is_dead)
}

/// Changes a cluster setting, retrying until the meta shard's leader has the new value.
pub(crate) fn set(stage: &mut ScenarioDriver, setting: Setting, value: Option<u64>) -> StepResult {
    let has_value = |world: &World| {
        let leader = world.leader_of(META_SHARD).and_then(|leader| world.machines[leader].process.as_ref());
        leader.and_then(|leader| leader.node.policy()).is_some_and(|policy| policy.settings.get(setting) == value)
    };
    for _ in 0..30 {
        if let Some(leader) = stage.world.leader_of(META_SHARD) {
            let command = ClusterCommand::Policy(PolicyChange::Set(setting, value));
            stage.world.ask_for(leader, META_SHARD, Operation::ChangeCluster(Box::new(command)));
        }
        if stage.within(SECOND, has_value) {
            return Ok(());
        }
    }
    Err("the setting is taken")
}
