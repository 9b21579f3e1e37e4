//! Tests write pacing when clients write faster than the node can checkpoint.

use super::*;

const NODE: NodeId = NodeId(1);
const KIB: usize = 1024;

fn with_a_slow_disk(shards: u32, settings: &Settings) -> Cluster {
    let mut cluster = Cluster::start(1, shards, settings);
    cluster.hooks.unwritten = Some(Default::default());
    cluster
}

fn put_a_new_key(cluster: &mut Cluster) -> RequestId {
    let name = format!("k{}", cluster.hooks.next);
    let (shard, _) = cluster.shard_and_leader(&key(&name));
    cluster.ask(NODE, shard, put(write(&name, &"v".repeat(4 * KIB)), Durability::Sync))
}

/// Starts a node whose checkpoints never finish, and fills its in-memory Raft log.
fn full_node() -> Cluster {
    let mut cluster = with_a_slow_disk(1, &Settings { kept_bytes_max: 16 * KIB, ..Settings::default() });
    for _ in 0..30 {
        put_a_new_key(&mut cluster);
        cluster.run_ticks(1);
    }
    cluster.run_ticks(8);
    cluster.hooks.replies.clear();
    cluster
}

#[test]
fn fast_writers_are_slowed_down_and_none_is_refused() {
    let small_node = Settings { tables_bytes_max: 2_048 * KIB, ..Settings::default() };
    let small_shard = Settings { kept_bytes_max: 256 * KIB, ..Settings::default() };
    for (shards, settings) in [(4, small_node), (1, small_shard)] {
        let mut cluster = with_a_slow_disk(shards, &settings);
        let mut open = Vec::new();
        for tick in 0..100 {
            // Simulate eight clients, each sending up to four puts per tick.
            for _ in 0..4 {
                while open.len() < 8 {
                    open.push((put_a_new_key(&mut cluster), tick));
                }
                cluster.settle();
                open.retain(|(id, _)| cluster.hooks.replies.remove(id).map(Result::unwrap).is_none());
            }
            assert!(open.iter().all(|(_, since)| tick - since < 6), "{open:?} at tick {tick}");

            if tick % 10 == 0 {
                cluster.end_a_checkpoint();
            }
            cluster.run_ticks(1);
        }

        assert!(cluster.nodes[&NODE].status().delayed_writes > 100);
        assert!(cluster.hooks.next > 800, "only {} puts with {shards} shards", cluster.hooks.next);
    }
}

#[test]
fn a_write_that_gets_no_budget_is_refused_soon_and_reads_do_not_wait() {
    let mut cluster = full_node();
    let write = put_a_new_key(&mut cluster);
    let get = Operation::Get { key: key("k0"), consistency: Consistency::Linearizable };
    let read = cluster.ask(NODE, ShardId(1), get);
    cluster.settle();
    assert_eq!(Vec::from_iter(cluster.hooks.replies.keys()), [&read]);

    cluster.run_ticks(8);
    let error = cluster.hooks.replies.remove(&write).unwrap().unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Overloaded, Outcome::NotApplied));
}

#[test]
fn the_oldest_writes_stop_waiting_when_too_many_bytes_wait() {
    let mut cluster = full_node();
    cluster.nodes.get_mut(&NODE).unwrap().environment.settings.uncommitted_bytes_max = 64 * KIB;
    let writes: Vec<_> = (0..10).map(|_| put_a_new_key(&mut cluster)).collect();
    cluster.settle();
    assert_eq!(Vec::from_iter(cluster.hooks.replies.keys().copied()), writes[..3]);
}

#[test]
fn no_write_waits_on_a_full_disk_or_before_a_stop() {
    for condition in [Input::DiskFree { bytes: 0 }, Input::PrepareToStop] {
        let mut cluster = full_node();
        let write = put_a_new_key(&mut cluster);
        cluster.settle();
        assert!(cluster.hooks.replies.is_empty());

        cluster.push_input(NODE, condition);
        cluster.settle();
        assert!(cluster.hooks.replies[&write].is_err());
    }
}

fn put_a_large_value(cluster: &mut Cluster) -> RequestId {
    cluster.ask(NODE, ShardId(1), put(write("long", &"v".repeat(32 * KIB)), Durability::Sync))
}

/// Starts a node whose checkpoints never finish, and fills its Raft log until it accepts no more large writes.
fn node_full_of_large_values() -> Cluster {
    let mut cluster = with_a_slow_disk(1, &Settings { kept_bytes_max: 256 * KIB, ..Settings::default() });
    for _ in 0..30 {
        put_a_large_value(&mut cluster);
        cluster.run_ticks(1);
    }
    cluster.run_ticks(8);
    cluster.hooks.replies.clear();
    cluster
}

#[test]
fn a_small_write_overtakes_large_ones_and_the_newest_large_ones_are_rejected() {
    let mut cluster = node_full_of_large_values();
    cluster.nodes.get_mut(&NODE).unwrap().environment.settings.uncommitted_bytes_max = 200 * KIB;
    let long: Vec<_> = (0..5).map(|_| put_a_large_value(&mut cluster)).collect();
    let short = put_a_new_key(&mut cluster);
    cluster.settle();

    cluster.hooks.replies.remove(&short).unwrap().unwrap();
    assert_eq!(Vec::from_iter(cluster.hooks.replies.keys().copied()), long[3..]);

    cluster.run_ticks(8);
    for write in long {
        let error = cluster.hooks.replies.remove(&write).unwrap().unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Overloaded, Outcome::NotApplied));
    }
}

#[test]
fn large_writes_get_as_much_of_the_remaining_budget_as_small_ones() {
    let mut cluster = node_full_of_large_values();
    for _ in 0..8 {
        put_a_new_key(&mut cluster);
        cluster.run_ticks(1);
    }

    let first = put_a_large_value(&mut cluster);
    let second = put_a_large_value(&mut cluster);
    cluster.run_ticks(10);
    assert!(cluster.hooks.replies[&first].is_ok());
    assert!(cluster.hooks.replies[&second].is_err());
}

#[test]
fn during_large_writes_small_ones_exceed_the_log_limit_by_at_most_an_eighth() {
    let mut cluster = with_a_slow_disk(1, &Settings { kept_node_bytes_max: 128 * KIB, ..Settings::default() });
    put_a_large_value(&mut cluster);
    for _ in 0..60 {
        put_a_new_key(&mut cluster);
        cluster.run_ticks(1);
    }

    // The node only detects each limit on the tick after the write that exceeded it.
    let log_bytes = cluster.nodes[&NODE].replicas.get(ShardId(1)).unwrap().log_bytes();
    assert!((144 * KIB..156 * KIB).contains(&log_bytes), "{log_bytes} bytes");
}
