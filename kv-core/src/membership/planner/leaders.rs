//! Chooses each shard's preferred leader. This only changes the order of a shard's replicas, so no data moves.
//!
//! - By default, leaders are *spread*: every node is the preferred leader for its share of the shards, by weight.
//! - If leaders are *gathered*, each shard prefers its highest-ranked node. Shards on the same nodes then have the same
//!   leader, and share its messages and fsyncs.
//! - In both modes, a shard prefers a node in the leader zone if it has a replica there.
//! - A leader chosen by an operator is left alone.
//!
//! At most eight preferred leaders change per second, and the meta shard's is never changed here. Leaders are not
//! placed by request load, since the load would move with them. A leader that is chosen while its shard is being moved
//! or split does not stay in effect.
//!
//! Invariant: the changes terminate. Leaders enter the leader zone but never leave it, ranks are fixed, and spreading
//! only takes a leader from a node that has at least two more than the receiver, adjusted for weight.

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
    /// Plans preferred leader changes for the shards that need one, up to `PLANS_MAX` commands.
    pub(super) fn balance_leaders(&mut self) {
        while self.commands.len() < PLANS_MAX
            && let Some((row, leader)) = self.next_leader()
        {
            let others = row.nodes().into_iter().filter(|node| *node != leader);
            self.plan(row, std::iter::once(leader).chain(others).collect());
        }
    }

    /// Returns whether a node that receives replicas during rebalancing should also become the preferred leader of some
    /// of those shards.
    pub(super) fn should_receive_leaders(&self, node: &NodeDescription) -> bool {
        let input = self.context.planner_input;
        !input.gathers_leaders && (input.leader_zone.is_none() || self.is_in_leader_zone(node))
    }

    /// Finds a shard whose preferred leader should change, and returns it with the new leader.
    fn next_leader(&self) -> Option<(&'a ShardRow, NodeId)> {
        if self.context.planner_input.gathers_leaders {
            return self.next_gathered();
        }
        self.next_into_zone().or_else(|| self.next_spread())
    }

    /// Returns the shards whose preferred leader the planner is currently allowed to change.
    fn reorderable_rows(&self) -> impl Iterator<Item = &'a ShardRow> {
        let PlannerContext { map, planner_input, .. } = self.context;
        map.shards
            .iter()
            .filter(|row| !planner_input.operator_chosen_leaders.contains(&row.shard) && self.is_stable_data_shard(row))
    }

    /// Returns the candidates for a shard's preferred leader: the nodes that hold one of its replicas and are in the
    /// `Active` or `Filling` state.
    fn candidates(&self, row: &'a ShardRow) -> impl Iterator<Item = &'a NodeDescription> {
        let map = self.context.map;
        let nodes = row.replicas.iter().filter_map(|place| map.node(place.node));
        nodes.filter(|node| map.members.standing(node.node).takes_replicas())
    }

    fn is_in_leader_zone(&self, node: &NodeDescription) -> bool {
        let PlannerContext { map, planner_input, .. } = self.context;
        planner_input.leader_zone.is_some_and(|zone| zone == zone_hash(map.zone_of(node.node)))
    }

    /// Finds a shard whose preferred leader should change in the mode that concentrates leaders on a few nodes. Returns
    /// the shard and its new leader, which is the highest-ranked of its nodes. Nodes are ranked by whether they are in
    /// the leader zone, then by weight, then by a hash of their id.
    fn next_gathered(&self) -> Option<(&'a ShardRow, NodeId)> {
        // Breaking ties by hash scatters the leading members across the hosts.
        let rank =
            |node: &&NodeDescription| (self.is_in_leader_zone(node), node.weight, xxh3_64(&node.node.0.to_le_bytes()));

        // An unreachable node keeps its rank. Otherwise every restart would reorder all of its shards twice.
        self.reorderable_rows().find_map(|row| {
            let highest = self.candidates(row).max_by_key(rank)?.node;
            let is_due = row.preferred_leader() != Some(highest) && (self.context.is_reachable)(highest);
            is_due.then_some((row, highest))
        })
    }

    /// Finds a shard whose preferred leader is outside the configured leader zone, even though the shard has a replica
    /// in that zone. Returns the shard and its new leader: the least loaded of the shard's reachable nodes in that
    /// zone.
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

    /// Finds a shard whose preferred leader should change to spread leaders more evenly, and returns it with its new
    /// leader. Shards of the node that leads the most are considered first. The new leader must lead at least two fewer
    /// shards than the current one, adjusted for weight.
    fn next_spread(&self) -> Option<(&'a ShardRow, NodeId)> {
        let map = self.context.map;
        let preferred = |node: &NodeDescription| self.loads[&node.node].preferred;

        // Below this level, an operator's choice of leader isn't recorded and could be overridden, so only filling
        // nodes receive leaders.
        let balances_all = map.members.level >= Level::LEADER_PLACEMENT && !map.members.awaits_acceptance;
        let receives = move |node: &NodeDescription| {
            (balances_all || map.members.standing(node.node) == Standing::Filling)
                && (self.context.is_reachable)(node.node)
        };

        // The donor must lead more shards than the receiver will afterwards, and no leader may leave the leader zone.
        // Otherwise the changes might never terminate.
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
