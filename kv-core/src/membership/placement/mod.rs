//! Placement of shards on nodes, as a pure function of the nodes and the shards.
//!
//! A cluster that is bootstrapped with zones, or with enough nodes to form several groups, is placed by
//! [`place_by_zones`]. This page describes [`place`], which is used for all other clusters, and for clusters
//! bootstrapped by releases 0.1.0 and 0.1.1.
//!
//! The algorithm is consistent hashing with bounded loads. It walks the hash ring clockwise from the first position of
//! the shard's arc, and assigns the replicas to the first nodes it encounters. It prefers a node in a new zone to a
//! second node in the same zone, and skips nodes that have reached their load bound. The *preferred leader* is the
//! first replica whose node is still below its bound for preferred leaders.
//!
//! A node's bound is its fair share by weight, rounded up, plus one. Replicas and preferred leaders have separate
//! bounds. A node holds at most one replica of a shard, so the part of a heavy node's share that it can't take is
//! divided among the other nodes.
//!
//! The bound takes priority over zones. If zones have unequal weights, or there are more zones than replicas, some
//! shards get two replicas in one zone so that no node is overloaded. With equal zones this only affects the last one
//! or two shards. The replica bound always holds. If all of a shard's nodes have reached their preferred leader bound,
//! one of them hands the leadership of another shard to a different node. This can only fail if weights differ, and the
//! bound is then exceeded.
//!
//! The table was measured with equal nodes, 3 replicas, and eight sets of node ids per row
//! (`tests::the_figures_in_the_documentation`). The *replicas* and *leaders* columns show the maximum load divided by
//! the average. The *join* and *leave* columns show the fraction of all replicas that move when a node joins or leaves.
//! *Between old* is the part that moves between the other nodes because of the bound.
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
//! The "plus one" in the bound matters most when there are few shards: 12 shards on 10 nodes average 3.6 replicas per
//! node, with a maximum of 5.
//!
//! [`place`] returns the target placement, and [`next_step`] returns the next step from the current placement towards
//! that target.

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

/// Maximum number of replicas of the meta shard.
pub const META_REPLICAS_MAX: usize = 5;

/// Places shards on nodes. `shards` maps each shard to the first ring position of its arc. Returns the nodes that hold
/// each shard's replicas, with the preferred leader first.
///
/// Each shard gets `replication` replicas, or one per node with a non-zero weight if there are fewer such nodes.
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

        // First choose as many wide nodes (see `wide_nodes_needed`) as it takes to leave enough capacity for the later
        // shards. Then fill up with any nodes that have capacity.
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

/// Returns the nodes that hold the meta shard's replicas, with the preferred leader first. It picks the nodes with the
/// lowest ids, and takes one node from every zone before taking a second from any.
#[must_use]
pub fn place_meta(nodes: &[NodeDescription]) -> Vec<NodeId> {
    let ring = NodeRing::new(nodes);
    let walk: Vec<_> = (0..ring.nodes.len()).collect();
    let chosen = choose(&ring, &walk, META_REPLICAS_MAX, Vec::new(), |_| true);
    chosen.into_iter().map(|node| ring.nodes[node].node).collect()
}

/// A single change to a shard's placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds a replica of a shard on a node.
    Add {
        /// The shard that gains a replica.
        shard: ShardId,
        /// The node that receives the new replica.
        node: NodeId,
    },
    /// Changes a shard's preferred leader to another node that holds a replica of it.
    Prefer {
        /// The shard whose preferred leader changes.
        shard: ShardId,
        /// The new preferred leader, which already holds a replica of the shard.
        node: NodeId,
    },
    /// Removes a shard's replica from a node.
    Remove {
        /// The shard that loses a replica.
        shard: ShardId,
        /// The node whose replica is removed.
        node: NodeId,
    },
}

/// Returns the next change that moves the current placement towards the target given by [`place`] and [`place_meta`],
/// or `None` if the target is reached.
///
/// Shards are moved one at a time, replica by replica, and a new replica is added before an old one is removed. Every
/// change reduces the number of missing replicas, surplus replicas or wrong preferred leaders, so the sequence
/// terminates.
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
    // A surplus replica is removed before another is added, so the shard never has more than one extra replica.
    if let Some(node) = missing
        && (row.replicas.len() <= target.len() || surplus.is_none())
    {
        return Some(Step::Add { shard, node: *node });
    }
    // Change the preferred leader before removing a replica, so that the removal doesn't take away the shard's leader.
    if row.replica_on(preferred).is_some() && row.preferred_leader() != Some(preferred) {
        return Some(Step::Prefer { shard, node: preferred });
    }
    surplus.map(|node| Step::Remove { shard, node })
}

