//! Logs and counts peer messages that the node rejects.

use std::{collections::BTreeMap, fmt::Display, sync::Mutex};

use kv_core::{
    io::MessageRefusal,
    types::{MapVersion, NodeId, Time},
};

use super::contacts::{FailureStreak, OUTAGE_GRACE_MICROS};
use crate::{
    support::{clock, locks::lock, log_rate_limit::LogRateLimit},
    telemetry::metrics::Metrics,
};

/// Logs and counts rejected peer messages. A peer that sends one bad message may send thousands, so logging is
/// rate-limited.
#[derive(Default)]
pub(crate) struct RefusedMessages {
    log_limit: LogRateLimit,
    /// The peers whose messages were inconsistent with this node's shard map, along with that map's version. The list
    /// is cleared whenever the version changes.
    mismatches: Mutex<(MapVersion, BTreeMap<NodeId, FailureStreak>)>,
}

impl RefusedMessages {
    /// Counts a rejected message and logs a rate-limited warning. `what` provides the details.
    pub(crate) fn record(&self, from: NodeId, reason: MessageRefusal, what: &dyn Display, metrics: &Metrics) {
        let label = reason.label();
        metrics.peer_message_refused(label);
        if let Some(unnamed) = self.log_limit.check() {
            tracing::warn!(%from, %reason, label, %what, unnamed, "rejected a message from a peer");
        }
    }

    /// Counts a peer message that is inconsistent with this node's shard map. Brief mismatches are normal, because
    /// nodes learn about a replica move or shard split at different times. A warning is only logged if the mismatch
    /// persists while the map is unchanged.
    pub(crate) fn record_mismatch(
        &self,
        from: NodeId,
        reason: MessageRefusal,
        what: &dyn Display,
        map: MapVersion,
        metrics: &Metrics,
    ) {
        if self.has_lasted(from, map, clock::now()) {
            return self.record(from, reason, what, metrics);
        }
        let label = reason.label();
        metrics.peer_message_refused(label);
        tracing::debug!(%from, %reason, label, %what, "a message from a peer does not match this node's shard map");
    }

    fn has_lasted(&self, from: NodeId, map: MapVersion, now: Time) -> bool {
        let mut mismatches = lock(&self.mismatches);
        if mismatches.0 != map {
            *mismatches = (map, BTreeMap::new());
        }
        mismatches.1.entry(from).or_insert(FailureStreak::new(now)).record(now) >= OUTAGE_GRACE_MICROS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatches_warn_only_if_they_persist_under_the_same_map() {
        let refused = RefusedMessages::default();
        let lasted = |map, second: u64| refused.has_lasted(NodeId(2), MapVersion(map), Time(second * 1_000_000));
        assert!((0..100).all(|second| !lasted(second / 20, second)));
        assert_eq!((100..200).find(|second| lasted(9, *second)), Some(130));
    }
}
