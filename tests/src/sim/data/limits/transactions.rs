//! Progress of transactions that meet each other's locks.

use kv_core::{
    command::{Mutation, Transaction},
    io::Operation,
    ring,
    types::{NodeId, RequestId, ShardId},
};

use super::{
    super::{KEYS, key},
    leader,
};
use crate::sim::{
    plan::Plan,
    scenarios::changes::stage::{Reached, SECOND, SHARD, Stage},
    world::World,
};

const CALLERS: usize = 8;
const OTHER_SHARD: ShardId = ShardId(2);

pub(crate) fn two_shards(plan: &mut Plan) {
    plan.shards = 2;
}

/// Callers without a session write the same two keys again and again, half of them with each key as the home. One node
/// coordinates all, so their tries stay in step unless they wait for different times. Some must commit in each second.
pub(crate) fn opposite_orders(stage: &mut Stage) -> Reached {
    let node = leader(stage)?;
    if let Some(other) = stage.world.leader_of(OTHER_SHARD).filter(|other| *other != node) {
        stage.world.ask_for_transfer(other, OTHER_SHARD, NodeId(node as u64 + 1));
    }
    stage.until("one node leads both shards", |world| world.leader_of(OTHER_SHARD) == Some(node))?;
    stage.pass(SECOND / 10);
    let world = &mut *stage.world;
    let tags = [SHARD, OTHER_SHARD].map(|shard| {
        let arc = world.machines[node].shard_status(shard)?.arc?;
        Some((shard, (0..100).find(|tag| arc.contains(ring::position(key(*tag, 0).as_bytes())))?))
    });
    let [Some(one), Some(other)] = tags else { return Err("each shard has a hash tag") };
    let orders = [[one, other], [other, one]];
    let mut calls: Vec<_> = (0..CALLERS).map(|caller| call(world, node, orders[caller % 2])).collect();
    for second in 0..4 {
        let commits = world.data.commits;
        for _ in 0..1_000 {
            world.run_until(world.now + SECOND / 1_000);
            for (caller, open) in calls.iter_mut().enumerate() {
                if let Some(result) = world.take_answer(open.0) {
                    world.take_effects();
                    world.spread_answered(&open.1, &result);
                    *open = call(world, node, orders[caller % 2]);
                }
            }
        }
        if world.data.commits == commits {
            world.fail("of transactions that meet, some commit", format!("none has committed in second {second}"));
        }
    }
    Ok(())
}

/// Sends a transaction that writes a key in each of two shards. The read of a key that is never written makes it unique.
fn call(world: &mut World, node: usize, order: [(ShardId, usize); 2]) -> (RequestId, Transaction) {
    world.data.last += 1;
    let mutations = order.map(|(_, tag)| Mutation { key: key(tag, 1), put: Some((world.data.value(tag), None)) });
    let [(home, tag), _] = order;
    let reads = vec![key(tag, KEYS.1 + world.data.last as usize)];
    let transaction = Transaction { reads, mutations: mutations.into(), ..Transaction::default() };
    assert!(world.data.spread.called(&transaction, world.observer.own_moment()), "no two are alike");
    world.data.calls_open += 1;
    (world.ask_for_answer(node, home, Operation::Transact(Box::new(transaction.clone()))), transaction)
}
