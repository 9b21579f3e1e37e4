//! A scenario that bounds the work a scan does in one event loop turn.

use kv_core::{
    command::{Action, Mutation, Transaction},
    io::Operation,
    range::KeyRange,
    types::Value,
};

use super::steps::{leader, until_answered, write};
use crate::simulator::{
    plan::Plan,
    scenarios::changes::stage::{SHARD, ScenarioDriver, StepResult},
    world::data::key,
};

const VALUE_BYTES: usize = 64 * 1024;
/// The range of key numbers that the scenario deletes. Together, their values are three times as large as the read
/// limit for one scan page.
const DELETED: std::ops::Range<usize> = 100..196;
/// Maximum number of bytes that a scan may read in one iteration of the event loop. This is the sum of the iteration's
/// byte budget, the read limit for one page of results, and the final read that overshoots that limit.
const TURN_BYTES_MAX: usize = VALUE_BYTES + (2 << 20) + ((1 << 20) + 2 * VALUE_BYTES);

pub(crate) fn small_turns(plan: &mut Plan) {
    plan.settings.apply_bytes_max = VALUE_BYTES;
    plan.settings.checkpoint_ticks = 100;
}

/// Scans a range in which the key index still contains many deleted keys. Some pages end among those keys and return no
/// entries, and the scan must still find the live key that follows them.
pub(crate) fn deleted_keys(stage: &mut ScenarioDriver) -> StepResult {
    stage.world.closing = true;
    for number in DELETED {
        let value = Value::new(format!("{number}{}", ".".repeat(VALUE_BYTES - 3))).expect("it is below the limit");
        write(stage, key(0, number), Action::Put(value))?;
    }
    write(stage, key(0, 9), Action::Put(Value::default()))?;
    let leader = leader(stage)?;
    stage.until("the values are in the key index", |world| {
        world.machines[leader].shard_status(SHARD).is_some_and(|status| status.table_bytes < VALUE_BYTES)
    })?;
    let mutations = DELETED.map(|number| Mutation { key: key(0, number), put: None }).collect();
    stage.world.call(0, Operation::Transact(Box::new(Transaction { mutations, ..Transaction::default() })));
    until_answered(stage)?;

    let world = &mut *stage.world;
    let mut all_bytes = 0;
    world.machines[leader].store.take_scanned_bytes();
    world.scan_all(KeyRange::prefix(b"{t0}"));
    while let Some(next) = world.queue.next_at().filter(|_| !world.data.scans.is_empty() && world.failure.is_none()) {
        world.run_until(next);
        let bytes = world.machines[leader].store.take_scanned_bytes();
        all_bytes += bytes;
        if bytes > TURN_BYTES_MAX {
            world.fail("the work of a turn is bounded", format!("a turn has read {bytes} bytes of the key index"));
        }
    }
    (all_bytes >= DELETED.len() * VALUE_BYTES).ok_or("the scan passes the deleted keys")
}
