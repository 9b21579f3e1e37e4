//! Planner tests for decisions based on free space, shard sizes and unreachable nodes.

use super::*;

impl Cluster {
    fn shards(&self) -> usize {
        self.map().shards.len() - 1
    }
}

#[test]
fn a_grown_cluster_splits_its_widest_shards_and_every_node_gets_a_share() {
    for nodes in [4, 5, 40] {
        let mut cluster = Cluster::new(3, 12, 3);
        let new: Vec<_> = (3..nodes).map(|_| cluster.join(1)).collect();
        cluster.planner_input = PlannerInput { shards_min: 4 * nodes, shards_max: 4_096, ..PlannerInput::default() };

        cluster.settle();
        assert_eq!(cluster.shards(), 4 * nodes);
        let widths: BTreeSet<_> = cluster
            .map()
            .shards
            .iter()
            .filter_map(|row| row.arc)
            .map(|arc| (arc.last.0 - arc.first.0).ilog2())
            .collect();
        assert!(widths.len() <= 2, "{widths:?}");

        for node in new {
            let share = (cluster.replicas(node), cluster.preferred(node));
            assert!((11..=14).contains(&share.0), "{share:?} with {nodes} nodes");
            assert!(share.1 >= 3, "{share:?} with {nodes} nodes");
            assert_eq!(cluster.map().members.standing(node), Standing::Active);
        }
    }
}

#[test]
fn a_shard_that_no_cut_makes_smaller_is_split_four_times() {
    let mut cluster = Cluster::new(3, 12, 3);
    cluster.planner_input =
        PlannerInput { oversized: [ShardId(5)].into(), shards_max: 4_096, ..PlannerInput::default() };
    cluster.settle();
    assert_eq!(cluster.shards(), 16);
}

#[test]
fn a_split_waits_for_acceptance_for_free_space_and_for_all_its_nodes() {
    let shards = |prepare: fn(&mut Cluster)| {
        let mut map = record(3, 1, 3).layout();
        map.members.awaits_acceptance = true;
        let mut cluster = Cluster { meta: TestCluster::new(&map), ..Cluster::new(3, 1, 3) };
        let oversized = [ShardId(1)].into();
        let bytes = [(ShardId(1), 100)].into();
        cluster.planner_input = PlannerInput { oversized, bytes, shards_max: 2, ..PlannerInput::default() };
        cluster.settle();
        assert_eq!(cluster.shards(), 1);
        cluster.plan(&ClusterCommand::Accept);
        prepare(&mut cluster);
        cluster.settle();
        cluster.shards()
    };
    assert_eq!(shards(|cluster| cluster.planner_input.free_space = [(NodeId(2), 51)].into()), 2);
    assert_eq!(shards(|cluster| cluster.planner_input.free_space = [(NodeId(2), 49)].into()), 1);
    assert_eq!(shards(|cluster| cluster.unreachable = [NodeId(2)].into()), 1);
}

#[test]
fn a_node_without_free_space_gets_nothing_and_no_shard_shrinks_for_it() {
    for is_replacement in [false, true] {
        let mut cluster = Cluster::new(3, 12, 3);
        let new = cluster.join(1);
        if is_replacement {
            cluster.set_member_state(2, Standing::Leaving);
        }
        cluster.planner_input.bytes = (1..=12).map(|shard| (ShardId(shard), 100)).collect();
        cluster.planner_input.free_space.insert(new, 99);
        cluster.settle();
        assert_eq!((cluster.replicas(new), cluster.replicas(NodeId(2))), (0, 12));
        cluster.planner_input.free_space.insert(new, 101);
        cluster.settle();
        assert_eq!(cluster.replicas(new), if is_replacement { 12 } else { 9 });
    }
}

#[test]
fn the_meta_shard_drops_two_unreachable_voters_of_five_but_not_one_of_three() {
    for (nodes, silent, voters) in [(5, 2, 3), (5, 1, 5), (3, 1, 3), (5, 4, 5)] {
        let mut cluster = Cluster::new(nodes, 4, 3);
        cluster.unreachable = (1..=silent).map(NodeId).collect();
        cluster.planner_input.long_unreachable = cluster.unreachable.clone();
        cluster.settle();
        assert_eq!(cluster.map().shards[0].replicas.len(), voters, "{silent} of {nodes}");
        cluster.unreachable.clear();
        cluster.settle();
        assert_eq!(cluster.map().shards[0].replicas.len() as u64, nodes);
    }
}

#[test]
fn the_replacement_of_an_unreachable_node_takes_nothing_from_the_others() {
    let mut cluster = Cluster::new(3, 12, 3);
    cluster.unreachable.insert(NodeId(2));
    cluster.join(1);
    cluster.settle();
    cluster.set_member_state(2, Standing::Leaving);
    cluster.settle();
    assert_eq!(cluster.moved, 13);
}
