//! Rebalancing: gives a node its share of the replicas after it joins or becomes active again.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{INCOMING_MAX, Planner};
use crate::model::{
    command::ClusterCommand,
    shard_map::{NodeDescription, ShardRow, Standing},
    types::{META_SHARD, NodeId, ShardId},
};

/// The score of a candidate replica move, where greater is better. The criteria, in order of priority:
///
/// 1. The shard lies in the part of the hash ring that is assigned to the target node within its server process.
/// 2. The source node has a high load.
/// 3. The target node already shares other shards with the shard's other nodes.
/// 4. The shard's preferred leader ends up on the desired node.
/// 5. The shard id is low.
type Rank = ((bool, usize), Reverse<usize>, bool, Reverse<ShardId>);

impl<'a, F: Fn(NodeId) -> bool> Planner<'a, F> {
    /// Plans replica moves to the nodes that are still waiting for their share of the replicas (state `Filling`),
    /// starting with the node that has the fewest.
    pub(super) fn balance_replicas(&mut self) {
        let mut receivers = self.filling();
        while self.plans_left > 0 {
            receivers.retain(|node| self.loads[&node.node].incoming < INCOMING_MAX);
            receivers.sort_by_key(|node| (self.loads[&node.node].replicas, node.node));
            let next = receivers.iter().enumerate().find_map(|(at, receiver)| {
                let fits =
                    |row: &ShardRow| self.has_free_space(receiver.node, self.context.planner_input.bytes_of(row.shard));
                Some((at, self.next_move(receiver, fits)?))
            });
            let Some((failed, (row, nodes))) = next else { return };
            // No move was found for the receivers before this one, so don't search them again in this call.
            receivers.drain(..failed);
            self.plan(row, nodes);
        }
    }

    /// Emits `MarkFilled` for each node in the `Filling` state that has now received its share of the replicas. A node
    /// without enough free space for its share remains in that state.
    pub(super) fn record_filled(&mut self) {
        let map = self.context.map;
        let is_changing = !map.members.plans.is_empty() || !map.members.splits.is_empty();
        let is_under_replicated = |row: &ShardRow| {
            self.is_only_copy(row) || row.replicas.len() < self.desired_replicas(row.shard, row.replicas.len())
        };
        // An unreachable node may have blocked some moves, so finding no move wouldn't prove that a node has its share.
        let is_any_unreachable = self.active.iter().any(|node| !(self.context.is_reachable)(*node));
        if is_changing || is_any_unreachable || map.shards[1..].iter().any(is_under_replicated) {
            return;
        }
        for node in self.filling() {
            // When a host's members divide a small number of shards, the division leaves a remainder, which the pending
            // splits would multiply. So keep filling until the splits are done.
            let awaits_splits = self.splits_are_due() && self.partners.on_host_of(node.node).len() > 1;
            if !awaits_splits && self.next_move(node, |_| true).is_none() {
                self.commands.push(ClusterCommand::MarkFilled { node: node.node });
            }
        }
    }

    /// Returns whether the planner may change a shard: it is not the meta shard, and no move or split is in progress or
    /// was just planned for it.
    pub(super) fn is_stable_data_shard(&self, row: &ShardRow) -> bool {
        row.shard != META_SHARD && self.is_stable(row)
    }

