//! Plans the replicas of shards when nodes join, drain, leave or die.
//!
//! The leader of the meta shard asks for the next commands every second ([`next_commands`]), a pure function of the map,
//! of which nodes answer, and of their reports ([`PlannerInput`]). So a new leader goes on where the last one was.
//!
//! - A replica on a node that drains, leaves or is dead gets a successor on another node. The new one is there before
//!   the old one goes.
//! - A shard with fewer replicas than it should have gets more, once there are nodes for them. The number goes from one
//!   to three to five, since an even number bears no more failures than the odd one below it.
//! - A node that joined, or was emptied and takes replicas again, gets its share of the replicas, by weight.
//!   Nothing moves between other nodes. So the replicas stay where a person moves them.
//!   A shard with a single replica that should have more waits for those: to move its only copy would gain nothing.
//! - Zones come before balance ([`zones`]). A successor keeps its shard's crowding as low as it can, balance never
//!   raises it, and a shard that could be less crowded is moved, also if a person has placed it.
//! - A host has at most one replica of a shard, so their number follows from that of the hosts.
//! - The preferred [`leaders`] are spread evenly, or placed as the settings say.
//! - Nodes keep few [`partners`].
//! - A shard is split if it is too large, or if there are too few for the nodes ([`splits`]).
//! - A replica goes only to a node that has room for it. The meta shard is small, and goes to any.
//! - A leaving node that holds nothing any more is removed.
//!
//! The meta shard comes before all others, then shards with the fewest replicas on nodes that answer.
//!
//! Invariant: by itself nothing lowers the number of a shard's replicas that answer. Setting `replication` does. So does
//! the removal of a node, if there is no other node for its replicas: then four become three. Two stay two, since a single copy would be
//! worse. The meta shard alone gives way: to three replicas where only three survive the loss of a zone, and for a node
//! that drains, as long as it bears as many failures as the other shards.
//!
//! Invariant: the commands come to an end. A replica is moved for balance only if the node that gets it has at least
//! two fewer, by weight, than the one that gives it.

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

/// New replicas that one node is sent at a time.
const INCOMING_MAX: usize = 2;
/// Plans that are begun at once. As many are carried out at a time, or one for each node of a larger cluster.
const PLANS_MAX: usize = 8;

/// All that the commands follow from.
pub struct PlannerContext<'a, F> {
    /// The map.
    pub map: &'a ShardMap,
    /// The number of replicas that a shard should have.
    pub replication: usize,
    /// Whether a node answers.
    pub is_reachable: F,
    /// Room, sizes and silence.
    pub planner_input: &'a PlannerInput,
}

/// Loads of a node, with all plans carried out.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    replicas: usize,
    preferred: usize,
    /// Replicas that it is being sent.
    incoming: usize,
    /// Bytes of these replicas.
    incoming_bytes: u64,
}

struct Planner<'a, F> {
    context: &'a PlannerContext<'a, F>,
    loads: BTreeMap<NodeId, Load>,
    /// Nodes that take replicas.
    active: Vec<NodeId>,
    /// Their hosts.
    active_hosts: Vec<NodeId>,
    zones: Zones,
    partners: Partners<'a>,
    commands: Vec<ClusterCommand>,
    /// Plans that may still be begun.
    plans_left: usize,
}

/// The next commands, none of which depends on another.
pub fn next_commands<F: Fn(NodeId) -> bool>(context: &PlannerContext<'_, F>) -> Vec<ClusterCommand> {
    let map = context.map;
    let takes = |node: &NodeId| map.members.standing(*node).takes_replicas();
    let active: Vec<_> = map.nodes.iter().map(|node| node.node).filter(takes).collect();
    let commands = removals(map, &context.is_reachable);
    let loads = loads(map, context.planner_input);
    let zones = Zones::of_map(map);
    let active_hosts = map.members.hosts.of_all(active.iter().copied());
    let partners = Partners::new(map, &active);
    let mut planner = Planner { context, loads, active, active_hosts, zones, partners, commands, plans_left: 0 };

    // A shard without a majority carries out nothing, perhaps for ever: its plan must not hold up the others.
    let planned = map.members.plans.keys().filter_map(|shard| map.row(*shard));
    let going_on = planned.filter(|row| 2 * planner.reachable_replicas(row) > row.replicas.len()).count();
    planner.plans_left = PLANS_MAX.max(planner.active.len()).saturating_sub(going_on).min(PLANS_MAX);

    planner.repair();
    planner.spread();

    // These stages wait until no earlier one has a command, since the commands must not depend on each other.
    for stage in [Planner::balance_replicas, Planner::split, Planner::balance_leaders, Planner::record_filled] {
        if planner.commands.is_empty() {
            stage(&mut planner);
        }
    }
    planner.commands
}

/// Removes leaving nodes that hold nothing any more. One that answers deletes its former replicas first: once it is no
/// member it hears of nothing. The first member of a host waits for the others.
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

