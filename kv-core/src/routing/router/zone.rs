//! Keeps the reads that any replica may answer in the client's zone.
//!
//! A near replica that is cut off from its leader still talks to clients, so it never counts as down. But it can't answer
//! a bounded read. So a near replica that has failed a read comes last for a while.

use crate::{
    model::types::{NodeId, Time},
    routing::router::Router,
};

/// Time for which it comes last, in microseconds. A read may wait there for a second, so this must be far longer.
pub(super) const AVOIDED_MICROS: u64 = 5_000_000;

/// The order in which replicas are asked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Near,
    Far,
    Avoided,
}

impl Router {
    /// Sets the client's zone.
    pub fn set_zone(&mut self, zone: String) {
        self.zone = Some(zone).filter(|zone| !zone.is_empty());
    }

    /// Whether the client has a zone, and the node is in it.
    #[must_use]
    pub fn is_near(&self, node: NodeId) -> bool {
        self.zone.as_ref().zip(self.map()).is_some_and(|(zone, map)| map.zone_of(node) == zone)
    }

    /// A warning for people if no node is in the client's zone. That is no error, since the zone's nodes may be lost.
    #[must_use]
    pub fn zone_warning(&self) -> Option<String> {
        let zone = self.zone.as_ref()?;
        let has_node = self.map()?.nodes.iter().any(|node| self.is_near(node.node));
        (!has_node)
            .then(|| format!("no node is in zone {zone:?}, so reads go to any zone; `kv node list` shows the zones"))
    }

    /// A random one of the nearest of these replicas. Without a zone it is the first.
    pub(super) fn nearest(
        &self,
        mut replicas: impl Iterator<Item = NodeId> + Clone,
        now: Time,
        random: u64,
    ) -> Option<NodeId> {
        if self.zone.is_none() {
            return replicas.next();
        }
        let best = replicas.clone().map(|node| self.rank(node, now)).min()?;
        let mut nearest = replicas.filter(|node| self.rank(*node, now) == best);
        let count = nearest.clone().count() as u64;
        nearest.nth((random % count) as usize)
    }

    /// Records that a node has not answered a read that any replica may answer.
    pub(super) fn read_failed_at(&mut self, node: NodeId, now: Time) {
        if self.is_near(node) {
            self.avoided_until.insert(node, now.plus_micros(AVOIDED_MICROS));
        }
    }

    fn rank(&self, node: NodeId, now: Time) -> Rank {
        if !self.is_near(node) {
            Rank::Far
        } else if self.avoided_until.get(&node).is_some_and(|until| now < *until) {
            Rank::Avoided
        } else {
            Rank::Near
        }
    }
}
