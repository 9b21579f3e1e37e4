//! The placement of shards on nodes, as a pure function of the nodes and the shards.
//!
//! A cluster that is founded with zones, or with nodes for several groups, is placed by [`place_by_zones`].
//! This page is about [`place`], which places all others, and those that releases 0.1.0 and 0.1.1 have founded.
//!
//! A shard is placed at the first position of its arc. From there the algorithm walks the ring clockwise. The first
//! nodes that it meets get the replicas. Nodes of other zones are preferred to a second node of the same zone, and
//! nodes that have reached their bound are skipped. The *preferred leader* is the first of the replicas whose node
//! is preferred for fewer shards than its bound.
//!
//! A node's bound is its fair share by weight, rounded up, plus one. There is one bound for replicas and one for
//! preferred leaders. A node holds at most one replica of a shard, so the other nodes share what a heavy node can't
//! take. The bound has priority over the zones: with zones of unequal weight, or with more zones than replicas, some
//! shards (with equal zones the last one or two) have two replicas in one zone, so that no node is overloaded. The
//! bound for replicas always holds. If all nodes of a shard have already reached the bound for preferred leaders, one
//! of them passes another of its shards on. This can fail only if weights differ, and then the bound is exceeded.
//!
//! The table was measured with equal nodes, 3 replicas, and eight sets of ids for each row
//! (`tests::the_figures_in_the_documentation`). It has the greatest load divided by the average, for replicas and for
//! preferred leaders. Then follows the share of all replicas that move when a node joins and when one leaves, and the
//! part of these that moves between the remaining nodes, because of the bound.
//!
//! | nodes | shards | replicas | leaders | join (ideal) | between old | leave (ideal) | between old |
//! |---|---|---|---|---|---|---|---|
//! | 3 | 12 | 1.00 | 1.25 | 24.7 % (25.0 %) | 0.0 % |  |  |
//! | 3 | 192 | 1.00 | 1.02 | 24.9 % (25.0 %) | 0.0 % |  |  |
//! | 4 | 12 | 1.11 | 1.33 | 22.9 % (20.0 %) | 1.0 % | 25.3 % (25.0 %) | 0.0 % |
//! | 4 | 16 | 1.08 | 1.25 | 21.6 % (20.0 %) | 1.3 % | 24.5 % (25.0 %) | 0.0 % |
//! | 4 | 256 | 1.01 | 1.02 | 20.7 % (20.0 %) | 0.8 % | 25.0 % (25.0 %) | 0.0 % |
//! | 5 | 12 | 1.25 | 1.67 | 21.5 % (16.7 %) | 3.1 % | 20.1 % (20.0 %) | 0.3 % |
//! | 5 | 20 | 1.08 | 1.25 | 17.9 % (16.7 %) | 2.1 % | 20.2 % (20.0 %) | 0.8 % |
//! | 5 | 320 | 1.01 | 1.02 | 17.5 % (16.7 %) | 0.7 % | 20.9 % (20.0 %) | 0.8 % |
//! | 10 | 12 | 1.39 | 2.50 | 11.5 % (9.1 %) | 3.1 % | 12.2 % (10.0 %) | 3.5 % |
//! | 10 | 40 | 1.08 | 1.25 | 11.0 % (9.1 %) | 2.0 % | 12.7 % (10.0 %) | 2.8 % |
//! | 10 | 640 | 1.01 | 1.02 | 10.1 % (9.1 %) | 1.0 % | 10.9 % (10.0 %) | 0.8 % |
//! | 30 | 12 | 2.50 | 5.00 | 3.5 % (3.2 %) | 0.0 % | 2.8 % (3.3 %) | 0.0 % |
//! | 30 | 120 | 1.08 | 1.25 | 5.1 % (3.2 %) | 2.0 % | 6.2 % (3.3 %) | 2.8 % |
//! | 30 | 1920 | 1.01 | 1.02 | 4.0 % (3.2 %) | 0.7 % | 4.1 % (3.3 %) | 0.8 % |
//! | 100 | 12 | 5.56 | 16.67 | 1.7 % (1.0 %) | 0.0 % | 0.3 % (1.0 %) | 0.0 % |
//! | 100 | 400 | 1.08 | 1.25 | 1.6 % (1.0 %) | 0.7 % | 5.3 % (1.0 %) | 4.3 % |
//! | 100 | 6400 | 1.01 | 1.02 | 1.7 % (1.0 %) | 0.8 % | 1.5 % (1.0 %) | 0.5 % |
//!
//! With few shards the additional one in the bound has the greatest effect: 12 shards on 10 nodes are 3.6 replicas for
//! each, and at most 5.
//!
//! [`place`] returns the target, and [`next_step`] the next step from the current placement towards it.

