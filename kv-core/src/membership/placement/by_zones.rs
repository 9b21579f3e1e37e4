//! The placement of a new cluster that has zones, or many nodes. Zones come before balance: each shard has the least
//! crowding that the nodes allow, and within that its replicas go to the nodes with the least load by weight.
//!
//! Nodes of equal weight form *groups*, as small as the replication allows, and each shard stays within one. So a node
//! has as few partners, and as large batches, as in a cluster of three.
//!
//! Invariant: the result never changes. Each start computes it again from the founding record.

use std::collections::BTreeMap;

use super::{NodeRing, Zones, bounds, put_preferred_leaders_first};
use crate::model::{
    shard_map::NodeDescription,
    types::{META_SHARD, NodeId, Position, ShardId},
};

/// The same as [`place`](super::place), and the meta shard too.
#[must_use]
pub fn place_by_zones(
    nodes: &[NodeDescription],
    shards: &BTreeMap<ShardId, Position>,
    replication: u32,
) -> BTreeMap<ShardId, Vec<NodeId>> {
    let ring = NodeRing::new(nodes);
    let zones = Zones::of(nodes);
    let mut nodes = Vec::from_iter(ring.nodes.iter().copied().cloned());
    let all = ids(&nodes);

    // More groups are smaller ones, so the highest count that works wins. Dealing the nodes out in the order of their
    // zones spreads each zone over the groups.
    nodes.sort_by(|one, other| one.zone.cmp(&other.zone));
    let are_equal = nodes.iter().all(|node| node.weight == nodes[0].weight);
    let mut counts = (2..=nodes.len() / replication.max(1) as usize).rev().filter(|_| are_equal);
    let grouped = counts.find_map(|count| place_in_groups(&nodes, count, &zones, shards, replication));

    let placed = grouped.unwrap_or_else(|| place_in(&nodes, &zones, shards, replication));
    placed.into_iter().chain([(META_SHARD, choose(&zones, &all, zones.meta_replicas_max(&all)))]).collect()
}

/// Deals the nodes, which are sorted by zone, to so many groups. `None` if that crowds a zone more, or loads its nodes
/// unevenly.
fn place_in_groups(
    nodes: &[NodeDescription],
    count: usize,
    zones: &Zones,
    shards: &BTreeMap<ShardId, Position>,
    replication: u32,
) -> Option<Vec<(ShardId, Vec<NodeId>)>> {
    let group = |number| (Vec::from_iter(nodes.iter().skip(number).step_by(count).cloned()), BTreeMap::new());
    let mut groups = Vec::from_iter((0..count).map(group));
    let crowding = |nodes: &[NodeDescription]| zones.crowding_min(&ids(nodes), replication as usize);
    if groups.iter().any(|(group, _)| crowding(group) != crowding(nodes)) {
        return None;
    }

    // Groups can differ in size, so each shard goes to the one that then has the fewest shards for each node.
    for (shard, first) in shards {
        let (_, dealt) = groups.iter_mut().min_by_key(|(group, dealt)| (dealt.len() + 1) * 1_000 / group.len())?;
        dealt.insert(*shard, *first);
    }

    let placed = Vec::from_iter(groups.iter().flat_map(|(group, dealt)| place_in(group, zones, dealt, replication)));
    // Only nodes of one zone are compared: keeping the crowding low may load the zones differently.
    let is_even = |zone: &[NodeDescription]| {
        let loads = zone.iter().map(|node| placed.iter().filter(|(_, on)| on.contains(&node.node)).count());
        loads.clone().max() <= loads.min().map(|least| least + 1)
    };
    nodes.chunk_by(|one, other| one.zone == other.zone).all(is_even).then_some(placed)
}

fn place_in(
    group: &[NodeDescription],
    zones: &Zones,
    shards: &BTreeMap<ShardId, Position>,
    replication: u32,
) -> Vec<(ShardId, Vec<NodeId>)> {
    let ring = NodeRing::new(group);
    let ids = ids(ring.nodes.iter().copied());
    let weights: Vec<u64> = ring.nodes.iter().map(|node| u64::from(node.weight)).collect();
    let mut loads = vec![0_u64; ids.len()];
    let mut placed = Vec::with_capacity(shards.len());
    for first in shards.values() {
        let mut walk = ring.walk(*first);
        // Nodes of equal load stay in the order of the walk, so that shards do not all share the same nodes.
        let mut order = walk.clone();
        order.sort_by(|&one, &other| ((loads[one] + 1) * weights[other]).cmp(&((loads[other] + 1) * weights[one])));
        let chosen = choose(zones, &Vec::from_iter(order.iter().map(|node| ids[*node])), replication as usize);
        walk.retain(|node| chosen.contains(&ids[*node]));
        walk.iter().for_each(|node| loads[*node] += 1);
        placed.push(walk);
    }
    put_preferred_leaders_first(&mut placed, &bounds(&weights, shards.len(), shards.len()));
    let placed = placed.into_iter().map(|chosen| chosen.into_iter().map(|node| ids[node]).collect());
    shards.keys().copied().zip(placed).collect()
}

/// The first of these nodes with which the crowding stays the least possible.
fn choose(zones: &Zones, nodes: &[NodeId], replicas: usize) -> Vec<NodeId> {
    let crowding = zones.crowding_min(nodes, replicas);
    let mut chosen = Vec::new();
    for node in nodes {
        if chosen.len() < replicas && zones.count_in_same_zone(*node, &chosen) < crowding {
            chosen.push(*node);
        }
    }
    chosen
}

fn ids<'a>(nodes: impl IntoIterator<Item = &'a NodeDescription>) -> Vec<NodeId> {
    nodes.into_iter().map(|node| node.node).collect()
}