/// The positions of all nodes on the hash ring.
struct NodeRing<'a> {
    /// The nodes with a non-zero weight, sorted by id. The placement functions identify a node by its index in this
    /// list.
    nodes: Vec<&'a NodeDescription>,
    /// Every node position on the ring, in ascending order, paired with the index of its node.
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

    /// Returns the indexes of all nodes, in the order in which a clockwise walk from `from` first encounters them.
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

    /// Returns whether two nodes are in the same zone. A node with an empty zone name shares its zone with no other
    /// node.
    fn share_zone(&self, left: usize, right: usize) -> bool {
        let zone = &self.nodes[left].zone;
        left == right || (!zone.is_empty() && *zone == self.nodes[right].zone)
    }
}

/// Returns how many of the next shard's replicas must be placed on *wide* nodes. A node is wide if it has enough spare
/// capacity to hold a replica of every shard that remains to be placed.
///
/// A node holds at most one replica per shard, so skipping a wide node wastes some of its capacity. If too much is
/// wasted, there won't be enough nodes with spare capacity for the last shards.
fn wide_nodes_needed(capacities: &[usize], shards_left: usize, replication: usize) -> usize {
    let wide = capacities.iter().filter(|capacity| **capacity >= shards_left).count();
    let total: usize = capacities.iter().map(|capacity| capacity.min(&shards_left)).sum();
    wide.saturating_sub(total.saturating_sub(shards_left * replication)).min(replication)
}

/// Extends `chosen` to `count` nodes, taking candidates from `walk` that satisfy `fits`. Candidates in a zone that has
/// no chosen node yet are preferred. The result is in the same order as `walk`.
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

/// Chooses each shard's preferred leader, and moves it to the front of the shard's node list. It picks the first node
/// that is still below its limit on led shards, as given by `preferred_max`.
///
/// If all of a shard's nodes are at their limit, one of them makes space by giving another shard's leadership to a
/// different node, recursively if necessary. With unequal weights this can fail, in which case the node that is least
/// over its limit is chosen.
fn put_preferred_leaders_first(placed: &mut [Vec<usize>], preferred_max: &[usize]) {
    let mut preferred = vec![0; preferred_max.len()];
    for shard in 0..placed.len() {
        let mut asked = vec![false; preferred_max.len()];
        if placed[shard].is_empty()
            || find_preferred_leader(placed, shard, shard, &mut preferred, preferred_max, &mut asked)
        {
            continue;
        }

        // All of the shard's nodes are at or above their bound, so the subtraction can't underflow.
        let places = 0..placed[shard].len();
        let least = places.min_by_key(|place| preferred[placed[shard][*place]] - preferred_max[placed[shard][*place]]);
        if let Some(place) = least {
            preferred[placed[shard][place]] += 1;
            placed[shard][..=place].rotate_right(1);
        }
    }
}

/// Tries to find a preferred leader for `shard`, reassigning other shards' leaders if necessary, and returns whether it
/// succeeded. The shards before index `settled` already have a preferred leader. `asked` tracks the visited nodes, so
/// that the recursion visits each at most once.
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

    // All of this shard's nodes are at their leader bound. One of them may be able to hand off a shard that it already
    // leads.
    for place in 0..placed[shard].len() {
        let node = placed[shard][place];
        if std::mem::replace(&mut asked[node], true) {
            continue;
        }
        for other in 0..settled {
            if placed[other][0] == node
                && find_preferred_leader(placed, other, settled, preferred, preferred_max, asked)
            {
                // The other shard got a different preferred leader, so this node can lead this shard instead.
                placed[shard][..=place].rotate_right(1);
                return true;
            }
        }
    }
    false
}

/// Returns the maximum load for each node: its weighted share of `total`, rounded up, plus one. A node whose share
/// would exceed `each_max` is capped at `each_max`, and the excess is divided among the other nodes.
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

        // A node can't take a share above `each_max`, so the next iteration divides its excess among the other nodes.
        for node in over {
            full[node] = true;
        }
    }
}

#[cfg(test)]
mod tests;