mod by_zones;
mod zones;

use std::collections::BTreeMap;

pub use self::{
    by_zones::place_by_zones,
    zones::{Tolerance, Zones},
};
use crate::model::{
    ring,
    shard_map::{NodeDescription, ShardRow},
    types::{META_SHARD, NodeId, Position, ShardId},
};

/// Most replicas of the meta shard.
pub const META_REPLICAS_MAX: usize = 5;

/// Places shards on nodes. Each shard is given with the first position of its arc. The result has the nodes of its
/// replicas, the preferred leader first.
///
/// There are `replication` replicas, or as many as there are nodes with a weight above 0.
#[must_use]
pub fn place(
    nodes: &[NodeDescription],
    shards: &BTreeMap<ShardId, Position>,
    replication: u32,
) -> BTreeMap<ShardId, Vec<NodeId>> {
    let ring = NodeRing::new(nodes);
    let replication = (replication as usize).min(ring.nodes.len());
    let weights: Vec<u64> = ring.nodes.iter().map(|node| u64::from(node.weight)).collect();
    let replicas_bounds = bounds(&weights, shards.len() * replication, shards.len());
    let mut replicas = vec![0; ring.nodes.len()];

    let mut placed = Vec::with_capacity(shards.len());
    for (index, first) in shards.values().enumerate() {
        let left = shards.len() - index;
        let capacities: Vec<usize> = (0..replicas.len()).map(|node| replicas_bounds[node] - replicas[node]).collect();
        let walk = ring.walk(*first);

        // Wide nodes are chosen first, as many as the later shards can't do without. Any node with room fills the rest.
        let wide = |node: usize| capacities[node] >= left;
        let needed = wide_nodes_needed(&capacities, left, replication);
        let chosen = choose(&ring, &walk, needed, Vec::new(), wide);
        let chosen = choose(&ring, &walk, replication, chosen, |node| capacities[node] > 0);

        for node in &chosen {
            replicas[*node] += 1;
        }
        placed.push(chosen);
    }

    put_preferred_leaders_first(&mut placed, &bounds(&weights, shards.len(), shards.len()));
    let ids = |chosen: Vec<usize>| chosen.into_iter().map(|node| ring.nodes[node].node).collect();
    shards.keys().copied().zip(placed.into_iter().map(ids)).collect()
}

/// The nodes of the meta shard's replicas, the preferred leader first: those with the lowest ids, one for each zone
/// before a second one of any.
#[must_use]
pub fn place_meta(nodes: &[NodeDescription]) -> Vec<NodeId> {
    let ring = NodeRing::new(nodes);
    let walk: Vec<_> = (0..ring.nodes.len()).collect();
    let chosen = choose(&ring, &walk, META_REPLICAS_MAX, Vec::new(), |_| true);
    chosen.into_iter().map(|node| ring.nodes[node].node).collect()
}

/// One change of a shard's placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Add a replica on a node.
    Add {
        /// The shard.
        shard: ShardId,
        /// The node.
        node: NodeId,
    },
    /// Make another of its nodes the preferred leader.
    Prefer {
        /// The shard.
        shard: ShardId,
        /// The node, which has a replica.
        node: NodeId,
    },
    /// Remove a replica from a node.
    Remove {
        /// The shard.
        shard: ShardId,
        /// The node.
        node: NodeId,
    },
}

