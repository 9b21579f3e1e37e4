//! A scenario with a host that runs several cluster members.

use kv_core::{
    command::ClusterCommand,
    io::Operation,
    types::{META_SHARD, NodeId},
};

use super::stage::{SECOND, SHARD, ScenarioDriver, StepResult};
use crate::simulator::{plan::Plan, world::World};

pub(super) fn three_members(plan: &mut Plan) {
    plan.shards = 6;
    plan.members.joins = 2;
    plan.members.hosted = 2;
    plan.settings.silence_ticks = 20;
    plan.settings.shards_per_node = 0;
}

/// Checks that the cluster repairs its replicas after losing a server process (host) that runs three of its eight
/// nodes. Before the failure, an operator tries to place all replicas of a shard on that host.
pub(super) fn host_is_lost(stage: &mut ScenarioDriver) -> StepResult {
    let holds = |world: &World, node: &usize| {
        world.membership.map.shards.iter().any(|row| row.replica_on(NodeId(*node as u64 + 1)).is_some())
    };
    (0..2).for_each(|joiner| stage.world.ask_to_join(joiner));
    stage.until("the members are filled", |world| {
        [6, 7].iter().all(|node| holds(world, node)) && world.membership.map.members.standings.is_empty()
    })?;
    let host = stage.world.host_with(6);
    let epoch = stage.world.membership.map.row(SHARD).ok_or("the shard is on the map")?.epoch;
    let nodes = host.iter().map(|node| NodeId(*node as u64 + 1)).collect();
    let leader = stage.world.leader_of(META_SHARD).ok_or("the meta shard has a leader")?;
    let plan = ClusterCommand::Plan { shard: SHARD, epoch, nodes };
    stage.world.ask_for(leader, META_SHARD, Operation::ChangeCluster(Box::new(plan)));
    stage.run_for(5 * SECOND);
    host.iter().for_each(|node| stage.lose(*node));
    if !stage.within(60 * SECOND, |world| !host.iter().any(|node| holds(world, node))) {
        stage.world.fail("a lost host is repaired", format!("{:?}", stage.world.membership.map));
    }
    Ok(())
}