    /// Returns the reachable nodes that are in the `Filling` state, waiting for their share of the replicas.
    fn filling(&self) -> Vec<&'a NodeDescription> {
        let map = self.context.map;
        let is_filling =
            |node: NodeId| map.members.standing(node) == Standing::Filling && (self.context.is_reachable)(node);
        map.nodes.iter().filter(|node| is_filling(node.node)).collect()
    }

    /// Finds the best replica to move to `receiver` to bring that node closer to its fair share, considering only
    /// shards that satisfy `fits`. Returns the shard, and the shard's node list after the move.
    fn next_move(
        &self,
        receiver: &NodeDescription,
        fits: impl Fn(&ShardRow) -> bool,
    ) -> Option<(&'a ShardRow, Vec<NodeId>)> {
        let map = self.context.map;
        let own = self.loads[&receiver.node];
        let hosts = &map.members.hosts;
        let donors = self.donors(receiver);
        if donors.is_empty() {
            return None;
        }

        let wants_to_lead = self.should_receive_leaders(receiver)
            && own.preferred < self.share(receiver, &self.active, map.shards.len() - 1);
        // A donor that leads no more shards than the receiver keeps its leaderships, since it may be the only other
        // node in the zone.
        let takes_lead = |donor: NodeId| {
            let weight = map.node(donor).map_or(1, |known| known.weight as usize);
            wants_to_lead && self.loads[&donor].preferred * receiver.weight as usize > own.preferred * weight
        };

        let moved = |row: &ShardRow, at: usize| {
            let mut nodes = row.nodes();
            nodes[at] = receiver.node;
            nodes
        };

        // Rebalancing must not undo the work of `spread`, or the two would move a replica back and forth.
        let keeps_spread = |row: &ShardRow, nodes: &[NodeId]| {
            hosts.are_apart(nodes) && self.zones.crowding(nodes) <= self.zones.crowding(&row.nodes())
        };

        let can_move = |row: &ShardRow, donor: NodeId| {
            // Move an unreachable replica first, or another move would be needed to replace it.
            let may_move_now =
                !(self.context.is_reachable)(donor) || self.reachable_replicas(row) == row.replicas.len();
            may_move_now
                && self.is_stable_data_shard(row)
                && (!self.is_only_copy(row) || hosts.shares(donor, &[receiver.node]))
                && 2 * self.reachable_replicas(row) > row.replicas.len()
                && fits(row)
        };

        let mut best: Option<(Rank, _, _)> = None;
        for row in &map.shards {
            for (at, donor) in row.replicas.iter().map(|place| place.node).enumerate() {
                let Some(load) = donors.get(&donor) else { continue };
                let need = (self.partners.is_in_slice(row, receiver.node), *load);
                // In a large cluster most candidates are ruled out here, before the expensive checks.
                if best.as_ref().is_some_and(|((most, ..), ..)| *most > need) {
                    continue;
                }

                let nodes = moved(row, at);
                let rank = (
                    need,
                    Reverse(self.partners.count_new_partners(receiver.node, &nodes)),
                    (at == 0) == takes_lead(donor),
                    Reverse(row.shard),
                );
                if best.as_ref().is_none_or(|(most, ..)| *most <= rank)
                    && can_move(row, donor)
                    && keeps_spread(row, &nodes)
                {
                    best = Some((rank, row, nodes));
                }
            }
        }

        // The shard that the receiver should get may be busy with a move on another host, and become available soon.
        let is_awaited = |row: &ShardRow| {
            let is_donor = |node: &NodeId| donors.contains_key(node) && hosts.shares(*node, &[receiver.node]);
            self.partners.is_in_slice(row, receiver.node)
                && !self.is_stable(row)
                && 2 * self.reachable_replicas(row) > row.replicas.len()
                && row.nodes().iter().any(is_donor)
        };

        let (((is_in_slice, _), ..), row, nodes) = best?;
        // A shard outside the receiver's slice adds partners. So the receiver waits as long as a split or the
        // completion of a move may still make a shard inside its slice available.
        (is_in_slice || !(self.splits_are_due() || map.shards.iter().any(is_awaited))).then_some((row, nodes))
    }

    /// Returns the nodes from which a replica should be moved to `receiver`, each with its load.
    ///
    /// A node in the same server process qualifies only if `receiver` has less than its share within that process. Any
    /// other node qualifies only if `receiver` has less than its share within the cluster. The distinction matters
    /// because a process that runs few nodes may have to hold more than its share of the replicas.
    fn donors(&self, receiver: &NodeDescription) -> BTreeMap<NodeId, usize> {
        let map = self.context.map;
        let own = self.loads[&receiver.node].replicas;
        let is_below_share = |among: &[NodeId]| {
            own < self.share(receiver, among, among.iter().map(|node| self.loads[node].replicas).sum())
        };
        let on_host = self.partners.on_host_of(receiver.node);
        let is_short_on_host = is_below_share(on_host);
        let is_short_in_cluster = is_below_share(&self.active);
        let is_donor = |donor: &&NodeDescription| {
            // Adjusted for weight, the donor must have more replicas than the receiver will have after the move.
            // Otherwise the replica could move back.
            let is_worth_it =
                self.loads[&donor.node].replicas * receiver.weight as usize > (own + 1) * donor.weight.max(1) as usize;
            is_worth_it && if on_host.contains(&donor.node) { is_short_on_host } else { is_short_in_cluster }
        };
        map.nodes.iter().filter(is_donor).map(|donor| (donor.node, self.load(donor.node))).collect()
    }

    /// Returns `node`'s share of `total` when it is divided by weight among the nodes in `among`.
    fn share(&self, node: &NodeDescription, among: &[NodeId], total: usize) -> usize {
        let weights = among.iter().filter_map(|node| self.context.map.node(*node)).map(|node| node.weight as usize);
        total * node.weight as usize / weights.sum::<usize>().max(1)
    }
}