/// The next step from the current placement to that of [`place`] and [`place_meta`]; `None` when it is reached.
///
/// One shard is moved after another, and each replica by replica: a new one is added before an old one is removed.
/// Every step reduces the number of missing replicas, of surplus replicas or of wrong preferred leaders, so the
/// sequence ends.
#[must_use]
pub fn next_step(nodes: &[NodeDescription], rows: &[ShardRow], replication: u32) -> Option<Step> {
    let positions = rows.iter().filter_map(|row| Some((row.shard, row.arc?.first))).collect();
    let mut target = place(nodes, &positions, replication);
    target.insert(META_SHARD, place_meta(nodes));
    rows.iter().find_map(|row| next_step_for_shard(row, target.get(&row.shard)?))
}

fn next_step_for_shard(row: &ShardRow, target: &[NodeId]) -> Option<Step> {
    let shard = row.shard;
    let preferred = *target.first()?;
    let missing = target.iter().find(|node| row.replica_on(**node).is_none());
    let surplus = row.replicas.iter().map(|place| place.node).find(|node| !target.contains(node));
    // A surplus replica goes before a further one is added, so the shard has at most one too many.
    if let Some(node) = missing
        && (row.replicas.len() <= target.len() || surplus.is_none())
    {
        return Some(Step::Add { shard, node: *node });
    }
    // The preferred leader changes before a replica is removed, so that the shard does not lose its leader with it.
    if row.replica_on(preferred).is_some() && row.preferred_leader() != Some(preferred) {
        return Some(Step::Prefer { shard, node: preferred });
    }
    surplus.map(|node| Step::Remove { shard, node })
}

/// The positions of all nodes on the ring.
struct NodeRing<'a> {
    /// Nodes with a weight above 0, ascending by id. Other functions identify a node by its index here.
    nodes: Vec<&'a NodeDescription>,
    /// Every position with its node, ascending.
    places: Vec<(Position, usize)>,
}

impl<'a> NodeRing<'a> {
    fn new(nodes: &'a [NodeDescription]) -> Self {
        let mut nodes: Vec<_> = nodes.iter().filter(|node| node.weight > 0).collect();
        nodes.sort_by_key(|node| node.node);
        let mut places: Vec<_> = nodes
            .iter()
            .enumerate()
            .flat_map(|(index, node)| ring::node_positions(node.node, node.weight).map(move |place| (place, index)))
            .collect();
        places.sort_unstable();
        Self { nodes, places }
    }

    /// All nodes, in the order in which a walk from this position first meets them.
    fn walk(&self, from: Position) -> Vec<usize> {
        let start = self.places.partition_point(|(place, _)| *place < from);
        let mut met = vec![false; self.nodes.len()];
        let mut order = Vec::with_capacity(self.nodes.len());
        for (_, node) in self.places[start..].iter().chain(&self.places[..start]) {
            if !std::mem::replace(&mut met[*node], true) {
                order.push(*node);
                if order.len() == self.nodes.len() {
                    break;
                }
            }
        }
        order
    }

    /// Whether two nodes are in the same zone. A node with an empty zone has one of its own.
    fn share_zone(&self, left: usize, right: usize) -> bool {
        let zone = &self.nodes[left].zone;
        left == right || (!zone.is_empty() && *zone == self.nodes[right].zone)
    }
}

/// The number of *wide* nodes that must be chosen for the next shard. A wide node has room for every remaining shard.
///
/// A wide node loses room each time it is skipped. If that happened too often, the last shards would find too few nodes
/// below their bound.
fn wide_nodes_needed(capacities: &[usize], shards_left: usize, replication: usize) -> usize {
    let wide = capacities.iter().filter(|room| **room >= shards_left).count();
    let total: usize = capacities.iter().map(|room| room.min(&shards_left)).sum();
    wide.saturating_sub(total.saturating_sub(shards_left * replication)).min(replication)
}

