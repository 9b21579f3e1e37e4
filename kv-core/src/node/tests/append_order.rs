//! Tests that a shard's appends reach a follower in order, even though large appends use a separate connection.

use super::*;
use crate::turn::message::{Lane, MAIN_LANE_BYTES_MAX};

const LARGE: usize = MAIN_LANE_BYTES_MAX + 1;

fn start_put(cluster: &mut Cluster, name: &str, value_bytes: usize) -> RequestId {
    let (shard, leader) = cluster.shard_and_leader(&key(name));
    let request = cluster.ask(leader, shard, put(write(name, &"v".repeat(value_bytes)), Durability::Sync));
    cluster.settle();
    request
}

fn block_bulk_lane(cluster: &mut Cluster) {
    cluster.delay(|_, message| message.lane() == Lane::Bulk);
}

/// Returns the log indexes of the entries in the delayed messages to `node`.
fn delayed_entries(cluster: &Cluster, node: NodeId) -> Vec<u64> {
    let inputs = cluster.hooks.delayed.iter().filter(|(to, _)| *to == node);
    let entries = inputs.flat_map(|(_, input)| match input {
        Input::Peer { message: PeerMessage::Raft { message, .. }, .. } if message.kind == RaftMessageKind::Append => {
            &message.entries
        }
        other => panic!("only appends wait behind long ones: {other:?}"),
    });
    entries.map(|entry| entry.index.0).collect()
}

#[test]
fn each_entry_is_sent_once_while_the_bulk_connection_lags() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let follower = NodeId(leader.0 % 3 + 1);
    let last = |cluster: &Cluster, node| cluster.nodes[&node].shard_status(shard).unwrap().last_index.0;
    cluster.begin_generation(shard);
    let first = last(&cluster, leader) + 1;

    cluster.delay(move |to, message| to == follower && message.lane() == Lane::Bulk);
    start_put(&mut cluster, "a", LARGE);
    for _ in 0..40 {
        start_put(&mut cluster, "a", 1);
    }
    // Raft responds to a lagging follower's heartbeat response with an empty append, which must not overtake the others
    // either.
    cluster.run_ticks(4);
    assert_eq!(delayed_entries(&cluster, follower), Vec::from_iter(first..=last(&cluster, leader)));

    // The large append gets acknowledged while ten small ones are still in flight.
    for (to, input) in cluster.hooks.delayed.drain(..31).collect::<Vec<_>>() {
        cluster.push_input(to, input);
    }
    cluster.settle();
    start_put(&mut cluster, "a", 1);
    assert_eq!(delayed_entries(&cluster, follower), Vec::from_iter(first + 31..=last(&cluster, leader)));

    cluster.end_delay();
    cluster.settle();
    assert_eq!(last(&cluster, follower), last(&cluster, leader));
}

#[test]
fn heartbeats_reads_and_other_shards_do_not_wait_behind_a_large_append() {
    let mut cluster = Cluster::start(3, 6, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let is_neighbour = |(other, node)| other != shard && node == leader;
    let neighbour =
        (0..100).map(|name| name.to_string()).find(|name| is_neighbour(cluster.shard_and_leader(&key(name)))).unwrap();

    block_bulk_lane(&mut cluster);
    let long = start_put(&mut cluster, "a", LARGE);
    cluster.run_ticks(3 * Settings::default().election_ticks);
    assert!(!cluster.hooks.replies.contains_key(&long));
    assert_eq!(cluster.leader(shard), leader);
    assert_eq!(value_of(&cluster.answer(leader, shard, get("a", Consistency::Linearizable))), None);

    let short = start_put(&mut cluster, &neighbour, 1);
    assert!(cluster.hooks.replies[&short].is_ok());
}

#[test]
fn appends_return_to_the_main_connection_after_a_run_of_small_ones() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    start_put(&mut cluster, "a", LARGE);

    let mut took_bulk_lane = Vec::new();
    for _ in 0..20 {
        block_bulk_lane(&mut cluster);
        start_put(&mut cluster, "a", 1);
        took_bulk_lane.push(!cluster.hooks.delayed.is_empty());
        cluster.end_delay();
        cluster.settle();
    }
    assert_eq!(took_bulk_lane, Vec::from_iter((0..20).map(|entry| entry < 16)));
}

#[test]
fn appends_return_to_the_main_connection_after_a_quiet_second() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    start_put(&mut cluster, "a", LARGE);
    cluster.run_ticks(21);

    block_bulk_lane(&mut cluster);
    let short = start_put(&mut cluster, "a", 1);
    assert!(cluster.hooks.replies[&short].is_ok());
}

#[test]
fn a_silently_lost_large_append_is_resent() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    block_bulk_lane(&mut cluster);
    let long = start_put(&mut cluster, "a", LARGE);
    cluster.hooks.delayed.clear();
    cluster.end_delay();

    cluster.run_ticks(4);
    assert!(cluster.hooks.replies[&long].is_ok());
}
