//! Gives a node that joined, or takes replicas again, its share of the replicas and of the preferred leaders.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{INCOMING_MAX, PLANS_MAX, Planner};
use crate::model::{
    command::ClusterCommand,
    shard_map::{NodeDescription, ShardRow, Standing},
    types::{META_SHARD, NodeId},
};

impl<'a, F: Fn(NodeId) -> bool> Planner<'a, F> {
    /// Moves replicas to the nodes that are being filled, to the emptiest first.
    pub(super) fn balance_replicas(&mut self) {
        while self.plans_left > 0 {
            let mut receivers = self.filling();
            receivers.retain(|node| self.loads[&node.node].incoming < INCOMING_MAX);
            receivers.sort_by_key(|node| self.loads[&node.node].replicas);
            let next = receivers.into_iter().find_map(|receiver| {
                self.next_move(receiver, |row| {
                    self.has_room(receiver.node, self.situation.planner_input.bytes_of(row.shard))
                })
            });
            let Some((row, nodes)) = next else { return };
            self.plan(row, nodes);
        }
    }

    /// Makes the nodes that are being filled the preferred leaders of shards of which they have replicas.
    pub(super) fn balance_leaders(&mut self) {
        while self.commands.len() < PLANS_MAX
            && let Some((row, nodes)) = self.next_leader()
        {
            self.plan(row, nodes);
        }
    }

    /// Notes the nodes that have their share. One that lacks room for it waits.
    pub(super) fn note_filled(&mut self) {
        let map = self.situation.map;
        let is_changing = !map.members.plans.is_empty() || !map.members.splits.is_empty();
        let lacks_replicas =
            |row: &ShardRow| self.is_only_copy(row) || row.replicas.len() < self.wanted(row.shard, row.replicas.len());
        // A node that is silent for now has kept the others from giving.
        let is_one_silent = self.active.iter().any(|node| !(self.situation.is_reached)(*node));
        if is_changing || is_one_silent || map.shards[1..].iter().any(lacks_replicas) {
            return;
        }
        for node in self.filling() {
            if self.next_move(node, |_| true).is_none() {
                self.commands.push(ClusterCommand::Filled { node: node.node });
            }
        }
    }

    /// Whether a shard has keys, and no change of it is under way or was just planned.
    pub(super) fn is_free(&self, row: &ShardRow) -> bool {
        row.shard != META_SHARD && self.is_at_rest(row)
    }

    /// The nodes that are being filled and answer.
    fn filling(&self) -> Vec<&'a NodeDescription> {
        let map = self.situation.map;
        let is_filling =
            |node: NodeId| map.members.standing(node) == Standing::Filling && (self.situation.is_reached)(node);
        map.nodes.iter().filter(|node| is_filling(node.node)).collect()
    }

    /// A shard that `fits`, with its next nodes, by which the receiver comes closer to its share.
    fn next_move(
        &self,
        receiver: &NodeDescription,
        fits: impl Fn(&ShardRow) -> bool,
    ) -> Option<(&'a ShardRow, Vec<NodeId>)> {
        let map = self.situation.map;
        let weights: usize =
            self.active.iter().filter_map(|node| map.node(*node)).map(|node| node.weight as usize).sum();
        let share = |total: usize| total * receiver.weight as usize / weights.max(1);
        let own = self.loads[&receiver.node];
        if own.replicas >= share(self.active.iter().map(|node| self.loads[node].replicas).sum()) {
            return None;
        }
        let wants_to_lead = own.preferred < share(map.shards.len() - 1);
        let givers: BTreeMap<NodeId, usize> = map
            .nodes
            .iter()
            .filter_map(|giver| {
                let (replicas, weight) = (self.loads[&giver.node].replicas, giver.weight.max(1) as usize);
                let is_worth_it = replicas * receiver.weight as usize > (own.replicas + 1) * weight;
                is_worth_it.then_some((giver.node, replicas * 1_000 / weight))
            })
            .collect();
        // A giver that leads no more than the receiver keeps its leaderships: it may be the only other node of the
        // zone.
        let takes_lead = |giver: NodeId| {
            let weight = map.node(giver).map_or(1, |known| known.weight as usize);
            wants_to_lead && self.loads[&giver].preferred * receiver.weight as usize > own.preferred * weight
        };
        let moved = |row: &ShardRow, at: usize| {
            let mut nodes = row.nodes();
            nodes[at] = receiver.node;
            nodes
        };
        let keeps_apart = |row: &ShardRow, at: usize| {
            receiver.zone.is_empty() || self.zones.crowding(&moved(row, at)) <= self.zones.crowding(&row.nodes())
        };
        let can_move = |row: &&ShardRow| {
            self.is_free(row)
                && !self.is_only_copy(row)
                && row.replica_on(receiver.node).is_none()
                && 2 * self.reached(row) > row.replicas.len()
                && fits(row)
        };
        let places =
            map.shards.iter().filter(can_move).flat_map(|row| (0..row.replicas.len()).map(move |at| (row, at)));
        let moves = places.filter_map(|(row, at)| {
            let giver = row.replicas[at].node;
            let rank = (*givers.get(&giver)?, (at == 0) == takes_lead(giver), Reverse(row.shard));
            // A silent replica goes first, or it would have to be replaced by a further move.
            let is_in_turn = !(self.situation.is_reached)(giver) || self.reached(row) == row.replicas.len();
            (is_in_turn && keeps_apart(row, at)).then_some((rank, row, at))
        });
        let (_, row, at) = moves.max_by_key(|(rank, ..)| *rank)?;
        Some((row, moved(row, at)))
    }

    /// A shard that a node which is being filled is to lead from now on.
    fn next_leader(&self) -> Option<(&'a ShardRow, Vec<NodeId>)> {
        let map = self.situation.map;
        let preferred = |node: &NodeDescription| self.loads[&node.node].preferred;
        let gains = self.filling().into_iter().flat_map(|receiver| {
            let rows =
                map.shards.iter().filter(move |row| row.replica_on(receiver.node).is_some() && self.is_free(row));
            rows.filter_map(move |row| {
                let leader = map.node(row.preferred_leader()?)?;
                let is_worth_it =
                    preferred(leader) * receiver.weight as usize > (preferred(receiver) + 1) * leader.weight as usize;
                is_worth_it.then_some((preferred(leader), row, receiver.node))
            })
        });
        let (_, row, receiver) = gains.max_by_key(|(given, row, _)| (*given, Reverse(row.shard)))?;
        let others = row.replicas.iter().map(|place| place.node).filter(|node| *node != receiver);
        Some((row, std::iter::once(receiver).chain(others).collect()))
    }
}
