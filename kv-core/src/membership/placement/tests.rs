//! Property tests for replica placement, and the measurements behind the table in its documentation.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::model::{
    ring::arcs,
    shard_map::ReplicaPlace,
    types::{Epoch, ReplicaId},
};

type Placed = BTreeMap<ShardId, Vec<NodeId>>;

fn node(id: u64, zone: &str, weight: u32) -> NodeDescription {
    NodeDescription {
        node: NodeId(id),
        incarnation: Default::default(),
        peer_address: String::new(),
        client_address: String::new(),
        zone: zone.to_owned(),
        weight,
    }
}

/// Creates nodes of equal weight with the given ids, each in its own zone.
fn nodes(ids: impl IntoIterator<Item = u64>) -> Vec<NodeDescription> {
    ids.into_iter().map(|id| node(id, "", 1)).collect()
}

fn shards(count: u32) -> BTreeMap<ShardId, Position> {
    (1..).map(ShardId).zip(arcs(count).into_iter().map(|arc| arc.first)).collect()
}

fn loads(placed: &Placed) -> BTreeMap<NodeId, usize> {
    let mut loads = BTreeMap::new();
    placed.values().flatten().for_each(|node| *loads.entry(*node).or_insert(0) += 1);
    loads
}

fn preferred(placed: &Placed) -> BTreeMap<NodeId, usize> {
    let mut preferred = BTreeMap::new();
    placed.values().for_each(|nodes| *preferred.entry(nodes[0]).or_insert(0) += 1);
    preferred
}

fn pairs(placed: &Placed) -> BTreeSet<(ShardId, NodeId)> {
    placed.iter().flat_map(|(shard, nodes)| nodes.iter().map(|node| (*shard, *node))).collect()
}

fn rows(placed: &Placed) -> Vec<ShardRow> {
    let mut last = 0;
    let mut row = |(shard, nodes): (&ShardId, &Vec<NodeId>)| ShardRow {
        shard: *shard,
        arc: (*shard != META_SHARD).then(|| arcs(placed.len() as u32 - 1)[shard.0 as usize - 1]),
        epoch: Epoch(1),
        replicas: nodes
            .iter()
            .map(|node| {
                last += 1;
                ReplicaPlace { replica: ReplicaId(last), node: *node }
            })
            .collect(),
    };
    placed.iter().map(&mut row).collect()
}

fn whole(nodes: &[NodeDescription], count: u32, replication: u32) -> Placed {
    let mut placed = place(nodes, &shards(count), replication);
    placed.insert(META_SHARD, place_meta(nodes));
    placed
}

/// Checks the placement algorithm's output against golden values. A change would move replicas in clusters that are
/// bootstrapped but haven't reached their target placement yet.
#[test]
fn golden_placement() {
    let leaders: Vec<u64> = place(&nodes(1..=3), &shards(12), 3).values().map(|nodes| nodes[0].0).collect();
    assert_eq!(leaders, [3, 2, 2, 3, 1, 2, 2, 2, 3, 3, 3, 1]);
    let fifth: Vec<u64> = place(&nodes(1..=10), &shards(12), 3)[&ShardId(5)].iter().map(|node| node.0).collect();
    assert_eq!(fifth, [8, 7, 9]);
}

/// Placement statistics over several sets of node ids: the worst load imbalance, and the average fraction of replicas
/// that move when a node joins or leaves.
#[derive(Default)]
struct Figures {
    replicas_worst: f64,
    preferred_worst: f64,
    join: f64,
    join_between_old: f64,
    leave: f64,
    leave_between_old: f64,
}

const SETS: u64 = 8;

fn figures(count: u64, shard_count: u32) -> Figures {
    let mut figures = Figures::default();
    let shards = shards(shard_count);
    for set in 0..SETS {
        let ids: Vec<u64> = (1..=count).map(|id| id + set * 1_000).collect();
        let before = place(&nodes(ids.clone()), &shards, 3);
        let total = (shards.len() * 3) as f64;
        let mean = total / count as f64;
        let most = |loads: BTreeMap<NodeId, usize>| *loads.values().max().unwrap() as f64;
        figures.replicas_worst = figures.replicas_worst.max(most(loads(&before)) / mean);
        figures.preferred_worst = figures.preferred_worst.max(most(preferred(&before)) * 3.0 / mean);

        let joined = count + 1 + set * 1_000;
        let after = place(&nodes(ids.iter().copied().chain([joined])), &shards, 3);
        let moved: Vec<_> = pairs(&after).difference(&pairs(&before)).copied().collect();
        let between = moved.iter().filter(|(_, node)| *node != NodeId(joined)).count();
        figures.join += moved.len() as f64 / total / SETS as f64;
        figures.join_between_old += between as f64 / total / SETS as f64;

        if count > 3 {
            let left = ids[(set * 7 % count) as usize];
            let after = place(&nodes(ids.iter().copied().filter(|id| *id != left)), &shards, 3);
            let moved = pairs(&after).difference(&pairs(&before)).count();
            let needed = loads(&before).get(&NodeId(left)).copied().unwrap_or(0);
            figures.leave += moved as f64 / total / SETS as f64;
            figures.leave_between_old += (moved - needed) as f64 / total / SETS as f64;
        }
    }
    figures
}

