//! Detects whether a cluster is serving applications, from the request counts that its nodes report to a backup.

use std::{collections::BTreeMap, time::Duration};

use kv_core::types::NodeId;
use tokio::time::Instant;

/// Maximum number of requests that a node of an idle cluster serves in one [`WINDOW`]. This leaves room for health
/// checks and a few lock renewals.
const IDLE_REQUESTS_MAX: u64 = 10;
/// Minimum time over which a node's requests are counted before the count starts again.
const WINDOW: Duration = Duration::from_secs(1);

/// The request activity of a cluster during one backup.
#[derive(Default)]
pub(super) struct Activity {
    /// The start of each node's current window, and the number of requests that the node had served by then.
    windows: BTreeMap<NodeId, (Instant, u64)>,
    /// Whether any node has been busy. This is never reset, so that a backup doesn't alternate between two speeds.
    pub(super) is_busy: bool,
}

impl Activity {
    /// Records the total number of requests that `node` has served.
    pub(super) fn record(&mut self, node: NodeId, served: u64) {
        let current = (Instant::now(), served);
        let window = self.windows.entry(node).or_insert(current);
        let (began, served_before) = *window;
        self.is_busy |= served.abs_diff(served_before) > IDLE_REQUESTS_MAX;
        if began.elapsed() >= WINDOW {
            *window = current;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_trickle_of_requests_is_idle_and_a_burst_on_one_node_is_not() {
        let mut activity = Activity::default();
        for second in 0..100 {
            activity.record(NodeId(1), 1_000_000 + 5 * second);
            activity.record(NodeId(2), 7);
            tokio::time::advance(WINDOW).await;
        }
        assert!(!activity.is_busy);

        activity.record(NodeId(2), 100);
        assert!(activity.is_busy);
        activity.record(NodeId(2), 100);
        assert!(activity.is_busy, "the backup stays limited");
    }
}
