//! Scenarios that bound the throughput and latency of transactions that wait for each other in lock queues.

use kv_core::{
    command::{
        SessionStamp,
        two_phase::{OnConflict, Prepare, Step, TransactionId},
    },
    error::ErrorKind,
    io::{Input, Operation, Request},
    level::Level,
    ring,
    types::{Sequence, SessionId, ShardId, Time, UserId},
};

use crate::simulator::{
    plan::Plan,
    scenarios::{
        changes::stage::{SECOND, ScenarioDriver, StepResult},
        shapes::{KeyUse, Shape, draw_tags},
    },
    world::{World, data::key},
};

pub(super) const SHARDS: [ShardId; 4] = [ShardId(1), ShardId(2), ShardId(3), ShardId(4)];
const PROPERTY: &str = "conflicting transactions wait in line";
/// Maximum duration of a call, in microseconds. A queue of 64 callers takes about a third of this.
const CALL_MICROS_MAX: u64 = 2 * SECOND;
/// A measurement ends early after this many commits, because a shape without conflicts is expensive to simulate.
const COMMITS_MAX: u64 = 1_200;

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
pub(super) fn begin(stage: &mut ScenarioDriver) -> Result<Vec<usize>, &'static str> {
    stage.until("all shards have lock queues", |world| {
        SHARDS.iter().all(|shard| world.observer.level(*shard) >= Some(Level::LOCK_QUEUES))
    })?;
    stage.world.closing = true;
    Ok(draw_tags(stage.world, &SHARDS, SHARDS.len(), &mut stage.world.plan.stream("tags")))
}

/// Lets one caller for each of `shapes` repeat it for `micros`, and returns the commits per second. The first caller
/// pauses for `pause_micros` between its calls. Aborted calls are retried. Fails the run if a call fails or takes too
/// long.
pub(super) fn measure(world: &mut World, shapes: &[Shape], pause_micros: u64, micros: u64) -> u64 {
    let (start, commits) = (world.now, world.data.commits);
    let mut end = start + micros;
    let send = |world: &mut World, caller: usize| {
        let transaction = shapes[caller].transaction(world);
        world.transact_for_result(caller % world.clients.len(), transaction)
    };
    let mut rate = 0;
    let mut calls: Vec<Option<(u64, u64)>> = vec![None; shapes.len()];
    let mut paused_until = 0;
    while world.failure.is_none() && (world.now < end || calls.iter().any(Option::is_some)) {
        for (caller, (call, shape)) in calls.iter_mut().zip(shapes).enumerate() {
            if let Some((number, sent_at)) = *call {
                match world.take_transaction_result(number) {
                    _ if world.now > sent_at + CALL_MICROS_MAX => world.fail(PROPERTY, format!("{shape} starves")),
                    Some(Ok(())) => *call = None,
                    Some(Err(ErrorKind::Conflict)) => *call = Some((send(world, caller), sent_at)),
                    Some(Err(kind)) => world.fail(PROPERTY, format!("{shape} failed with {kind:?}")),
                    None => {}
                }
                if caller == 0 {
                    paused_until = world.now + pause_micros;
                }
            }
            if call.is_none() && world.now < end && (caller > 0 || world.now >= paused_until) {
                *call = Some((send(world, caller), world.now));
            }
        }
        world.run_until(world.now + SECOND / 5_000);
        if world.now <= end {
            rate = (world.data.commits - commits) * SECOND / (world.now - start);
            if world.data.commits - commits >= COMMITS_MAX {
                end = world.now;
            }
        }
    }
    world.trace.log(world.now, || format!("RATE {rate} commits a second by {} callers", shapes.len()));
    rate
}

/// Callers write up to three shared keys in different shards, and perhaps a key of their own, in one order or in many.
/// Together they must commit at least half as often as one caller does, or a third as often if they
/// require the revisions, because the losers of each round must then be failed.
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
    let slowdown_max = if uses == [KeyUse::Swap] { 3 } else { 2 };
    if slowdown_max * together < alone {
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
    if 2 * together < BUYERS as u64 * alone || 3 * audited < 2 * together {
        let what = format!("{alone} sales a second by one buyer, {together} by all, and {audited} during audits");
        world.fail("a counter in the primary shard commits concurrently", what);
    }
    Ok(())
}

