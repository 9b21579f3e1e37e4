//! Detects permanently failed nodes, so that their replicas can be rebuilt on other nodes.
//!
//! Each node reports the members that it can't reach to the meta shard's leader. A node only counts as down (*silent*)
//! if a majority of the reachable nodes can't reach it, so a single broken link never gets a node declared dead. The
//! leader records each minute of downtime in the meta shard's state, which lets the next leader continue counting.
//!
//! A node that was down for `repair-minutes` of the last hour is declared dead. However, repairs are suspended if
//! enough nodes are down that a network failure is the more likely cause. An operator then has to decide.
//!
//! All counts are of hosts rather than nodes, because the members of a host share network links and fail together.

use std::collections::{BTreeMap, BTreeSet};

use super::{meta, peers::Peers};
use crate::{
    model::{
        command::ClusterCommand,
        level::Level,
        shard_map::{NodeDescription, ShardMap, ShardRow, Standing},
        types::NodeId,
    },
    node::{environment::view::NodeView, replicas::Replicas},
    turn::{io::Output, message::PeerMessage},
};

/// The interval between checks for unreachable nodes, in ticks.
const CHECK_TICKS: u64 = 20;
/// Number of ticks for which a peer's report of unreachable nodes remains valid.
const REPORT_TICKS: u64 = 5 * CHECK_TICKS;

/// Detects failed nodes. Every node reports the peers that it can't reach, and the meta shard's leader aggregates the
/// reports to declare nodes dead.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    ticks: u64,
    /// Each peer's latest report: the tick at which it arrived, and the members that the peer can't reach.
    reports: BTreeMap<NodeId, (u64, Vec<NodeId>)>,
    /// Number of reachability checks in the current minute.
    checks: u32,
    /// For each node, the number of checks in the current minute in which it was unreachable.
    unreachable_checks: BTreeMap<NodeId, u32>,
    /// The reason why automatic repair was suspended as of the last check, if it was.
    hold: Option<RepairHold>,
}

/// The reason why unreachable nodes are currently not being declared dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairHold {
    /// Another dead node is still being replaced.
    Replacing,
    /// All nodes in one availability zone are unreachable, which suggests a network failure.
    ZoneSilent,
    /// More than one host, and more than a fifth of all hosts, are unreachable.
    ManySilent,
    /// An administrator has paused automatic repairs.
    Paused,
}

impl FailureDetector {
    /// Periodically reports the members that this node can't reach. On the meta shard's leader, evaluates the reports
    /// instead, and declares nodes dead or recovered.
    pub(crate) fn tick(
        &mut self,
        dead_minutes: Option<u32>,
        peers: &Peers,
        replicas: &mut Replicas,
        view: NodeView<'_>,
        outputs: &mut Vec<Output>,
    ) {
        self.ticks += 1;
        if !self.ticks.is_multiple_of(CHECK_TICKS) || view.level() < Level::MEMBERS {
            return;
        }

        let unreachable: Vec<NodeId> = view.nodes().filter(|node| !peers.is_connected(*node)).collect();
        if !meta::is_led_here(replicas) {
            // Only the leader counts downtime, so reset the counters on a node that lost leadership.
            *self = Self { ticks: self.ticks, ..Self::default() };
            if !unreachable.is_empty() {
                meta::send_to_leader(&PeerMessage::Unheard { nodes: unreachable }, replicas, view, outputs);
            }
            return;
        }

        let silent = self.unreachable_by_majority(view.node, &unreachable, view.map.map());
        debug_assert!(!silent.contains(&view.node), "the leader does not hold itself to be silent");
        self.checks += 1;
        for node in &silent {
            *self.unreachable_checks.entry(*node).or_default() += 1;
        }
        if u64::from(self.checks) * CHECK_TICKS >= view.settings.silence_ticks {
            self.record_minute(replicas);
        }

        self.update_member_states(&silent, dead_minutes, peers, replicas, view.map.map());
    }

    /// Records a peer's report of the members that it can't reach, if this node leads the meta shard.
    pub(crate) fn handle_unreachable_report(&mut self, from: NodeId, nodes: Vec<NodeId>, replicas: &Replicas) {
        if meta::is_led_here(replicas) {
            self.reports.insert(from, (self.ticks, nodes));
        }
    }

