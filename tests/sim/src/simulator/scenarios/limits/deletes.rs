//! Scenarios that check that deletes and compression free up disk space.

use kv_core::{
    command::{Action, Condition, Write},
    io::Operation,
    types::Durability,
};

use super::steps::write;
use crate::simulator::{
    plan::Plan,
    scenarios::changes::stage::{LARGE_VALUE_BYTES, SECOND, SHARD, ScenarioDriver, StepResult, large_value},
    world::{World, data::key},
};

const MIB: u64 = 1024 * 1024;
/// Capacity of the disk in the full-disk scenarios, in bytes. Deleting two fifths of the values that fit on it is
/// enough to trigger a major compaction.
const DISK_BYTES: u64 = 36 * MIB;
/// Number of writes per second in the full-disk scenarios. The rate allows for the fact that a node only measures the
/// size of its files about once per second.
const WRITES_PER_SECOND: u64 = 20;

pub(crate) fn always_compressed(plan: &mut Plan) {
    plan.storage.compression_percent = 100;
    plan.storage.small_blocks_percent = 0;
    plan.settings.checkpoint_ticks = 20;
}

/// Checks that deleting 2 MiB of compressible values frees their disk space. The compressed values only take 256 KiB on
/// disk, which alone wouldn't justify a compaction.
pub(crate) fn compressed_values(stage: &mut ScenarioDriver) -> StepResult {
    const VALUES: usize = 32;
    const VALUES_PER_CHECKPOINT: usize = 4;
    stage.world.closing = true;
    let mut rng = stage.world.plan.stream("large values");

    // A large delta would be written uncompressed, so spread the values over several checkpoints.
    for first in (0..VALUES).step_by(VALUES_PER_CHECKPOINT) {
        for number in first..first + VALUES_PER_CHECKPOINT {
            write(stage, key(0, number), Action::Put(large_value(&mut rng, LARGE_VALUE_BYTES / 8)))?;
        }
        stage.run_for(3 * SECOND);
    }

    let before = stored_bytes(stage.world);
    let written = stage.world.plan.replication * (VALUES * LARGE_VALUE_BYTES) as u64;
    (written / 8..written / 2).contains(&before).ok_or("the values are in compressed files")?;

    for number in 0..VALUES {
        write(stage, key(0, number), Action::Delete)?;
    }
    stage.run_for(5 * SECOND);

    let after = stored_bytes(stage.world);
    if after > before / 4 {
        stage.world.fail("deleted values leave the disk", format!("the files still have {after} of {before} bytes"));
    }
    Ok(())
}

/// Checks that idle nodes eventually compress the last delta file that a bulk load produces. That file is written
/// uncompressed, and is too small to trigger a compaction.
pub(crate) fn bulk_load(stage: &mut ScenarioDriver) -> StepResult {
    // Enough values to outweigh the initial base file, so that they are compacted into a compressed base.
    const BASE_VALUES: usize = 80;
    const VALUES: usize = 120;
    stage.world.closing = true;
    let mut rng = stage.world.plan.stream("large values");

    for numbers in [0..BASE_VALUES, BASE_VALUES..VALUES] {
        for number in numbers {
            write(stage, key(0, number), Action::Put(large_value(&mut rng, LARGE_VALUE_BYTES / 8)))?;
        }
        stage.run_for(3 * SECOND);
    }

    let written = stage.world.plan.replication * (VALUES * LARGE_VALUE_BYTES) as u64;
    (stored_bytes(stage.world) > written / 3).ok_or("the last values are in raw files")?;

    stage.run_for(100 * SECOND);
    let stored = stored_bytes(stage.world);
    if stored > written / 5 {
        stage.world.fail("an idle node compresses its files", format!("{written} bytes still take {stored}"));
    }
    Ok(())
}

/// Returns the total size of the checkpoint files on all nodes, in bytes.
fn stored_bytes(world: &World) -> u64 {
    world.machines.iter().flat_map(|machine| machine.disk.checkpoint_files()).map(|file| file.bytes).sum()
}

/// Configures a single node with a small WAL and disk reserve. With one node, leadership can't be transferred away when
/// the disk is full.
pub(crate) fn one_small_disk(plan: &mut Plan) {
    plan.nodes = 1;
    plan.replication = 1;
    plan.storage.merge_room_percent = 100;
    plan.log_bytes_max = 8 * MIB;
    plan.settings.disk_reserve_bytes = 2 * MIB;
    plan.settings.checkpoint_ticks = 20;
}

/// Configures a single node with a small disk, like `one_small_disk`, but as if the operator had set the disk reserve
/// explicitly. The node then keeps space free only for the WAL, and not for compactions.
///
/// The WAL is allowed enough spare segments to take up half the disk, but the writes are too slow for it to use them
/// all.
pub(crate) fn chosen_reserve(plan: &mut Plan) {
    one_small_disk(plan);
    plan.storage.merge_room_percent = 0;
    plan.spares_max = 17;
}

/// Fills the disk with puts, then deletes two fifths of the keys. Puts must then succeed again without operator
/// intervention.
pub(crate) fn full_disk(stage: &mut ScenarioDriver) -> StepResult {
    stage.world.closing = true;
    stage.world.machines[0].disk.set_bytes_max(Some(DISK_BYTES));
    let mut rng = stage.world.plan.stream("large values");
    let mut put = |stage: &mut ScenarioDriver, number: usize| {
        is_written(stage, number, Action::Put(large_value(&mut rng, LARGE_VALUE_BYTES)))
    };

    // A brief rejection doesn't mean that the disk is full, because WAL truncation frees space for more puts.
    let mut values = 0;
    let mut refusals = 0;
    while refusals < 5 * WRITES_PER_SECOND {
        let is_taken = put(stage, values);
        values += usize::from(is_taken);
        refusals = if is_taken { 0 } else { refusals + 1 };
    }
    ((values * LARGE_VALUE_BYTES) as u64 > DISK_BYTES / 3).ok_or("values take a third of the disk")?;

    let deletes = values * 2 / 5;
    let deleted = (0..deletes).filter(|number| is_written(stage, *number, Action::Delete)).count();
    if !(0..10 * WRITES_PER_SECOND).any(|_| put(stage, values)) {
        let what = format!("puts are refused, and {deleted} of {deletes} deletes were taken among {values} keys");
        stage.world.fail("deletes make room on a full disk", what);
    }
    Ok(())
}

/// Sends a single write without retries, and runs the simulation for `1 / WRITES_PER_SECOND` seconds.
/// Returns whether the write succeeded in that time.
fn is_written(stage: &mut ScenarioDriver, number: usize, action: Action) -> bool {
    let write =
        Write { key: key(0, number), action, condition: Condition::Always, return_previous: false, session: None };
    let request = stage.world.ask_for_answer(0, SHARD, Operation::Write { write, durability: Some(Durability::Sync) });
    stage.run_for(SECOND / WRITES_PER_SECOND);
    matches!(stage.world.take_answer(request), Some(Ok(_)))
}
