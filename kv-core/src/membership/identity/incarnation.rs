//! Cluster incarnations. A cluster starts a new incarnation when it is recovered from a loss of quorum.
//!
//! Invariant: only nodes of the same incarnation communicate with each other. A node that was left out of the recovery
//! still holds decisions that the new incarnation doesn't know about, and could otherwise find a quorum for them.
//! Incarnations are compared before anything else that a handshake says about a member, so such a node can reject
//! others only temporarily.

use std::fmt;

/// The cluster incarnation that a data directory belongs to. Each recovery from a loss of quorum starts a new one. The
/// default value is the cluster's first incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterIncarnation {
    /// Number of recoveries that led up to this incarnation.
    pub number: u64,
    /// A random number chosen during a recovery from quorum loss, which distinguishes two independent recoveries of the
    /// same cluster. 0 if the cluster was never recovered.
    pub run: u64,
}

impl fmt::Display for ClusterIncarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            0 => f.write_str("the time before any recovery"),
            number => write!(f, "recovery {number} ({:016x})", self.run),
        }
    }
}
