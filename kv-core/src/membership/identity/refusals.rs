//! Tracks the handshake rejections that a node receives, and decides when the node must shut down.

use std::collections::{BTreeMap, BTreeSet};

use super::RefusalKind;
use crate::model::types::{NodeId, Time};

/// How long peers must keep rejecting a node with [`RefusalKind::StillRuns`] before the node concludes that its data
/// directory is a copy, in microseconds. This is well above the three seconds that peers need to notice that a process
/// was killed, even if its machine is gone.
pub const STILL_RUNS_MICROS: u64 = 10_000_000;
/// Maximum gap between two "duplicate process" handshake rejections from a peer, in microseconds. After a longer gap,
/// the node restarts the timer that decides when it must shut down. The peer may have been paused, and may not have
/// noticed yet that the duplicate process exited.
const REFUSAL_GAP_MICROS_MAX: u64 = 3_000_000;

/// The decision that a node must shut down because its peers reject it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expulsion {
    /// A human-readable explanation of why the node must shut down.
    pub message: String,
    /// Whether the node's data directory is a copy, and must be marked as such.
    pub is_copy: bool,
}

/// Tracks the handshake rejections that a node has received, and decides whether the node must shut down.
///
/// A "wrong cluster" rejection causes a shutdown only if a majority of the members send it, because a single peer from
/// another cluster may itself be the one at the wrong address.
#[derive(Clone, Debug, Default)]
pub struct RefusalTracker {
    /// The configured members that reported belonging to another cluster. Each member counts once.
    other_cluster: BTreeSet<NodeId>,
    /// The members that reject this node because another process with the same node id is still responding to them.
    /// Each maps to the times of its first and latest rejection.
    still_runs: BTreeMap<NodeId, (Time, Time)>,
}

impl RefusalTracker {
    /// Records that peer `by` rejected this node's handshake, with `words` as the error message. `members` is the
    /// number of configured members. Returns an `Expulsion` if the node must shut down.
    pub fn record_refusal(
        &mut self,
        now: Time,
        by: NodeId,
        kind: RefusalKind,
        words: &str,
        members: usize,
    ) -> Option<Expulsion> {
        let by_one = |is_copy| Expulsion { message: format!("node {by} refuses this node: {words}"), is_copy };

        match kind {
            RefusalKind::Banned => Some(by_one(false)),
            RefusalKind::OlderCopy => Some(by_one(true)),
            RefusalKind::OtherCluster => {
                self.other_cluster.insert(by);
                (2 * self.other_cluster.len() > members).then(|| Expulsion {
                    message: format!(
                        "the data directory belongs to another cluster: most of the configured members say so \
                         ({words}); give this node its own directory, or correct the addresses of the cluster"
                    ),
                    is_copy: false,
                })
            }

            // The other process may be about to exit, so only an unbroken series of rejections shuts down this node.
            RefusalKind::StillRuns => {
                let (since, last) = self.still_runs.entry(by).or_insert((now, now));
                if now.0.saturating_sub(last.0) > REFUSAL_GAP_MICROS_MAX {
                    *since = now;
                }
                *last = now;
                (now.0.saturating_sub(since.0) >= STILL_RUNS_MICROS).then(|| by_one(true))
            }
            RefusalKind::Passing => None,
        }
    }

    /// Records that peer `by` accepted this node's handshake, which clears that peer's earlier rejections.
    pub fn record_acceptance(&mut self, by: NodeId) {
        self.other_cluster.remove(&by);
        self.still_runs.remove(&by);
    }
}
