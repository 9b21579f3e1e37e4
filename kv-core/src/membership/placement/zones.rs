//! Failure domains: how a shard's replicas are distributed across zones, and how many failures a cluster can tolerate.
//!
//! The one metric is a shard's *crowding*: the largest number of its voters in any single zone. A shard survives the
//! loss of any zone if its crowding is less than half its voters. Bootstrap placement, the choice of replacement nodes,
//! rebalancing and repair all use this metric.

use std::collections::BTreeMap;

use super::META_REPLICAS_MAX;
use crate::model::{
    shard_map::{NodeDescription, ShardMap},
    types::{META_SHARD, NodeId, ShardId},
};

/// Maps nodes to their zones (failure domains). A node that is unknown or has no zone name is treated as the only node
/// in its zone.
#[derive(Clone, Debug, Default)]
pub struct Zones {
    /// Maps each node in a named zone to the first node of that zone, which serves as the zone's id.
    first: BTreeMap<NodeId, NodeId>,
}

impl Zones {
    /// Creates the zone mapping from pairs of node id and zone name.
    #[must_use]
    pub fn new<'a>(nodes: impl IntoIterator<Item = (NodeId, &'a str)>) -> Self {
        let mut names = BTreeMap::new();
        let named = nodes.into_iter().filter(|(_, zone)| !zone.is_empty());
        Self { first: named.map(|(node, zone)| (node, *names.entry(zone).or_insert(node))).collect() }
    }

    /// Creates the zone mapping from node descriptions.
    #[must_use]
    pub fn of(nodes: &[NodeDescription]) -> Self {
        Self::new(nodes.iter().map(|node| (node.node, node.zone.as_str())))
    }

    /// Creates the zone mapping for the nodes in a shard map. All members on a host are in the zone of the host's first
    /// member.
    #[must_use]
    pub fn of_map(map: &ShardMap) -> Self {
        let zone = |node| map.node(map.members.hosts.of(node)).map_or("", |first| first.zone.as_str());
        Self::new(map.nodes.iter().map(|node| (node.node, zone(node.node))))
    }

    /// Returns the number of named zones.
    #[must_use]
    pub fn named_zone_count(&self) -> usize {
        self.first.iter().filter(|(node, first)| node == first).count()
    }

    /// Returns how many of `nodes` are in the same zone as `node`.
    #[must_use]
    pub fn count_in_same_zone(&self, node: NodeId, nodes: &[NodeId]) -> usize {
        let zone = self.zone(node);
        nodes.iter().filter(|other| self.zone(**other) == zone).count()
    }

    /// Returns the largest number of `nodes` that are in any single zone.
    #[must_use]
    pub fn crowding(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().map(|node| self.count_in_same_zone(*node, nodes)).max().unwrap_or(0)
    }

    /// Returns how many nodes the most crowded zone would have if `node` were added to `nodes`.
    #[must_use]
    pub fn crowding_with(&self, node: NodeId, nodes: &[NodeId]) -> usize {
        self.crowding(nodes).max(self.count_in_same_zone(node, nodes) + 1)
    }

    /// Returns the lowest possible number of replicas in the most crowded zone, when `replicas` replicas are placed on
    /// `nodes`. If there are fewer nodes than replicas, every node is assumed to get one replica.
    ///
    /// `nodes` must contain only one node per host.
    #[must_use]
    pub fn crowding_min(&self, nodes: &[NodeId], replicas: usize) -> usize {
        let sizes = self.sizes(nodes);
        let replicas = replicas.min(nodes.len());
        let fits = |crowding: &usize| sizes.iter().map(|size| size.min(crowding)).sum::<usize>() >= replicas;
        (0..replicas).find(fits).unwrap_or(replicas)
    }

    /// Returns whether a Raft group with these voters keeps its quorum after losing any single zone.
    #[must_use]
    pub fn survives_zone_loss(&self, voters: &[NodeId]) -> bool {
        2 * self.crowding(voters) < voters.len()
    }

    /// Returns the maximum number of replicas for the meta shard, given the candidate `nodes` (one per host).
    ///
    /// This is normally `META_REPLICAS_MAX`. However, with few zones, three replicas may survive the loss of any zone
    /// while a larger group would lose its quorum. The result is then three.
    #[must_use]
    pub fn meta_replicas_max(&self, nodes: &[NodeId]) -> usize {
        let survive = |replicas: usize| replicas <= nodes.len() && 2 * self.crowding_min(nodes, replicas) < replicas;
        if survive(3) && !survive(META_REPLICAS_MAX.min(nodes.len())) { 3 } else { META_REPLICAS_MAX }
    }

    /// Checks whether a shard whose replicas are on `voters` could be spread better across zones, using the candidate
    /// `nodes` (one per host). If so, returns the next target: the total number of replicas, and the maximum number in
    /// any one zone.
    ///
    /// Returns `None` if no improvement is possible, or if there are fewer candidates than replicas.
    #[must_use]
    pub fn next_improvement(&self, shard: ShardId, voters: &[NodeId], nodes: &[NodeId]) -> Option<(usize, usize)> {
        let crowding = self.crowding(voters);
        if crowding <= 1 {
            None
        } else if shard == META_SHARD && voters.len() > 3 && self.meta_replicas_max(nodes) == 3 {
            Some((3, 1))
        } else {
            let is_better = voters.len() <= nodes.len() && self.crowding_min(nodes, voters.len()) < crowding;
            is_better.then_some((voters.len(), crowding - 1))
        }
    }

    fn zone(&self, node: NodeId) -> NodeId {
        self.first.get(&node).copied().unwrap_or(node)
    }

    /// Returns the number of `nodes` in each zone, in descending order.
    fn sizes(&self, nodes: &[NodeId]) -> Vec<usize> {
        let mut sizes = BTreeMap::new();
        nodes.iter().for_each(|node| *sizes.entry(self.zone(*node)).or_insert(0) += 1);
        let mut sizes: Vec<usize> = sizes.into_values().collect();
        sizes.sort_unstable_by(|one, other| other.cmp(one));
        sizes
    }
}

