//! Moves replicas between zones, so that a shard survives the loss of one wherever the nodes allow that.
//!
//! The replicas of a drained or dead zone go to the other zones, and return when that zone does. A lower `replication`
//! first deletes the replicas on silent nodes and in crowded zones.
//!
//! The meta shard follows zones too. With nodes in the zones a, a, b, b, c it uses all five nodes. With a, a, a, b, c
//! it uses one node of each zone.
//!
//! Invariant: a replica is moved here only if that lowers its shard's crowding, and balance never raises that. So these
//! moves end too.

use std::{cmp::Reverse, collections::BTreeMap};

use super::Planner;
use crate::model::{
    level::Level,
    shard_map::ShardRow,
    types::{META_SHARD, NodeId},
};

impl<F: Fn(NodeId) -> bool> Planner<'_, F> {
    /// Plans the shards that could lie better in the zones.
    pub(super) fn spread(&mut self) {
        let map = self.context.map;
        // An older build that came to lead would give the meta shard five replicas again.
        if map.members.level < Level::ZONE_PLACEMENT
            || map.members.awaits_acceptance
            || self.zones.named_zone_count() == 0
        {
            return;
        }
        // Finding an aim means counting all hosts by zone. Most shards have the same aim, so it is cached.
        let mut aims = BTreeMap::new();
        for row in &map.shards {
            let present = row.nodes();
            let aim = aims.entry((row.shard == META_SHARD, present.len(), self.zones.crowding(&present)));
            if (self.plans_left > 0 || row.shard == META_SHARD)
                && let Some(aim) =
                    *aim.or_insert_with(|| self.zones.next_improvement(row.shard, &present, &self.active_hosts))
                && let Some(nodes) = self.less_crowded(row, aim)
            {
                self.plan(row, nodes);
            }
        }
    }

    /// The nodes on which a shard is less crowded, if it can go there now.
    fn less_crowded(&self, row: &ShardRow, (replicas, crowding): (usize, usize)) -> Option<Vec<NodeId>> {
        let present = row.nodes();
        let is_eligible = |node: &NodeId| self.active.contains(node) && (self.context.is_reachable)(*node);
        if !self.is_stable(row) || !present.iter().all(is_eligible) {
            return None;
        }
        // In a crowded zone the nodes with the most load give their replicas up.
        let mut by_load = present.clone();
        let mut nodes = Vec::new();
        by_load.sort_by_key(|node| self.load(*node));
        for node in by_load {
            if nodes.len() < replicas && self.zones.count_in_same_zone(node, &nodes) < crowding {
                nodes.push(node);
            }
        }

        // The nodes that stay get their old order back, so that the preferred leader does not change without need.
        nodes.sort_by_key(|node| present.iter().position(|other| other == node));
        while nodes.len() < replicas {
            nodes.push(self.successor(row, &nodes)?);
        }

        (self.zones.crowding(&nodes) <= crowding).then_some(nodes)
    }

    /// Leaves so many of a shard's nodes. The silent ones go first, then those of the most crowded zones, then the
    /// last.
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