/// Adds fitting nodes to `chosen` until it has `count`, those of new zones first. The result is in the order of the
/// walk.
fn choose(
    ring: &NodeRing<'_>,
    walk: &[usize],
    count: usize,
    mut chosen: Vec<usize>,
    fits: impl Fn(usize) -> bool,
) -> Vec<usize> {
    for new_zones in [true, false] {
        for node in walk {
            let in_old_zone = new_zones && chosen.iter().any(|other| ring.share_zone(*other, *node));
            if chosen.len() < count && fits(*node) && !chosen.contains(node) && !in_old_zone {
                chosen.push(*node);
            }
        }
    }
    walk.iter().copied().filter(|node| chosen.contains(node)).collect()
}

/// Puts the preferred leader of each shard first: the first of its nodes that is preferred for fewer shards than its
/// bound.
///
/// If there is none, another shard of one of these nodes is passed on to another of that shard's nodes, if necessary
/// through several shards. If that fails too, because weights differ, the node that exceeds its bound the least becomes
/// the preferred leader.
fn put_preferred_leaders_first(placed: &mut [Vec<usize>], preferred_max: &[usize]) {
    let mut preferred = vec![0; preferred_max.len()];
    for shard in 0..placed.len() {
        let mut asked = vec![false; preferred_max.len()];
        if placed[shard].is_empty()
            || find_preferred_leader(placed, shard, shard, &mut preferred, preferred_max, &mut asked)
        {
            continue;
        }

        // All nodes of the shard are at their bound or above it, so the subtraction can't underflow.
        let places = 0..placed[shard].len();
        let least = places.min_by_key(|place| preferred[placed[shard][*place]] - preferred_max[placed[shard][*place]]);
        if let Some(place) = least {
            preferred[placed[shard][place]] += 1;
            placed[shard][..=place].rotate_right(1);
        }
    }
}

/// Finds a preferred leader for a shard. The shards before `settled` have theirs already. Each node is asked once,
/// which bounds the recursion.
fn find_preferred_leader(
    placed: &mut [Vec<usize>],
    shard: usize,
    settled: usize,
    preferred: &mut [usize],
    preferred_max: &[usize],
    asked: &mut [bool],
) -> bool {
    if let Some(place) = placed[shard].iter().position(|node| !asked[*node] && preferred[*node] < preferred_max[*node])
    {
        preferred[placed[shard][place]] += 1;
        placed[shard][..=place].rotate_right(1);
        return true;
    }

    // No node of this shard has room to lead it. One of them may be able to pass on a shard that it leads already.
    for place in 0..placed[shard].len() {
        let node = placed[shard][place];
        if std::mem::replace(&mut asked[node], true) {
            continue;
        }
        for other in 0..settled {
            if placed[other][0] == node
                && find_preferred_leader(placed, other, settled, preferred, preferred_max, asked)
            {
                // The other shard got another preferred leader, so the node can take this shard in its place.
                placed[shard][..=place].rotate_right(1);
                return true;
            }
        }
    }
    false
}

/// Each node's fair share of `total` by weight, rounded up, plus one. A node can take at most `each_max`.
fn bounds(weights: &[u64], total: usize, each_max: usize) -> Vec<usize> {
    let mut full = vec![false; weights.len()];
    loop {
        let count_full = full.iter().filter(|full| **full).count();
        let rest = total.saturating_sub(count_full * each_max) as u128;
        let weight: u128 = weights.iter().zip(&full).filter(|(_, full)| !**full).map(|(w, _)| u128::from(*w)).sum();
        let share = |w: u64| rest * u128::from(w);
        let over: Vec<usize> = (0..weights.len())
            .filter(|node| !full[*node] && share(weights[*node]) > each_max as u128 * weight)
            .collect();

        if over.is_empty() {
            let bound = |(w, full): (&u64, &bool)| {
                if *full { each_max } else { share(*w).div_ceil(weight.max(1)) as usize + 1 }
            };
            return weights.iter().zip(&full).map(bound).collect();
        }

        // A node can't take a share above `each_max`, so the next round divides its excess among the others.
        for node in over {
            full[node] = true;
        }
    }
}

#[cfg(test)]
mod tests;
