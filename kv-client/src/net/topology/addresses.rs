//! Chooses the address for each node: either the one that the node advertises to clients, or the one at which it
//! responded to this client.
//!
//! Behind port forwarding, in containers and across NAT, nodes may advertise addresses that this client can't reach. So
//! once a node has responded at one of the application's seed addresses, the client keeps using that address. If it
//! stops working, the node may have moved: the client then tries the advertised address, and alternates between the two
//! until the node responds.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::types::NodeId;

/// Tracks the addresses at which nodes responded or were unreachable. Holds at most one entry per contacted node, until
/// that node leaves the cluster.
#[derive(Debug, Default)]
pub(crate) struct NodeAddresses {
    nodes: BTreeMap<NodeId, Addresses>,
}

#[derive(Debug, Default)]
struct Addresses {
    answered: Option<String>,
    /// The last address at which the node was unreachable. Cleared when a new working address is recorded for the node.
    failed: Option<String>,
}

impl NodeAddresses {
    /// Records `address` as the working address of `node`, which just responded there. Returns `false` and changes
    /// nothing if the node already has a working address.
    pub(crate) fn record_success(&mut self, node: NodeId, address: &str) -> bool {
        let known = self.nodes.entry(node).or_default();
        if known.answered.is_some() && known.answered != known.failed {
            return false;
        }
        known.failed = None;
        known.answered = Some(address.to_owned());
        true
    }

    /// Records that `node` was unreachable at `address`. Returns whether this may have changed which address is chosen
    /// for the node.
    pub(crate) fn record_failure(&mut self, node: NodeId, address: &str) -> bool {
        let known = self.nodes.entry(node).or_default();
        if known.failed.as_deref() == Some(address) {
            return false;
        }
        known.failed = Some(address.to_owned());
        true
    }

    /// Returns the address to use for `node`, given the address that it advertises. An empty `announced` address is
    /// ignored.
    pub(crate) fn choose(&self, node: NodeId, announced: &str) -> Option<String> {
        let known = self.nodes.get(&node);
        let answered = known.and_then(|known| known.answered.as_deref());
        let failed = known.and_then(|known| known.failed.as_deref());
        let candidates = [answered, Some(announced).filter(|address| !address.is_empty())];
        let mut candidates = candidates.into_iter().flatten();
        let first = candidates.next()?;
        let chosen = if Some(first) == failed { candidates.next().unwrap_or(first) } else { first };
        Some(chosen.to_owned())
    }

    /// Removes the entries of all nodes that are not in `members`.
    pub(crate) fn retain(&mut self, members: &BTreeSet<NodeId>) {
        self.nodes.retain(|node, _| members.contains(node));
    }

    /// Returns whether `address` is the node's last known working address, as recorded by
    /// [`record_success`](Self::record_success).
    pub(crate) fn has_answered_at(&self, node: NodeId, address: &str) -> bool {
        self.nodes.get(&node).is_some_and(|known| known.answered.as_deref() == Some(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    #[test]
    fn the_working_address_is_preferred_over_the_advertised_one() {
        let mut addresses = NodeAddresses::default();
        assert_eq!(addresses.choose(NODE, ""), None);
        assert_eq!(addresses.choose(NODE, "inner:1").as_deref(), Some("inner:1"));
        assert!(addresses.record_success(NODE, "outer:1"));
        assert_eq!(addresses.choose(NODE, "inner:1").as_deref(), Some("outer:1"));
        assert!(!addresses.record_success(NODE, "inner:1"), "a working address is kept, with its connection");
        assert_eq!(addresses.choose(NODE, "").as_deref(), Some("outer:1"));
    }

    #[test]
    fn a_failed_node_is_retried_at_its_other_address() {
        let mut addresses = NodeAddresses::default();
        addresses.record_success(NODE, "old:1");
        assert!(addresses.record_failure(NODE, "old:1"));
        assert_eq!(addresses.choose(NODE, "new:1").as_deref(), Some("new:1"), "it has moved");
        assert!(!addresses.record_failure(NODE, "old:1"), "that is known");
        assert!(addresses.record_failure(NODE, "new:1"));
        assert_eq!(addresses.choose(NODE, "new:1").as_deref(), Some("old:1"), "it has only been restarted");
        addresses.record_failure(NODE, "old:1");
        assert!(addresses.record_success(NODE, "new:1"));
        assert_eq!(addresses.choose(NODE, "new:1").as_deref(), Some("new:1"));
        addresses.record_failure(NODE, "new:1");
        assert_eq!(addresses.choose(NODE, "new:1").as_deref(), Some("new:1"), "there is no other");
    }
}
