//! Simulates an operator who moves replicas, drains, removes and reactivates nodes, and changes cluster settings.
//!
//! The cluster also plans replica moves automatically, for nodes that join, drain or leave, and for under-replicated
//! shards. The operator's requests deliberately interfere with those plans.
//!
//! An operation is sent to a random node, which forwards it at most once to the meta shard's leader. Half of the
//! replica plans either move replicas off nodes that should have none, or replace a plan in progress with another plan
//! or with the shard's previous placement. The rest are random: any number of replicas on any nodes, for any shard
//! including the meta shard.
//!
//! The fault atlas restricts the operations so that a quorum of the new voters is intact.
//!
//! *Never produced*: operations that target permanently failed nodes.

use std::collections::BTreeSet;

use fastrand::Rng;
use kv_core::{
    cluster_settings::{Setting, zone_hash},
    command::{ClusterCommand, ClusterOutcome},
    error::{Error, Outcome},
    io::{Answer, Input, Operation},
    level::Level,
    policy::PolicyChange,
    shard_map::{ShardMap, ShardRow, Standing},
    types::{META_SHARD, NodeId, RequestId, ShardId},
};

use super::{MemberEvent, World, maps::zone_of};
use crate::simulator::world::{cluster::network::Delivery, random};

/// Maximum number of replicas that the operator requests for a shard.
const REPLICAS_MAX: usize = 5;
/// Minimum number of hosts that the operator leaves active when draining or removing nodes, if the cluster has that
/// many.
const ACTIVE_MIN: usize = 3;

/// An administrative command that the simulator sends to the cluster, such as a replica move or a join request.
#[derive(Clone, Debug)]
pub(crate) struct AdminOperation {
    command: ClusterCommand,
    /// The index of the joining machine that sent this operation, if it is a join request.
    joiner: Option<usize>,
    is_forwarded: bool,
}

/// The kinds of administrative operation that the simulated operator generates at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdminOperationKind {
    /// Changes the placement of a shard's replicas.
    Replicas,
    /// Changes a node's member state, for example to drain or remove the node.
    MemberState,
    /// Changes a cluster setting.
    Setting,
}

/// A simulator event in the life of an administrative operation.
#[derive(Debug)]
pub(crate) enum OperatorEvent {
    /// The operator generates and sends a random operation of the given kind.
    Drawn(AdminOperationKind),
    /// An administrative operation arrives at a node.
    Arrives { node: usize, operation: Box<AdminOperation> },
}

impl AdminOperation {
    pub(super) fn new(command: ClusterCommand) -> Self {
        Self { command, joiner: None, is_forwarded: false }
    }

    pub(super) fn by_joiner(self, joiner: usize) -> Self {
        Self { joiner: Some(joiner), ..self }
    }

    /// Returns the shard and the indexes of the nodes that should hold its replicas, or `None` if this operation is not
    /// a replica placement plan.
    pub(super) fn voters(&self) -> Option<(ShardId, BTreeSet<usize>)> {
        match &self.command {
            ClusterCommand::Plan { shard, nodes, .. } => Some((*shard, node_indexes(nodes))),
            _ => None,
        }
    }
}

/// Generates a random change of a cluster setting, usually of the replication factor or of leader placement. The
/// replication factor is never set to 1, because the checkers can't account for faults in a shard's only replica.
fn draw_setting(rng: &mut Rng) -> ClusterCommand {
    let (setting, values) = match rng.u32(..12) {
        0 => (Setting::MoveBytesPerSecond, [0, 64 << 10]),
        1 => (Setting::RepairMinutes, [2, 60]),
        2 => (Setting::RepairPaused, [0, 1]),
        3 => (Setting::SlowMs, [0, 1]),
        4 | 5 => (Setting::LeaderZone, [1, 2].map(|node| zone_hash(&zone_of(NodeId(node))))),
        6..=8 => (Setting::Leaders, [0, 1]),
        _ => (Setting::Replication, [3, 5]),
    };
    ClusterCommand::Policy(PolicyChange::Set(setting, (rng.u32(..5) > 0).then(|| values[rng.usize(..2)])))
}

