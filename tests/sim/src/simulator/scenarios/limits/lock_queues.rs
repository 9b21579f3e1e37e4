//! Scenarios that bound the throughput and latency of transactions that wait for each other in lock queues.

use kv_core::{level::Level, types::ShardId};

use crate::simulator::{
    plan::Plan,
    scenarios::{
        changes::stage::{SECOND, ScenarioDriver, StepResult},
        shapes::{KeyUse, Shape, draw_tags},
    },
    world::{World, data::key},
};

const SHARDS: [ShardId; 4] = [ShardId(1), ShardId(2), ShardId(3), ShardId(4)];
const PROPERTY: &str = "conflicting transactions wait in line";
/// Maximum duration of a call, in microseconds. A queue of 64 callers takes about a third of this.
const CALL_MICROS_MAX: u64 = 2 * SECOND;

pub(crate) fn four_shards(plan: &mut Plan) {
    plan.shards = SHARDS.len() as u64;
    plan.workload.deadline_micros = 5 * SECOND;
}

/// Configures slow WAL syncs, so that concurrent commits are cheap to simulate.
pub(crate) fn slow_syncs(plan: &mut Plan) {
    super::timers::long_held_locks(plan);
    four_shards(plan);
}

/// Stops the random workload, and returns a hash tag of each shard, in random order.
fn begin(stage: &mut ScenarioDriver) -> Result<Vec<usize>, &'static str> {
    stage.until("all shards have lock queues", |world| {
        SHARDS.iter().all(|shard| world.observer.level(*shard) >= Some(Level(7)))
    })?;
    stage.world.closing = true;
    Ok(draw_tags(stage.world, &SHARDS, SHARDS.len(), &mut stage.world.plan.stream("tags")))
}

/// Lets one caller for each of `shapes` repeat it for `micros`, and returns the commits per second. The first caller
/// pauses for `pause_micros` between its calls. Fails the run if a call fails or takes too long.
fn measure(world: &mut World, shapes: &[Shape], pause_micros: u64, micros: u64) -> u64 {
    let (end, commits) = (world.now + micros, world.data.commits);
    let mut rate = 0;
    let mut calls: Vec<Option<(u64, u64)>> = vec![None; shapes.len()];
    let mut paused_until = 0;
    while world.failure.is_none() && (world.now < end || calls.iter().any(Option::is_some)) {
        for (caller, (call, shape)) in calls.iter_mut().zip(shapes).enumerate() {
            if let Some((number, sent_at)) = *call {
                match world.take_transaction_result(number) {
                    Some(Ok(())) => *call = None,
                    Some(Err(kind)) => world.fail(PROPERTY, format!("{shape} failed with {kind:?}")),
                    None if world.now > sent_at + CALL_MICROS_MAX => world.fail(PROPERTY, format!("{shape} starves")),
                    None => {}
                }
                if caller == 0 {
                    paused_until = world.now + pause_micros;
                }
            }
            if call.is_none() && world.now < end && (caller > 0 || world.now >= paused_until) {
                let transaction = shape.transaction(world);
                *call = Some((world.transact_for_result(caller % world.clients.len(), transaction), world.now));
            }
        }
        world.run_until(world.now + SECOND / 5_000);
        if world.now <= end {
            rate = (world.data.commits - commits) * SECOND / micros;
        }
    }
    world.trace.log(world.now, || format!("RATE {rate} commits a second by {} callers", shapes.len()));
    rate
}

/// Callers write up to three shared keys in different shards, and perhaps a key of their own, in one order or in many.
/// Together they must commit at least half as often as one caller does.
pub(crate) fn random_shape(stage: &mut ScenarioDriver) -> StepResult {
    let tags = begin(stage)?;
    let world = &mut *stage.world;
    let mut rng = world.plan.stream("shape");
    let uses = [&[KeyUse::Put][..], &[KeyUse::Put, KeyUse::Increment], &[KeyUse::Swap]][rng.usize(..3)];
    let shared: Vec<_> =
        tags[..rng.usize(1..=3)].iter().map(|tag| (uses[rng.usize(..uses.len())], key(*tag, 0))).collect();
    let own_key_at = (shared.len() == 1 || rng.bool()).then(|| rng.usize(..=shared.len()));
    let (has_one_order, has_one_own_tag) = (rng.bool(), rng.bool());

    let shapes = (1..=[8, 64][rng.usize(..2)]).map(|caller| {
        let own_tag = if has_one_own_tag { tags[3] } else { tags[rng.usize(shared.len()..4)] };
        let mut keys = shared.clone();
        own_key_at.inspect(|at| keys.insert(*at, (KeyUse::Put, key(own_tag, caller))));
        if !has_one_order {
            rng.shuffle(&mut keys);
        }
        Shape { keys, tag: tags[0] }
    });
    let shapes: Vec<_> = shapes.collect();

    measure(world, &shapes[..1], 0, SECOND / 10);
    let alone = measure(world, &shapes[..1], 0, SECOND / 2);
    let together = measure(world, &shapes, 0, 3 * SECOND);
    eprintln!(
        "RATES {alone} {together} {:.2} n={} one_order={has_one_order} {}",
        together as f64 / alone as f64,
        shapes.len(),
        shapes[0]
    );
    if 2 * together < alone {
        let what = format!("{} callers commit {together} times a second, and one {alone} times", shapes.len());
        world.fail(PROPERTY, format!("{what}: {}", shapes[0]));
    }
    Ok(())
}

/// Buyers increment one counter and put their own orders. They commit concurrently, and must keep most of that rate
/// while an auditor locks the counter from another shard twice a second.
pub(crate) fn flash_sale(stage: &mut ScenarioDriver) -> StepResult {
    const BUYERS: usize = 12;

    let tags = begin(stage)?;
    let world = &mut *stage.world;
    let stock = key(tags[0], 0);
    let shape = |key_use, caller: usize| {
        let tag = tags[1 + caller % 3];
        Shape { keys: vec![(key_use, stock.clone()), (KeyUse::Put, key(tag, 1 + caller))], tag }
    };
    let mut shapes: Vec<_> = (0..BUYERS).map(|caller| shape(KeyUse::Increment, caller)).collect();

    measure(world, &shapes, 0, SECOND / 5);
    let alone = measure(world, &shapes[..1], 0, SECOND);
    let together = measure(world, &shapes, 0, SECOND);
    shapes.insert(0, shape(KeyUse::Read, BUYERS));
    let audited = measure(world, &shapes, SECOND / 2, 2 * SECOND);
    eprintln!("RATES sale {alone} {together} {audited}");
    if 2 * together < BUYERS as u64 * alone || 3 * audited < 2 * together {
        let what = format!("{alone} sales a second by one buyer, {together} by all, and {audited} during audits");
        world.fail("a counter in the primary shard commits concurrently", what);
    }
    Ok(())
}
