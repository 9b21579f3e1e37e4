//! Cuts and restores links between nodes, so that a playground or a test can partition a cluster.
//!
//! Each node's inbound and outbound peer connections check the link state: a connection is closed when its link is cut,
//! and is not reopened until the link is restored. `serve` uses [`Links::default`], which allows all links.

use std::collections::BTreeSet;

use kv_core::types::NodeId;
use tokio::sync::watch;

/// Controls which nodes of a cluster can communicate, for simulating network partitions. Clones share the same state,
/// so that all nodes in a process see the same partitions.
#[derive(Clone, Debug, Default)]
pub struct Links {
    /// The links that are cut, as pairs of sender and receiver.
    cut: watch::Sender<BTreeSet<(NodeId, NodeId)>>,
}

impl Links {
    /// Cuts all links between the nodes in `one` and the nodes in `other`, in both directions.
    pub fn partition(&self, one: &[NodeId], other: &[NodeId]) {
        self.cut.send_modify(|cut| {
            for a in one {
                for b in other.iter().filter(|b| *b != a) {
                    cut.insert((*a, *b));
                    cut.insert((*b, *a));
                }
            }
        });
    }

    /// Cuts the link from `from` to `to`, leaving the opposite direction intact.
    pub fn cut_one_way(&self, from: NodeId, to: NodeId) {
        self.cut.send_if_modified(|cut| cut.insert((from, to)));
    }

    /// Restores all links that were cut.
    pub fn heal(&self) {
        self.cut.send_modify(BTreeSet::clear);
    }

    /// Returns whether node `from` may send to node `to`.
    #[must_use]
    pub fn allows(&self, from: NodeId, to: NodeId) -> bool {
        !self.cut.borrow().contains(&(from, to))
    }

    /// Waits until the link from `from` to `to` is restored if `allowed` is true, or cut if it is false.
    pub(crate) async fn until(&self, from: NodeId, to: NodeId, allowed: bool) {
        let mut changes = self.cut.subscribe();
        // The sender lives as long as `self`, so this only returns once the condition holds.
        let _closed = changes.wait_for(|cut| cut.contains(&(from, to)) != allowed).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    #[test]
    fn a_partition_cuts_both_ways_between_the_groups_only() {
        let links = Links::default();
        links.partition(&NODES[..1], &NODES[1..]);
        assert!(!links.allows(NODES[0], NODES[1]));
        assert!(!links.allows(NODES[2], NODES[0]));
        assert!(links.allows(NODES[1], NODES[2]));
        links.heal();
        assert!(links.allows(NODES[0], NODES[1]));
        links.cut_one_way(NODES[0], NODES[1]);
        assert!(!links.allows(NODES[0], NODES[1]));
        assert!(links.allows(NODES[1], NODES[0]));
    }

    #[tokio::test]
    async fn a_waiter_is_woken_by_the_change() {
        let links = Links::default();
        let waiting = tokio::spawn({
            let links = links.clone();
            async move { links.until(NODES[0], NODES[1], false).await }
        });
        tokio::task::yield_now().await;
        links.partition(&NODES[..1], &NODES[1..]);
        waiting.await.unwrap();
    }
}
