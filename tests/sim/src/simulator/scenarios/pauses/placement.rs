//! Scenarios that check that leaders move to where the settings and the operator place them, and stay there.

use kv_core::{
    cluster_settings::{Setting, zone_hash},
    types::ShardId,
};

use super::helpers::leaderships;
use crate::{
    invariants::shards::leaders_placed::NAME,
    simulator::{
        plan::Plan,
        scenarios::changes::{
            settings::set,
            stage::{SECOND, ScenarioDriver, StepResult},
        },
    },
};

/// Timeout for all shards to return to their preferred leaders after a placement change, in seconds. It exceeds a
/// minute because a shard waits that long between two such leadership transfers.
const SETTLE_AGAIN_SECONDS: u64 = 80;

pub(super) fn any_size(plan: &mut Plan) {
    plan.nodes = plan.stream("size").u64(3..=12);
    plan.shards = 4 * plan.nodes;
    plan.workload.operations_per_second = 10;
}

pub(super) fn zones(plan: &mut Plan) {
    plan.members.has_zones = true;
    plan.workload.operations_per_second = 10;
}

pub(super) fn one_large_key(plan: &mut Plan) {
    plan.shards = 1;
    plan.members.own_splits = 3;
    plan.settings.split_bytes = 16;
    plan.settings.silence_ticks = 20;
    plan.settings.checkpoint_ticks = 20;
    plan.workload.keys = 1;
    plan.workload.deletes_percent = 0;
    plan.workload.operations_per_second = 10;
}

/// Fails the run unless leaderships are evenly spread over the nodes. They are uneven if a shard's leader leads at
/// least two more shards than another node that has a replica of that shard, and so could take it over.
fn expect_even(stage: &mut ScenarioDriver) {
    let counts = leaderships(stage.world);
    let is_uneven = stage.world.membership.map.shards[1..].iter().any(|row| {
        let Some(leader) = stage.world.leader_of(row.shard) else { return true };
        row.nodes().into_iter().any(|node| counts[leader] > counts[node.0 as usize - 1] + 1)
    });

    if is_uneven {
        stage.world.fail(NAME, format!("the nodes lead {counts:?} shards"));
    }
}

/// Runs `part`, and fails the run if any row of the shard map has changed afterwards.
fn without_reordering(stage: &mut ScenarioDriver, part: impl FnOnce(&mut ScenarioDriver)) {
    let before = stage.world.membership.map.shards.clone();
    part(stage);

    let changed = stage.world.membership.map.shards.iter().find(|row| !before.contains(row)).cloned();
    if let Some(row) = changed {
        stage.world.fail("placed leaders stay", format!("the row of shard {} became {:?}", row.shard, row.nodes()));
    }
}

pub(super) fn bootstrap(stage: &mut ScenarioDriver) -> StepResult {
    stage.settle_within(20 - stage.world.now.div_ceil(SECOND));
    expect_even(stage);
    Ok(())
}

pub(super) fn modes(stage: &mut ScenarioDriver) -> StepResult {
    let gathered_on = stage.gather()?;
    without_reordering(stage, |stage| {
        stage.world.stop(gathered_on, false, "killed");
        stage.world.schedule_start(gathered_on, 4 * SECOND);
        stage.run_for(8 * SECOND);
    });

    let near = (gathered_on + 1) % 3;
    let zone = stage.world.membership.map.nodes[near].zone.clone();
    set(stage, Setting::LeaderZone, Some(zone_hash(&zone)))?;
    stage.settle_within(SETTLE_AGAIN_SECONDS);
    if leaderships(stage.world)[near] != 12 {
        stage.world.fail(NAME, format!("with the leader zone {zone} the nodes lead {:?}", leaderships(stage.world)));
    }

    set(stage, Setting::LeaderZone, None)?;
    stage.set_leaders("spread")?;
    stage.settle_within(SETTLE_AGAIN_SECONDS);
    expect_even(stage);
    Ok(())
}

/// An operator makes one node the preferred leader of two thirds of the shards, and later has the leaders spread evenly
/// again. The cluster must not override the operator's choice in between.
pub(super) fn choices(stage: &mut ScenarioDriver) -> StepResult {
    stage.world.plan.workload.operations_per_second = 10;
    stage.settle_within(20);
    for shard in (1..=8).map(ShardId) {
        // Switch to a different order first, because the shard may already have the target order.
        stage.reorder(shard, &[0, 2, 1])?;
        stage.reorder(shard, &[0, 1, 2])?;
    }

    stage.run_for(5 * SECOND);
    let map = &stage.world.membership.map;
    if let Some(row) = map.shards[1..=8].iter().find(|row| row.preferred_leader() != Some(map.nodes[0].node)) {
        stage.world.fail("an operator's choice lasts", format!("shard {} has the order {:?}", row.shard, row.nodes()));
    }

    stage.set_leaders("spread")?;
    stage.settle_within(SETTLE_AGAIN_SECONDS);
    expect_even(stage);
    Ok(())
}

pub(super) fn no_futile_split(stage: &mut ScenarioDriver) -> StepResult {
    stage.until("the leader finds the shard indivisible", |world| {
        let mut nodes = world.machines.iter().filter_map(|machine| machine.process.as_ref());
        !world.membership.map.members.splits.is_empty() || nodes.any(|it| !it.node.status().indivisible.is_empty())
    })?;

    stage.run_for(10 * SECOND);
    if stage.world.membership.map.shards.len() > 2 {
        stage.world.fail("a split parts data", "the shard of a single key was split".to_owned());
    }
    Ok(())
}
