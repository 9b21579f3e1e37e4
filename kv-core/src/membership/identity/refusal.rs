//! The reasons for rejecting a peer's handshake, with messages that tell the operator what to do.

use super::ClusterIncarnation;
use crate::membership::bootstrap::lost_directory_advice;
use crate::model::{
    level::Level,
    types::{ClusterId, MapVersion, NodeId},
};

/// The version of the node-to-node protocol. Nodes with different versions do not communicate.
pub const PEER_PROTOCOL: u32 = 1;

/// Advice on reusing the machine of a node that is no longer a member, appended to rejection messages.
const REUSE_ADVICE: &str = "To use its machine again, start it on an empty data directory: with --peers as before, or else with \
                     --join and the address for peers of any member, in place of --node and --cluster";

/// The reason why a node rejects a peer's handshake. The message is written for operators, and is shown on the rejected
/// node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The connecting node speaks a different version of the peer protocol.
    #[error(
        "you use version {theirs} of the peer protocol and this node uses {PEER_PROTOCOL}; run compatible versions \
         of kv-server"
    )]
    Protocol {
        /// The connecting node's protocol version.
        theirs: u32,
    },
    /// The connecting node expected to find a different node at this address.
    #[error("this is node {node}, not node {meant}; check the addresses of the members")]
    OtherNode {
        /// The id of the node that rejects the handshake.
        node: NodeId,
        /// The id of the node that the connecting node expected to reach.
        meant: NodeId,
    },
    /// The connecting node belongs to a different cluster.
    #[error("you belong to cluster {theirs} and this node to {ours}; correct the addresses of the members")]
    OtherCluster {
        /// The cluster id of the node that rejects the handshake.
        ours: ClusterId,
        /// The cluster id of the connecting node.
        theirs: ClusterId,
    },
    /// The connecting node is not bootstrapped yet, so only bootstrap messages are accepted from it.
    #[error("you have not been bootstrapped yet; wait for the bootstrap record")]
    Unfounded,
    /// The cluster was recovered from quorum loss, and the connecting node was not part of the recovery.
    #[error(
        "the cluster was recovered without node {node}, after a majority of its nodes was lost, and continues \
         without any data that only this data directory has. {REUSE_ADVICE}"
    )]
    LeftBehind {
        /// The id of the connecting node.
        node: NodeId,
    },
    /// The connecting node took part in a different recovery of this cluster from quorum loss: either a later recovery,
    /// or a competing one.
    #[error(
        "you belong to {theirs} of the cluster and this node to {ours}; leave only the nodes of one recovery \
         running"
    )]
    OtherLife {
        /// The cluster incarnation of the node that rejects the handshake.
        ours: ClusterIncarnation,
        /// The cluster incarnation of the connecting node.
        theirs: ClusterIncarnation,
    },
    /// The cluster has no member with the connecting node's id.
    #[error("cluster {cluster} has no node {node}; correct the node's id, or the addresses of the members")]
    NotAMember {
        /// The id of the connecting node.
        node: NodeId,
        /// The id of the cluster that has no such member.
        cluster: ClusterId,
    },
    /// The connecting node was removed from the cluster.
    #[error("node {node} was removed from the cluster, and never comes back under its id. {REUSE_ADVICE}")]
    Removed {
        /// The id of the connecting node.
        node: NodeId,
    },
    /// The connecting node has no bootstrap record, and is not one of the cluster's initial members.
    #[error(
        "cluster {cluster} was bootstrapped with {} members ({}), and node {node} can't join it under an id of its \
         own choice. To add a node, start it with an empty data directory and with --join HOST:PORT, which is the \
         address for peers of any member, in place of --node and --cluster",
        .members.len(),
        .members.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
    )]
    CannotJoin {
        /// The id of the connecting node.
        node: NodeId,
        /// The id of the cluster that was bootstrapped without the connecting node.
        cluster: ClusterId,
        /// The initial members with which the cluster was bootstrapped.
        members: Vec<NodeId>,
    },
    /// The connecting node has the same id as the node it connected to.
    #[error("this is node {node} too; give each node its own id, and check the addresses of the members")]
    SameNode {
        /// The node id that both nodes use.
        node: NodeId,
    },
    /// The id (incarnation) of the connecting node's data directory differs from the one that the cluster has on
    /// record, so the node's disk was wiped or replaced.
    #[error(
        "the cluster knows node {node} with another data directory: the disk was wiped or replaced. Put that very \
         directory back, after moving this one away. {}",
        lost_directory_advice(*.node)
    )]
    Wiped {
        /// The id of the connecting node.
        node: NodeId,
    },
    /// The connecting node runs on a stale copy of its data directory. The directory has no record of the node's most
    /// recent startup that this peer knows of.
    #[error(
        "this data directory of node {node} is an older copy: another one was used since, and this one has forgotten \
         what the node acknowledged with that. Put that very directory back, after moving this one away. {}",
        lost_directory_advice(*.node)
    )]
    OlderCopy {
        /// The id of the connecting node.
        node: NodeId,
    },
    /// Another process is still running as the connecting node. That process was started earlier, on the same data
    /// directory or on a copy of it.
    #[error(
        "another process runs as node {node} with this data directory or a copy of it; leave only that one running"
    )]
    StillRuns {
        /// The id of the connecting node.
        node: NodeId,
    },
    /// The connecting node's build is too old for the cluster's feature level.
    #[error(
        "node {node} runs an older version of kv-server than the cluster needs (level {theirs}, and the cluster has \
         level {needed}): upgrade node {node}"
    )]
    OlderBuild {
        /// The id of the connecting node.
        node: NodeId,
        /// The feature level that the connecting node's build supports.
        theirs: Level,
        /// The feature level that the cluster requires.
        needed: Level,
    },
}

