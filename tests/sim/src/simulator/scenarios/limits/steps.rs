//! Helpers shared by the limit scenarios.

use kv_core::{
    command::{Action, Condition, Write},
    io::Operation,
    types::Key,
};

use crate::simulator::scenarios::changes::stage::{SHARD, ScenarioDriver, StepResult};

/// Writes a key through a simulated client, and waits for the response.
pub(super) fn write(stage: &mut ScenarioDriver, key: Key, action: Action) -> StepResult {
    let write = Write { key, action, condition: Condition::Always, return_previous: false, session: None };
    stage.world.data.last += 1;
    stage.world.call(0, Operation::Write { write, durability: None });
    until_answered(stage)
}

pub(super) fn until_answered(stage: &mut ScenarioDriver) -> StepResult {
    stage.until("all calls are answered", |world| world.data.calls_open == 0)
}

pub(super) fn leader(stage: &ScenarioDriver) -> Result<usize, &'static str> {
    stage.world.leader_of(SHARD).ok_or("the shard has a leader")
}
