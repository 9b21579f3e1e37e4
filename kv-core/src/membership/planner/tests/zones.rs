//! Property tests for zone-aware placement. The optimum is found by brute force over all subsets of the nodes.

use proptest::prelude::*;

use super::*;
use crate::{
    membership::bootstrap::{Placement, tests::zoned},
    model::level::Level,
};

/// Returns the largest number of `nodes` in any single zone, computed independently of the code under test.
fn most_in_a_zone(map: &ShardMap, nodes: &[NodeId]) -> usize {
    let zone = |node: &NodeId| &map.node(map.members.hosts.of(*node)).unwrap().zone;
    let beside = |node| {
        nodes.iter().filter(|other| *other == node || (!zone(node).is_empty() && zone(other) == zone(node))).count()
    };
    nodes.iter().map(beside).max().unwrap()
}

fn active(map: &ShardMap) -> Vec<NodeId> {
    map.nodes.iter().map(|node| node.node).filter(|node| map.members.standing(*node).takes_replicas()).collect()
}

/// Tries every way to place `replicas` replicas on the active nodes, and returns the lowest possible number of replicas
/// in the most crowded zone. Returns `None` if there are too few active nodes.
fn lowest_crowding(map: &ShardMap, replicas: usize) -> Option<usize> {
    let nodes = active(map);
    let sets = (0_u32..1 << nodes.len()).filter(|set| set.count_ones() as usize == replicas);
    let of = |set: u32| (0..nodes.len()).filter(|at| set >> at & 1 == 1).map(|at| nodes[at]).collect::<Vec<_>>();
    sets.map(|set| most_in_a_zone(map, &of(set))).min()
}

/// Asserts that a `Plan` command doesn't make a shard's zone diversity worse, as measured by the number of replicas in
/// its most crowded zone. The check is skipped if the replica count changes, or if one of the shard's nodes has to give
/// up its replica.
pub(super) fn check_command(map: &ShardMap, command: &ClusterCommand) {
    let ClusterCommand::Plan { shard, nodes, .. } = command else { return };
    let before = map.row(*shard).unwrap().nodes();
    if nodes.len() == before.len() && before.iter().all(|node| map.members.standing(*node).takes_replicas()) {
        assert!(most_in_a_zone(map, nodes) <= most_in_a_zone(map, &before), "{command:?} from {before:?}");
    }
}

/// Asserts that every shard is on active nodes and spread across zones as well as possible, and that the meta shard
/// survives the loss of a zone if any replica count would allow that.
fn check_spread(cluster: &Cluster) {
    let map = cluster.map();
    let best: Vec<_> = (1..=5).map(|replicas| lowest_crowding(&map, replicas)).collect();
    for row in &map.shards {
        let nodes = row.nodes();
        assert!(nodes.iter().all(|node| active(&map).contains(node)), "{row:?} in {map:?}");
        assert_eq!(Some(most_in_a_zone(&map, &nodes)), best[nodes.len() - 1], "{row:?} in {map:?}");
        assert!(row.shard == META_SHARD || nodes.len() == cluster.replication, "{row:?}");
    }
    let meta = map.shards[0].nodes();
    assert!(best[2] != Some(1) || 2 * most_in_a_zone(&map, &meta) < meta.len(), "{meta:?} in {map:?}");
}

#[test]
fn a_zone_that_was_drained_gets_a_replica_of_each_shard_again() {
    let mut cluster = Cluster::bootstrapped(&zoned("aabbcc", 12, 3));
    for member_state in [Standing::Draining, Standing::Active] {
        for node in [5, 6] {
            cluster.set_member_state(node, member_state);
            cluster.settle();
            check_spread(&cluster);
        }
    }
    for node in (1..=6).map(NodeId) {
        assert!((5..=7).contains(&cluster.replicas(node)), "{:?}", cluster.map());
        assert!(cluster.preferred(node) > 0, "{:?}", cluster.map());
    }
}

