//! Hosts: machines that run several cluster members in one process, so that those members fail together.
//!
//! A host is identified by the id of its *first* member. Its additional members specify that id when they join, and
//! never change it.
//!
//! Invariant: no set of voters has two replicas on the same host. A Raft group's voters always come from a placement
//! plan, and the meta shard rejects plans that break this rule. The old and new voters of a joint configuration are
//! considered separately, so a replica can move within its host.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::types::NodeId;

/// Records which nodes run in the same server process (host). A host's id is the id of its first node, and the map
/// assigns that id to each of the host's other nodes. A node without an entry is the first or only node on its host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts(pub BTreeMap<NodeId, NodeId>);

impl Hosts {
    /// Returns the id of the host on which a node runs.
    #[must_use]
    pub fn of(&self, node: NodeId) -> NodeId {
        self.0.get(&node).copied().unwrap_or(node)
    }

    /// Returns the hosts of the given nodes, sorted and deduplicated.
    #[must_use]
    pub fn of_all(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        Vec::from_iter(nodes.into_iter().map(|node| self.of(node)).collect::<BTreeSet<_>>())
    }

    /// If `id` is the first node of a server process (host), returns all nodes in that process, in ascending order. For
    /// any other node, returns only `id`.
    #[must_use]
    pub fn members(&self, id: NodeId) -> Vec<NodeId> {
        let additional = self.0.iter().filter(|(_, host)| **host == id).map(|(member, _)| *member);
        std::iter::once(id).chain(additional).collect()
    }

    /// Returns whether any of `others` runs on the same host as `node`.
    #[must_use]
    pub fn shares(&self, node: NodeId, others: &[NodeId]) -> bool {
        let host = self.of(node);
        others.iter().any(|other| self.of(*other) == host)
    }

    /// Returns whether all of the given nodes run on different hosts.
    #[must_use]
    pub fn are_apart(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().enumerate().all(|(at, node)| !self.shares(*node, &nodes[..at]))
    }
}
