//! Failure domains: how the replicas of a shard lie in zones, and how many failures a cluster can bear.
//!
//! There is one measure, the *crowding* of a shard: the most of its voters that stand in one zone. A shard survives the
//! loss of any zone if that is less than half of them. Founding, successors, balance and repair all go by it.

use std::collections::BTreeMap;

use super::META_REPLICAS_MAX;
use crate::model::{
    shard_map::{NodeDescription, ShardMap},
    types::{META_SHARD, NodeId, ShardId},
};

/// The zones of nodes. A node without a zone, or one that is not known, has a zone of its own.
#[derive(Clone, Debug, Default)]
pub struct Zones {
    /// Each node with a named zone, and the first node of that zone.
    first: BTreeMap<NodeId, NodeId>,
}

impl Zones {
    /// The zones of these nodes, each given with the name of its zone.
    #[must_use]
    pub fn new<'a>(nodes: impl IntoIterator<Item = (NodeId, &'a str)>) -> Self {
        let mut names = BTreeMap::new();
        let named = nodes.into_iter().filter(|(_, zone)| !zone.is_empty());
        Self { first: named.map(|(node, zone)| (node, *names.entry(zone).or_insert(node))).collect() }
    }

    /// The zones of these nodes.
    #[must_use]
    pub fn of(nodes: &[NodeDescription]) -> Self {
        Self::new(nodes.iter().map(|node| (node.node, node.zone.as_str())))
    }

    /// The zones of the nodes of a map. All members of a host have that of its first.
    #[must_use]
    pub fn of_map(map: &ShardMap) -> Self {
        let zone = |node| map.node(map.members.hosts.of(node)).map_or("", |first| first.zone.as_str());
        Self::new(map.nodes.iter().map(|node| (node.node, zone(node.node))))
    }

    /// The number of zones that have a name.
    #[must_use]
    pub fn named_zone_count(&self) -> usize {
        self.first.iter().filter(|(node, first)| node == first).count()
    }

    /// How many of `nodes` stand in the zone of `node`.
    #[must_use]
    pub fn count_in_same_zone(&self, node: NodeId, nodes: &[NodeId]) -> usize {
        let zone = self.zone(node);
        nodes.iter().filter(|other| self.zone(**other) == zone).count()
    }

    /// The most of these nodes that stand in one zone.
    #[must_use]
    pub fn crowding(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().map(|node| self.count_in_same_zone(*node, nodes)).max().unwrap_or(0)
    }

    /// The crowding of `nodes` with one more.
    #[must_use]
    pub fn crowding_with(&self, node: NodeId, nodes: &[NodeId]) -> usize {
        self.crowding(nodes).max(self.count_in_same_zone(node, nodes) + 1)
    }

    /// The least crowding that so many of these nodes can have; that of all, if there are fewer. Here and below, the nodes to
    /// choose from are one for each host.
    #[must_use]
    pub fn crowding_min(&self, nodes: &[NodeId], replicas: usize) -> usize {
        let sizes = self.sizes(nodes);
        let replicas = replicas.min(nodes.len());
        let fits = |crowding: &usize| sizes.iter().map(|size| size.min(crowding)).sum::<usize>() >= replicas;
        (0..replicas).find(fits).unwrap_or(replicas)
    }

    /// Whether voters on these nodes keep their majority without any one zone.
    #[must_use]
    pub fn survives_zone_loss(&self, voters: &[NodeId]) -> bool {
        2 * self.crowding(voters) < voters.len()
    }

    /// The most replicas that the meta shard should have on these nodes: three where three survive the loss of any zone
    /// and more don't.
    #[must_use]
    pub fn meta_replicas_max(&self, nodes: &[NodeId]) -> usize {
        let survive = |replicas: usize| replicas <= nodes.len() && 2 * self.crowding_min(nodes, replicas) < replicas;
        if survive(3) && !survive(META_REPLICAS_MAX.min(nodes.len())) { 3 } else { META_REPLICAS_MAX }
    }

    /// The number of replicas and the crowding that a shard on `voters` comes to by its next move between zones; `None`
    /// if it can't lie better on `nodes`, or has enough replicas only as it is.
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

    /// The number of these nodes in each zone, descending.
    fn sizes(&self, nodes: &[NodeId]) -> Vec<usize> {
        let mut sizes = BTreeMap::new();
        nodes.iter().for_each(|node| *sizes.entry(self.zone(*node)).or_insert(0) += 1);
        let mut sizes: Vec<usize> = sizes.into_values().collect();
        sizes.sort_unstable_by(|one, other| other.cmp(one));
        sizes
    }
}

/// The failures that a cluster can bear now, with the replicas that are live.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tolerance {
    /// Further nodes that may fail, whichever they are, before a shard loses its majority.
    pub node_failures: usize,
    /// The same for whole zones. A node without a zone counts as one.
    pub zone_failures: usize,
    /// Zones that have a name.
    pub zones: usize,
    /// Shards with fewer live replicas than they should have, the meta shard included.
    pub shards_missing_replicas: usize,
}

impl Tolerance {
    /// The tolerance of a cluster whose shards should have `replication` replicas. `is_live` says whether the replica
    /// of a shard on a node takes part.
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

            // The worst case loses the largest zones first, and `sizes` is in that order.
            let mut lost = 0;
            let tolerated = zones.sizes(&live).into_iter().take_while(|size| {
                lost += size;
                lost <= spare
            });
            zone_failures = lower(zone_failures, tolerated.count());
            node_failures = lower(node_failures, spare);

            // Three replicas of the meta shard can be right in a cluster whose other shards have five.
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
