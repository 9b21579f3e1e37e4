//! A scenario in which delayed messages come due while one, two or all nodes have too little disk space to store them a
//! second time.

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
/// Number of delayed messages to publish. Together they are three times the size of the disk reserve.
const MESSAGES: u64 = 96;

/// Configures a small WAL and small values for the full disk scenario. A node with a full disk frees space by shrinking
/// its WAL, and a small WAL ensures that this doesn't free enough for all the delayed messages. Small values keep other
/// writes from filling a disk.
pub(super) fn small_log(plan: &mut Plan) {
    // A segment must be able to hold any entry, and a node that throttles its writes may batch five of the messages
    // into one entry.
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

    // A compaction may briefly fill the disk before it aborts.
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