fn node_indexes(nodes: &[NodeId]) -> BTreeSet<usize> {
    nodes.iter().map(|node| node.0 as usize - 1).collect()
}

impl World {
    /// Schedules the operator's next operation, if the simulation plan includes operator actions.
    pub(super) fn schedule_operations(&mut self) {
        let members = &self.plan.members;
        let kinds = [
            (AdminOperationKind::Replicas, members.moves),
            (AdminOperationKind::MemberState, members.stands),
            (AdminOperationKind::Setting, members.settings),
        ];
        let kinds: Vec<_> = kinds.into_iter().filter(|(_, often)| *often > 0.0).collect();
        if let Some((after, kind)) = random::draw_next_event(&mut self.membership.operations_rng, &kinds) {
            self.push_member_event(after, MemberEvent::Operator(OperatorEvent::Drawn(kind)));
        }
    }

    pub(super) fn operator_event(&mut self, event: OperatorEvent) {
        match event {
            OperatorEvent::Arrives { node, operation } => self.ask_cluster(node, *operation),
            OperatorEvent::Drawn(_) if self.quiet => {}
            OperatorEvent::Drawn(kind) => {
                self.counts.operations_drawn += 1;
                // Each operation gets its own RNG, so that the next operation is the same regardless of what happens to
                // this one.
                let rng = Rng::with_seed(self.membership.operations_rng.u64(..));
                if self.plan.members.kept.keeps(self.counts.operations_drawn) {
                    self.issue_operation(kind, rng);
                }
                self.schedule_operations();
            }
        }
    }

    fn issue_operation(&mut self, kind: AdminOperationKind, mut rng: Rng) {
        if self.membership.map.members.level < Level::MEMBERS {
            return;
        }
        let node = rng.usize(..self.machines.len());
        let command = match kind {
            AdminOperationKind::Replicas => self.draw_replicas(&mut rng),
            AdminOperationKind::MemberState => self.draw_member_state(&mut rng),
            AdminOperationKind::Setting => Some(draw_setting(&mut rng)),
        };
        if let Some(command) = command {
            let number = self.counts.operations_drawn;
            self.trace.mark(self.now, None, || format!("operation {number}: {command:?}"));
            self.push_operation(0, node, AdminOperation::new(command));
        }
    }

    /// Generates a command that places a random shard's replicas on random nodes. Returns `None` if no shard or node is
    /// eligible, or if the new voters wouldn't include a quorum of uncorrupted replicas.
    fn draw_replicas(&mut self, rng: &mut Rng) -> Option<ClusterCommand> {
        let map = self.membership.map.clone();
        let is_departing = |node: NodeId| !map.members.standing(node).takes_replicas();
        let has_to_move = |row: &&ShardRow| row.replicas.iter().any(|place| is_departing(place.node));
        let moves = |row: &&ShardRow| map.members.plans.contains_key(&row.shard);
        let rows: Vec<&ShardRow> = match rng.u32(..4) {
            0 => map.shards.iter().filter(has_to_move).collect(),
            1 => map.shards.iter().filter(moves).collect(),
            _ => map.shards.iter().collect(),
        };
        let row = *rows.get(rng.usize(..rows.len().max(1)))?;
        let goes_back = moves(&row) && rng.bool();
        let nodes = if goes_back {
            row.replicas.iter().map(|place| place.node).collect()
        } else {
            self.draw_nodes(rng, &map, row)
        };
        let is_eligible = !nodes.is_empty() && self.atlas().admits_voters(row.shard, &node_indexes(&nodes));
        is_eligible.then_some(ClusterCommand::Plan { shard: row.shard, epoch: row.epoch, nodes })
    }

