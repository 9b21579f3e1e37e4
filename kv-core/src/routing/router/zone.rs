//! Zone-aware routing, which keeps reads that any replica can serve within the client's zone.
//!
//! A nearby replica that is partitioned from its leader still responds to clients, so it is never considered down, but
//! it can't serve bounded-staleness reads. A nearby replica that fails a read is therefore tried last for a while.

use crate::{
    model::types::{NodeId, Time},
    routing::router::Router,
};

/// How long a replica in the client's zone is deprioritized after it fails a read, in microseconds. Each read that
/// tries a failing replica may waste a second, so this period must be much longer than a second.
pub(super) const AVOIDED_MICROS: u64 = 5_000_000;

/// A replica's priority for zone-aware reads. Replicas with a lower rank are tried first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Near,
    Far,
    Avoided,
}

impl Router {
    /// Sets the client's zone, so that reads that any replica can serve prefer that zone. An empty name clears it.
    pub fn set_zone(&mut self, zone: String) {
        self.zone = Some(zone).filter(|zone| !zone.is_empty());
    }

    /// Returns whether the client has a zone configured and `node` is in that zone.
    #[must_use]
    pub fn is_near(&self, node: NodeId) -> bool {
        self.zone.as_ref().zip(self.map()).is_some_and(|(zone, map)| map.zone_of(node) == zone)
    }

    /// Returns a warning for the user if no node is in the client's zone. This is not an error, because the zone's
    /// nodes may have been lost.
    #[must_use]
    pub fn zone_warning(&self) -> Option<String> {
        let zone = self.zone.as_ref()?;
        let has_node = self.map()?.nodes.iter().any(|node| self.is_near(node.node));
        (!has_node)
            .then(|| format!("no node is in zone {zone:?}, so reads go to any zone; `kv node list` shows the zones"))
    }

    /// Chooses a random replica among those with the best zone rank. If the client has no zone, returns the first
    /// replica.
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

    /// Records that `node` failed a read that any replica can serve. If the node is in the client's zone, it is tried
    /// last for a while.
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