    pub(crate) fn hold(&self) -> Option<RepairHold> {
        self.hold
    }

    /// Returns the nodes in `unreachable` that a majority of hosts can't reach. Only this node's host and the hosts
    /// that it can reach are counted.
    fn unreachable_by_majority(&mut self, own: NodeId, unreachable: &[NodeId], map: &ShardMap) -> BTreeSet<NodeId> {
        self.reports.retain(|_, (at, _)| self.ticks - *at <= REPORT_TICKS);
        let hosts = &map.members.hosts;

        // Count witnesses by host, because the members of a host share its network links. This node is itself a witness
        // for every node that it can't reach.
        let mut reporters =
            BTreeMap::from_iter(unreachable.iter().map(|node| (*node, BTreeSet::from([hosts.of(own)]))));
        let responsive =
            hosts.of_all(map.nodes.iter().map(|node| node.node).filter(|node| !unreachable.contains(node))).len();
        for (by, (_, nodes)) in self.reports.iter().filter(|(by, _)| !unreachable.contains(by)) {
            let host = hosts.of(*by);
            for node in nodes {
                reporters.entry(*node).and_modify(|hosts| _ = hosts.insert(host));
            }
        }
        reporters.into_iter().filter(|(_, hosts)| 2 * hosts.len() > responsive).map(|(node, _)| node).collect()
    }

    /// Proposes that the meta shard record which nodes were unreachable for most of the last minute. Nothing is
    /// proposed if no node had any downtime in the last hour.
    fn record_minute(&mut self, replicas: &mut Replicas) {
        let checks = std::mem::take(&mut self.checks);
        let silent_checks = std::mem::take(&mut self.unreachable_checks);
        debug_assert!(silent_checks.values().all(|silent| *silent <= checks), "a node is counted once in a check");
        let silent: Vec<NodeId> =
            silent_checks.into_iter().filter(|(_, silent)| 2 * silent > checks).map(|(node, _)| node).collect();
        if !silent.is_empty() || !meta::downtimes(replicas).is_empty() {
            meta::propose(ClusterCommand::RecordUnreachableMinute { silent }, replicas);
        }
    }

    /// Proposes to mark a recovered node as alive, or to declare an unreachable node dead.
    fn update_member_states(
        &mut self,
        silent: &BTreeSet<NodeId>,
        dead_minutes: Option<u32>,
        peers: &Peers,
        replicas: &mut Replicas,
        map: &ShardMap,
    ) {
        let downtimes = meta::downtimes(replicas);
        let downtime = |node: NodeId| downtimes.get(&node).copied().unwrap_or_default();
        let member_state = |node: NodeId| map.members.standing(node);
        let nodes = || map.nodes.iter().map(|node| node.node);

        let back = nodes().find(|node| {
            member_state(*node) == Standing::Dead && peers.is_connected(*node) && downtime(*node).has_recovered()
        });
        let is_dead = |node: NodeId| dead_minutes.is_some_and(|minutes| downtime(node).is_dead(minutes));
        let dead = nodes().find(|node| member_state(*node).takes_replicas() && silent.contains(node) && is_dead(*node));

        self.hold = match dead_minutes {
            _ if silent.is_empty() => None,
            None => Some(RepairHold::Paused),
            Some(_) => repair_hold_reason(map, silent, dead),
        };

        // Reviving a recovered node takes priority, and is not subject to holds. Each check changes at most one
        // member's state.
        let change = match (back, dead) {
            (Some(node), _) => ClusterCommand::MarkAlive { node },
            (None, Some(node)) if self.hold.is_none() && !map.members.awaits_acceptance => {
                ClusterCommand::SetMemberState { node, member_state: Standing::Dead }
            }
            _ => return,
        };
        point!(NodeDeclaredDead if matches!(change, ClusterCommand::SetMemberState { .. }));
        point!(NodeDeclaredBack if matches!(change, ClusterCommand::MarkAlive { .. }));
        meta::propose(change, replicas);
    }
}

