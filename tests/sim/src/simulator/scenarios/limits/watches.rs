//! Scenarios that check when a watch falls behind the retained change history, and when it must not.

use kv_core::{command::Action, range::KeyRange};

use super::steps::write;
use crate::{
    invariants::data::watch,
    simulator::{
        plan::Plan,
        scenarios::changes::stage::{SECOND, SHARD, ScenarioDriver, StepResult},
        world::{World, data::key},
    },
};

/// Size limit of the watch history, in bytes. It holds about one second of changes.
const HISTORY_BYTES: usize = 8 * 1024;

pub(crate) fn short_history(plan: &mut Plan) {
    plan.settings.watch_history_bytes = HISTORY_BYTES;
    plan.workload.operations_per_second = 100;
}

/// Checks when a watch of one key loses its position in the change history.
///
/// First, only other keys change, for much longer than the history covers. The watch must keep its position, even when
/// it is restarted from its resume token. Then the client stops reading while the watched key changes. The watch must
/// now report lost history, and the nodes must not use extra memory for it.
pub(crate) fn quiet_then_stopped(stage: &mut ScenarioDriver) -> StepResult {
    stage.world.add_watch(KeyRange::key(&key(0, 0)), false, 0);
    run_checking_history_size(stage, 12);
    for _ in 0..3 {
        stage.world.restart_watch(0);
        run_checking_history_size(stage, 4);
        let status = stage.world.machines[0].shard_status(SHARD).ok_or("the node has a replica")?;
        let place = stage.world.data.watches[0].token_revision().ok_or("the watch has started")?;
        if place.0 + status.history_revisions < status.revision.0 {
            stage.world.fail("a watch that is read keeps its place", format!("its token is at {place}: {status:?}"));
        }
    }

    let losses = stage.world.data.watches[0].losses;
    if losses > 0 {
        stage.world.fail("a watch that is read keeps its place", format!("it has lost its history {losses} times"));
    }
    let status = stage.world.machines[0].shard_status(SHARD).ok_or("the node has a replica")?;
    if !(1..status.revision.0 / 2).contains(&status.history_revisions) {
        stage.world.fail(watch::NAME, format!("the history has about a second, and its node says {status:?}"));
    }

    stage.world.pause_watch(0, 12 * SECOND);
    run_checking_history_size(stage, 6);
    write(stage, key(0, 0), Action::Put(stage.world.data.value(0)))?;
    run_checking_history_size(stage, 6);
    stage.until("the stopped watch has lost its place", |world| world.data.watches[0].losses > 0)?;
    write(stage, key(0, 0), Action::Put(stage.world.data.value(0)))?;
    stage.world.wait_for(stage.world.now + SECOND, watch::NAME, World::undelivered_change);
    Ok(())
}

/// Runs the simulation for `seconds` seconds, and fails the run if any node's watch history exceeds twice its limit.
/// Nodes trim their histories on every tick.
fn run_checking_history_size(stage: &mut ScenarioDriver, seconds: u64) {
    for _ in 0..10 * seconds {
        stage.run_for(SECOND / 10);
        let nodes = stage.world.machines.iter().filter_map(|machine| machine.process.as_ref());
        if let Some(bytes) = nodes.map(|process| process.node.history_bytes()).find(|bytes| *bytes > 2 * HISTORY_BYTES)
        {
            stage.world.fail("queues stay within their bounds", format!("a node keeps {bytes} bytes for watches"));
        }
    }
}
