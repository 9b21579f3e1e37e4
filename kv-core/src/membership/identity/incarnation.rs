//! The incarnations of a cluster. It begins a new one when it is recovered from the loss of a majority.
//!
//! Invariant: only nodes of the same incarnation talk with each other. A node that was left behind still believes in decisions
//! that the new incarnation does not know, and could find a majority for them. Incarnations are compared before anything else that a
//! greeting says about a member, so such a node can refuse others only for the time being.

use std::fmt;

/// The incarnation of a cluster in which a data directory takes part. The first one is the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterIncarnation {
    /// The number of recoveries before it.
    pub number: u64,
    /// A random number, which tells apart two recoveries of the same cluster; 0 for the first incarnation.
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
