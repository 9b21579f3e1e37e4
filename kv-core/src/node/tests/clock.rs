//! Tests that when the clock goes backwards, ages measured with it are discarded and requests get neither more nor less
//! time. Also tests a request whose deadline has already passed.

use std::assert_matches;

use super::*;
use crate::points::{self, Point};

#[test]
fn a_backward_clock_jump_neither_hides_staleness_nor_extends_deadlines() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    cluster.answer(leader, shard, put(write("a", "1"), Durability::Sync)).unwrap();
    let follower = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    let bounded = || get("a", Consistency::Bounded { age_micros_max: 1_000_000 });
    assert_eq!(value_of(&cluster.answer(follower, shard, bounded())).as_deref(), Some("1"));
    cluster.run_ticks(100);
    // Rewind to before the ReadIndex request was sent. Judging by the clock alone, the state would be fresh for another
    // five seconds.
    cluster.now = Time(cluster.now.0 - 5_100_000);
    cluster.answer(leader, shard, put(write("a", "2"), Durability::Sync)).unwrap();
    assert_eq!(value_of(&cluster.answer(follower, shard, bounded())).as_deref(), Some("2"));
    // Issue a read that can't be served, with its deadline still a few seconds away.
    cluster.hooks.isolated = Some(follower);
    cluster.run_ticks(30);
    let waiting = cluster.ask(follower, shard, bounded());
    cluster.settle();
    cluster.now = Time(cluster.now.0 - 4_000_000);
    cluster.run_ticks(120);
    assert!(cluster.hooks.replies.contains_key(&waiting), "it waits as long as it would have");
}

#[test]
fn a_clock_reset_to_zero_does_not_hide_the_age_of_uncommitted_writes() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    // Isolate the leader, so that nothing can commit.
    cluster.hooks.isolated = Some(leader);
    let early = cluster.ask(leader, shard, put(write("a", "1"), Durability::Async));
    cluster.settle();
    assert_matches!(cluster.hooks.replies.get(&early), Some(Ok(Answer::Accepted { .. })));
    cluster.run_ticks(4);
    cluster.now = Time(0);
    let late = cluster.ask(leader, shard, put(write("a", "2"), Durability::Async));
    cluster.settle();
    assert_eq!(cluster.hooks.replies.get(&late), None, "it waits as a sync write does");
}

#[test]
fn a_request_past_its_deadline_is_not_processed() {
    let mut cluster = Cluster::start(1, 1, &Settings::default());
    let (shard, node) = cluster.shard_and_leader(&key("a"));
    let _before = points::take();
    let id = cluster.ask(node, shard, put(write("a", "late"), Durability::Sync));
    // The server would reject an expired request earlier, but here it is passed to the node.
    cluster.now = cluster.now.plus_micros(5_000_000);
    cluster.settle();
    let error = cluster.hooks.replies[&id].clone().unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::NotApplied));
    assert_eq!(points::take().of(Point::CameTooLate), 1);
}
