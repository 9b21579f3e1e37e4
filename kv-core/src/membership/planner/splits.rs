//! Splits oversized shards, and splits the widest shards while there are too few shards for the number of nodes.
//!
//! A node takes part in one such split at a time. All of the shard's nodes must be reachable, must not be draining,
//! leaving or dead, and must have free space for half the shard.
//!
//! A shard is only split for its size if its arc is more than a sixteenth as wide as the widest arc. In addition, there
//! must be a split point that leaves a quarter of `split-bytes` on each side, and that can be reached within four
//! splits.
//!
//! A move or repair cancels a split whose data a quorum hasn't copied yet, and otherwise waits for the split to finish.
//! A move or split defers the shard's compactions until its files reach three times the size of its live data.

use std::{cmp::Reverse, collections::BTreeSet};

use super::{PLANS_MAX, Planner};
use crate::model::{command::ClusterCommand, shard_map::ShardRow, types::NodeId};

/// Limits how narrow splits can make a shard's hash range. A shard is no longer split once the cluster's widest range
/// is about this many times as wide as its own.
///
/// Hashing spreads keys evenly, so such a narrow shard can only be large because many keys share a hash tag. No split
/// can separate those keys.
const WIDTH_RATIO_MAX: u64 = 16;

fn width(row: &ShardRow) -> u64 {
    row.arc.map_or(0, |arc| arc.last.0 - arc.first.0)
}

impl<F: Fn(NodeId) -> bool> Planner<'_, F> {
    /// Plans the shard splits that can start now.
    pub(super) fn split(&mut self) {
        let map = self.context.map;
        let planner_input = self.context.planner_input;
        let members = &map.members;
        let splits = map.members.splits.values();
        // A planned split already counts as a shard, although its child has no row yet. The meta shard doesn't count.
        let mut shards = map.shards.len() - 1 + splits.clone().filter(|split| map.row(split.child).is_none()).count();
        if members.awaits_acceptance || (planner_input.oversized.is_empty() && shards >= planner_input.shards_min) {
            return;
        }

        let widest = map.shards.iter().map(width).max().unwrap_or(0);
        // Widths differ by powers of two, plus rounding errors, so the threshold lies halfway between two possible
        // widths.
        let is_wider = |row: &ShardRow, part: u64| width(row) / 3 > widest / part / 2;
        let mut busy: BTreeSet<NodeId> = splits.flat_map(|split| &split.replicas).map(|place| place.node).collect();

        let mut rows: Vec<&ShardRow> =
            map.shards.iter().filter(|row| is_wider(row, WIDTH_RATIO_MAX) && self.can_split(row)).collect();
        // Oversized shards go first, then the shards whose child would land on the least loaded nodes.
        rows.sort_by_cached_key(|row| {
            (Reverse(planner_input.oversized.contains(&row.shard)), self.child_node_load(row), row.shard)
        });

        for row in rows {
            if shards >= planner_input.shards_max || self.commands.len() + members.splits.len() >= PLANS_MAX {
                return;
            }
            let is_large = planner_input.oversized.contains(&row.shard);
            // To reach the minimum shard count, only split the widest shards, which keeps the arcs even.
            let is_needed = shards < planner_input.shards_min && members.plans.is_empty() && is_wider(row, 2);
            if (is_large || is_needed) && row.replicas.iter().all(|place| !busy.contains(&place.node)) {
                point!(SplitBySize if is_large);
                point!(SplitByNodes if !is_large);
                shards += 1;
                busy.extend(row.replicas.iter().map(|place| place.node));
                self.commands.push(ClusterCommand::Split { shard: row.shard, epoch: row.epoch });
            }
        }
    }

    /// Returns whether there are too few shards for the number of nodes, and the cluster is allowed to split them
    /// automatically.
    pub(super) fn splits_are_due(&self) -> bool {
        let map = self.context.map;
        !map.members.awaits_acceptance && map.shards.len() <= self.context.planner_input.shards_min
    }

    fn can_split(&self, row: &ShardRow) -> bool {
        let members = &self.context.map.members;
        let half = self.context.planner_input.bytes_of(row.shard) / 2;
        let is_eligible = |node: NodeId| {
            members.standing(node).takes_replicas()
                && (self.context.is_reachable)(node)
                && self.has_free_space(node, half)
        };
        self.is_stable_data_shard(row) && row.replicas.iter().all(|place| is_eligible(place.node))
    }

    /// Returns the load on the nodes that would hold the new shard if the shard `row` were split. The first value is
    /// their total number of replicas. The second is the number of shards already led by the node that would lead the
    /// new shard.
    fn child_node_load(&self, row: &ShardRow) -> (usize, usize) {
        let replicas = row.replicas.iter().map(|place| self.loads[&place.node].replicas).sum();
        (replicas, row.replicas.get(1).map_or(0, |place| self.loads[&place.node].preferred))
    }
}
