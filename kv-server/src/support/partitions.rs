//! Allows or cuts links between nodes, so that a playground or a test can partition a cluster.
//!
//! Each node's connections to and from peers check them: they are not opened while their link is cut, and are closed
//! when it is cut. `serve` uses [`Links::default`], which allows all.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use kv_core::types::NodeId;
use tokio::sync::watch;

use crate::support::locks::lock;

/// The links of a cluster. Clones share them, so that nodes of one process see the same ones.
#[derive(Clone, Debug)]
pub struct Links {
    cut: Arc<Mutex<BTreeSet<(NodeId, NodeId)>>>,
    changes: watch::Sender<u64>,
}

impl Default for Links {
    fn default() -> Self {
        Self { cut: Arc::default(), changes: watch::Sender::new(0) }
    }
}

impl Links {
    /// Cuts every link between a node of one group and a node of the other, in both directions.
    pub fn partition(&self, one: &[NodeId], other: &[NodeId]) {
        let mut cut = lock(&self.cut);
        for a in one {
            for b in other.iter().filter(|b| *b != a) {
                cut.insert((*a, *b));
                cut.insert((*b, *a));
            }
        }
        drop(cut);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Cuts the direction from `from` to `to` only.
    pub fn cut_one_way(&self, from: NodeId, to: NodeId) {
        lock(&self.cut).insert((from, to));
        self.changes.send_modify(|count| *count += 1);
    }

    /// Allows every link again.
    pub fn heal(&self) {
        lock(&self.cut).clear();
        self.changes.send_modify(|count| *count += 1);
    }

    /// Whether `from` may send to `to`.
    #[must_use]
    pub fn allows(&self, from: NodeId, to: NodeId) -> bool {
        !lock(&self.cut).contains(&(from, to))
    }

    /// Waits until `from` may send to `to`, or may not any more.
    pub(crate) async fn until(&self, from: NodeId, to: NodeId, allowed: bool) {
        let mut changes = self.changes.subscribe();
        // The sender lives as long as `self`, so the wait ends only when the condition holds.
        let _closed = changes.wait_for(|_| self.allows(from, to) == allowed).await;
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
