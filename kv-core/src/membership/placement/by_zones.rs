//! The placement of a cluster that is founded with zones. Zones come before balance: each shard has the least crowding
//! that the nodes allow, and within that its replicas go to the nodes with the least load by weight.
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
    let (ring, zones) = (NodeRing::new(nodes), Zones::of(nodes));
    let ids: Vec<NodeId> = ring.nodes.iter().map(|node| node.node).collect();
    let weights: Vec<u64> = ring.nodes.iter().map(|node| u64::from(node.weight)).collect();
    // The first nodes of `order` with which the crowding stays the least possible.
    let choose = |order: &[usize], replicas: usize| {
        let crowding = zones.crowding_min(&ids, replicas);
        let mut chosen = Vec::new();
        for node in order.iter().map(|node| ids[*node]) {
            if chosen.len() < replicas && zones.beside(node, &chosen) < crowding {
                chosen.push(node);
            }
        }
        chosen
    };
    let mut loads = vec![0_u64; ids.len()];
    let mut placed = Vec::with_capacity(shards.len());
    for first in shards.values() {
        let mut walk = ring.walk(*first);
        // Nodes of equal load stay in the order of the walk, so that shards do not all share the same nodes.
        let mut order = walk.clone();
        order.sort_by(|&one, &other| ((loads[one] + 1) * weights[other]).cmp(&((loads[other] + 1) * weights[one])));
        let chosen = choose(&order, replication as usize);
        walk.retain(|node| chosen.contains(&ids[*node]));
        walk.iter().for_each(|node| loads[*node] += 1);
        placed.push(walk);
    }
    put_preferred_leaders_first(&mut placed, &bounds(&weights, shards.len(), shards.len()));
    let placed = placed.into_iter().map(|chosen| chosen.into_iter().map(|node| ids[node]).collect());
    let meta = choose(&(0..ids.len()).collect::<Vec<_>>(), zones.meta_replicas_max(&ids));
    shards.keys().copied().zip(placed).chain([(META_SHARD, meta)]).collect()
}
