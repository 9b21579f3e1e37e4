//! Bounds on time, in runs with only one kind of fault. Under all faults together nothing bounds how late things are.

use kv_core::{
    command::{Action, Condition, Write},
    state::NOTE_MICROS,
    types::{NodeId, ShardId, Ttl, Value},
};

use super::*;
use crate::sim::{plan::Options, report::trace::Trace};

const SECOND: u64 = 1_000_000;
const SHARD: ShardId = ShardId(1);

/// A cluster of one shard in which nothing is written after a key with this time to live. Returns the time of that write.
fn with_one_key(ttl_secs: u64) -> (World, u64) {
    let mut plan = Plan::draw(1, Options { light: true, ..Options::default() });
    plan.shards = 1;
    let mut world = World::new(plan, Trace::new(None));
    world.run_until(5 * SECOND);
    world.closing = true;
    let action = Action::PutWithTtl(Value::default(), Ttl::from_millis(ttl_secs * 1_000).unwrap());
    let write = Write { key: key(0, 0), action, condition: Condition::Always, return_previous: false, session: None };
    world.call(0, Operation::Write { write, durability: None });
    (world, 5 * SECOND)
}

/// Runs until the key is gone, and returns when it went.
fn expiry(mut world: World) -> u64 {
    world.run_until(world.now + 300 * SECOND);
    world.take_effects();
    assert_eq!(world.failure, None);
    let last = world.data.versions.of(&key(0, 0)).last().unwrap();
    assert_eq!(last.change.kind, EventKind::Expired);
    last.at.micros
}

fn restart(world: &mut World, node: usize) {
    world.stop(node, true, "loses power");
    world.schedule_start(node, SECOND);
}

#[test]
fn an_election_does_not_give_a_key_its_time_again() {
    let (mut world, written) = with_one_key(30);
    world.run_until(written + 20 * SECOND);
    let leader = world.leader_of(SHARD).unwrap();
    world.stop(leader, true, "loses power");
    assert!(expiry(world) <= written + 32 * SECOND);
}

#[test]
fn a_replica_that_has_just_started_gets_the_time_with_the_leadership() {
    let (mut world, written) = with_one_key(30);
    world.run_until(written + 20 * SECOND);
    let leader = world.leader_of(SHARD).unwrap();
    let other = (leader + 1) % 3;
    restart(&mut world, other);
    world.run_until(written + 24 * SECOND);
    world.ask_for_transfer(leader, SHARD, NodeId(other as u64 + 1));
    world.run_until(written + 26 * SECOND);
    assert_eq!(world.leader_of(SHARD), Some(other));
    assert!(expiry(world) <= written + 32 * SECOND);
}

#[test]
fn a_restart_of_all_nodes_costs_less_than_a_minute() {
    let (mut world, written) = with_one_key(200);
    world.run_until(written + 170 * SECOND);
    (0..3).for_each(|node| restart(&mut world, node));
    assert!(expiry(world) <= written + 200 * SECOND + NOTE_MICROS);
}