/// Returns the reason why unreachable nodes must not be declared dead right now, if any. Nodes that no longer hold
/// replicas are ignored.
///
/// `next` is the node that would be declared dead next. That has to wait while a dead node is still being replaced,
/// unless that node ran in the same server process as `next`.
fn repair_hold_reason(map: &ShardMap, silent: &BTreeSet<NodeId>, next: Option<NodeId>) -> Option<RepairHold> {
    let hosts = &map.members.hosts;
    let holding: BTreeSet<_> = map.shards.iter().flat_map(|row| &row.replicas).map(|place| place.node).collect();
    let count = |nodes: &mut dyn Iterator<Item = &&NodeDescription>| hosts.of_all(nodes.map(|node| node.node)).len();
    let full: Vec<&NodeDescription> = map.nodes.iter().filter(|node| holding.contains(&node.node)).collect();
    let is_unreachable = |node: &&&NodeDescription| silent.contains(&node.node);

    // A shard without a quorum keeps its dead replicas until an operator recovers it.
    let answers = |row: &ShardRow| {
        2 * row.replicas.iter().filter(|place| !silent.contains(&place.node)).count() > row.replicas.len()
    };
    let is_replaced = |node: NodeId| map.shards.iter().any(|row| row.replica_on(node).is_some() && answers(row));
    let dead = full.iter().filter(|node| map.members.standing(node.node) == Standing::Dead);
    let is_replacing = dead.map(|node| node.node).filter(|node| !hosts.shares(*node, next.as_slice())).any(is_replaced);

    let is_zone_unreachable = full.iter().filter(is_unreachable).filter(|node| !node.zone.is_empty()).any(|node| {
        let zone = full.iter().filter(|other| other.zone == node.zone);
        count(&mut zone.clone()) > 1 && zone.clone().all(|other| silent.contains(&other.node))
    });

    if is_zone_unreachable {
        Some(RepairHold::ZoneSilent)
    } else if count(&mut full.iter().filter(is_unreachable)) > (count(&mut full.iter()) / 5).max(1) {
        Some(RepairHold::ManySilent)
    } else {
        is_replacing.then_some(RepairHold::Replacing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::bootstrap::tests::record;

    fn node_set(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn repairs_are_held_while_many_nodes_are_unreachable() {
        let mut map = record(10, 30, 3).layout();
        assert_eq!(repair_hold_reason(&map, &node_set(&[1]), None), None);
        assert_eq!(repair_hold_reason(&map, &node_set(&[1, 2]), None), None);
        assert_eq!(repair_hold_reason(&map, &node_set(&[1, 2, 3]), None), Some(RepairHold::ManySilent));
        map.members.standings.insert(NodeId(9), Standing::Dead);
        assert_eq!(
            repair_hold_reason(&map, &node_set(&[1, 9]), None),
            Some(RepairHold::Replacing),
            "one node at a time"
        );
        let three = record(3, 12, 3).layout();
        assert_eq!(repair_hold_reason(&three, &node_set(&[1]), None), None);
        assert_eq!(repair_hold_reason(&three, &node_set(&[1, 2]), None), Some(RepairHold::ManySilent));
    }

    #[test]
    fn the_members_of_a_host_count_as_one() {
        let mut map = record(10, 30, 3).layout();
        map.members.hosts.0.extend([2, 3].map(|member| (NodeId(member), NodeId(1))));
        map.members.standings.insert(NodeId(1), Standing::Dead);
        assert_eq!(repair_hold_reason(&map, &node_set(&[1, 2, 3]), Some(NodeId(2))), None);
        assert_eq!(repair_hold_reason(&map, &node_set(&[1, 4]), Some(NodeId(4))), Some(RepairHold::ManySilent));
    }

    #[test]
    fn repairs_are_held_while_a_whole_zone_is_unreachable() {
        let mut map = record(10, 30, 3).layout();
        for (position, node) in map.nodes.iter_mut().enumerate() {
            node.zone = format!("z{}", position / 2);
        }
        assert_eq!(repair_hold_reason(&map, &node_set(&[1, 3]), None), None);
        assert_eq!(repair_hold_reason(&map, &node_set(&[1, 2]), None), Some(RepairHold::ZoneSilent));
    }
}