#[test]
fn an_older_bootstrap_layout_is_repaired_at_level_3_once_accepted_and_only_where_it_must_be() {
    let mut map = BootstrapRecord { placement: Placement::ByLoad, ..zoned("aabbc", 12, 3) }.layout();
    map.members.awaits_acceptance = true;
    let mut cluster = Cluster { meta: TestCluster::new(&map), ..Cluster::new(5, 12, 3) };
    cluster.settle();
    cluster.meta.level = Level::MEMBERS;
    cluster.plan(&ClusterCommand::Accept);
    cluster.settle();
    assert_eq!((cluster.moved, shards_with_shared_zone(&cluster)), (0, 3));
    cluster.meta.level = Level::ZONE_PLACEMENT;
    cluster.settle();
    assert_eq!((cluster.moved, shards_with_shared_zone(&cluster)), (3, 0));
}

#[test]
fn an_unreachable_node_does_not_make_the_meta_shard_crowd_a_zone() {
    let mut cluster = Cluster::bootstrapped(&zoned("aaabc", 4, 3));
    let new = cluster.join_in("b", 1);
    cluster.unreachable.insert(new);
    cluster.settle();
    assert_eq!(cluster.map().shards[0].replicas.len(), 3);
    cluster.unreachable.clear();
    cluster.settle();
    check_spread(&cluster);
    assert_eq!(cluster.map().shards[0].replicas.len(), 5);

    let mut cluster = Cluster::bootstrapped(&BootstrapRecord { placement: Placement::ByLoad, ..zoned("aaabc", 4, 3) });
    cluster.unreachable.insert(NodeId(5));
    cluster.settle();
    assert_eq!(cluster.map().shards[0].replicas.len(), 5);
    cluster.unreachable.clear();
    cluster.settle();
    check_spread(&cluster);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_bootstrap_layout_is_maximally_spread_and_balanced_in_each_zone(
        zones in "[a-d]{5,9}", shards in 1_u32..40, replication in 1_u32..=5, heavy in 0_usize..20,
    ) {
        let mut record = zoned(&zones, shards, replication);
        record.members.iter_mut().skip(heavy).take(1).for_each(|member| member.weight = 4);
        let mut cluster = Cluster::bootstrapped(&record);
        check_spread(&cluster);
        cluster.settle();
        prop_assert_eq!(cluster.moved, 0);
        for one in &record.members {
            for other in record.members.iter().filter(|other| (&other.zone, other.weight) == (&one.zone, one.weight)) {
                prop_assert!(cluster.replicas(one.node) <= cluster.replicas(other.node) + 1);
            }
        }
    }

    #[test]
    fn shards_are_as_spread_as_can_be_after_joins_drains_deaths_and_removals(
        zones in "[a-c]{5,7}",
        is_old: bool,
        has_five: bool,
        steps in prop::collection::vec((0_u8..6, 0_usize..100, "[a-e]?"), 1..8),
    ) {
        let placement = if is_old { Placement::ByLoad } else { Placement::ByZones };
        let mut cluster = Cluster::bootstrapped(&BootstrapRecord { placement, ..zoned(&zones, 12, if has_five { 5 } else { 3 }) });

        for (kind, number, zone) in steps {
            let map = cluster.map();
            let active = active(&cluster.map());
            let node = active[number % active.len()];
            let of_zone = active.iter().filter(|other| map.node(**other).unwrap().zone == map.node(node).unwrap().zone);
            let departing: Vec<NodeId> = if kind == 0 { of_zone.copied().collect() } else { vec![node] };

            match kind {
                0..=2 if active.len() >= departing.len() + cluster.replication => {
                    let member_state = if kind == 2 { Standing::Leaving } else { Standing::Draining };
                    departing.iter().for_each(|node| cluster.set_member_state(node.0, member_state));
                }
                3 if active.len() > 5 => cluster.set_member_state(node.0, Standing::Dead),
                4 if map.nodes.len() < 10 => drop(cluster.join_in(&zone, 1 + number as u32 % 3)),
                _ => map.nodes.iter().for_each(|node| cluster.set_member_state(node.node.0, Standing::Active)),
            }

            let map = cluster.map();
            let is_dead = |node: &NodeId| map.members.standing(*node) == Standing::Dead;
            cluster.unreachable = map.nodes.iter().map(|node| node.node).filter(is_dead).collect();
            cluster.settle();
            check_spread(&cluster);
        }
    }
}
