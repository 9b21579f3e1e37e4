//! The reasons for which a node refuses another, in words that say what to do.

use super::ClusterIncarnation;
use crate::membership::bootstrap::lost_directory_advice;
use crate::model::{
    level::Level,
    types::{ClusterId, MapVersion, NodeId},
};

/// The version of the protocol between nodes. Nodes with different versions do not communicate.
pub const PEER_PROTOCOL: u32 = 1;

/// Advice for a node that is no member any more.
const REUSE_ADVICE: &str = "To use its machine again, start it on an empty data directory: with --peers as before, or else with \
                     --join and the address for peers of any member, in place of --node and --cluster";

/// The reason why a founded node refuses another. Its text is for people, and is shown at the node that was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The greeting node speaks another version of the protocol.
    #[error(
        "you speak version {theirs} of the protocol between nodes and this node speaks {PEER_PROTOCOL}; run versions \
         of kv-server that go together"
    )]
    Protocol {
        /// Its version.
        theirs: u32,
    },
    /// The greeting node expected another node at this address.
    #[error("this is node {node}, not node {meant}; check the addresses of the members")]
    OtherNode {
        /// The node that refuses.
        node: NodeId,
        /// The node that was expected.
        meant: NodeId,
    },
    /// The greeting node belongs to another cluster.
    #[error("you belong to cluster {theirs} and this node to {ours}; correct the addresses of the members")]
    OtherCluster {
        /// The cluster of the node that refuses.
        ours: ClusterId,
        /// The cluster of the greeting node.
        theirs: ClusterId,
    },
    /// The greeting node has no founding record yet. Only founding messages are accepted from it.
    #[error("you have not been founded yet; wait for the founding record")]
    Unfounded,
    /// The cluster was recovered from the loss of a majority, without the greeting node.
    #[error(
        "the cluster was recovered without node {node}, after a majority of its nodes was lost, and goes on without \
         what only this data directory has. {REUSE_ADVICE}"
    )]
    LeftBehind {
        /// The greeting node.
        node: NodeId,
    },
    /// The greeting node belongs to a later recovery of the cluster, or to another one.
    #[error(
        "you belong to {theirs} of the cluster and this node to {ours}; leave only the nodes of one recovery \
         running"
    )]
    OtherLife {
        /// The cluster incarnation of the node that refuses.
        ours: ClusterIncarnation,
        /// The cluster incarnation of the greeting node.
        theirs: ClusterIncarnation,
    },
    /// The cluster has no member with the id of the greeting node.
    #[error("cluster {cluster} has no node {node}; correct the node's id, or the addresses of the members")]
    NotAMember {
        /// The greeting node.
        node: NodeId,
        /// The cluster.
        cluster: ClusterId,
    },
    /// The greeting node was removed from the cluster.
    #[error("node {node} was removed from the cluster, and never comes back under its id. {REUSE_ADVICE}")]
    Removed {
        /// The greeting node.
        node: NodeId,
    },
    /// The greeting node has no founding record, and the cluster was founded without it.
    #[error(
        "cluster {cluster} was founded with {} members ({}), and node {node} can't join it under an id of its own \
         choice. To add a node, start it with an empty data directory and with --join HOST:PORT, which is the address \
         for peers of any member, in place of --node and --cluster",
        .members.len(),
        .members.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
    )]
    CannotJoin {
        /// The greeting node.
        node: NodeId,
        /// The cluster.
        cluster: ClusterId,
        /// The members with which the cluster was founded.
        members: Vec<NodeId>,
    },
    /// The greeting node has the same id as the node that refuses.
    #[error("this is node {node} too; give each node its own id, and check the addresses of the members")]
    SameNode {
        /// The id.
        node: NodeId,
    },
    /// The cluster knows the greeting node with another incarnation.
    #[error(
        "the cluster knows node {node} with another data directory: the disk was wiped or replaced. Put that very \
         directory back, after moving this one away. {}",
        lost_directory_advice(*.node)
    )]
    Wiped {
        /// The greeting node.
        node: NodeId,
    },
    /// The data directory of the greeting node is an older copy: the last known start of the node is not among the
    /// earlier starts of this one.
    #[error(
        "this data directory of node {node} is an older copy: another one was used since, and this one has forgotten \
         what the node acknowledged with that. Put that very directory back, after moving this one away. {}",
        lost_directory_advice(*.node)
    )]
    OlderCopy {
        /// The greeting node.
        node: NodeId,
    },
    /// An earlier start of the greeting node's data directory still answers.
    #[error(
        "another process runs as node {node} with this data directory or a copy of it; leave only that one running"
    )]
    StillRuns {
        /// The greeting node.
        node: NodeId,
    },
    /// The cluster has a higher level than the greeting node's build.
    #[error(
        "node {node} runs an older version of kv-server than the cluster needs (level {theirs}, and the cluster has \
         level {needed}): upgrade node {node}"
    )]
    OlderBuild {
        /// The greeting node.
        node: NodeId,
        /// The level of its build.
        theirs: Level,
        /// The level of the cluster.
        needed: Level,
    },
}

/// The reason of a refusal, by its meaning for the refused node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// The cluster does not know the node, or knows it with another disk. Only members of the node's own cluster send
    /// this.
    Banned,
    /// A later copy of the node's data directory has been used in the cluster. Only members of the node's own cluster
    /// send this.
    OlderCopy,
    /// The refusing node belongs to another cluster.
    OtherCluster,
    /// The refusing node still gets answers from another process with this node's data directory.
    StillRuns,
    /// Any other reason. It may be resolved while both nodes run.
    Passing,
}

impl Refusal {
    /// The kind of the refusal.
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
    /// The meaning of the refusal for a node that joined, by the map version of the node that refuses it. `admitted` is
    /// the version of the map that admitted the newcomer. A node with an older map does not know it yet.
    #[must_use]
    pub fn of_a_newcomer(self, admitted: MapVersion, theirs: MapVersion) -> Self {
        if self == Self::Banned && theirs < admitted { Self::Passing } else { self }
    }
}
