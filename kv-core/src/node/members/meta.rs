//! Helpers for sending commands to the meta shard: through the local replica if it is the leader, and otherwise as a
//! message to the leader.
//!
//! These messages are not acknowledged. A node keeps resending a report until its shard map reflects it.

use std::collections::BTreeMap;

use crate::{
    model::{
        command::{ClusterCommand, Command},
        shard_map::CheckedMap,
        types::{META_SHARD, NodeId, ShardId},
    },
    node::{
        environment::{refusal::refuse, view::NodeView},
        replicas::Replicas,
    },
    replica::Replica,
    state::meta::downtime::DowntimeHistory,
    turn::{
        io::{MessageRefusal, Output},
        message::PeerMessage,
    },
};

/// Checks whether this node leads the meta shard and has loaded its state.
pub(crate) fn is_led_here(replicas: &Replicas) -> bool {
    replicas.leading(META_SHARD).is_some_and(|replica| replica.state().is_some())
}

/// Returns the nodes that have a meta shard replica according to `map`.
pub(super) fn nodes(map: &CheckedMap) -> impl Iterator<Item = NodeId> + '_ {
    map.row(META_SHARD).into_iter().flat_map(|row| row.replicas.iter().map(|place| place.node))
}

/// Proposes a cluster change to the meta shard, which this node must lead.
pub(super) fn propose(command: ClusterCommand, replicas: &mut Replicas) {
    debug_assert!(is_led_here(replicas), "only the leader of the meta shard changes the cluster");
    replicas.queue(META_SHARD, Command::Cluster(Box::new(command)));
}

/// Sends a message to the meta shard's leader. If no local replica knows the leader, the message goes to all other
/// nodes with a meta shard replica.
pub(super) fn send_to_leader(
    message: &PeerMessage,
    replicas: &Replicas,
    view: NodeView<'_>,
    outputs: &mut Vec<Output>,
) {
    let leader = replicas.get(META_SHARD).and_then(Replica::leader);
    let receivers = leader.map_or_else(|| nodes(view.map).collect(), |leader| vec![leader]);
    let others = receivers.into_iter().filter(|to| *to != view.node);
    outputs.extend(others.map(|to| Output::Send { to, message: message.clone() }));
}

/// Submits the cluster command `fact` to the meta shard. It is proposed locally if this node is the meta shard's
/// leader, and otherwise sent to that leader.
pub(crate) fn report(fact: ClusterCommand, replicas: &mut Replicas, view: NodeView<'_>, outputs: &mut Vec<Output>) {
    if is_led_here(replicas) {
        propose(fact, replicas);
    } else {
        send_to_leader(&PeerMessage::ClusterTell(Box::new(fact)), replicas, view, outputs);
    }
}

/// Handles a peer's report to the meta shard. A peer may only report about itself and about shards that it has a
/// replica of.
pub(crate) fn handle_report(
    from: NodeId,
    fact: ClusterCommand,
    replicas: &mut Replicas,
    view: NodeView<'_>,
    outputs: &mut Vec<Output>,
) {
    let holds = |shard: &ShardId| view.map.replicas_of(*shard).any(|place| place.node == from);
    let is_authorized = match &fact {
        ClusterCommand::ReportReplicas { shard, .. }
        | ClusterCommand::Divide { shard, .. }
        | ClusterCommand::Settle { shard, .. } => holds(shard),
        ClusterCommand::SplitReady { shard, node } => *node == from && holds(shard),
        ClusterCommand::ReplicasDeleted { node, .. } => *node == from,
        _ => false,
    };
    if !is_authorized {
        refuse(from, None, MessageRefusal::ReportAboutOthers, outputs);
    } else if is_led_here(replicas) {
        propose(fact, replicas);
    }
}

/// Returns each node's recent downtime as recorded in the local meta shard replica, or an empty map if there is no such
/// replica.
pub(super) fn downtimes(replicas: &Replicas) -> BTreeMap<NodeId, DowntimeHistory> {
    replicas.state(META_SHARD).map_or_default(|state| state.downtimes().clone())
}
