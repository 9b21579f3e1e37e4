//! Scenarios that check the transfer rate at which a dead node's replica is replaced.

use kv_core::{
    command::{Action, Condition, Write},
    io::Operation,
    types::NodeId,
};

use super::stage::{LARGE_VALUE_BYTES, SECOND, SHARD, ScenarioDriver, StepResult, large_value};
use crate::{
    invariants::shards::repair_rate,
    simulator::{
        plan::Plan,
        world::{World, data::key},
    },
};

/// Configures a replica repair scenario with the default rate limit for replica moves. Enlarges the WAL to fit large
/// values, and shortens the failure detection interval from a minute to one second.
pub(super) fn default_rate(plan: &mut Plan) {
    plan.segment_bytes = 1024 * 1024;
    plan.settings.block_bytes_max = 256 * 1024;
    plan.settings.silence_ticks = 20;
}

pub(super) fn raised_rate(plan: &mut Plan) {
    default_rate(plan);
    plan.settings.move_bytes_per_second += 1024 * 1024;
}

pub(super) fn chosen_rate(plan: &mut Plan) {
    default_rate(plan);
    plan.settings.move_bytes_per_second = 1024 * 1024;
    plan.chunk_bytes_max = 64 * 1024;
}

/// Checks that the repair of a lost 12 MiB replica is allowed to exceed the default rate limit for replica moves. At
/// that limit, the transfer would take seven Raft ticks.
pub(super) fn accelerated_repair(stage: &mut ScenarioDriver) -> StepResult {
    repair(stage, 192)
}

/// Checks that a repair of 2 MiB respects a lowered rate limit for moves, at which it takes two seconds.
pub(super) fn rate_limited_repair(stage: &mut ScenarioDriver) -> StepResult {
    repair(stage, 32)
}

/// Writes `values` large incompressible values, crashes a follower, and checks the rate of the snapshot stream to its
/// replacement.
fn repair(stage: &mut ScenarioDriver, values: usize) -> StepResult {
    let mut rng = stage.world.plan.stream("large values");
    for number in 0..values {
        let action = Action::Put(large_value(&mut rng, LARGE_VALUE_BYTES));
        let write =
            Write { key: key(0, number), action, condition: Condition::Always, return_previous: false, session: None };
        stage.world.call(0, Operation::Write { write, durability: None });
        stage.until("the value is written", |world| world.data.calls_open == 0)?;
    }
    stage.run_for(SECOND);

    let lost = stage.nodes(SHARD)[1];
    stage.crash(lost);
    let is_replaced = |world: &World| {
        world.membership.map.row(SHARD).is_some_and(|row| !row.nodes().contains(&NodeId(lost as u64 + 1)))
    };
    stage.within(90 * SECOND, is_replaced).ok_or("the replica is replaced")?;

    let rate = stage.world.plan.settings.move_bytes_per_second;
    if let Err(what) = stage.world.observer.repair_rate.check(SHARD, rate) {
        stage.world.fail(repair_rate::NAME, what);
    }
    Ok(())
}