/// The category of a handshake rejection, which determines how the rejected node reacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// The rejected node is not a member of the cluster, or its data directory is not the one on record. Only a peer in
    /// the same cluster sends this kind of rejection.
    Banned,
    /// The rejected node runs on a stale copy of its data directory, and a newer copy has been used in the cluster.
    /// Only a peer in the same cluster sends this kind of rejection.
    OlderCopy,
    /// The rejecting node belongs to a different cluster.
    OtherCluster,
    /// Another process is using the rejected node's data directory, and is still responding to the rejecting peer.
    StillRuns,
    /// A transient rejection that fits none of the other categories. It may clear up while both nodes keep running.
    Passing,
}

impl Refusal {
    /// Returns the category of this rejection, which determines how the rejected node reacts.
    #[must_use]
    pub fn kind(&self) -> RefusalKind {
        match self {
            Self::NotAMember { .. }
            | Self::Removed { .. }
            | Self::LeftBehind { .. }
            | Self::CannotJoin { .. }
            | Self::Wiped { .. } => RefusalKind::Banned,
            Self::OlderCopy { .. } => RefusalKind::OlderCopy,
            Self::OtherCluster { .. } => RefusalKind::OtherCluster,
            Self::StillRuns { .. } => RefusalKind::StillRuns,
            Self::Protocol { .. }
            | Self::Unfounded
            | Self::OtherLife { .. }
            | Self::SameNode { .. }
            | Self::OtherNode { .. }
            | Self::OlderBuild { .. } => RefusalKind::Passing,
        }
    }
}

impl RefusalKind {
    /// Returns how a newly joined node should treat a handshake rejection. A permanent rejection (`Banned`) is
    /// downgraded to a transient one if the rejecting peer's shard map predates the join, since that peer doesn't know
    /// the new node yet.
    ///
    /// `admitted` is the version of the map that admitted the new node, and `theirs` is the rejecting peer's map
    /// version.
    #[must_use]
    pub fn of_a_newcomer(self, admitted: MapVersion, theirs: MapVersion) -> Self {
        if self == Self::Banned && theirs < admitted { Self::Passing } else { self }
    }
}
