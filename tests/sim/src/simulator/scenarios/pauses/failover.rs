//! Failover scenarios: a node fails, and other nodes take over its shards.

use kv_core::types::Term;

use super::helpers::{MILLI, NO_PAUSE, leaderships};
use crate::simulator::{
    plan::Plan,
    scenarios::changes::stage::{SECOND, ScenarioDriver, StepResult},
    world::{World, faults::bursts::slowness::SlownessKind},
};

const KILL_MICROS_MAX: u64 = 60 * MILLI;
/// Maximum time to elect a new leader with read leases enabled, in microseconds. Followers withhold their votes for 375
/// ms to protect the old leader's lease, and may then need up to one more tick to notice that they can vote again.
const ELECTION_WITH_LEASES_MICROS_MAX: u64 = 450 * MILLI;
/// Maximum time to elect a new leader when the election involves a node with a slow disk, in microseconds. This allows
/// for a slow WAL sync in each phase of the election, but not for the slow node's own election timeout, which is over a
/// second.
const ELECTION_WITH_SLOW_NODE_MICROS_MAX: u64 = 700 * MILLI;
const FREEZE_MICROS_MAX: u64 = 600 * MILLI;

pub(super) fn leases(plan: &mut Plan) {
    plan.settings.read_lease = true;
    plan.workload.reads_percent = 50;
}

pub(super) fn five_replicas(plan: &mut Plan) {
    plan.nodes = 5;
    plan.replication = 5;
    plan.shards = 60;
}

pub(super) fn kill(stage: &mut ScenarioDriver) -> StepResult {
    stage.world.stop(stage.draw_leader(), false, "killed");
    stage.assert_pause_at_most(KILL_MICROS_MAX);
    Ok(())
}

pub(super) fn kill_with_leases(stage: &mut ScenarioDriver) -> StepResult {
    stage.world.stop(stage.draw_leader(), false, "killed");
    assert_elected_within(stage, ELECTION_WITH_LEASES_MICROS_MAX);

    // A client that just missed the new leader backs off for a quarter of the time it has spent searching.
    stage.assert_pause_at_most(ELECTION_WITH_LEASES_MICROS_MAX / 4);
    Ok(())
}

/// Kills a leader whose last appends to one follower are delayed until the connection closes, so that this follower's
/// log is shorter than the other follower's. Writes must still resume quickly.
pub(super) fn kill_with_late_messages(stage: &mut ScenarioDriver) -> StepResult {
    let victim = stage.draw_leader();
    let kill_at = stage.world.now + 200 * MILLI;
    let late_micros = stage.world.plan.stream("late messages").u64(..8 * MILLI);
    stage.world.network.hold(victim, (victim + 1) % 3, kill_at + late_micros);

    stage.run_for(200 * MILLI);
    stage.world.stop(victim, false, "killed");
    stage.assert_pause_at_most(KILL_MICROS_MAX);
    Ok(())
}

/// Kills one of five nodes, and checks that most of its shards quickly elect a new leader. The four remaining voters
/// can split the vote, but that must be rare.
pub(super) fn kill_one_of_five(stage: &mut ScenarioDriver) -> StepResult {
    let victim = stage.draw_leader();
    let led: Vec<_> =
        stage.world.shards().into_iter().filter(|it| stage.world.leader_of(*it) == Some(victim)).collect();
    stage.world.stop(victim, false, "killed");
    stage.run_for(KILL_MICROS_MAX);

    let leaderless = led.iter().filter(|shard| stage.world.leader_of(**shard).is_none()).count();
    if leaderless > 1 + led.len() / 4 {
        stage.world.fail(NO_PAUSE, format!("{leaderless} of {} shards still have no leader", led.len()));
    }
    Ok(())
}

pub(super) fn kill_gathered(stage: &mut ScenarioDriver) -> StepResult {
    let victim = stage.gather()?;
    stage.world.stop(victim, false, "killed");
    stage.assert_pause_at_most(KILL_MICROS_MAX);
    Ok(())
}

/// Kills a leader whose last appends only reached the follower with a slow disk, so that the healthy follower can't win
/// the election. A leader must still be elected in time.
pub(super) fn kill_with_slow_node(stage: &mut ScenarioDriver) -> StepResult {
    let slow = stage.draw_leader();
    stage.world.set_slow(slow, SlownessKind::Disk, true);
    stage.run_for(8 * SECOND);
    if leaderships(stage.world)[slow] > 0 {
        return Err("the slow node gives its leaderships away");
    }

    let victim = stage.draw_leader();
    let healthy = 3 - slow - victim;
    stage.world.network.hold(victim, healthy, stage.world.now + SECOND);
    stage.run_for(200 * MILLI);
    stage.world.stop(victim, false, "killed");
    assert_elected_within(stage, ELECTION_WITH_SLOW_NODE_MICROS_MAX);
    Ok(())
}

/// Runs the simulation for `micros_max` microseconds, and fails the run if any shard had no leader for that whole time.
fn assert_elected_within(stage: &mut ScenarioDriver, micros_max: u64) {
    let mut leaderless = stage.world.shards();
    for _ in 0..micros_max / (10 * MILLI) {
        stage.run_for(10 * MILLI);
        leaderless.retain(|shard| stage.world.leader_of(*shard).is_none());
    }
    if !leaderless.is_empty() {
        stage.world.fail(NO_PAUSE, format!("the shards {leaderless:?} have elected no leader"));
    }
}

pub(super) fn freeze(stage: &mut ScenarioDriver) -> StepResult {
    let mut rng = stage.world.plan.stream("freeze");
    let victim = if rng.bool() { stage.gather()? } else { stage.draw_leader() };

    if rng.bool() {
        stage.world.machines[victim].paused_until = stage.world.now + 3 * SECOND;
    } else {
        let links = stage.world.links_of(victim);
        stage.world.network.cut_silently(&links);
    }
    stage.assert_pause_at_most(FREEZE_MICROS_MAX);
    Ok(())
}

/// Repeatedly resets one follower's connection to its leader, and checks that this doesn't depose any leader.
pub(super) fn resets(stage: &mut ScenarioDriver) -> StepResult {
    let mut rng = stage.world.plan.stream("resets");
    let leader = stage.draw_leader();
    let before = terms(stage.world);

    // Finish before the planner's first leadership transfer, which comes after ten seconds.
    for _ in 0..10 {
        stage.world.reset_connection((leader + 1) % 3, leader);
        stage.run_for(rng.u64(..600 * MILLI));
    }

    let after = terms(stage.world);
    if after != before {
        stage.world.fail("one follower's loss changes no term", format!("the terms {before:?} became {after:?}"));
    }
    Ok(())
}

/// Returns the highest Raft term of each shard, across all of its replicas.
fn terms(world: &World) -> Vec<Option<Term>> {
    let highest = |shard| world.machines.iter().filter_map(|machine| Some(machine.shard_status(shard)?.term)).max();
    world.shards().into_iter().map(highest).collect()
}
