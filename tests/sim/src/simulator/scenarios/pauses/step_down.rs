//! Scenarios that check that a leader which can't or shouldn't lead steps down, even if its preferred successor is also
//! unhealthy.

use kv_core::{
    cluster_settings::{Setting, zone_hash},
    command::ClusterCommand,
    io::{Input, Operation},
    shard_map::Standing,
    types::{META_SHARD, ShardId},
};

use super::helpers::leaderships;
use crate::simulator::{
    plan::Plan,
    scenarios::changes::{
        settings::set,
        stage::{SECOND, ScenarioDriver, StepResult},
    },
    world::faults::bursts::slowness::SlownessKind,
};

const COMMITS: &str = "a shard whose healthy majority can talk commits again within 10 s";
const STEPS_DOWN: &str = "a node that should not lead gives way";

/// Index of the node that [`shared_zone`] places in a different zone from the other two.
const OUTSIDER: usize = 2;

pub(super) fn large_values(plan: &mut Plan) {
    plan.shards = 3;
    plan.workload.value_bytes_max = 2_000;
    plan.workload.operations_per_second = 30;
}

pub(super) fn little_load(plan: &mut Plan) {
    plan.shards = 6;
    plan.workload.operations_per_second = 10;
}

pub(super) fn shared_zone(plan: &mut Plan) {
    plan.members.has_zones = true;
    plan.members.zone_nodes = 2;
    plan.workload.operations_per_second = 10;
}

/// Runs the simulation for `seconds` seconds, and fails the run if any shard goes ten seconds without acknowledging a
/// write.
fn expect_commits(stage: &mut ScenarioDriver, seconds: u64) {
    for _ in 0..10 * seconds {
        stage.run_for(SECOND / 10);
        for shard in (1..=stage.world.plan.shards).map(ShardId) {
            let written_at = stage.world.written_at(shard).unwrap_or(0);
            if stage.world.now > written_at + 10 * SECOND {
                return stage.world.fail(COMMITS, format!("shard {shard} took its last write at {written_at}"));
            }
        }
    }
}

fn expect_no_leadership(stage: &mut ScenarioDriver, node: usize) {
    let counts = leaderships(stage.world);
    if counts[node] > 0 {
        stage.world.fail(STEPS_DOWN, format!("node {} should lead nothing, and the nodes lead {counts:?}", node + 1));
    }
}

/// Drops large messages on a leader's links, and checks that its shards keep committing. Heartbeats still get through,
/// so the followers have no reason to start an election.
pub(super) fn large_messages_are_lost(stage: &mut ScenarioDriver) -> StepResult {
    let victim = stage.draw_leader();
    let mut links = stage.world.peer_links_of(victim);
    if stage.world.plan.stream("one way").bool() {
        links.retain(|(from, _)| *from == victim);
    }

    stage.world.network.limit_length(&links, 1_400);
    // Run long enough for leadership to return to the faulty node several times.
    expect_commits(stage, 160);
    Ok(())
}

pub(super) fn drain_with_slow_node(stage: &mut ScenarioDriver) -> StepResult {
    stage.settle_within(20);
    let slow = stage.draw_leader();
    stage.world.set_slow(slow, SlownessKind::Link, true);
    stage.run_for(10 * SECOND);

    let counts = leaderships(stage.world);
    if counts[slow] > 0 {
        return Err("the slow node gives its leaderships away");
    }
    let drained = (0..counts.len()).max_by_key(|node| counts[*node]).ok_or("there are nodes")?;

    let command =
        ClusterCommand::SetMemberState { node: stage.world.machines[drained].id(), member_state: Standing::Draining };
    let leader = stage.world.leader_of(META_SHARD).ok_or("the meta shard has a leader")?;
    stage.world.ask_for(leader, META_SHARD, Operation::ChangeCluster(Box::new(command)));
    stage.run_for(10 * SECOND);
    expect_no_leadership(stage, drained);
    Ok(())
}

/// Configures the cluster to place its leaders in the zone of the first two nodes, and waits for all leaders to move
/// there. Returns a node in that zone that leads a shard.
fn settle_in_the_leader_zone(stage: &mut ScenarioDriver) -> Result<usize, &'static str> {
    stage.until("the zones are known", |world| world.membership.map.nodes.iter().all(|node| !node.zone.is_empty()))?;
    let zone = zone_hash(&stage.world.membership.map.nodes[0].zone);
    set(stage, Setting::LeaderZone, Some(zone))?;
    stage.settle_within(80);
    Ok(stage.draw_leader())
}

pub(super) fn stop_in_the_leader_zone(stage: &mut ScenarioDriver) -> StepResult {
    let victim = settle_in_the_leader_zone(stage)?;
    // Pause writes. Otherwise the zone's other node might be lagging just when the leader picks its successor.
    stage.without_writes(|stage| {
        stage.run_for(SECOND);
        stage.world.enqueue_input(victim, Input::PrepareToStop);
        stage.run_for(SECOND);
    });

    stage.world.stop(victim, false, "is stopped");
    expect_no_leadership(stage, OUTSIDER);
    Ok(())
}

pub(super) fn kill_in_the_leader_zone(stage: &mut ScenarioDriver) -> StepResult {
    let victim = settle_in_the_leader_zone(stage)?;
    stage.world.stop(victim, false, "killed");
    stage.run_for(15 * SECOND);
    expect_no_leadership(stage, OUTSIDER);
    Ok(())
}

/// Kills a node repeatedly, and checks that no leadership is transferred back to it from the third crash on. Between
/// crashes, the node stays up long enough that it would normally regain leaderships.
pub(super) fn crash_loop(stage: &mut ScenarioDriver) -> StepResult {
    stage.settle_within(20);
    let victim = stage.draw_leader();

    for crashes in 1..=6 {
        stage.world.stop(victim, false, "killed");
        stage.world.schedule_start(victim, SECOND);
        stage.run_for(19 * SECOND);
        if crashes >= 3 {
            expect_no_leadership(stage, victim);
        }
    }

    stage.settle_within(70);
    Ok(())
}
