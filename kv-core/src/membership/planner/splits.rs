//! Splits shards that are too large, and the widest shards while there are too few for the nodes.
//!
//! A node takes part in one such split at a time. All nodes of the shard must answer, stay, and have room for its half.
//!
//! A shard is split for its size only if it has more than a sixteenth of the widest arc. Also, at most four splits must
//! reach a split point with a quarter of `split-bytes` on each side.
//!
//! A move or repair cancels a split that a majority has not yet copied, and otherwise waits for the split. A move or
//! split holds up its shard's merges until the shard has three times its size.

use std::{cmp::Reverse, collections::BTreeSet};

use super::{PLANS_MAX, Planner};
use crate::model::{command::ClusterCommand, shard_map::ShardRow, types::NodeId};

/// A shard is not split if the widest arc has about this many times its width. The hash spreads keys evenly, so such a
/// shard is large by keys with one hash tag, which no cut can part.
const WIDTH_RATIO_MAX: u64 = 16;

fn width(row: &ShardRow) -> u64 {
    row.arc.map_or(0, |arc| arc.last.0 - arc.first.0)
}

impl<F: Fn(NodeId) -> bool> Planner<'_, F> {
    /// Plans the splits that can begin now.
    pub(super) fn split(&mut self) {
        let map = self.context.map;
        let planner_input = self.context.planner_input;
        let members = &map.members;
        let splits = map.members.splits.values();
        // A planned split counts as a shard already, though its child has no row yet. The meta shard does not count.
        let mut shards = map.shards.len() - 1 + splits.clone().filter(|split| map.row(split.child).is_none()).count();
        if members.awaits_acceptance || (planner_input.oversized.is_empty() && shards >= planner_input.shards_min) {
            return;
        }

        let widest = map.shards.iter().map(width).max().unwrap_or(0);
        // Widths differ by factors of two, and by rounding. So the threshold lies halfway between two such widths.
        let is_wider = |row: &ShardRow, part: u64| width(row) / 3 > widest / part / 2;
        let mut busy: BTreeSet<NodeId> = splits.flat_map(|split| &split.replicas).map(|place| place.node).collect();

        let mut rows: Vec<&ShardRow> =
            map.shards.iter().filter(|row| is_wider(row, WIDTH_RATIO_MAX) && self.can_split(row)).collect();
        // Oversized shards go first, then those whose child adds to the least loaded nodes.
        rows.sort_by_cached_key(|row| {
            (Reverse(planner_input.oversized.contains(&row.shard)), self.load_of_half(row), row.shard)
        });

        for row in rows {
            if shards >= planner_input.shards_max || self.commands.len() + members.splits.len() >= PLANS_MAX {
                return;
            }
            let is_large = planner_input.oversized.contains(&row.shard);
            // To reach the least number of shards, only the widest are split, which keeps the arcs even.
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

    /// Whether there are too few shards for the nodes, and the cluster may change that.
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
        self.is_free(row) && row.replicas.iter().all(|place| is_eligible(place.node))
    }

    /// The loads that a new shard would add to: the replicas of its nodes, and the leaderships of its preferred leader.
    fn load_of_half(&self, row: &ShardRow) -> (usize, usize) {
        let replicas = row.replicas.iter().map(|place| self.loads[&place.node].replicas).sum();
        (replicas, row.replicas.get(1).map_or(0, |place| self.loads[&place.node].preferred))
    }
}
