//! The way from a node to the meta shard: by its own replica if that leads, and else by a message to the leader.
//!
//! Nobody waits for an answer. A node reports a fact again and again until its map shows it.

use std::collections::BTreeMap;

use crate::{
    model::{
        command::{ClusterCommand, Command},
        level::Level,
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

/// Whether this node leads the meta shard and has its state.
pub(crate) fn is_led_here(replicas: &Replicas) -> bool {
    replicas.leading(META_SHARD).is_some_and(|replica| replica.state().is_some())
}

/// The nodes that have a replica of the meta shard, as far as the map knows.
pub(super) fn nodes(map: &CheckedMap) -> impl Iterator<Item = NodeId> + '_ {
    map.row(META_SHARD).into_iter().flat_map(|row| row.replicas.iter().map(|place| place.node))
}

/// Proposes a change of the cluster.
pub(super) fn propose(command: ClusterCommand, replicas: &mut Replicas) {
    debug_assert!(is_led_here(replicas), "only the leader of the meta shard changes the cluster");
    replicas.queue(META_SHARD, Command::Cluster(Box::new(command)));
}

/// Sends a message to the leader of the meta shard if a replica here knows it, or else to all that may lead.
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

/// Has the meta shard record a fact.
pub(crate) fn report(fact: ClusterCommand, replicas: &mut Replicas, view: NodeView<'_>, outputs: &mut Vec<Output>) {
    if is_led_here(replicas) {
        propose(fact, replicas);
    } else {
        send_to_leader(&PeerMessage::ClusterTell(Box::new(fact)), replicas, view, outputs);
    }
}

/// A peer reports a fact. It may speak only of itself and of shards that it holds.
pub(crate) fn handle_report(
    from: NodeId,
    fact: ClusterCommand,
    replicas: &mut Replicas,
    view: NodeView<'_>,
    outputs: &mut Vec<Output>,
) {
    let holds = |shard: &ShardId| view.map.replicas_of(*shard).any(|place| place.node == from);
    let is_honest = match &fact {
        ClusterCommand::ReportReplicas { shard, .. }
        | ClusterCommand::Divide { shard, .. }
        | ClusterCommand::Settle { shard, .. } => holds(shard),
        ClusterCommand::SplitReady { shard, node } => *node == from && holds(shard),
        ClusterCommand::ReplicasDeleted { node, .. } => *node == from,
        _ => false,
    };
    if !is_honest {
        refuse(from, None, MessageRefusal::ReportAboutOthers, outputs);
    } else if is_led_here(replicas) && view.level() >= Level::MEMBERS {
        propose(fact, replicas);
    }
}

/// The minutes in which nodes were silent, as far as a replica of the meta shard here has applied them.
pub(super) fn silences(replicas: &Replicas) -> BTreeMap<NodeId, DowntimeHistory> {
    replicas.state(META_SHARD).map(|state| state.downtimes().clone()).unwrap_or_default()
}
