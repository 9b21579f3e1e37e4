//! Scenarios that check that heavy writers neither cause other clients' small puts to fail, nor prevent a replica
//! replacement from finishing.
//!
//! Values and limits are scaled to about a sixteenth of those on a node with 512 MiB that receives 256 KiB values.

use fastrand::Rng;
use kv_core::{
    command::{Action, Condition, Write},
    io::Operation,
    ring::position,
    shard_map::ShardRow,
    types::{Durability, NodeId, RequestId, Value},
};

use super::steps::leader;
use crate::{
    invariants::shards::{base_sent_once, moves_end},
    simulator::{
        plan::{Plan, Storage},
        scenarios::changes::stage::{SECOND, SHARD, ScenarioDriver, StepResult},
        world::{World, data::key},
    },
};

const KIB: usize = 1024;
const LARGE_BYTES: usize = 16 * KIB;
const SMALL_BYTES: usize = 8;
/// Interval at which the simulated writers poll for responses and send new requests, in microseconds.
const STEP_MICROS: u64 = 20_000;

/// Configures limits so that the shard's Raft log fills up first.
pub(super) fn small_shard(plan: &mut Plan) {
    plan.settings.active_bytes_max = 256 * KIB;
    plan.settings.kept_bytes_max = 256 * KIB;
    plan.settings.uncommitted_bytes_max = 1024 * KIB;
    plan.segment_bytes = 2 * 1024 * 1024;
    plan.storage = Storage::default();
}

/// Configures limits so that the node-wide memtable and Raft log budgets fill up first.
pub(super) fn small_nodes(plan: &mut Plan) {
    small_shard(plan);
    plan.shards = 6;
    plan.settings.tables_bytes_max = 2048 * KIB;
    plan.settings.kept_node_bytes_max = 2048 * KIB;
}

/// Many clients write large values faster than checkpoints can flush them. Over 99% of concurrent small puts must still
/// succeed on their first attempt.
pub(super) fn small_puts(stage: &mut ScenarioDriver) -> StepResult {
    const CALLERS: usize = 64;
    const STEPS: usize = 600;
    stage.world.closing = true;
    let mut rng = stage.world.plan.stream("heavy writers");
    let step_micros = std::mem::replace(&mut stage.world.plan.costs.step_micros, rng.u64(40_000..80_000));

    // Each writer keeps its key until the write succeeds, like a client that retries.
    let mut callers: Vec<_> = (0..CALLERS).map(|number| (number, None)).collect();
    let mut short = Vec::new();
    let mut written_late = 0;
    let mut refused = 0;
    for step in 0..STEPS {
        for (number, open) in &mut callers {
            let Some(request) = *open else {
                if rng.u32(..8) == 0 {
                    *open = Some(put(stage.world, *number, LARGE_BYTES, &mut rng)?);
                }
                continue;
            };
            let Some(answer) = stage.world.take_answer(request) else { continue };

            *open = None;
            if answer.is_ok() {
                *number = rng.usize(..1_000);
                written_late += usize::from(step >= STEPS / 3);
            } else {
                refused += 1;
            }
        }
        short.push(put(stage.world, 1_000 + step, SMALL_BYTES, &mut rng)?);
        stage.run_for(STEP_MICROS);
    }
    stage.world.plan.costs.step_micros = step_micros;
    stage.run_for(2 * SECOND);

    let answers = short.into_iter().map(|request| stage.world.take_answer(request));
    let failed: Vec<_> = answers.filter(|answer| !matches!(answer, Some(Ok(_)))).collect();
    if failed.len() >= STEPS / 100 {
        let what = format!("{} of {STEPS} failed, the first with {:?}", failed.len(), failed[0]);
        stage.world.fail("short puts succeed beside long ones", what);
    }
    if written_late < CALLERS / 2 {
        stage.world.fail("long puts go on", format!("only {written_late} were written once the room was scarce"));
    }
    (refused > 0).ok_or("long puts are refused")
}