/// Several transactions ask for one key, and their coordinators then vanish. The first gets the lock, which lock recovery
/// releases within two seconds. The others must not get it in turn, or each would block the key for as long.
pub(crate) fn abandoned_waiters(stage: &mut ScenarioDriver) -> StepResult {
    let tags = begin(stage)?;
    let world = &mut *stage.world;
    let shape = Shape { keys: vec![(KeyUse::Put, key(tags[0], 0)), (KeyUse::Put, key(tags[1], 0))], tag: tags[0] };
    let position = ring::position(key(tags[1], 0).as_bytes());
    let owns_key = |shard: &ShardId| {
        world.membership.map.row(*shard).and_then(|row| row.arc).is_some_and(|arc| arc.contains(position))
    };
    let shard = SHARDS.into_iter().find(owns_key).ok_or("a shard has the key")?;
    let leader = world.leader_of(shard).ok_or("the shards keep their leaders")?;

    // Lock recovery scans once a second, so the first lock lasts longest if it is taken just after a scan.
    world.run_until(world.now + world.plan.stream("pause").u64(..SECOND));
    for sequence in 1..=8 {
        let transaction = shape.transaction(world);
        let stamp = SessionStamp {
            session: SessionId(u64::MAX),
            sequence: Sequence(sequence),
            floor: Sequence(0),
            user: UserId::NOBODY,
        };
        let (owner, part) = (TransactionId::of(&transaction, stamp), transaction.part(|other| other == position));
        let prepare = Prepare { owner, part, read_bytes_max: 0, on_conflict: OnConflict::Wait };
        // A leader gives a step from another node five seconds.
        let deadline = Time(world.machines[leader].clock.at(world.now).0 + 5 * SECOND);
        let operation = Operation::Step(Box::new(Step::Prepare(prepare)));
        let request = Request { id: world.next_own_request(), shard, epoch: None, deadline, operation };
        world.enqueue_input(leader, Input::Request(request));
    }
    world.run_until(world.now + 2 * SECOND + SECOND / 5);
    if let Some(lock) = world.observer.leftover_lock() {
        world.fail("an abandoned waiter gets no lock", lock);
    }
    Ok(())
}

/// More callers write one key than it can serve before their deadlines, and those with sessions resend their requests
/// while they wait. The key must still reach three quarters of one caller's rate.
pub(crate) fn overloaded_key(stage: &mut ScenarioDriver) -> StepResult {
    const CALLERS: usize = 150;
    const SECONDS: u64 = 6;

    let tags = begin(stage)?;
    let world = &mut *stage.world;
    let shape = Shape { keys: vec![(KeyUse::Put, key(tags[0], 0)), (KeyUse::Put, key(tags[1], 0))], tag: tags[0] };
    let alone = measure(world, std::slice::from_ref(&shape), 0, SECOND);

    // Callers start at different times, so that their deadlines keep passing.
    world.plan.workload.deadline_micros = 2 * SECOND;
    let mut calls = Vec::new();
    let mut commits = 0;
    for millis in 0..(2 + SECONDS) * 1_000 {
        calls.retain(|number| world.take_transaction_result(*number).is_none());
        while calls.len() < CALLERS.min(millis as usize * CALLERS / 2_000) {
            let transaction = shape.transaction(world);
            calls.push(world.transact_for_result(calls.len() % world.clients.len(), transaction));
        }
        world.run_until(world.now + SECOND / 1_000);
        if millis == 2_000 {
            commits = world.data.commits;
        }
    }

    let together = (world.data.commits - commits) / SECONDS;
    if 4 * together < 3 * alone {
        world.fail(PROPERTY, format!("an overloaded key commits {together} times a second, and one caller {alone}"));
    }
    Ok(())
}
