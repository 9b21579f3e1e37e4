//! Hosts: machines that run several members in one process, so that these fail together.
//!
//! A host has the id of its *first* member. Its *further* members name that id when they join, and never change it.
//!
//! Invariant: no set of voters has two replicas on one host. A group's voters are always those of a plan, and the meta
//! shard takes no other plans. Each half of a joint configuration counts by itself, so a replica can move within its host.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::types::NodeId;

/// The host of each further member. Every other node is a host by its own id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts(pub BTreeMap<NodeId, NodeId>);

impl Hosts {
    /// The host of a node.
    #[must_use]
    pub fn of(&self, node: NodeId) -> NodeId {
        self.0.get(&node).copied().unwrap_or(node)
    }

    /// The hosts of some nodes, ascending and each once.
    #[must_use]
    pub fn of_all(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        Vec::from_iter(nodes.into_iter().map(|node| self.of(node)).collect::<BTreeSet<_>>())
    }

    /// The members that an id stands for, ascending: all of its host for a first member, and otherwise that one alone.
    #[must_use]
    pub fn members(&self, id: NodeId) -> Vec<NodeId> {
        let further = self.0.iter().filter(|(_, host)| **host == id).map(|(member, _)| *member);
        std::iter::once(id).chain(further).collect()
    }

    /// Whether one of `others` is on the host of `node`.
    #[must_use]
    pub fn shares(&self, node: NodeId, others: &[NodeId]) -> bool {
        let host = self.of(node);
        others.iter().any(|other| self.of(*other) == host)
    }

    /// Whether each of these nodes is on another host.
    #[must_use]
    pub fn are_apart(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().enumerate().all(|(at, node)| !self.shares(*node, &nodes[..at]))
    }
}