/// Configures a spare node and a failure detection interval of one second. Also makes replica moves so slow that the
/// leader has to truncate its Raft log while the shard is being copied.
pub(super) fn slow_moves(plan: &mut Plan) {
    plan.nodes = 4;
    plan.settings.silence_ticks = 20;
    plan.settings.move_bytes_per_second = 16 * 1024;
    plan.settings.kept_bytes_max = 32 * KIB;
    plan.settings.kept_node_bytes_max = 128 * KIB;
    plan.chunk_bytes_max = 8 * KIB;
    plan.storage = Storage::default();
}

/// Crashes a follower while clients overwrite its shard at one to six times the rate limit for replica moves. The
/// replacement replica must be in place before the shard's data has been overwritten three times.
pub(super) fn replacement(stage: &mut ScenarioDriver) -> StepResult {
    const KEYS: usize = 256;
    const VALUE_BYTES: usize = 4 * KIB;
    stage.world.closing = true;
    let mut rng = stage.world.plan.stream("heavy writers");
    let mut puts = Vec::new();
    for number in 0..KEYS {
        puts.push(put(stage.world, number, VALUE_BYTES, &mut rng)?);
        stage.run_for(STEP_MICROS);
    }

    let nodes = |world: &World| world.membership.map.row(SHARD).map_or_default(ShardRow::nodes);
    let before = nodes(stage.world);
    let sender = NodeId(leader(stage)? as u64 + 1);
    let lost = *before.iter().rfind(|node| **node != sender).ok_or("the shard has a follower")?;
    let spare = (1..=4).map(NodeId).find(|node| !before.contains(node)).ok_or("a node is spare")?;
    stage.world.stop(lost.0 as usize - 1, true, "crashed");
    let streams = |world: &World| world.observer.bases.streams(SHARD, spare);
    stage.within(90 * SECOND, |world| streams(world) != Ok(0)).ok_or("the replacement begins")?;

    let bytes_per_second = stage.world.plan.settings.move_bytes_per_second * rng.u64(1..=6);
    let is_replaced = |world: &World| nodes(world).contains(&spare);
    for number in 0..3 * KEYS {
        puts.push(put(stage.world, number % KEYS, VALUE_BYTES, &mut rng)?);
        if stage.within(SECOND * VALUE_BYTES as u64 / bytes_per_second, is_replaced) {
            break;
        }
    }
    if !is_replaced(stage.world) {
        stage.world.fail(moves_end::NAME, format!("writes of {bytes_per_second} bytes a second outrun a replacement"));
    }

    stage.run_for(SECOND);
    let failed = puts.into_iter().filter(|put| !matches!(stage.world.take_answer(*put), Some(Ok(_)))).count();
    if failed > 0 {
        stage.world.fail("writes go on during a replacement", format!("{failed} puts failed"));
    }
    if let Err(what) = streams(stage.world) {
        stage.world.fail(base_sent_once::NAME, what);
    }
    (streams(stage.world) != Ok(1)).ok_or("a further round is needed")
}

/// Sends a put with a random value of `bytes` bytes directly to the shard's leader, without retries.
fn put(world: &mut World, number: usize, bytes: usize, rng: &mut Rng) -> Result<RequestId, &'static str> {
    let key = key(number, 0);
    let position = position(key.as_bytes());
    let row = world.membership.map.shards.iter().find(|row| row.arc.is_some_and(|arc| arc.contains(position)));
    let shard = row.ok_or("the key has a shard")?.shard;
    let leader = world.leader_of(shard).ok_or("the shard has a leader")?;

    let mut value = vec![0; bytes];
    rng.fill(&mut value);
    let action = Action::Put(Value::new(value).expect("it is below the limit"));
    let write = Write { key, action, condition: Condition::Always, return_previous: false, session: None };
    Ok(world.ask_for_answer(leader, shard, Operation::Write { write, durability: Some(Durability::Sync) }))
}
