//! Layout queries that help an operator decide whether it is safe to proceed: which nodes the cluster can do without,
//! whether its shards are well spread across zones, and which shards have been split.

use std::collections::BTreeSet;

use kv_core::{
    placement::Zones,
    types::{NodeId, ShardId},
};

use super::layout::{Layout, Node, Shard};

impl Layout {
    /// Returns whether the cluster can do without `node` while another node is restarted. This requires that `node` is
    /// draining, dead or leaving, and that each shard with a replica on it would still have a quorum with both nodes
    /// down.
    #[must_use]
    pub fn can_spare(&self, node: NodeId) -> bool {
        let is_ready = |other: &NodeId| *other != node && self.node(*other).is_some_and(Node::can_commit);
        let keeps_quorum = |voters: Vec<NodeId>| {
            !voters.contains(&node) || voters.iter().copied().filter(is_ready).count() > voters.len() / 2 + 1
        };
        self.node(node).is_some_and(|node| !node.standing.takes_replicas())
            && self.shards.iter().map(Shard::nodes).all(keeps_quorum)
    }

    /// Returns the largest number of the given nodes that are in the same zone. If this is less than half of them, a
    /// shard with replicas on these nodes survives the loss of any one zone.
    #[must_use]
    pub fn crowding(&self, nodes: &[NodeId]) -> usize {
        Zones::new(nodes.iter().filter_map(|node| Some((*node, self.node(*node)?.zone.as_str())))).crowding(nodes)
    }

    /// Returns the shards whose replicas are concentrated in one zone, sorted by id. That means that the zone holds at
    /// least two of the shard's replicas, and at least half of them.
    ///
    /// The result is empty if all nodes are in the same zone, because such a cluster is not meant to survive a zone
    /// failure.
    #[must_use]
    pub fn crowded_shards(&self) -> Vec<ShardId> {
        let zones = self.zones();
        let nodes: Vec<_> = self.nodes.iter().map(|node| node.node).collect();
        let has_several = zones.crowding(&nodes) < nodes.len();
        let is_crowded = |shard: &&Shard| {
            let crowding = zones.crowding(&shard.nodes());
            has_several && crowding > 1 && 2 * crowding >= shard.replicas.len()
        };
        self.shards.iter().filter(is_crowded).map(|shard| shard.shard).collect()
    }

    /// Returns whether a shard has a working leader.
    ///
    /// The leader need not have responded to this client, as long as its followers name it. Such a leader counts as
    /// working unless the leaders of other shards have lost contact with its node.
    #[must_use]
    pub fn is_served(&self, shard: &Shard) -> bool {
        let leader = shard.leader.and_then(|leader| self.node(leader));
        !shard.is_stopped && leader.is_some_and(|leader| leader.report.is_ok() || leader.is_heard != Some(false))
    }

    /// Returns the shard that was most recently split off from `shard`, or `None` if there is none or the nodes didn't
    /// report enough to determine it.
    #[must_use]
    pub fn split_off(&self, shard: ShardId) -> Option<ShardId> {
        let next = self.shard(shard)?.arc.as_ref()?.end().checked_add(1)?;
        let above = self.shards.iter().find(|other| other.arc.as_ref().is_some_and(|arc| *arc.start() == next))?;
        // Shard ids only increase, so the next shard on the ring can only have a higher id if it was split off from
        // this one, or if both were created at bootstrap.
        (above.shard > shard && above.shard.0 > u64::from(self.founded_shards?)).then_some(above.shard)
    }

    pub(crate) fn zones(&self) -> Zones {
        Zones::new(self.nodes.iter().map(|node| (node.node, node.zone.as_str())))
    }

    /// Returns whether the cluster can spread the shard more evenly across zones by moving one of its replicas. It will
    /// do so once the operator has allowed automatic changes.
    pub(crate) fn is_spread_due(&self, shard: &Shard) -> bool {
        let voters = shard.nodes();
        if self.crowding(&voters) <= 1 {
            return false;
        }
        let is_eligible = |node: &&Node| {
            self.can_place_replica(node, &[]) && (voters.contains(&node.node) || node.has_free_space_for(shard))
        };
        let nodes: Vec<_> = self.nodes.iter().filter(is_eligible).map(|node| node.node).collect();
        let hosts = Vec::from_iter(nodes.iter().map(|node| self.host_of(*node)).collect::<BTreeSet<_>>());
        voters.iter().all(|voter| nodes.contains(voter))
            && self.zones().next_improvement(shard.shard, &voters, &hosts).is_some()
    }
}