    /// Chooses random nodes to hold a shard's replicas. The first node in the result becomes the shard's preferred
    /// leader.
    fn draw_nodes(&self, rng: &mut Rng, map: &ShardMap, row: &ShardRow) -> Vec<NodeId> {
        let mut eligible = self.eligible_nodes(map);
        rng.shuffle(&mut eligible);
        let usual = if row.shard == META_SHARD { REPLICAS_MAX } else { self.plan.replication as usize };
        let count = match rng.u32(..6) {
            0 => rng.usize(1..=REPLICAS_MAX),
            1 => row.replicas.len(),
            _ => usual,
        };
        // Keep most replicas on their current nodes.
        let stays = |node: &NodeId| row.replicas.iter().any(|place| place.node == *node);
        eligible.sort_by_key(|node| !stays(node) || rng.u32(..3) == 0);
        eligible.truncate(count);
        rng.shuffle(&mut eligible);
        eligible
    }

    /// Returns the nodes that can receive replicas, that is, those that are active and not permanently down.
    fn eligible_nodes(&self, map: &ShardMap) -> Vec<NodeId> {
        let is_eligible = |node: &NodeId| {
            let machine = self.machines.get(node.0 as usize - 1);
            map.members.standing(*node).takes_replicas() && machine.is_some_and(|machine| machine.refused.is_none())
        };
        map.nodes.iter().map(|node| node.node).filter(is_eligible).collect()
    }

    /// Generates a command that drains, removes or reactivates a random node. Returns `None` if too few hosts would
    /// stay active.
    fn draw_member_state(&mut self, rng: &mut Rng) -> Option<ClusterCommand> {
        let map = &self.membership.map;
        let node = map.nodes[rng.usize(..map.nodes.len())].node;
        let is_active = map.members.standing(node).takes_replicas();
        let may_remove = map.members.hosts.of_all(self.eligible_nodes(map)).len() > ACTIVE_MIN;
        let member_state = match rng.u32(..3) {
            _ if !is_active => Standing::Active,
            _ if !may_remove => return None,
            0 => Standing::Leaving,
            _ => Standing::Draining,
        };
        Some(ClusterCommand::SetMemberState { node, member_state })
    }

    pub(super) fn push_operation(&mut self, after: u64, node: usize, operation: AdminOperation) {
        self.push_member_event(
            after,
            MemberEvent::Operator(OperatorEvent::Arrives { node, operation: Box::new(operation) }),
        );
    }

    /// Submits an administrative operation to a node. Nodes that are down or run release 0.1.0, which doesn't support
    /// these requests, never receive it.
    fn ask_cluster(&mut self, node: usize, operation: AdminOperation) {
        // If the joining machine exited, its request was lost along with its connection.
        if operation.joiner.is_some_and(|joiner| self.membership.joiners[joiner].was_removed) {
            return;
        }

        let is_up = self.machines[node].process.is_some();
        if !is_up && matches!(operation.command, ClusterCommand::Split { .. }) {
            return self.split_refused();
        }

        if is_up
            && let ClusterCommand::Join(newcomer) = &operation.command
            && let Some(joiner) = operation.joiner
            && self.membership.joiners[joiner].claims.is_some()
        {
            self.enqueue_input(node, Input::Claim(Box::new(newcomer.clone())));
        }
        if is_up {
            let command = Box::new(operation.command.clone());
            let request = self.next_own_request();
            // Register the operation first, because the node may respond immediately.
            self.membership.operations.insert(request, operation);
            self.ask_as(request, node, META_SHARD, Operation::ChangeCluster(command));
        }
    }

