//! Detects network links between nodes that are down even though both nodes are running.

use std::{collections::BTreeMap, fmt};

use kv_common::text::shown;
use kv_core::types::NodeId;

use super::report::NodeResponse;
use crate::admin::format::node_names;

/// A connectivity failure: a node responds to this client, but some of its peers can't reach it. Displays as a
/// sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokenLink {
    /// The peers whose connection attempts fail.
    pub from: Vec<NodeId>,
    /// The node that the peers can't reach.
    pub to: NodeId,
    /// The address that the peers are trying to connect to.
    pub address: String,
    /// The connection error reported by the first peer in `from`.
    pub reason: String,
}

impl BrokenLink {
    /// Returns all broken links that the nodes report. Links to a node that didn't respond to this client are omitted,
    /// because that node counts as unresponsive instead.
    pub(crate) fn all(answers: &BTreeMap<NodeId, &NodeResponse>) -> Vec<Self> {
        let mut links: BTreeMap<(NodeId, &str), Self> = BTreeMap::new();
        for (from, answer) in answers {
            for peer in answer.status.unreached.iter().filter(|peer| answers.contains_key(&NodeId(peer.node))) {
                let to = NodeId(peer.node);
                let address = shown(peer.address.as_bytes());
                let reason = shown(peer.reason.as_bytes());
                links
                    .entry((to, &peer.address))
                    .or_insert(Self { from: Vec::new(), to, address, reason })
                    .from
                    .push(*from);
            }
        }
        links.into_values().collect()
    }
}

impl fmt::Display for BrokenLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} can't reach node {} at {}: {}", node_names(&self.from), self.to, self.address, self.reason)
    }
}

/// Returns whether `node` responds to this client while most of the other responding nodes can't reach it.
pub(crate) fn is_unreachable(node: NodeId, answers: &BTreeMap<NodeId, &NodeResponse>) -> bool {
    let failing = answers.values().filter(|answer| answer.status.unreached.iter().any(|peer| peer.node == node.0));
    answers.contains_key(&node) && 2 * failing.count() >= answers.len().max(2)
}
