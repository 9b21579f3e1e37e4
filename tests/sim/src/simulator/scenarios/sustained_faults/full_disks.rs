//! Delayed messages come due, and one, two or all nodes have no room to store them a second time.

use super::progress::ProgressChecker;
use crate::{
    invariants::data::lateness::LATE_MICROS_MAX,
    simulator::{
        plan::Plan,
        scenarios::{
            changes::stage::{LARGE_VALUE_BYTES, SECOND, SHARD, ScenarioDriver, StepResult, large_value},
            limits::timers::{create_partition, publish},
        },
        world::World,
    },
};

const LEAVE_FREE_SPACE: &str = "due messages leave room for deletes";
/// They take three times the reserve.
const MESSAGES: u64 = 96;

/// A full node shrinks its log, which must not make room for all messages. Nor must other writes fill a disk.
pub(super) fn small_log(plan: &mut Plan) {
    // A segment must hold any entry, and a node that paces its writes may put five of the messages into one.
    plan.segment_bytes = 384 << 10;
    plan.log_bytes_max = 1 << 20;
    plan.settings.block_bytes_max = 64 << 10;
    plan.settings.checkpoint_ticks = 20;
    plan.workload.value_bytes_max = 64;
}

pub(super) fn due_messages(stage: &mut ScenarioDriver) -> StepResult {
    let partition = create_partition(stage)?;
    let mut rng = stage.world.plan.stream("full disks");
    let due = stage.world.now + 13 * SECOND;
    for _ in 0..MESSAGES {
        let message = large_value(&mut rng, LARGE_VALUE_BYTES);
        publish(stage, &partition, vec![message], due - stage.world.now);
    }
    stage.world.run_until(due - SECOND);

    let reserve_bytes = stage.world.plan.settings.disk_reserve_bytes;
    let count = rng.usize(1..=3);
    let nodes = rng.choose_multiple(0..3, count);
    for node in &nodes {
        stage.world.machines[*node].bound_free_bytes(Some(rng.u64(reserve_bytes..2 * reserve_bytes)));
    }

    let mut progress = ProgressChecker::new(LATE_MICROS_MAX);
    progress.is_disk_full = true;
    progress.watch(stage.world, 12 * SECOND);

    // A merge may fill the disk for a moment, until it gives up.
    for node in nodes {
        let has_free_space = |world: &World| {
            let machine = &world.machines[node];
            let unwritten_bytes = machine.shard_status(SHARD).map_or(usize::MAX, |status| status.table_bytes);
            machine.disk.bytes_free() > Some((reserve_bytes / 2).saturating_add(unwritten_bytes as u64))
        };
        if !stage.within(2 * SECOND, has_free_space) {
            stage.world.fail(LEAVE_FREE_SPACE, format!("node {} has lost half of its reserve", node + 1));
        }
    }

    stage.world.machines.iter_mut().for_each(|machine| machine.bound_free_bytes(None));
    ProgressChecker::new(LATE_MICROS_MAX).watch(stage.world, 4 * SECOND);
    Ok(())
}
