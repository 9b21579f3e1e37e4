//! Scenarios that check that a slow node transfers its leaderships away exactly once, and that leaderships stay put if
//! the whole cluster is slow.

use std::ops::Range;

use super::helpers::leaderships;
use crate::simulator::{
    plan::Plan,
    scenarios::changes::stage::{SECOND, ScenarioDriver, StepResult},
    world::faults::bursts::slowness::SlownessKind,
};

const HIDDEN: &str = "a slow node slows no client";
const STEADY: &str = "leaderships do not flap";

/// Makes each input to a node's event loop about fifty times as expensive as on a real machine, so that it is feasible
/// to simulate an overload.
pub(super) fn weak_machines(plan: &mut Plan) {
    plan.costs.input_micros = 500;
    plan.inbox.turn_inputs_max /= 50;
    plan.inbox.requests_max /= 50;
    plan.shards = 3;
    plan.workload.clients = 16;
    plan.workload.keys = 4_000;
}

/// Returns the given latency percentile, in microseconds, of the operations whose start time is in the range `began`.
fn percentile(stage: &ScenarioDriver, began: Range<u64>, percent: usize) -> u64 {
    let mut micros: Vec<u64> = stage.calls(began).map(|call| call.ended - call.began).collect();
    micros.sort_unstable();
    micros.get(micros.len() * percent / 100).copied().unwrap_or(u64::MAX)
}

/// Runs `part`, and fails the run if any shard elects a leader or any node classifies itself as slow in the meantime.
fn without_changes(stage: &mut ScenarioDriver, part: impl FnOnce(&mut ScenarioDriver)) {
    let changes = |stage: &ScenarioDriver| (stage.world.counts.elections, stage.world.counts.turned_slow);
    let before = changes(stage);
    part(stage);

    let after = changes(stage);
    if after != before {
        let what = format!("{} elections, and {} times a node turned slow", after.0 - before.0, after.1 - before.1);
        stage.world.fail(STEADY, what);
    }
}

/// Chooses at random between placing all leaders on one node and spreading them over the nodes, and waits until the
/// leaders are in place. Returns a node that leads at least one shard.
fn settled_leader(stage: &mut ScenarioDriver) -> Result<usize, &'static str> {
    if stage.world.plan.stream("mode").bool() {
        return stage.gather();
    }
    stage.settle_within(20);
    Ok(stage.draw_leader())
}

pub(super) fn one_is_slow(stage: &mut ScenarioDriver, how: SlownessKind) -> StepResult {
    let victim = settled_leader(stage)?;
    stage.run_for(5 * SECOND);
    let onset = stage.world.now;
    let healthy = percentile(stage, onset - 5 * SECOND..onset, 99);

    // Keep the node slow for longer than it would take to be considered healthy and regain its leaderships.
    stage.world.set_slow(victim, how, true);
    stage.run_for(5 * SECOND);
    without_changes(stage, |stage| stage.run_for(28 * SECOND));

    let slow = percentile(stage, onset + 5 * SECOND..onset + 10 * SECOND, 99);
    if slow > 2 * healthy || leaderships(stage.world)[victim] > 0 {
        let what = format!("the p99 of {healthy} us became {slow}, with leaders {:?}", leaderships(stage.world));
        stage.world.fail(HIDDEN, what);
    }

    stage.world.set_slow(victim, how, false);
    stage.settle_within(60);
    Ok(())
}

/// Alternates a node's disk between slow and healthy, and checks that leaderships don't flap. The node is never healthy
/// for long enough to count as recovered.
pub(super) fn intermittently_slow(stage: &mut ScenarioDriver) -> StepResult {
    let victim = settled_leader(stage)?;
    stage.world.set_slow(victim, SlownessKind::Disk, true);
    stage.until("the node leads nothing", |world| world.counts.turned_slow > 0 && leaderships(world)[victim] == 0)?;
    stage.run_for(SECOND);

    without_changes(stage, |stage| {
        for _ in 0..3 {
            stage.world.set_slow(victim, SlownessKind::Disk, false);
            stage.run_for(8 * SECOND);
            stage.world.set_slow(victim, SlownessKind::Disk, true);
            stage.run_for(4 * SECOND);
        }
    });
    Ok(())
}

pub(super) fn all_are_slow(stage: &mut ScenarioDriver) -> StepResult {
    settled_leader(stage)?;
    let how = if stage.world.plan.stream("how").bool() { SlownessKind::Disk } else { SlownessKind::Link };

    without_changes(stage, |stage| {
        (0..3).for_each(|node| stage.world.set_slow(node, how, true));
        stage.run_for(20 * SECOND);
    });
    Ok(())
}

/// Overloads the node that leads all shards, and checks that it keeps its leaderships. The node responds to pings later
/// than its followers do, but a follower would be just as overloaded if it became leader.
pub(super) fn overload(stage: &mut ScenarioDriver) -> StepResult {
    stage.gather()?;
    let usual = stage.world.plan.workload.operations_per_second;

    without_changes(stage, |stage| {
        stage.world.plan.workload.operations_per_second = 3_000;
        stage.run_for(5 * SECOND);
        stage.world.plan.workload.operations_per_second = usual;
    });
    Ok(())
}

/// Checks that a node with a slow disk doesn't regain leaderships while the cluster is idle, when there are no syncs to
/// reveal that the disk is still slow.
pub(super) fn slow_and_idle(stage: &mut ScenarioDriver) -> StepResult {
    let victim = settled_leader(stage)?;
    stage.world.set_slow(victim, SlownessKind::Disk, true);
    stage.run_for(8 * SECOND);

    stage.without_writes(|stage| {
        without_changes(stage, |stage| stage.run_for(70 * SECOND));
        stage.world.set_slow(victim, SlownessKind::Disk, false);
        stage.settle_within(60);
    });
    Ok(())
}

pub(super) fn several_nodes(plan: &mut Plan) {
    plan.nodes = plan.stream("size").u64(4..=5);
    plan.workload.operations_per_second = 10;
}

/// Spreads equally fast nodes over two distant sites, and checks that none is classified as slow. Most of a node's
/// peers may be far away, but every node has at least one nearby.
pub(super) fn sites(stage: &mut ScenarioDriver) -> StepResult {
    let distance_micros = stage.world.plan.stream("distance").u64(10_000..50_000);
    let positions = (0..stage.world.plan.nodes).map(|node| node % 2 * distance_micros).collect();
    stage.world.network.place_nodes(positions);

    stage.run_for(15 * SECOND);
    stage.world.stop(1, false, "killed");
    stage.world.schedule_start(1, 3 * SECOND);
    stage.run_for(10 * SECOND);

    if stage.world.counts.turned_slow > 0 {
        stage.world.fail(STEADY, "a node counts as slow for the distance between the sites".to_owned());
    }
    Ok(())
}