/// How many failures a cluster can currently tolerate, given the replicas that are live.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tolerance {
    /// Number of additional nodes that can fail, in the worst case, without any shard losing its quorum.
    pub node_failures: usize,
    /// Number of additional whole zones that can fail, in the worst case, without any shard losing its quorum. A node
    /// without a zone counts as its own zone.
    pub zone_failures: usize,
    /// Number of named zones in the cluster.
    pub zones: usize,
    /// Number of under-replicated shards, meaning those with fewer live replicas than they should have. Includes the
    /// meta shard.
    pub shards_missing_replicas: usize,
}

impl Tolerance {
    /// Computes the fault tolerance of a cluster whose shards should have `replication` replicas. `is_live` returns
    /// whether a shard's replica on a given node is participating in its Raft group.
    #[must_use]
    pub fn new(map: &ShardMap, replication: usize, is_live: impl Fn(ShardId, NodeId) -> bool) -> Self {
        let zones = Zones::of_map(map);
        let mut node_failures = None;
        let mut zone_failures = None;
        let mut shards_missing_replicas = 0;
        let lower = |least: Option<usize>, failures: usize| Some(least.map_or(failures, |least| least.min(failures)));

        for row in &map.shards {
            let live: Vec<_> = row.nodes().into_iter().filter(|node| is_live(row.shard, *node)).collect();
            let spare = live.len().saturating_sub(row.replicas.len() / 2 + 1);

            // In the worst case the largest zones fail first, which is the order that `sizes` returns.
            let mut lost = 0;
            let tolerated = zones.sizes(&live).into_iter().take_while(|size| {
                lost += size;
                lost <= spare
            });
            zone_failures = lower(zone_failures, tolerated.count());
            node_failures = lower(node_failures, spare);

            // The meta shard may legitimately have three replicas in a cluster whose other shards have five.
            let wanted = if row.shard == META_SHARD { replication.min(3) } else { replication };
            shards_missing_replicas += usize::from(live.len() < wanted.max(row.replicas.len()));
        }

        Self {
            node_failures: node_failures.unwrap_or(0),
            zone_failures: zone_failures.unwrap_or(0),
            zones: zones.named_zone_count(),
            shards_missing_replicas,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::bootstrap::tests::{record, zoned};

    #[test]
    fn the_meta_shard_has_three_replicas_only_where_that_survives_a_zone_and_more_do_not() {
        for (zones, replicas) in
            [("aaabc", 3), ("aabc", 3), ("aabbc", 5), ("aaabbbccc", 5), ("aaabb", 5), ("aaaaa", 5), ("abcd", 4)]
        {
            assert_eq!(zoned(zones, 1, 3).layout().shards[0].replicas.len(), replicas, "{zones}");
        }
    }

    #[test]
    fn the_tolerance_is_that_of_the_weakest_shard() {
        let of = |map: ShardMap, replication, silent: &[u64]| {
            let found = Tolerance::new(&map, replication, |_, node| !silent.contains(&node.0));
            (found.node_failures, found.zone_failures, found.shards_missing_replicas)
        };
        assert_eq!(of(record(1, 4, 3).layout(), 3, &[]), (0, 0, 5));
        assert_eq!(of(record(1, 4, 1).layout(), 1, &[]), (0, 0, 0));
        assert_eq!(of(record(3, 4, 3).layout(), 3, &[]), (1, 1, 0));
        assert_eq!(of(record(3, 4, 3).layout(), 3, &[2]), (0, 0, 5));
        assert_eq!(of(record(3, 4, 3).layout(), 3, &[1, 2]), (0, 0, 5));
        assert_eq!(of(record(5, 4, 5).layout(), 5, &[]), (2, 2, 0));
        assert_eq!(of(zoned("aab", 4, 3).layout(), 3, &[]), (1, 0, 0));
        assert_eq!(of(zoned("aabbc", 4, 5).layout(), 5, &[]), (2, 1, 0));
        assert_eq!(of(zoned("aabbc", 4, 5).layout(), 5, &[5]), (1, 0, 5));
    }
}
