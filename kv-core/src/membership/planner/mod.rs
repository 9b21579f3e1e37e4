//! Plans replica placement as nodes join, drain, leave or die.
//!
//! The meta shard's leader calls [`next_commands`] every second. It is a pure function of the shard map, node
//! reachability and the nodes' reports ([`PlannerInput`]), so a new leader continues where the previous one left off.
//!
//! - A replica on a draining, leaving or dead node is replaced by a *successor* on another node. The new replica is
//!   added before the old one is removed.
//! - An under-replicated shard gets more replicas once there are nodes for them. The count goes from one to three to
//!   five, since an even count tolerates no more failures than the odd count below it.
//! - A node that joined, or was drained and is active again, gets its share of the replicas by weight. Nothing moves
//!   between the other nodes, so replicas stay where an operator put them. A shard that has a single replica but should
//!   have more is not rebalanced until it gets them, since moving its only copy would gain nothing.
//! - Zone diversity takes priority over balance ([`zones`]). A shard's *crowding* is the largest number of its replicas
//!   in any one zone. A successor is chosen to keep crowding as low as possible, and rebalancing never raises it. A
//!   shard that could be less crowded is moved, even if an operator placed it.
//! - A host holds at most one replica of a shard, so the number of hosts limits the number of replicas.
//! - The preferred [`leaders`] are spread evenly, or placed according to the settings.
//! - Each node shares shards with only a few [`partners`].
//! - A shard is split if it is too large, or if there are too few shards for the number of nodes ([`splits`]).
//! - A replica is only placed on a node with enough free space. The meta shard is small, and is exempt from this check.
//! - A leaving node is removed once it holds no replicas.
//!
//! The meta shard is handled first, followed by the shards with the fewest reachable replicas.
//!
//! Invariant: the planner never lowers the number of a shard's reachable replicas on its own. Setting `replication` can
//! lower it. So can removing a node if no other node can take its replicas: four replicas then become three, but two
//! remain two, since a single copy would be worse. The only exception is the meta shard. It shrinks to three replicas
//! if three would survive the loss of a zone but more would not, and it shrinks to let a node drain as long as it still
//! tolerates as many failures as the other shards.
//!
//! Invariant: the sequence of commands terminates. Rebalancing only moves a replica if the receiver has at least two
//! fewer replicas than the donor, adjusted for weight.

mod balance;
mod input;
mod leaders;
mod partners;
mod splits;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use self::partners::Partners;
pub use crate::membership::planner::input::{DiskUsage, PlannerInput, ShardSize};
use crate::{
    membership::placement::{META_REPLICAS_MAX, Zones},
    model::{
        command::ClusterCommand,
        shard_map::{NodeDescription, ShardMap, ShardRow, Standing},
        types::{META_SHARD, NodeId, ShardId},
    },
};

/// Maximum number of new replicas being transferred to one node concurrently.
const INCOMING_MAX: usize = 2;
/// Maximum number of shards for which the planner starts a replica change in one run. This also limits the number of
/// changes in progress, although a cluster with more active nodes than this may have one per node.
const PLANS_MAX: usize = 8;

/// All the inputs from which the planner derives its commands.
pub struct PlannerContext<'a, F> {
    /// The current shard map.
    pub map: &'a ShardMap,
    /// The replication factor: the number of replicas that each data shard should have.
    pub replication: usize,
    /// A callback that returns whether a given node is currently reachable.
    pub is_reachable: F,
    /// Free disk space, shard sizes, long-unreachable nodes and the placement settings.
    pub planner_input: &'a PlannerInput,
}

/// The number of replicas and preferred leaders that a node will have once all pending placement plans have been
/// carried out, and its incoming transfers.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    replicas: usize,
    preferred: usize,
    /// Number of new replicas being transferred to the node.
    incoming: usize,
    /// Total size in bytes of the new replicas being transferred to the node.
    incoming_bytes: u64,
}

struct Planner<'a, F> {
    context: &'a PlannerContext<'a, F>,
    loads: BTreeMap<NodeId, Load>,
    /// The nodes that accept new replicas: those in the `Active` or `Filling` state.
    active: Vec<NodeId>,
    /// The hosts (server processes) with at least one node that accepts new replicas.
    active_hosts: Vec<NodeId>,
    zones: Zones,
    partners: Partners<'a>,
    commands: Vec<ClusterCommand>,
    /// Number of plans that may still be started in this planning round.
    plans_left: usize,
}

