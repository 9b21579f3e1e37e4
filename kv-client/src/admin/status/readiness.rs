//! Questions about a layout that decide whether an operator may go on: which nodes the cluster can do without, whether its
//! shards lie well in the zones, and which have been split.

use std::collections::BTreeSet;

use kv_core::{
    level::Level,
    placement::Zones,
    types::{NodeId, ShardId},
};

use super::layout::{Layout, Node, Shard};

impl Layout {
    /// Whether a node may be off while another one is restarted: it is drained, dead or leaving, and each shard of which it
    /// still has a replica keeps its majority without both.
    #[must_use]
    pub fn can_spare(&self, node: NodeId) -> bool {
        let is_ready = |other: &NodeId| *other != node && self.node(*other).is_some_and(Node::can_commit);
        let bears_it = |voters: Vec<NodeId>| {
            !voters.contains(&node) || voters.iter().copied().filter(is_ready).count() > voters.len() / 2 + 1
        };
        self.node(node).is_some_and(|node| !node.standing.takes_replicas())
            && self.shards.iter().map(Shard::nodes).all(bears_it)
    }

    /// The most of these nodes that stand in one zone. A shard survives the loss of any zone if that is less than half of
    /// its nodes.
    #[must_use]
    pub fn crowding(&self, nodes: &[NodeId]) -> usize {
        Zones::new(nodes.iter().filter_map(|node| Some((*node, self.node(*node)?.zone.as_str())))).crowding(nodes)
    }

    /// The shards that have half of their replicas or more in one zone, ascending. Nodes that all name one zone are not meant to
    /// survive it, and have none.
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

    /// Whether a shard has a leader that works. Its followers' word counts, unless other leaders miss that node.
    #[must_use]
    pub fn is_served(&self, shard: &Shard) -> bool {
        let leader = shard.leader.and_then(|leader| self.node(leader));
        !shard.is_stopped && leader.is_some_and(|leader| leader.report.is_ok() || leader.is_heard != Some(false))
    }

    /// The newest shard that was split off a shard; `None` if there is none, or no node can tell.
    #[must_use]
    pub fn split_off(&self, shard: ShardId) -> Option<ShardId> {
        let next = self.shard(shard)?.arc.as_ref()?.end().checked_add(1)?;
        let above = self.shards.iter().find(|other| other.arc.as_ref().is_some_and(|arc| *arc.start() == next))?;
        // Ids rise, so the shard above is younger only if it has come out of this one, or both are from the founding.
        (above.shard > shard && above.shard.0 > u64::from(self.founded_shards?)).then_some(above.shard)
    }

    pub(crate) fn zones(&self) -> Zones {
        Zones::new(self.nodes.iter().map(|node| (node.node, node.zone.as_str())))
    }

    /// Whether the cluster will move a replica of the shard to another zone, once it may act by itself.
    pub(crate) fn is_spread_due(&self, shard: &Shard) -> bool {
        let voters = shard.nodes();
        if self.level < Level::ZONE_PLACEMENT.0 || self.crowding(&voters) <= 1 {
            return false;
        }
        let is_fit = |node: &&Node| {
            self.can_place_replica(node, &[]) && (voters.contains(&node.node) || node.has_free_space_for(shard))
        };
        let nodes: Vec<_> = self.nodes.iter().filter(is_fit).map(|node| node.node).collect();
        let hosts = Vec::from_iter(nodes.iter().map(|node| self.host_of(*node)).collect::<BTreeSet<_>>());
        voters.iter().all(|voter| nodes.contains(voter))
            && self.zones().next_improvement(shard.shard, &voters, &hosts).is_some()
    }
}
