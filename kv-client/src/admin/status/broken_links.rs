//! Links between nodes that are down although both ends run.

use std::{collections::BTreeMap, fmt};

use kv_core::types::NodeId;

use super::report::NodeAnswer;
use crate::{admin::format::node_names, text::shown};

/// A node that answers this client, and that some of its peers can't reach. Its text is a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokenLink {
    /// The peers that try in vain.
    pub from: Vec<NodeId>,
    /// The node.
    pub to: NodeId,
    /// The address at which they try.
    pub address: String,
    /// The reason that the first of them gives.
    pub reason: String,
}

impl BrokenLink {
    /// All broken links that the nodes tell of. A node that does not answer is silent, and has none.
    pub(crate) fn all(answers: &BTreeMap<NodeId, &NodeAnswer>) -> Vec<Self> {
        let mut links: BTreeMap<(NodeId, &str), Self> = BTreeMap::new();
        for (from, answer) in answers {
            for peer in answer.status.unreached.iter().filter(|peer| answers.contains_key(&NodeId(peer.node))) {
                let to = NodeId(peer.node);
                let (address, reason) = (shown(peer.address.as_bytes()), shown(peer.reason.as_bytes()));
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

/// Whether a node answers, and most of the others that answer can't reach it.
pub(crate) fn is_unreachable(node: NodeId, answers: &BTreeMap<NodeId, &NodeAnswer>) -> bool {
    let failing = answers.values().filter(|answer| answer.status.unreached.iter().any(|peer| peer.node == node.0));
    answers.contains_key(&node) && 2 * failing.count() >= answers.len().max(2)
}
