//! Chooses the preferred leaders of the shards. Only the order of a shard's replicas changes, so no data moves.
//!
//! - By default the leaders are *spread*: every node prefers its share of the shards, by weight.
//! - If they are *gathered*, each shard prefers its node of the highest rank. Shards on the same nodes then have one
//!   leader, whose messages and syncs they share.
//! - In both modes a shard prefers a node of the leader zone, if it has a replica there.
//! - A leader that an operator has chosen stays.
//!
//! At most eight preferred leaders change in a second, and never that of the meta shard. Leaders do not follow the
//! load, since the load would move with them. A leader that is chosen during a move or split of its shard does not
//! last.
//!
//! Invariant: the changes come to an end. Leaders enter the leader zone and never leave it, ranks are fixed, and a
//! spread leader moves only from a node that has at least two more, by weight.

use std::cmp::Reverse;

use xxhash_rust::xxh3::xxh3_64;

use super::{PLANS_MAX, Planner, PlannerContext};
use crate::model::{
    cluster_settings::zone_hash,
    level::Level,
    shard_map::{NodeDescription, ShardRow, Standing},
    types::NodeId,
};

impl<'a, F: Fn(NodeId) -> bool> Planner<'a, F> {
    /// Plans other preferred leaders for some of the shards that need them.
    pub(super) fn balance_leaders(&mut self) {
        while self.commands.len() < PLANS_MAX
            && let Some((row, leader)) = self.next_leader()
        {
            let others = row.nodes().into_iter().filter(|node| *node != leader);
            self.plan(row, std::iter::once(leader).chain(others).collect());
        }
    }

    /// Whether a node should get leaderships along with the replicas that move to it.
    pub(super) fn should_receive_leaders(&self, node: &NodeDescription) -> bool {
        let input = self.context.planner_input;
        !input.gathers_leaders && (input.leader_zone.is_none() || self.is_in_leader_zone(node))
    }

    /// A shard that should prefer another node, and that node.
    fn next_leader(&self) -> Option<(&'a ShardRow, NodeId)> {
        if self.context.planner_input.gathers_leaders {
            return self.next_gathered();
        }
        self.next_into_zone().or_else(|| self.next_spread())
    }

    /// The shards whose preferred leader the planner may change now.
    fn reorderable_rows(&self) -> impl Iterator<Item = &'a ShardRow> {
        let PlannerContext { map, planner_input, .. } = self.context;
        map.shards.iter().filter(|row| !planner_input.operator_chosen_leaders.contains(&row.shard) && self.is_free(row))
    }

    /// The nodes of a shard that take replicas.
    fn candidates(&self, row: &'a ShardRow) -> impl Iterator<Item = &'a NodeDescription> {
        let map = self.context.map;
        let nodes = row.replicas.iter().filter_map(|place| map.node(place.node));
        nodes.filter(|node| map.members.standing(node.node).takes_replicas())
    }

    fn is_in_leader_zone(&self, node: &NodeDescription) -> bool {
        let PlannerContext { map, planner_input, .. } = self.context;
        planner_input.leader_zone.is_some_and(|zone| zone == zone_hash(map.zone_of(node.node)))
    }

    /// A shard that does not prefer its node of the highest rank.
    fn next_gathered(&self) -> Option<(&'a ShardRow, NodeId)> {
        // The hash scatters the leading members over the hosts.
        let rank =
            |node: &&NodeDescription| (self.is_in_leader_zone(node), node.weight, xxh3_64(&node.node.0.to_le_bytes()));

        // A silent node keeps its rank. Otherwise each restart would reorder all of its shards twice.
        self.reorderable_rows().find_map(|row| {
            let highest = self.candidates(row).max_by_key(rank)?.node;
            let is_due = row.preferred_leader() != Some(highest) && (self.context.is_reachable)(highest);
            is_due.then_some((row, highest))
        })
    }

    /// A shard that prefers a node outside the leader zone, although it has one inside.
    fn next_into_zone(&self) -> Option<(&'a ShardRow, NodeId)> {
        self.context.planner_input.leader_zone?;

        let is_inside = |node: &&NodeDescription| self.is_in_leader_zone(node);
        let load = |node: &&NodeDescription| self.loads[&node.node].preferred * 1_000 / node.weight.max(1) as usize;
        self.reorderable_rows().find_map(|row| {
            self.context.map.node(row.preferred_leader()?).filter(|leader| !is_inside(leader))?;
            let receivers = self.candidates(row).filter(|node| (self.context.is_reachable)(node.node));
            Some((row, receivers.filter(is_inside).min_by_key(load)?.node))
        })
    }

    /// A shard of the node that prefers most, among those for which another node prefers two fewer.
    fn next_spread(&self) -> Option<(&'a ShardRow, NodeId)> {
        let map = self.context.map;
        let preferred = |node: &NodeDescription| self.loads[&node.node].preferred;

        // Below this level no mark protects an operator's choice, so only nodes that are being filled get leaders.
        let evens_all = map.members.level >= Level::LEADER_PLACEMENT && !map.members.awaits_acceptance;
        let receives = move |node: &NodeDescription| {
            (evens_all || map.members.standing(node.node) == Standing::Filling)
                && (self.context.is_reachable)(node.node)
        };

        // The giver must lead more than the receiver will afterwards, and no leader leaves the leader zone. Otherwise
        // the changes might never end.
        let is_worth_it = move |giver: &NodeDescription, receiver: &NodeDescription| {
            preferred(giver) * receiver.weight as usize > (preferred(receiver) + 1) * giver.weight as usize
                && (self.is_in_leader_zone(receiver) || !self.is_in_leader_zone(giver))
        };

        let led = self.reorderable_rows().filter_map(|row| Some((row, map.node(row.preferred_leader()?)?)));
        let gains = led.flat_map(|(row, giver)| {
            let receivers = self.candidates(row).filter(move |node| is_worth_it(giver, node) && receives(node));
            receivers.map(move |receiver| (preferred(giver), row, receiver.node))
        });
        let (_, row, receiver) = gains.max_by_key(|(given, row, receiver)| (*given, Reverse(row.shard), *receiver))?;
        Some((row, receiver))
    }
}