/// Measures the figures in the placement module's documentation. Run with `--ignored --nocapture` to print them.
#[test]
#[ignore = "slow"]
fn the_figures_in_the_documentation() {
    println!("nodes shards | replicas preferred | join ideal between-old | leave ideal between-old");
    for count in [3, 4, 5, 10, 30, 100] {
        for shard_count in [12, 4 * count as u32, 64 * count as u32] {
            let f = figures(count, shard_count);
            let ideal = 1.0 / count as f64;
            let mean = f64::from(shard_count) * 3.0 * ideal;
            let preferred_mean = f64::from(shard_count) * ideal;

            assert!(f.replicas_worst <= (mean.ceil() + 1.0) / mean + 1e-9, "the bound");
            assert!(f.preferred_worst <= (preferred_mean.ceil() + 1.0) / preferred_mean + 1e-9, "the bound");
            assert!(f.join_between_old <= 0.04, "more moves than is documented");
            assert!(f.leave_between_old <= 0.05, "more moves than is documented");
            assert!(f.join <= ideal + 0.06, "more moves than is documented");
            assert!(f.leave <= ideal + 0.05, "more moves than is documented");

            println!(
                "{count:5} {shard_count:6} | {:8.2} {:5.2} | {:4.3} {:5.3} {:11.3} | {:5.3} {:5.3} {:11.3}",
                f.replicas_worst,
                f.preferred_worst,
                f.join,
                1.0 / (count + 1) as f64,
                f.join_between_old,
                f.leave,
                1.0 / count as f64,
                f.leave_between_old,
            );
        }
    }
}

fn apply(rows: &mut [ShardRow], step: Step, replica: &mut u64) {
    let (Step::Add { shard, .. } | Step::Prefer { shard, .. } | Step::Remove { shard, .. }) = step;
    let row = rows.iter_mut().find(|row| row.shard == shard).unwrap();
    match step {
        Step::Add { node, .. } => {
            assert_eq!(row.replica_on(node), None);
            *replica += 1;
            row.replicas.push(ReplicaPlace { replica: ReplicaId(*replica), node });
        }
        Step::Prefer { node, .. } => {
            let index = row.replicas.iter().position(|place| place.node == node).unwrap();
            assert_ne!(index, 0);
            row.replicas[..=index].rotate_right(1);
        }
        Step::Remove { node, .. } => {
            let index = row.replicas.iter().position(|place| place.node == node).unwrap();
            row.replicas.remove(index);
        }
    }
}