/// Computes the next batch of cluster commands for the meta shard's leader to propose. The commands are independent of
/// each other.
pub fn next_commands<F: Fn(NodeId) -> bool>(context: &PlannerContext<'_, F>) -> Vec<ClusterCommand> {
    let map = context.map;
    let accepts_replicas = |node: &NodeId| map.members.standing(*node).takes_replicas();
    let active: Vec<_> = map.nodes.iter().map(|node| node.node).filter(accepts_replicas).collect();
    let commands = removals(map, &context.is_reachable);
    let loads = loads(map, context.planner_input);
    let zones = Zones::of_map(map);
    let active_hosts = map.members.hosts.of_all(active.iter().copied());
    let partners = Partners::new(map, &active);
    let mut planner = Planner { context, loads, active, active_hosts, zones, partners, commands, plans_left: 0 };

    // A shard without a quorum can't carry out its plan, possibly ever, so its plan must not block the others.
    let planned = map.members.plans.keys().filter_map(|shard| map.row(*shard));
    let in_progress = planned.filter(|row| 2 * planner.reachable_replicas(row) > row.replicas.len()).count();
    planner.plans_left = PLANS_MAX.max(planner.active.len()).saturating_sub(in_progress).min(PLANS_MAX);

    planner.repair();
    planner.spread();

    // Each of these stages only runs if no earlier stage produced a command, since the commands must be independent of
    // each other.
    for stage in [Planner::balance_replicas, Planner::split, Planner::balance_leaders, Planner::record_filled] {
        if planner.commands.is_empty() {
            stage(&mut planner);
        }
    }
    planner.commands
}

/// Returns the commands that complete the removal of each leaving node that no longer holds any replicas.
///
/// A reachable node must first delete its former replicas from disk, because it receives no more updates after its
/// removal. If a server process runs several nodes, its first node is removed last.
fn removals(map: &ShardMap, is_reachable: impl Fn(NodeId) -> bool) -> Vec<ClusterCommand> {
    let plans = map.members.plans.values().flat_map(|plan| plan.replicas.iter().chain(&plan.others));
    let places = map.shards.iter().flat_map(|row| &row.replicas).chain(plans);
    let holds = |node: &NodeId| places.clone().any(|place| place.node == *node);
    let leaving = map.members.standings.iter().filter(|(_, standing)| **standing == Standing::Leaving);
    let deletes = |node: &NodeId| is_reachable(*node) && map.members.removed.values().any(|at| at == node);
    let empty = leaving.map(|(node, _)| *node).filter(|node| !holds(node) && !deletes(node));
    let alone = empty.filter(|node| map.members.hosts.members(*node).len() == 1);
    alone.map(|node| ClusterCommand::SetMemberState { node, member_state: Standing::Removed }).collect()
}

/// Computes the load that each node will have once all pending plans have been carried out.
fn loads(map: &ShardMap, planner_input: &PlannerInput) -> BTreeMap<NodeId, Load> {
    let mut loads: BTreeMap<NodeId, Load> = map.nodes.iter().map(|node| (node.node, Load::default())).collect();
    for row in &map.shards {
        let plan = map.members.plans.get(&row.shard);
        let places = plan.map_or(&row.replicas, |plan| &plan.replicas);
        for (position, place) in places.iter().enumerate() {
            let load = loads.entry(place.node).or_default();
            if row.replica_on(place.node).is_none() {
                load.incoming += 1;
                load.incoming_bytes = load.incoming_bytes.saturating_add(planner_input.bytes_of(row.shard));
            }
            if row.shard != META_SHARD {
                load.replicas += 1;
                load.preferred += usize::from(position == 0);
            }
        }
    }
    loads
}

