//! Moves replicas between zones, so that each shard survives the loss of a zone wherever the nodes allow it.
//!
//! The replicas in a drained or dead zone move to the other zones, and move back when the zone returns. Lowering
//! `replication` first removes the replicas on unreachable nodes and in crowded zones.
//!
//! The meta shard is zone-aware too. With nodes in zones a, a, b, b, c it uses all five nodes. With a, a, a, b, c it
//! uses one node from each zone.
//!
//! Invariant: this module only moves a replica if that lowers its shard's crowding (the largest number of its replicas
//! in any one zone), and rebalancing never raises crowding. So these moves terminate too.

use std::{cmp::Reverse, collections::BTreeMap};

use super::Planner;
use crate::model::{
    level::Level,
    shard_map::ShardRow,
    types::{META_SHARD, NodeId},
};

impl<F: Fn(NodeId) -> bool> Planner<'_, F> {
    /// Plans moves for the shards whose replicas could be spread better across zones.
    pub(super) fn spread(&mut self) {
        let map = self.context.map;
        // If an older build became the leader, it would grow the meta shard back to five replicas.
        if map.members.level < Level::ZONE_PLACEMENT
            || map.members.awaits_acceptance
            || self.zones.named_zone_count() == 0
        {
            return;
        }
        // Computing a target requires counting all hosts by zone. Most shards have the same target, so it is cached.
        let mut aims = BTreeMap::new();
        for row in &map.shards {
            let present = row.nodes();
            let aim = aims.entry((row.shard == META_SHARD, present.len(), self.zones.crowding(&present)));
            if (self.plans_left > 0 || row.shard == META_SHARD)
                && let Some((replicas, crowding)) =
                    *aim.or_insert_with(|| self.zones.next_improvement(row.shard, &present, &self.active_hosts))
                && let Some(nodes) = self.less_crowded(row, replicas, crowding)
            {
                self.plan(row, nodes);
            }
        }
    }

    /// Returns a new node list for a shard, with `replicas` nodes and at most `crowding` of them in any one zone.
    /// Returns `None` if no such placement is possible right now.
    fn less_crowded(&self, row: &ShardRow, replicas: usize, crowding: usize) -> Option<Vec<NodeId>> {
        let present = row.nodes();
        let is_eligible = |node: &NodeId| self.active.contains(node) && (self.context.is_reachable)(*node);
        if !self.is_stable(row) || !present.iter().all(is_eligible) {
            return None;
        }
        // In a crowded zone, the most loaded nodes give up their replicas.
        let mut by_load = present.clone();
        let mut nodes = Vec::new();
        by_load.sort_by_key(|node| self.load(*node));
        for node in by_load {
            if nodes.len() < replicas && self.zones.count_in_same_zone(node, &nodes) < crowding {
                nodes.push(node);
            }
        }

        // Restore the original order of the remaining nodes, so that the preferred leader doesn't change needlessly.
        nodes.sort_by_key(|node| present.iter().position(|other| other == node));
        while nodes.len() < replicas {
            nodes.push(self.successor(row, &nodes)?);
        }

        (self.zones.crowding(&nodes) <= crowding).then_some(nodes)
    }

    /// Shrinks a shard's node list to `replicas` nodes. Removes unreachable nodes first, then nodes in the most crowded
    /// zones, then nodes from the end of the list.
    pub(super) fn shrink(&self, nodes: &mut Vec<NodeId>, replicas: usize) {
        while nodes.len() > replicas {
            let rank = |at: &usize| {
                (
                    Reverse((self.context.is_reachable)(nodes[*at])),
                    self.zones.count_in_same_zone(nodes[*at], nodes),
                    *at,
                )
            };
            let Some(at) = (0..nodes.len()).max_by_key(rank) else { return };
            nodes.remove(at);
        }
    }
}