fn some_nodes(max: usize) -> impl Strategy<Value = Vec<NodeDescription>> {
    let one = (1_u64..40, 0_u64..4, prop::sample::select(vec![1_u32, 1, 1, 2, 5]));
    prop::collection::btree_map(1_u64..40, one, 1..max).prop_map(|nodes| {
        let described = |(id, (_, zone, weight))| {
            let zone = if zone == 0 { String::new() } else { format!("zone-{zone}") };
            node(id, &zone, weight)
        };
        nodes.into_iter().map(described).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_shard_has_its_replicas_and_no_node_more_than_its_bound(
        nodes in some_nodes(20), count in 1_u32..60, replication in 1_u32..6,
    ) {
        let placed = place(&nodes, &shards(count), replication);
        let replication = (replication as usize).min(nodes.len());
        for chosen in placed.values() {
            prop_assert_eq!(chosen.len(), replication);
            prop_assert_eq!(chosen.iter().collect::<BTreeSet<_>>().len(), replication);
        }
        let weights: Vec<u64> = nodes.iter().map(|node| u64::from(node.weight)).collect();
        let most = bounds(&weights, count as usize * replication, count as usize);
        let loads = loads(&placed);
        let preferred = preferred(&placed);
        let over: usize = nodes
            .iter()
            .zip(&most)
            .map(|(node, most)| loads.get(&node.node).map_or(0, |load| load.saturating_sub(*most)))
            .sum();
        prop_assert_eq!(over, 0);
        let equal = weights.iter().all(|weight| *weight == weights[0]);
        let most = (count as usize).div_ceil(nodes.len()) + 1;
        prop_assert!(!equal || preferred.values().all(|count| *count <= most));
    }

    #[test]
    fn equal_zones_rarely_get_two_replicas_of_a_shard(zones in 3_u64..6, each in 1_u64..6, count in 1_u32..60) {
        let nodes: Vec<_> = (1..=zones * each).map(|id| node(id, &format!("zone-{}", id % zones), 1)).collect();
        let placed = place(&nodes, &shards(count), 3);
        let zones_of = |chosen: &Vec<NodeId>| chosen.iter().map(|node| node.0 % zones).collect::<BTreeSet<_>>().len();
        let shared = placed.values().filter(|chosen| zones_of(chosen) < 3).count();
        // With as many zones as replicas, no shard has two replicas in one zone. With more zones, too few zones may
        // have capacity left for the last shards.
        prop_assert!(shared <= if zones == 3 { 0 } else { 2 }, "{} shards", shared);
    }

    #[test]
    fn placement_is_independent_of_node_order(nodes in some_nodes(12), turn in 0_usize..12) {
        let mut turned = nodes.clone();
        turned.rotate_left(turn % nodes.len());
        prop_assert_eq!(whole(&nodes, 12, 3), whole(&turned, 12, 3));
    }

    #[test]
    #[ignore = "slow"]
    fn steps_reach_the_target_and_never_reduce_replicas_below_it(
        before in some_nodes(10), after in some_nodes(10), count in 1_u32..13,
        old_replication in 1_u32..6, replication in 1_u32..6,
    ) {
        let mut rows = rows(&whole(&before, count, old_replication));
        let target = whole(&after, count, replication);
        let initial_replicas: usize = rows.iter().map(|row| row.replicas.len()).sum();
        let wanted: usize = target.values().map(Vec::len).sum();
        let least: BTreeMap<_, _> =
            rows.iter().map(|row| (row.shard, row.replicas.len().min(target[&row.shard].len()))).collect();

        let mut steps = 0;
        let mut replica = 1_000;
        while let Some(step) = next_step(&after, &rows, replication) {
            apply(&mut rows, step, &mut replica);
            steps += 1;
            // Each replica is added or removed at most once, and each preferred leader changes at most once.
            prop_assert!(steps <= initial_replicas + wanted + rows.len(), "it does not end");
            prop_assert!(rows.iter().all(|row| row.replicas.len() >= least[&row.shard]));
        }

        for row in &rows {
            let held: BTreeSet<_> = row.replicas.iter().map(|place| place.node).collect();
            prop_assert_eq!(held, target[&row.shard].iter().copied().collect::<BTreeSet<_>>());
            prop_assert_eq!(row.preferred_leader(), Some(target[&row.shard][0]));
        }
    }
}

#[test]
fn the_meta_shard_is_placed_on_the_lowest_ids_of_distinct_zones() {
    let ids = |nodes: &[NodeDescription]| place_meta(nodes).into_iter().map(|node| node.0).collect::<Vec<_>>();
    assert_eq!(ids(&nodes([4])), [4]);
    assert_eq!(ids(&nodes([9, 2, 5])), [2, 5, 9]);
    assert_eq!(ids(&nodes(1..=9)), [1, 2, 3, 4, 5]);
    let zoned = [node(1, "a", 1), node(2, "a", 1), node(3, "a", 1), node(4, "b", 1), node(5, "c", 1), node(6, "c", 1)];
    assert_eq!(ids(&zoned), [1, 2, 3, 4, 5]);
    let two = [
        node(1, "a", 1),
        node(2, "a", 1),
        node(3, "b", 1),
        node(4, "b", 1),
        node(5, "c", 1),
        node(6, "d", 1),
        node(7, "e", 1),
    ];
    assert_eq!(ids(&two), [1, 3, 5, 6, 7]);
}

#[test]
fn a_node_without_weight_holds_nothing() {
    let mut nodes = nodes(1..=4);
    nodes[1].weight = 0;
    assert!(!loads(&whole(&nodes, 12, 3)).contains_key(&NodeId(2)));
    assert!(place(&[], &shards(3), 3).values().all(Vec::is_empty));
}
