//! Detects network links between nodes that are down even though both nodes are running.

use std::{collections::BTreeMap, fmt};

use kv_core::{
    shard_map::{ShardMap, Standing},
    types::NodeId,
};
use kv_proto::v1;

use super::report::NodeResponse;
use crate::{admin::format::node_names, text::shown};

/// The error message with which a node rejects peers while it waits for the response to its join request.
pub const STILL_JOINING: &str = "the node is still joining the cluster";
/// The error message that a new node reports for a peer whose shard map doesn't include the new node yet.
pub const NOT_HEARD_OF: &str = "it has not heard of this node yet";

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

/// Returns whether `node` responds to this client while most of the other responding nodes can't reach it.
pub(crate) fn is_unreachable(node: NodeId, map: &ShardMap, answers: &BTreeMap<NodeId, &NodeResponse>) -> bool {
    let failing = answers.iter().filter(|(from, answer)| {
        answer.status.unreached.iter().any(|peer| peer.node == node.0 && !is_part_of_a_join(map, **from, peer))
    });
    answers.contains_key(&node) && 2 * failing.count() >= answers.len().max(2)
}

/// Returns whether a failed connection from node `from` to `peer` is a harmless side effect of one of them joining the
/// cluster. In that case the peer is reachable, and the next attempt will succeed.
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
    fn initial_rejections_during_a_join_are_not_a_broken_link() {
        let mut map = ShardMap::default();
        map.members.standings.insert(NodeId(2), Standing::Filling);
        let answer = |unreached| {
            let status = v1::StatusResponse { unreached, ..Default::default() };
            NodeResponse { status, map: None, request_span: UNIX_EPOCH..UNIX_EPOCH }
        };

        for (from, to, reason, is_broken) in [
            (1, 2, STILL_JOINING, false),
            (2, 1, "it has not heard of this node yet", false),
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