impl<F: Fn(NodeId) -> bool> Planner<'_, F> {
    /// Plans new replicas for the shards that are under-replicated, or have replicas on draining, leaving or dead
    /// nodes.
    fn repair(&mut self) {
        let map = self.context.map;
        let is_healthy = |row: &ShardRow| {
            row.shard != META_SHARD
                && !map.members.plans.contains_key(&row.shard)
                && row.replicas.len() == self.desired_replicas(row.shard, row.replicas.len())
                && row.replicas.iter().all(|place| map.members.standing(place.node).takes_replicas())
        };

        let mut rows: Vec<_> =
            map.shards.iter().filter(|row| !is_healthy(row) && !map.members.is_pinned(row.shard)).collect();
        // The meta shard goes first, since every other repair depends on it. Then come the shards that are closest to
        // losing their quorum.
        rows.sort_by_key(|row| (row.shard != META_SHARD, self.reachable_replicas(row), row.shard));

        for row in rows {
            // Skip the search for successors, which is expensive in a large cluster.
            if self.plans_left == 0 && row.shard != META_SHARD && !map.members.plans.contains_key(&row.shard) {
                continue;
            }
            let Some(nodes) = self.without_lost_nodes(row).or_else(|| self.nodes_for(row)) else { continue };
            // Reordering the same nodes moves no data, so it is exempt from `plans_left`. So is the meta shard.
            if is_reordering_only(row, &nodes) || self.plans_left > 0 || row.shard == META_SHARD {
                self.plan(row, nodes);
            }
        }
    }

    /// Returns how many of a shard's replicas are on reachable nodes.
    fn reachable_replicas(&self, row: &ShardRow) -> usize {
        row.replicas.iter().filter(|place| (self.context.is_reachable)(place.node)).count()
    }

    /// Returns whether a node's disk has space for another `bytes` bytes, on top of the replicas that are already being
    /// transferred to nodes on the same host.
    fn has_free_space(&self, node: NodeId, bytes: u64) -> bool {
        let free_space = self.context.planner_input.free_space.get(&node);
        let incoming = self.partners.on_host_of(node).iter().map(|member| self.loads[member].incoming_bytes);
        free_space.is_none_or(|free_space| *free_space > incoming.fold(bytes, u64::saturating_add))
    }

    /// Returns a shard's node list without its lost nodes, or `None` unless dropping them improves fault tolerance. A
    /// node is lost if it is unreachable, and is either dead or leaving the cluster. For example, three live replicas
    /// out of five tolerate no further failure, while three out of three tolerate one.
    ///
    /// For the meta shard, a node is also lost once it has been unreachable for a long time, even if it hasn't been
    /// declared dead. Every repair depends on the meta shard.
    fn without_lost_nodes(&self, row: &ShardRow) -> Option<Vec<NodeId>> {
        let PlannerContext { map, is_reachable, planner_input, .. } = self.context;
        let goes_first = row.shard == META_SHARD && !map.members.awaits_acceptance;
        let is_lost = |node: &NodeId| {
            matches!(map.members.standing(*node), Standing::Dead | Standing::Leaving)
                || (goes_first && planner_input.long_unreachable.contains(node))
        };
        let (left, silent): (Vec<_>, Vec<_>) =
            row.replicas.iter().map(|place| place.node).partition(|node| is_reachable(*node));
        let tolerates_more =
            left.len() > silent.len() && left.len() % 2 == 1 && left.len() / 2 < row.replicas.len() / 2;
        (tolerates_more && silent.iter().all(is_lost) && !map.members.plans.contains_key(&row.shard)).then_some(left)
    }

    /// Returns the nodes to which a shard's replicas should be assigned, or `None` if the placement needs no change or
    /// can't be changed right now.
    fn nodes_for(&self, row: &ShardRow) -> Option<Vec<NodeId>> {
        let members = &self.context.map.members;
        let plan = members.plans.get(&row.shard);
        let present = row.nodes();
        let planned: Vec<NodeId> =
            plan.map_or_else(|| present.clone(), |plan| plan.replicas.iter().map(|place| place.node).collect());

        // Without a quorum, the Raft group can't change its membership.
        if 2 * self.reachable_replicas(row) <= present.len() {
            return None;
        }

        let accepts_replicas = |node: &NodeId| members.standing(*node).takes_replicas();
        // A dead node that becomes reachable again keeps the replicas it still has.
        let is_back = |node: &NodeId| members.standing(*node) == Standing::Dead && (self.context.is_reachable)(*node);

        // An existing plan continues unless it includes a node that has to give up its replicas.
        if plan.is_some() && planned.iter().all(|node| accepts_replicas(node) || is_back(node)) {
            return None;
        }

        // The Raft group may be further along in its plan than the map row shows.
        let further = present.iter().filter(|node| !planned.contains(node));
        let known: Vec<NodeId> = planned.iter().chain(further).copied().collect();
        let (mut nodes, departing): (Vec<NodeId>, Vec<NodeId>) =
            known.into_iter().partition(|node| accepts_replicas(node) || (is_back(node) && present.contains(node)));
        // During a move within a host, both the source and the target member are in the list. The planned member comes
        // first, and is kept.
        let mut hosts = BTreeSet::new();
        nodes.retain(|node| hosts.insert(members.hosts.of(*node)));

        let mut before = present.len().max(planned.len());
        if row.shard != META_SHARD && self.context.planner_input.lowers_replicas && before > self.context.replication {
            before = self.context.replication;
            // Keep the preferred leader, and drop the replicas on the most loaded nodes.
            nodes.get_mut(1..).unwrap_or_default().sort_by_key(|node| self.load(*node));
        }

        let (wanted, to_tolerate) = self.replica_target(row.shard, before, &departing);
        self.shrink(&mut nodes, wanted);
        while nodes.len() < wanted
            && let Some(node) = self.successor(row, &nodes)
        {
            nodes.push(node);
        }

        // If no other node can take over, a draining node keeps its replica when dropping it would reduce the shard's
        // fault tolerance. A dead or leaving node never keeps its replica.
        let mut kept = departing.iter().filter(|node| members.standing(**node) == Standing::Draining);
        while (nodes.len() < before.min(2) || tolerated_failures(nodes.len()) < to_tolerate)
            && let Some(node) = kept.find(|node| !members.hosts.shares(**node, &nodes))
        {
            nodes.push(*node);
        }

        // An active node that is unreachable, busy receiving other replicas or short of space may be able to take a
        // replica soon, so wait for it. A node that still has to give up a replica of this shard doesn't count.
        let leftovers = self.leftovers(row.shard);
        let has_candidate_node = |nodes: &[NodeId]| {
            self.active.iter().any(|node| !members.hosts.shares(*node, nodes) && !leftovers.contains(node))
        };
        if nodes.len() < wanted && has_candidate_node(&nodes) {
            return None;
        }

        // Only an operator removing a node may reduce the shard's fault tolerance.
        let is_removal = departing.iter().any(|node| members.standing(*node) == Standing::Leaving);
        if tolerated_failures(nodes.len()) < to_tolerate && !is_removal {
            return None;
        }

        // An even number of replicas tolerates no more failures than the odd number below it.
        if nodes.len() > 2 && nodes.len().is_multiple_of(2) && nodes.len() != present.len() && nodes.len() != wanted {
            let odd = nodes.len() - 1;
            self.shrink(&mut nodes, odd);
        }

        // Don't let the meta shard grow within one zone while the nodes of another zone are unreachable.
        let loses_a_zone = self.zones.survives_zone_loss(&present) && !self.zones.survives_zone_loss(&nodes);
        if row.shard == META_SHARD && departing.is_empty() && loses_a_zone {
            return None;
        }
        (!nodes.is_empty() && nodes != planned).then_some(nodes)
    }

    /// Returns the targets for a shard that is losing its replicas on the nodes in `departing`: the number of replicas
    /// that it should have, and the number of failures that it must still tolerate. The caller ignores the second
    /// number if an operator is removing those nodes.
    ///
    /// `before` is the higher of the shard's current and planned replica counts. For a data shard, the caller caps it
    /// at the replication factor, if an administrator set that explicitly.
    fn replica_target(&self, shard: ShardId, before: usize, departing: &[NodeId]) -> (usize, usize) {
        if shard != META_SHARD {
            // A shard with more replicas than the replication factor keeps those that add to its fault tolerance.
            return (
                self.desired_replicas(shard, before).max(2 * tolerated_failures(before) + 1),
                tolerated_failures(before),
            );
        }
        if departing.is_empty() {
            return (self.desired_replicas(shard, before), tolerated_failures(before));
        }
        let wanted = self.desired_replicas(shard, before).min(self.zones.meta_replicas_max(&self.active_hosts));
        let drains = departing.iter().any(|node| self.context.map.members.standing(*node) == Standing::Draining);
        let enough = if drains { wanted.min(self.context.replication) } else { wanted };
        (wanted, tolerated_failures(before.min(enough)))
    }

    /// Returns whether a data shard has a single replica although the replication factor calls for more.
    fn is_only_copy(&self, row: &ShardRow) -> bool {
        row.shard != META_SHARD && row.replicas.len() == 1 && self.context.replication > 1
    }

    /// Returns the nodes that may still hold a replica of the shard, although its current placement plan removes them.
    fn leftovers(&self, shard: ShardId) -> Vec<NodeId> {
        let plan = self.context.map.members.plans.get(&shard);
        plan.into_iter().flat_map(|plan| &plan.others).map(|place| place.node).collect()
    }

    /// Returns how many replicas a shard should have, given that it currently has `present` replicas.
    fn desired_replicas(&self, shard: ShardId, present: usize) -> usize {
        let most = if shard == META_SHARD {
            // Don't shrink the meta shard here. It only drops replicas for zone diversity while all of them are
            // reachable.
            self.zones.meta_replicas_max(&self.active_hosts).max(present).min(META_REPLICAS_MAX)
        } else {
            self.context.replication
        };
        let possible = most.min(self.active_hosts.len());
        let is_even_between = possible.is_multiple_of(2) && possible != most;
        (possible - usize::from(is_even_between && possible > 0)).max(present.min(most))
    }

    /// Chooses a node for an additional replica of a shard that already has replicas on `nodes`. The first priority is
    /// to spread the replicas across zones. Ties go to a node whose assigned part of the hash ring contains the shard,
    /// and then to the least loaded node.
    ///
    /// Returns `None` if there is no candidate, or if the best candidate is already receiving the maximum number of
    /// replicas.
    fn successor(&self, row: &ShardRow, nodes: &[NodeId]) -> Option<NodeId> {
        let map = self.context.map;
        let leftovers = self.leftovers(row.shard);
        let is_candidate = |node: &&NodeDescription| {
            map.members.standing(node.node).takes_replicas()
                && !map.members.hosts.shares(node.node, nodes)
                && !leftovers.contains(&node.node)
                && (row.shard == META_SHARD
                    || self.has_free_space(node.node, self.context.planner_input.bytes_of(row.shard)))
                && (self.context.is_reachable)(node.node)
        };
        let is_busy = |node: &NodeDescription| self.loads[&node.node].incoming >= INCOMING_MAX;
        let rank = |node: &&NodeDescription| {
            let id = node.node;
            let partners = &self.partners;
            let place = (self.zones.crowding_with(id, nodes), !partners.is_in_slice(row, id));
            (place, is_busy(node), self.load(id), partners.count_new_partners(id, nodes), id)
        };
        let best = map.nodes.iter().filter(is_candidate).min_by_key(rank);
        best.filter(|node| !is_busy(node)).map(|node| node.node)
    }

    /// Returns a node's replica count divided by its weight, scaled by 1,000.
    fn load(&self, node: NodeId) -> usize {
        let weight = self.context.map.node(node).map_or(1, |known| known.weight.max(1));
        self.loads[&node].replicas * 1_000 / weight as usize
    }

    /// Returns whether a shard has no move or split in progress, and no plan from the current planning round.
    fn is_stable(&self, row: &ShardRow) -> bool {
        let members = &self.context.map.members;
        let is_planned =
            |command: &ClusterCommand| matches!(command, ClusterCommand::Plan { shard, .. } if *shard == row.shard);
        !members.plans.contains_key(&row.shard)
            && !members.is_splitting(row.shard)
            && !self.commands.iter().any(is_planned)
    }

    /// Emits a `Plan` command that places a shard on `nodes`, and updates the node loads and the remaining plan budget.
    fn plan(&mut self, row: &ShardRow, nodes: Vec<NodeId>) {
        debug_assert!(!nodes.is_empty(), "a shard keeps a replica");
        debug_assert!(self.context.map.members.hosts.are_apart(&nodes), "a host has one replica of a shard");

        self.partners.record_plan(row, &nodes);
        self.plans_left = self.plans_left.saturating_sub(usize::from(!is_reordering_only(row, &nodes)));

        // Update the loads immediately, so that the next choice in this round doesn't pick the same node because it
        // still looks empty.
        for node in nodes.iter().filter(|node| row.replica_on(**node).is_none()) {
            let load = self.loads.entry(*node).or_default();
            load.incoming += 1;
            load.incoming_bytes = load.incoming_bytes.saturating_add(self.context.planner_input.bytes_of(row.shard));
            load.replicas += usize::from(row.shard != META_SHARD);
        }

        if let (Some(first), Some(before)) = (nodes.first(), row.preferred_leader())
            && *first != before
        {
            self.loads.entry(*first).or_default().preferred += 1;
            let load = self.loads.entry(before).or_default();
            load.preferred = load.preferred.saturating_sub(1);
        }

        for place in row.replicas.iter().filter(|place| !nodes.contains(&place.node)) {
            let load = self.loads.entry(place.node).or_default();
            load.replicas = load.replicas.saturating_sub(usize::from(row.shard != META_SHARD));
        }

        self.commands.push(ClusterCommand::Plan { shard: row.shard, epoch: row.epoch, nodes });
    }
}

/// Returns how many failures a Raft group with `replicas` voters tolerates.
fn tolerated_failures(replicas: usize) -> usize {
    replicas.saturating_sub(1) / 2
}

/// Returns whether `nodes` are exactly the shard's current nodes, in any order. Assigning the shard to them then moves
/// no data, and can only change its preferred leader.
pub(crate) fn is_reordering_only(row: &ShardRow, nodes: &[NodeId]) -> bool {
    nodes.len() == row.replicas.len() && nodes.iter().all(|node| row.replica_on(*node).is_some())
}

#[cfg(test)]
mod tests;
