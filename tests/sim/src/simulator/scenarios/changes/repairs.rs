//! The pace at which the replica of a dead node is replaced.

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

/// The log has room for large values, and the cluster's minutes last a second.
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

/// The default rate would take seven ticks for these 12 MiB.
pub(super) fn accelerated_repair(stage: &mut ScenarioDriver) -> StepResult {
    repair(stage, 192)
}

/// The chosen rate takes two seconds for these 2 MiB.
pub(super) fn rate_limited_repair(stage: &mut ScenarioDriver) -> StepResult {
    repair(stage, 32)
}

/// Writes so many large values that do not compress, lets a follower die, and judges the stream to its successor.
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
    stage.within(90 * SECOND, is_replaced).then_some(()).ok_or("the replica is replaced")?;

    let rate = stage.world.plan.settings.move_bytes_per_second;
    if let Err(what) = stage.world.observer.repair_rate.check(SHARD, rate) {
        stage.world.fail(repair_rate::NAME, what);
    }
    Ok(())
}
