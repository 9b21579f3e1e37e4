//! Links between nodes that are down although both ends run.

use std::{collections::BTreeMap, fmt};

use kv_core::{
    shard_map::{ShardMap, Standing},
    types::NodeId,
};
use kv_proto::v1;

use super::report::NodeResponse;
use crate::{admin::format::node_names, text::shown};

/// The words with which a node refuses peers until it has the answer to its request to join.
pub const STILL_JOINING: &str = "the node is still joining the cluster";
/// The reason that a new node gives for a peer whose map lacks it.
pub const NOT_HEARD_OF: &str = "it has not heard of this node yet";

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
    pub(crate) fn all(map: &ShardMap, answers: &BTreeMap<NodeId, &NodeResponse>) -> Vec<Self> {
        let mut links: BTreeMap<(NodeId, &str), Self> = BTreeMap::new();
        for (from, answer) in answers {
            for peer in answer.status.unreached.iter().filter(|peer| answers.contains_key(&NodeId(peer.node))) {
                let to = NodeId(peer.node);
                if is_part_of_a_join(map, *from, peer) {
                    continue;
                }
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

/// Whether a node answers, and most of the others that answer can't reach it.
pub(crate) fn is_unreachable(node: NodeId, map: &ShardMap, answers: &BTreeMap<NodeId, &NodeResponse>) -> bool {
    let failing = answers.iter().filter(|(from, answer)| {
        answer.status.unreached.iter().any(|peer| peer.node == node.0 && !is_part_of_a_join(map, **from, peer))
    });
    answers.contains_key(&node) && 2 * failing.count() >= answers.len().max(2)
}

/// Whether the peer was reached, and has refused only because one of the two has just joined. The next attempt succeeds.
fn is_part_of_a_join(map: &ShardMap, from: NodeId, peer: &v1::UnreachedPeer) -> bool {
    let is_new = |node| map.members.standing(node) == Standing::Filling;
    match peer.reason.as_str() {
        STILL_JOINING => is_new(NodeId(peer.node)),
        NOT_HEARD_OF => is_new(from),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn the_first_refusals_of_a_join_are_no_broken_link() {
        let mut map = ShardMap::default();
        map.members.standings.insert(NodeId(2), Standing::Filling);
        let answer = |unreached| {
            let status = v1::StatusResponse { unreached, ..Default::default() };
            NodeResponse { status, map: None, request_span: UNIX_EPOCH..UNIX_EPOCH }
        };

        for (from, to, reason, is_broken) in [
            (1, 2, STILL_JOINING, false),
            (2, 1, NOT_HEARD_OF, false),
            (2, 1, STILL_JOINING, true),
            (1, 2, "Connection refused", true),
        ] {
            let caller = answer(vec![v1::UnreachedPeer { node: to, address: "a:1".into(), reason: reason.into() }]);
            let called = answer(Vec::new());
            let answers = BTreeMap::from([(NodeId(from), &caller), (NodeId(to), &called)]);
            assert_eq!(BrokenLink::all(&map, &answers).len(), usize::from(is_broken), "{from}: {reason}");
            assert_eq!(is_unreachable(NodeId(to), &map, &answers), is_broken, "{from}: {reason}");
        }
    }
}