/// The loads of all nodes once all plans are carried out.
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
    /// Plans the shards whose replicas must leave their nodes, or that have too few.
    fn repair(&mut self) {
        let map = self.context.map;
        let is_well = |row: &ShardRow| {
            row.shard != META_SHARD
                && !map.members.plans.contains_key(&row.shard)
                && row.replicas.len() == self.desired_replicas(row.shard, row.replicas.len())
                && row.replicas.iter().all(|place| map.members.standing(place.node).takes_replicas())
        };

        let mut rows: Vec<_> =
            map.shards.iter().filter(|row| !is_well(row) && !map.members.is_pinned(row.shard)).collect();
        // The meta shard goes first, since every other repair depends on it. Then come the shards that are closest to
        // losing their majority.
        rows.sort_by_key(|row| (row.shard != META_SHARD, self.reachable_replicas(row), row.shard));

        for row in rows {
            // The search for successors takes long in a large cluster.
            if self.plans_left == 0 && row.shard != META_SHARD && !map.members.plans.contains_key(&row.shard) {
                continue;
            }
            let Some(nodes) = self.without_lost_nodes(row).or_else(|| self.nodes_for(row)) else { continue };
            // Another order of the same nodes moves no data, so `plans_left` does not limit it. Nor does it limit the
            // meta shard.
            if is_reordering_only(row, &nodes) || self.plans_left > 0 || row.shard == META_SHARD {
                self.plan(row, nodes);
            }
        }
    }

    /// The number of a shard's replicas on nodes that answer.
    fn reachable_replicas(&self, row: &ShardRow) -> usize {
        row.replicas.iter().filter(|place| (self.context.is_reachable)(place.node)).count()
    }

    /// Whether a node has room for so many bytes, besides the replicas that its host is being sent.
    fn has_free_space(&self, node: NodeId, bytes: u64) -> bool {
        let free_space = self.context.planner_input.free_space.get(&node);
        let incoming = self.partners.on_host_of(node).iter().map(|member| self.loads[member].incoming_bytes);
        free_space.is_none_or(|free_space| *free_space > incoming.fold(bytes, u64::saturating_add))
    }

    /// The nodes of a shard without those that are lost, if it then bears more failures: three of five bear none, and
    /// three of three bear one. The meta shard does not wait until a node is declared dead, since every repair depends
    /// on it.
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

    /// The nodes that a shard should have its replicas on, if something is to change.
    fn nodes_for(&self, row: &ShardRow) -> Option<Vec<NodeId>> {
        let members = &self.context.map.members;
        let plan = members.plans.get(&row.shard);
        let present = row.nodes();
        let planned: Vec<NodeId> =
            plan.map_or_else(|| present.clone(), |plan| plan.replicas.iter().map(|place| place.node).collect());

        // Without a majority the group can't change its replicas.
        if 2 * self.reachable_replicas(row) <= present.len() {
            return None;
        }

        let is_good = |node: &NodeId| members.standing(*node).takes_replicas();
        // A dead node that answers again keeps the replicas that it still has.
        let is_back = |node: &NodeId| members.standing(*node) == Standing::Dead && (self.context.is_reachable)(*node);

        // A plan goes on unless it names a node that is to give up its replicas.
        if plan.is_some() && planned.iter().all(|node| is_good(node) || is_back(node)) {
            return None;
        }

        // The group may have come further with its plan than the row shows.
        let further = present.iter().filter(|node| !planned.contains(node));
        let known: Vec<NodeId> = planned.iter().chain(further).copied().collect();
        let (mut nodes, going): (Vec<NodeId>, Vec<NodeId>) =
            known.into_iter().partition(|node| is_good(node) || (is_back(node) && present.contains(node)));
        // During a move within a host both of its members are in the list. The planned one comes first, and stays.
        let mut hosts = BTreeSet::new();
        nodes.retain(|node| hosts.insert(members.hosts.of(*node)));

        let mut before = present.len().max(planned.len());
        if row.shard != META_SHARD && self.context.planner_input.lowers_replicas && before > self.context.replication {
            before = self.context.replication;
            // The preferred leader stays, and the fullest nodes give their replicas up.
            nodes.get_mut(1..).unwrap_or_default().sort_by_key(|node| self.load(*node));
        }

        let (wanted, to_tolerate) = self.replica_target(row.shard, before, &going);
        self.shrink(&mut nodes, wanted);
        while nodes.len() < wanted
            && let Some(node) = self.successor(row, &nodes)
        {
            nodes.push(node);
        }

        // If no other node can take its replica, a draining node keeps it where the shard would otherwise bear fewer
        // failures. A node that is dead or leaves gives it up in any case.
        let mut kept = going.iter().filter(|node| members.standing(**node) == Standing::Draining);
        while (nodes.len() < before.min(2) || tolerated_failures(nodes.len()) < to_tolerate)
            && let Some(node) = kept.find(|node| !members.hosts.shares(**node, &nodes))
        {
            nodes.push(*node);
        }

        // An active node that is silent, receives enough already or lacks room may take a replica soon, so the shard
        // waits for it. A node that has yet to give up a replica of this shard does not count.
        let leftovers = self.leftovers(row.shard);
        let is_place_to_come = |nodes: &[NodeId]| {
            self.active.iter().any(|node| !members.hosts.shares(*node, nodes) && !leftovers.contains(node))
        };
        if nodes.len() < wanted && is_place_to_come(&nodes) {
            return None;
        }

        // Only an operator's removal of a node may leave the shard bearing fewer failures.
        let is_removal = going.iter().any(|node| members.standing(*node) == Standing::Leaving);
        if tolerated_failures(nodes.len()) < to_tolerate && !is_removal {
            return None;
        }

        // An even number of replicas bears no more failures than the odd number below it.
        if nodes.len() > 2 && nodes.len().is_multiple_of(2) && nodes.len() != present.len() && nodes.len() != wanted {
            let odd = nodes.len() - 1;
            self.shrink(&mut nodes, odd);
        }

        // The meta shard does not grow into one zone while the nodes of another are silent.
        let loses_a_zone = self.zones.survives_zone_loss(&present) && !self.zones.survives_zone_loss(&nodes);
        if row.shard == META_SHARD && going.is_empty() && loses_a_zone {
            return None;
        }
        (!nodes.is_empty() && nodes != planned).then_some(nodes)
    }

    /// The number of replicas that a shard should have without the nodes that are `going`, and the number of failures
    /// that it must still bear, unless a person removes them.
    fn replica_target(&self, shard: ShardId, before: usize, going: &[NodeId]) -> (usize, usize) {
        if shard != META_SHARD {
            // A shard with more replicas than it should have keeps all that let it bear more failures.
            return (
                self.desired_replicas(shard, before).max(2 * tolerated_failures(before) + 1),
                tolerated_failures(before),
            );
        }
        if going.is_empty() {
            return (self.desired_replicas(shard, before), tolerated_failures(before));
        }
        let wanted = self.desired_replicas(shard, before).min(self.zones.meta_replicas_max(&self.active_hosts));
        let drains = going.iter().any(|node| self.context.map.members.standing(*node) == Standing::Draining);
        let enough = if drains { wanted.min(self.context.replication) } else { wanted };
        (wanted, tolerated_failures(before.min(enough)))
    }

    /// Whether a shard has a single replica, and should have more once there are nodes for them.
    fn is_only_copy(&self, row: &ShardRow) -> bool {
        row.shard != META_SHARD && row.replicas.len() == 1 && self.context.replication > 1
    }

    /// Nodes whose replicas of the shard are not in its plan.
    fn leftovers(&self, shard: ShardId) -> Vec<NodeId> {
        let plan = self.context.map.members.plans.get(&shard);
        plan.into_iter().flat_map(|plan| &plan.others).map(|place| place.node).collect()
    }

    /// The number of replicas that a shard should have, which has so many now.
    fn desired_replicas(&self, shard: ShardId, present: usize) -> usize {
        let most = if shard == META_SHARD {
            // It gives up replicas for the sake of zones only while all of them answer.
            self.zones.meta_replicas_max(&self.active_hosts).max(present).min(META_REPLICAS_MAX)
        } else {
            self.context.replication
        };
        let possible = most.min(self.active_hosts.len());
        let is_even_between = possible.is_multiple_of(2) && possible != most;
        (possible - usize::from(is_even_between && possible > 0)).max(present.min(most))
    }

    /// The node for a further replica: one that keeps the crowding lowest, then one whose slice has the shard, then
    /// the one with the least load.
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

    /// A node's replicas by its weight, in thousandths.
    fn load(&self, node: NodeId) -> usize {
        let weight = self.context.map.node(node).map_or(1, |known| known.weight.max(1));
        self.loads[&node].replicas * 1_000 / weight as usize
    }

    /// Whether no change of a shard is under way or was just planned.
    fn is_stable(&self, row: &ShardRow) -> bool {
        let members = &self.context.map.members;
        let is_planned =
            |command: &ClusterCommand| matches!(command, ClusterCommand::Plan { shard, .. } if *shard == row.shard);
        !members.plans.contains_key(&row.shard)
            && !members.is_splitting(row.shard)
            && !self.commands.iter().any(is_planned)
    }

    /// Adds a plan to the commands, and counts it.
    fn plan(&mut self, row: &ShardRow, nodes: Vec<NodeId>) {
        debug_assert!(!nodes.is_empty(), "a shard keeps a replica");
        debug_assert!(self.context.map.members.hosts.are_apart(&nodes), "a host has one replica of a shard");

        self.partners.record_plan(row, &nodes);
        self.plans_left = self.plans_left.saturating_sub(usize::from(!is_reordering_only(row, &nodes)));

        // The loads count the plan at once, so that the next choice of this call does not pick the same node for being
        // empty.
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

/// The number of failures that so many replicas bear.
fn tolerated_failures(replicas: usize) -> usize {
    replicas.saturating_sub(1) / 2
}

/// Whether these are the nodes that the shard has, so that only its preferred leader changes.
pub(crate) fn is_reordering_only(row: &ShardRow, nodes: &[NodeId]) -> bool {
    nodes.len() == row.replicas.len() && nodes.iter().all(|node| row.replica_on(*node).is_some())
}

#[cfg(test)]
mod tests;
