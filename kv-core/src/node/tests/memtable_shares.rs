//! Tests which checkpoints a node takes when the total size of its memtables or Raft logs approaches the limit.

use super::*;

const NODE: NodeId = NodeId(1);
const KIB: usize = 1024;

/// Writes a value of `value_bytes` bytes to a key in `shard`.
fn fill(cluster: &mut Cluster, shard: ShardId, value_bytes: usize) {
    let mut names = (0..1_000).map(|number| format!("k{number}"));
    let name = names.find(|name| cluster.shard_and_leader(&key(name)).0 == shard).unwrap();
    cluster.answer(NODE, shard, put(write(&name, &"v".repeat(value_bytes)), Durability::Sync)).unwrap();
}

fn checkpoint(cluster: &Cluster, shard: ShardId) -> Option<LogIndex> {
    cluster.nodes[&NODE].shard_status(shard).unwrap().checkpoint
}

#[test]
fn only_memtables_above_their_share_are_written() {
    // Including the meta shard there are 16 replicas, so each has a share of 32 KiB.
    let mut cluster = Cluster::start(1, 15, &Settings { tables_bytes_max: 1_024 * KIB, ..Settings::default() });
    let shards: Vec<ShardId> = (1..=15).map(ShardId).collect();
    let before: Vec<_> = shards.iter().map(|shard| checkpoint(&cluster, *shard)).collect();
    let checkpoints_before = cluster.hooks.checkpoints;

    // With a slow disk, the memtables stay above half of the limit long enough for every replica to detect it.
    cluster.hooks.unwritten = Some(Default::default());
    for shard in &shards[2..] {
        fill(&mut cluster, *shard, 16 * KIB);
    }
    fill(&mut cluster, shards[0], 64 * KIB);
    cluster.run_ticks(20);
    assert_eq!(cluster.hooks.checkpoints, checkpoints_before, "the memtables are below half");

    fill(&mut cluster, shards[1], 300 * KIB);
    cluster.run_ticks(20);
    assert_eq!(cluster.hooks.checkpoints, checkpoints_before + 2);

    cluster.end_a_checkpoint();
    cluster.end_a_checkpoint();
    cluster.run_ticks(20);
    let written = shards.iter().zip(before).filter(|(shard, before)| checkpoint(&cluster, **shard) != *before);
    assert_eq!(Vec::from_iter(written.map(|(shard, _)| *shard)), shards[..2]);
}

#[test]
fn the_log_is_truncated_to_a_checkpoint_without_taking_another_one() {
    let settings = Settings { kept_bytes_max: 200 * KIB, kept_node_bytes_max: 200 * KIB, ..Settings::default() };
    let mut cluster = Cluster::start(1, 2, &settings);
    fill(&mut cluster, ShardId(1), 150 * KIB);
    cluster.run_ticks(20);
    let checkpoints_before = cluster.hooks.checkpoints;

    // This exceeds the node's limit, but the new entries alone stay below half of it.
    fill(&mut cluster, ShardId(2), 90 * KIB);
    cluster.run_ticks(20);
    assert_eq!(cluster.nodes[&NODE].replicas.get(ShardId(1)).unwrap().log_bytes(), 0);
    assert_eq!(cluster.hooks.checkpoints, checkpoints_before);

    // At this point no log entries are covered by a checkpoint, so freeing any requires a new one.
    fill(&mut cluster, ShardId(1), 110 * KIB);
    cluster.run_ticks(20);
    assert!(cluster.hooks.checkpoints > checkpoints_before);
}

#[test]
fn evenly_loaded_shards_take_checkpoints_before_their_logs_reach_the_nodes_limit() {
    // No shard comes near its own limits.
    let settings = Settings { kept_node_bytes_max: 600 * KIB, ..Settings::default() };
    for shards in [2, 12, 40] {
        let mut cluster = Cluster::start(1, shards, &settings);
        for shard in (1..=shards.into()).cycle().take(600) {
            fill(&mut cluster, ShardId(shard), 4 * KIB);
            let unconfirmed: usize = cluster.nodes[&NODE].replicas.iter().map(Replica::unconfirmed_bytes).sum();
            assert!(unconfirmed < 450 * KIB, "{unconfirmed} bytes in {shards} shards");
        }
    }
}

