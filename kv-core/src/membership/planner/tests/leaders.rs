//! Planner tests for preferred leaders: spread, gathered, restricted to a zone, or chosen by an operator.

use super::*;
use crate::{
    membership::bootstrap::{Placement, tests::zoned},
    model::{cluster_settings::zone_hash, level::Level},
};

/// Bootstraps a test cluster whose feature level enables automatic placement of preferred leaders.
fn with_leader_placement(record: &BootstrapRecord) -> Cluster {
    let mut cluster = Cluster::bootstrapped(record);
    cluster.meta.level = Level::LEADER_PLACEMENT;
    cluster
}

/// Returns, for each node, the number of data shards for which it is the preferred leader.
fn counts(cluster: &Cluster) -> Vec<usize> {
    cluster.map().nodes.iter().map(|node| cluster.preferred(node.node)).collect()
}

/// Returns the node that is the preferred leader of every data shard, if there is one.
fn leader_of_all(cluster: &Cluster) -> Option<NodeId> {
    let map = cluster.map();
    map.nodes.iter().map(|node| node.node).find(|node| cluster.preferred(*node) == map.shards.len() - 1)
}

/// Makes a node the preferred leader of a shard, as an operator would.
fn choose(cluster: &mut Cluster, shard: ShardId, leader: NodeId) {
    let map = cluster.map();
    let row = map.row(shard).unwrap();
    let mut nodes = row.nodes();
    nodes.sort_by_key(|node| *node != leader);

    cluster.plan(&ClusterCommand::SetPreferredLeader { shard, epoch: row.epoch, nodes });
    cluster.planner_input.operator_chosen_leaders.insert(shard);
}

#[test]
fn the_leaders_of_a_new_cluster_end_within_one_of_even_and_no_replica_moves() {
    for nodes in 3..=12_u32 {
        // Like a real bootstrap, form groups once there are enough nodes for two of them.
        let placement = if nodes >= 6 { Placement::ByZones } else { Placement::ByLoad };
        for shards in [12, 4 * nodes] {
            let mut cluster =
                with_leader_placement(&BootstrapRecord { placement, ..record(u64::from(nodes), shards, 3) });
            cluster.settle();

            let led = counts(&cluster);
            let gap = led.iter().max().unwrap() - led.iter().min().unwrap();
            assert!(gap <= 1, "{nodes} nodes lead {led:?} of {shards} shards");
            assert_eq!(cluster.moved, 0, "{nodes} nodes with {shards} shards");
        }
    }
}

#[test]
fn the_leaders_stay_as_bootstrapped_until_the_cluster_has_the_level_and_its_plan_is_accepted() {
    let mut below_the_level = Cluster::new(3, 12, 3);
    below_the_level.settle();
    assert_eq!(counts(&below_the_level), [2, 5, 5]);

    let mut map = record(3, 12, 3).layout();
    map.members.awaits_acceptance = true;
    let mut upgraded = Cluster { meta: TestCluster::new(&map), ..Cluster::new(3, 12, 3) };
    upgraded.meta.level = Level::LEADER_PLACEMENT;
    upgraded.settle();
    assert_eq!(counts(&upgraded), [2, 5, 5]);

    upgraded.plan(&ClusterCommand::Accept);
    upgraded.settle();
    assert_eq!(counts(&upgraded), [4, 4, 4]);
}

#[test]
fn spread_leaders_follow_the_weights() {
    let mut initial = record(3, 12, 3);
    initial.members[0].weight = 2;
    let mut cluster = with_leader_placement(&initial);
    cluster.settle();
    assert_eq!(counts(&cluster), [6, 3, 3]);
}

#[test]
fn the_leaders_of_three_nodes_gather_on_one_and_spread_again() {
    let mut cluster = with_leader_placement(&record(3, 12, 3));
    cluster.planner_input.gathers_leaders = true;
    cluster.settle();
    assert!(leader_of_all(&cluster).is_some(), "{:?}", counts(&cluster));

    cluster.planner_input.gathers_leaders = false;
    cluster.settle();
    assert_eq!(counts(&cluster), [4, 4, 4]);
    assert_eq!(cluster.moved, 0);
}