    /// Handles a node's response to an administrative operation. Responses to the simulator's other internal requests
    /// are ignored.
    pub(crate) fn operation_answered(&mut self, node: usize, request: RequestId, result: Result<Answer, Error>) {
        let Some(operation) = self.membership.operations.remove(&request) else { return };
        self.trace.log(self.now, || format!("n{} answers the operation {:?}: {result:?}", node + 1, operation.command));

        match result {
            Ok(Answer::ClusterChanged(outcome)) => self.operation_done(node, &operation, outcome),
            Ok(other) => {
                self.fail("each request is answered once", format!("an operation was answered with {other:?}"))
            }
            Err(error) => {
                let leader = error.leader().map(|leader| leader.0 as usize - 1).filter(|leader| *leader != node);
                // Like the server, don't forward a split whose outcome is unknown. If the second attempt were rejected,
                // that would hide that the first may have split the shard.
                let may_be_split =
                    matches!(operation.command, ClusterCommand::Split { .. }) && error.outcome() == Outcome::Unknown;
                if let Some(leader) = leader.filter(|_| !operation.is_forwarded && !may_be_split)
                    && let Delivery::Arrives(at, _) = self.network.send(self.now, node, leader, 0)
                {
                    let forwarded = AdminOperation { is_forwarded: true, ..operation };
                    return self.push_operation(at - self.now, leader, forwarded);
                }

                if let Some(joiner) = operation.joiner {
                    return self.join_refused(joiner, &error);
                }
                if matches!(operation.command, ClusterCommand::Split { .. }) && error.outcome() == Outcome::NotApplied {
                    return self.split_refused();
                }
                if error.outcome() == Outcome::Unknown {
                    // The operation may still take effect, so the fault atlas must keep accounting for it.
                    self.membership.operations.insert(request, operation);
                }
            }
        }
    }

    fn operation_done(&mut self, node: usize, operation: &AdminOperation, outcome: ClusterOutcome) {
        match (&operation.command, outcome) {
            (_, ClusterOutcome::Joined(id)) => {
                let joiner = operation.joiner.expect("only a machine that joins gets an id");
                self.send_join_accepted(node, joiner, id);
            }
            (ClusterCommand::UserStore(command), _) => self.users_changed(command),
            (ClusterCommand::Plan { .. }, _) => self.counts.moves += 1,
            (ClusterCommand::Split { .. }, ClusterOutcome::NotChanged(_)) => self.split_refused(),
            (ClusterCommand::Split { .. }, _) => self.counts.splits += 1,
            (ClusterCommand::SetMemberState { member_state: Standing::Leaving, .. }, _) => self.counts.leaving += 1,
            (ClusterCommand::SetMemberState { member_state: Standing::Draining, .. }, _) => self.counts.drained += 1,
            _ => {}
        }
    }

    /// Requests the removal of permanently failed nodes once fault injection has ended, as a human operator would. The
    /// cluster then rebuilds their replicas on other nodes.
    pub(crate) fn remove_dead_nodes(&mut self) {
        let Some(leader) = self.leader_of(META_SHARD) else { return };
        let initial_members = &self.machines[..self.plan.nodes as usize];
        // An initial member with a wiped disk knows only the other initial members. If none of them is left to reject
        // it, it waits forever.
        let none_is_left = initial_members
            .iter()
            .all(|founder| founder.refused.is_some() || founder.on_disk().is_none_or(|file| file.record.is_none()));
        let is_stranded = |node: &NodeId| self.plan.founding.from_empty && none_is_left && node.0 <= self.plan.nodes;
        let is_down = |node: &NodeId| self.machines[node.0 as usize - 1].refused.is_some() || is_stranded(node);
        let map = &self.membership.map;
        let stays = |node: &NodeId| !matches!(map.members.standing(*node), Standing::Leaving | Standing::Removed);
        let down: Vec<NodeId> =
            map.nodes.iter().map(|node| node.node).filter(|node| is_down(node) && stays(node)).collect();
        for node in down {
            let command = ClusterCommand::SetMemberState { node, member_state: Standing::Leaving };
            self.push_operation(0, leader, AdminOperation::new(command));
        }
    }
}
