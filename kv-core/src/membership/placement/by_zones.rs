//! Initial replica placement for a cluster that has zones or many nodes.
//!
//! Zone diversity takes priority over balance. Each shard gets the lowest *crowding* (the largest number of its
//! replicas in any one zone) that the nodes allow. Within that constraint, replicas go to the nodes with the lowest
//! load relative to their weight.
//!
//! Nodes of equal weight are divided into *groups*, as small as the replication factor allows, and each shard is placed
//! within one group. A node then shares shards with as few peers as in a three-node cluster, and its message batches
//! are just as large.
//!
//! Invariant: the output for a given input never changes, because every node recomputes it from the bootstrap record at
//! each start.

use std::collections::BTreeMap;

use super::{NodeRing, Zones, bounds, put_preferred_leaders_first};
use crate::model::{
    shard_map::NodeDescription,
    types::{META_SHARD, NodeId, Position, ShardId},
};

/// Places shards on nodes, giving zone diversity priority over balance. The arguments and result are as for
/// [`place`](super::place), except that the result also includes the meta shard.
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

    // Smaller groups are better, so use the highest group count that works. Assigning nodes round-robin in zone order
    // spreads each zone across the groups.
    nodes.sort_by(|one, other| one.zone.cmp(&other.zone));
    let are_equal = nodes.iter().all(|node| node.weight == nodes[0].weight);
    let mut counts = (2..=nodes.len() / replication.max(1) as usize).rev().filter(|_| are_equal);
    let grouped = counts.find_map(|count| place_in_groups(&nodes, count, &zones, shards, replication));

    let placed = grouped.unwrap_or_else(|| place_in(&nodes, &zones, shards, replication));
    placed.into_iter().chain([(META_SHARD, choose(&zones, &all, zones.meta_replicas_max(&all)))]).collect()
}

/// Divides `nodes` round-robin into `count` groups, and places all replicas of each shard within one group. `nodes`
/// must be sorted by zone. Returns `None` if the result would put more of a shard's replicas in one zone than
/// necessary, or load the nodes of a zone unevenly.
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

    // Groups can differ in size, so each shard goes to the group that would then have the fewest shards per node.
    for (shard, first) in shards {
        let (_, dealt) = groups.iter_mut().min_by_key(|(group, dealt)| (dealt.len() + 1) * 1_000 / group.len())?;
        dealt.insert(*shard, *first);
    }

    let placed = Vec::from_iter(groups.iter().flat_map(|(group, dealt)| place_in(group, zones, dealt, replication)));
    // Only compare nodes within a zone, since minimizing crowding may put different loads on different zones.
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
        // The stable sort keeps equally loaded nodes in ring order, so that the shards don't all end up on the same
        // nodes.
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

/// Picks `replicas` nodes in the given order, skipping any node that would put more replicas in one zone than
/// necessary.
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