#[test]
fn no_row_changes_while_the_highest_ranked_node_is_unreachable() {
    let mut gathered = with_leader_placement(&record(3, 12, 3));
    gathered.planner_input.gathers_leaders = true;
    gathered.settle();
    let highest = leader_of_all(&gathered).unwrap();

    // The node's shards keep it as their preferred leader, so a restart reorders nothing.
    gathered.unreachable.insert(highest);
    assert!(gathered.commands().is_empty(), "{:?}", gathered.commands());

    // Shards that prefer other nodes wait for it, instead of gathering on the second-best node in the meantime.
    let mut waiting = with_leader_placement(&record(3, 12, 3));
    waiting.planner_input.gathers_leaders = true;
    waiting.unreachable.insert(highest);
    assert!(waiting.commands().is_empty(), "{:?}", waiting.commands());

    waiting.unreachable.clear();
    waiting.settle();
    assert_eq!(leader_of_all(&waiting), Some(highest));
}

#[test]
fn leaders_gather_on_the_node_of_the_highest_weight() {
    for heavy in 0..3 {
        let mut initial = record(3, 12, 3);
        initial.members[heavy].weight = 2;
        let mut cluster = with_leader_placement(&initial);
        cluster.planner_input.gathers_leaders = true;
        cluster.settle();
        assert_eq!(leader_of_all(&cluster), Some(initial.members[heavy].node));
    }
}

#[test]
fn the_leader_zone_comes_before_the_weights_in_both_modes() {
    let mut initial = zoned("abc", 12, 3);
    initial.members[0].weight = 3;

    for gathers_leaders in [false, true] {
        let mut cluster = with_leader_placement(&initial);
        cluster.planner_input.gathers_leaders = gathers_leaders;
        for (zone, node) in [("b", 2), ("c", 3), ("a", 1)] {
            cluster.planner_input.leader_zone = Some(zone_hash(zone));
            cluster.settle();
            assert_eq!(leader_of_all(&cluster), Some(NodeId(node)), "zone {zone}, gathered: {gathers_leaders}");
        }
    }
}

#[test]
fn spread_leaders_are_even_within_the_leader_zone() {
    let mut cluster = with_leader_placement(&zoned("aab", 12, 3));
    cluster.planner_input.leader_zone = Some(zone_hash("a"));
    cluster.settle();
    assert_eq!(counts(&cluster), [6, 6, 0]);
}

#[test]
fn shards_without_a_replica_in_the_leader_zone_are_spread_over_the_other_nodes() {
    let mut cluster = with_leader_placement(&zoned("abcd", 12, 3));
    cluster.planner_input.leader_zone = Some(zone_hash("a"));
    cluster.settle();

    assert_eq!(cluster.replicas(NodeId(1)), 9);
    assert_eq!(counts(&cluster), [9, 1, 1, 1]);
    assert_eq!(cluster.moved, 0);
}

#[test]
fn an_unreachable_node_in_the_leader_zone_gets_no_leaders() {
    let mut cluster = with_leader_placement(&zoned("abc", 12, 3));
    cluster.settle();

    cluster.planner_input.leader_zone = Some(zone_hash("a"));
    cluster.unreachable.insert(NodeId(1));
    assert!(cluster.commands().is_empty(), "{:?}", cluster.commands());
}

#[test]
fn a_chosen_leader_stays_in_each_mode_until_its_mark_is_gone() {
    for (gathers_leaders, zone, with_marks, without_marks) in [
        (false, None, [8, 2, 2], [4, 4, 4]),
        (false, Some("b"), [8, 4, 0], [0, 12, 0]),
        (true, Some("c"), [8, 0, 4], [0, 0, 12]),
    ] {
        let mut cluster = with_leader_placement(&zoned("abc", 12, 3));
        cluster.planner_input.gathers_leaders = gathers_leaders;
        cluster.planner_input.leader_zone = zone.map(zone_hash);
        for shard in 1..=8 {
            choose(&mut cluster, ShardId(shard), NodeId(1));
        }

        let before = cluster.map();
        cluster.settle();
        assert_eq!(cluster.map().shards[1..=8], before.shards[1..=8], "zone {zone:?}");
        assert_eq!(counts(&cluster), with_marks, "zone {zone:?}");

        cluster.planner_input.operator_chosen_leaders.clear();
        cluster.settle();
        assert_eq!(counts(&cluster), without_marks, "zone {zone:?}");
    }
}
