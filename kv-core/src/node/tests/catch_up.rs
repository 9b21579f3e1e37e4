//! Tests that a node that was unreachable reports having caught up only once it really has.

use super::*;

#[test]
fn a_rejoining_node_is_caught_up_once_it_applies_the_entries_it_missed() {
    // Apply only one entry per turn, so that there is a period in which the node is serving but still lagging.
    let settings = Settings { apply_bytes_max: 1, ..Settings::default() };
    let away = NodeId(3);
    let mut cluster = Cluster::start_without(Some(away), 3, 1, &settings);
    cluster.hooks.waits_for_inputs = true;
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    for round in 0..60 {
        cluster.answer(leader, shard, put(write("a", &round.to_string()), Durability::Sync)).unwrap();
    }
    let status = |cluster: &Cluster, node| cluster.nodes[&node].shard_status(shard).unwrap();
    assert!(cluster.nodes[&away].lagging_shard().is_some(), "it has heard of no leader");
    assert_eq!(cluster.nodes[&leader].lagging_shard(), None);

    cluster.hooks.isolated = None;
    let committed = status(&cluster, leader).commit;
    let mut ticks_behind = 0;
    while cluster.nodes[&away].lagging_shard().is_some() {
        ticks_behind += u64::from(status(&cluster, away).leader.is_some());
        cluster.run_ticks(1);
        assert!(ticks_behind < 1_000, "{:?}", status(&cluster, away));
    }
    assert!(status(&cluster, away).applied >= committed);
    assert!(ticks_behind > settings.election_ticks, "it took a while: {ticks_behind}");
    cluster.run_ticks(200);
    assert!(cluster.nodes.values().all(|node| node.lagging_shard().is_none()));
    assert!(!cluster.nodes[&away].replicas.quiescent().is_empty(), "a replica that has caught up may be quiescent");
}

#[test]
fn a_partitioned_node_lags_until_it_applies_the_entries_it_missed() {
    let settings = Settings { apply_bytes_max: 1, ..Settings::default() };
    let mut cluster = Cluster::start(3, 1, &settings);
    cluster.hooks.waits_for_inputs = true;
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let away = NodeId(leader.0 % 3 + 1);
    assert_eq!(cluster.nodes[&away].lagging_shard(), None);
    cluster.hooks.isolated = Some(away);
    for round in 0..60 {
        cluster.answer(leader, shard, put(write("a", &round.to_string()), Durability::Sync)).unwrap();
    }
    cluster.hooks.isolated = None;
    let committed = cluster.nodes[&leader].shard_status(shard).unwrap().commit;
    cluster.run_ticks(2 * settings.election_ticks);
    assert_eq!(cluster.nodes[&away].lagging_shard(), Some(shard));
    cluster.run_ticks(200);
    assert_eq!(cluster.nodes[&away].lagging_shard(), None);
    assert!(cluster.nodes[&away].shard_status(shard).unwrap().applied >= committed);
}