#[test]
fn a_rejected_write_names_the_full_memory_and_the_shard_that_holds_it() {
    let mut cluster = Cluster::start(1, 3, &Settings { kept_node_bytes_max: 200 * KIB, ..Settings::default() });

    // The disk never finishes the first checkpoint, so no other can start.
    cluster.hooks.unwritten = Some(Default::default());
    fill(&mut cluster, ShardId(2), 150 * KIB);
    cluster.run_ticks(20);
    fill(&mut cluster, ShardId(2), 300 * KIB);

    // Small writes have a reserve for as long as the node expects more large ones.
    cluster.run_ticks(120);
    let stall = WriteStall { cause: StallCause::RaftLogs, shard: ShardId(2) };
    assert_eq!(cluster.nodes[&NODE].status().write_stall, Some(stall));

    let (shard, _) = cluster.shard_and_leader(&key("a"));
    let request = cluster.ask(NODE, shard, put(write("a", "1"), Durability::Sync));
    cluster.run_ticks(20);
    let error = cluster.hooks.replies[&request].clone().unwrap_err().to_string();
    assert!(error.contains("memory for Raft logs is full, and it is waiting for checkpoints of shard 2"), "{error}");
}

#[test]
fn an_idle_meta_shard_stops_taking_checkpoints_for_the_wal_once_they_cover_its_log() {
    let mut cluster = Cluster::start(1, 1, &Settings::default());
    let ask_for_checkpoint = |cluster: &mut Cluster| {
        cluster.ask(NODE, ShardId(1), put(write("a", "1"), Durability::Sync));
        cluster.round();
        let [Input::Synced(report)] = &mut cluster.inputs.get_mut(&NODE).unwrap()[..] else { panic!("no WAL block") };
        report.wants_meta_checkpoint = true;
        cluster.run_ticks(20);
    };
    ask_for_checkpoint(&mut cluster);

    // Another replica's request leaves a mark in this replica's log.
    let outputs = &mut Vec::new();
    let node = cluster.nodes.get_mut(&NODE).unwrap();
    node.replicas
        .work_on(META_SHARD, &mut node.environment.context(outputs), |replica, _| replica.request_checkpoint());
    cluster.run_ticks(20);
    assert!(cluster.nodes[&NODE].replicas.get(META_SHARD).unwrap().log_bytes() > 0);

    let before = checkpoint(&cluster, META_SHARD);
    ask_for_checkpoint(&mut cluster);
    assert_eq!(checkpoint(&cluster, META_SHARD), before);
    assert_eq!(cluster.nodes[&NODE].replicas.get(META_SHARD).unwrap().log_bytes(), 0);
}

#[test]
fn a_follower_with_less_memory_than_its_leader_gets_marks_and_frees_its_log() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let shard = ShardId(1);
    let leader = cluster.leader(shard);
    let follower = NodeId(leader.0 % 3 + 1);
    let settings = &mut cluster.nodes.get_mut(&follower).unwrap().environment.settings;
    settings.active_bytes_max = 128 * KIB;
    settings.kept_bytes_max = 128 * KIB;

    for number in 0..60 {
        let write = write(&format!("k{number}"), &"v".repeat(16 * KIB));
        cluster.answer(leader, shard, put(write, Durability::Sync)).unwrap();
        let log_bytes = cluster.nodes[&follower].replicas.get(shard).unwrap().log_bytes();
        assert!(log_bytes < 256 * KIB, "{log_bytes} bytes after put {number}");
    }

    let applied = |node| cluster.nodes[&node].replicas.state(shard).unwrap().applied();
    assert_eq!(applied(follower), applied(leader));
}
