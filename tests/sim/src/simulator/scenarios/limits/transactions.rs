//! Scenarios that check that transactions make progress under lock contention.

use kv_core::{
    command::{Lifetime, Mutation, Transaction},
    io::Operation,
    level::Level,
    ring,
    types::{NodeId, RequestId, ShardId},
};

use super::steps::leader;
use crate::simulator::{
    plan::Plan,
    scenarios::changes::stage::{SECOND, SHARD, ScenarioDriver, StepResult},
    world::{
        World,
        data::{KEYS, key},
    },
};

const OTHER_SHARD: ShardId = ShardId(2);
/// Length of one measurement period, in microseconds. Readers must make progress in every period.
const PERIOD_MICROS: u64 = 4 * SECOND;
/// Number of periods over which the writer's throughput is measured. A single period would be too noisy, because the
/// writer alternates with the readers and only gets three turns per period, each after a random backoff.
const PERIODS: usize = 6;

pub(crate) fn two_shards(plan: &mut Plan) {
    plan.shards = 2;
}

/// Checks that at least one transaction commits every second when transactions lock two keys in opposite orders.
///
/// Clients without sessions repeatedly write the same two keys, or in some runs only read them. For half of the
/// clients, the first key's shard decides the commit, and for the other half the second key's does. Either one or two
/// nodes coordinate the transactions. Conflicting transactions keep colliding unless they back off for different times.
pub(crate) fn opposite_orders(stage: &mut ScenarioDriver) -> StepResult {
    let mut rng = stage.world.plan.stream("callers");
    let callers = [8, 32][rng.usize(..2)];
    let writes = rng.u32(..3) > 0;
    let node = leader(stage)?;
    let nodes = [node, (node + rng.usize(..2)) % 3];
    if let Some(other) = stage.world.leader_of(OTHER_SHARD).filter(|other| *other != nodes[1]) {
        stage.world.ask_for_transfer(other, OTHER_SHARD, NodeId(nodes[1] as u64 + 1));
    }
    stage.until("the chosen nodes lead the shards", |world| world.leader_of(OTHER_SHARD) == Some(nodes[1]))?;
    stage.run_for(SECOND / 10);

    let world = &mut *stage.world;
    let [one, other] = tags(world)?;
    let orders = [[one, other], [other, one]];
    let call = |world: &mut World, caller: usize| send(world, nodes[caller % 2], orders[caller % 2], writes);
    let mut calls: Vec<_> = (0..callers).map(|caller| call(world, caller)).collect();

    for second in 0..4 {
        let commits = world.data.commits;
        for _ in 0..1_000 {
            world.run_until(world.now + SECOND / 1_000);
            for (caller, open) in calls.iter_mut().enumerate() {
                if let Some(result) = world.take_answer(open.0) {
                    world.take_effects();
                    world.cross_shard_answered(&open.1, &result);
                    *open = call(world, caller);
                }
            }
        }

        if world.data.commits == commits {
            world.fail("of transactions that meet, some commit", format!("none has committed in second {second}"));
        }
    }
    Ok(())
}

/// Sends a transaction that accesses one key in each of two shards: it writes both if `writes` is set, and reads both
/// otherwise. The transaction also reads a fresh key that is never written, which makes the transaction unique.
fn send(world: &mut World, node: usize, order: [(ShardId, usize); 2], writes: bool) -> (RequestId, Transaction) {
    world.data.last += 1;
    let mutations =
        order.map(|(_, tag)| Mutation { key: key(tag, 1), put: Some((world.data.value(tag), Lifetime::Forever)) });
    let [(primary, tag), _] = order;
    let mut transaction =
        Transaction { reads: vec![key(tag, KEYS.1 + world.data.last as usize)], ..Transaction::default() };
    match writes {
        true => transaction.mutations = mutations.into(),
        false => transaction.reads.extend(mutations.map(|mutation| mutation.key)),
    }
    assert!(world.data.cross_shard.called(&transaction, world.observer.own_moment()), "no two are alike");
    world.data.calls_open += 1;
    (world.ask_for_answer(node, primary, Operation::Transact(Box::new(transaction.clone()))), transaction)
}

/// Returns each of the two shards together with the number of a hash tag that maps to it.
pub(super) fn tags(world: &World) -> Result<[(ShardId, usize); 2], &'static str> {
    Ok([(SHARD, tag_of(world, SHARD)?), (OTHER_SHARD, tag_of(world, OTHER_SHARD)?)])
}

/// Returns the number of a hash tag that maps to `shard`.
pub(super) fn tag_of(world: &World, shard: ShardId) -> Result<usize, &'static str> {
    let arc = world.machines[0].shard_status(shard).and_then(|status| status.arc);
    let tag = arc.and_then(|arc| (0..100).find(|tag| arc.contains(ring::position(key(*tag, 0).as_bytes()))));
    tag.ok_or("each shard has a hash tag")
}

/// One client repeatedly writes two keys, first alone and then while other clients read both keys as fast as they can.
/// The writer must keep at least half of its throughput, and the readers must make progress too.
pub(crate) fn readers_yield_to_writer(stage: &mut ScenarioDriver) -> StepResult {
    stage.until("both shards have level 3", |world| {
        [SHARD, OTHER_SHARD].into_iter().all(|shard| world.observer.level(shard) >= Some(Level::LOCK_QUEUES))
    })?;
    let [[alone], _] = contend(stage.world, 0)?;
    let [written, read] = contend::<PERIODS>(stage.world, 4)?;
    if 2 * written.iter().sum::<u64>() < alone * PERIODS as u64 || read.iter().any(|read| *read < 3) {
        let what = format!("a writer commits {alone} times alone, and {written:?} times beside {read:?} reads");
        stage.world.fail("readers give way to writers, and get their turn", what);
    }
    Ok(())
}

/// Runs one writer concurrently with `readers` readers on two keys for `N` periods. Returns the writer's commits per
/// period, and then the readers'. Half of the readers use the first key's shard as their transactions' primary shard,
/// and half use the second key's.
fn contend<const N: usize>(world: &mut World, readers: usize) -> Result<[[u64; N]; 2], &'static str> {
    let [one, other] = tags(world)?;
    let start = world.now;
    let end = start + N as u64 * PERIOD_MICROS;
    let mut open = vec![None; 1 + readers];
    let mut commits = [[0; N]; 2];
    while world.failure.is_none() && (world.now < end || open.iter().any(Option::is_some)) {
        for (caller, open) in open.iter_mut().enumerate() {
            if let Some((id, transaction)) = open
                && let Some(result) = world.take_answer(*id)
            {
                let before = world.data.commits;
                world.take_effects();
                world.cross_shard_answered(transaction, &result);
                if let Some(count) = commits[caller.min(1)].get_mut(((world.now - start) / PERIOD_MICROS) as usize) {
                    *count += world.data.commits - before;
                }
                *open = None;
            }
            if open.is_none() && world.now < end {
                let order = if caller % 2 == 0 { [one, other] } else { [other, one] };
                let node = world.leader_of(order[0].0).ok_or("the shards keep their leaders")?;
                *open = Some(send(world, node, order, caller == 0));
            }
        }
        world.run_until(world.now + SECOND / 5_000);
    }
    Ok(commits)
}
