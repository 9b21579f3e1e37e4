//! The refusals that a node has received, and when they end it.

use std::collections::{BTreeMap, BTreeSet};

use super::RefusalKind;
use crate::model::types::{NodeId, Time};

/// Time in microseconds for which a node must be refused as [`RefusalKind::StillRuns`] before its directory counts as a
/// copy. A process that was killed stops answering after three seconds at most, even if its machine is gone.
pub const STILL_RUNS_MICROS: u64 = 10_000_000;
/// Refusals that are further apart than this do not add up. The refusing node may have been paused in between, and may
/// not have noticed yet that the other process is gone.
const REFUSAL_GAP_MICROS_MAX: u64 = 3_000_000;

/// The decision that a node must stop because others refuse it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expulsion {
    /// The message for people.
    pub message: String,
    /// Whether the data directory is a copy, and must be marked as one.
    pub is_copy: bool,
}

/// The refusals that a node has received. They decide whether it must stop. A single peer of another cluster may itself
/// be at the wrong address, but a majority of the members is right.
#[derive(Clone, Debug, Default)]
pub struct RefusalTracker {
    /// Members that belong to another cluster. At most one entry for a member.
    other_cluster: BTreeSet<NodeId>,
    /// Members that still get answers from another process in this node's place, with the time of their first refusal
    /// and of the last.
    still_runs: BTreeMap<NodeId, (Time, Time)>,
}

impl RefusalTracker {
    /// Records that a peer has refused a greeting with these words. Returns whether the node must stop. `members` is
    /// the number of configured members.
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

            // The other process may be about to end, so only an unbroken series of refusals stops this node.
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

    /// Records that a peer has accepted a greeting.
    pub fn record_acceptance(&mut self, by: NodeId) {
        self.other_cluster.remove(&by);
        self.still_runs.remove(&by);
    }
}
