//! Maps each kind of error to what may help against it. This is the only place that decides which errors are worth
//! asking a second node.
//!
//! It is used by the client's [`Attempt`](super::Attempt), and by servers that route calls of clients without a map.
//! They decide how long to wait, and whether a write may be sent again at all.

use crate::model::error::ErrorKind;

/// The remedy for an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Ask another node, instead of waiting here for a new leader. This node does not lead, or only its replica is cut
    /// off, damaged or slow.
    AnotherNode,
    /// Get a newer map. The shard's arc or replicas have changed.
    FreshMap,
    /// Wait. The node is overloaded, or its disk is full.
    Backoff,
    /// Open another session, if the write certainly had no effect.
    NewSession,
    /// Return the error: routing can't help.
    Nothing,
}

impl Remedy {
    /// The remedy for an error of this kind.
    #[must_use]
    pub fn of(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::NotLeader | ErrorKind::NoQuorum | ErrorKind::Timeout | ErrorKind::Corrupt => Self::AnotherNode,
            ErrorKind::StaleEpoch => Self::FreshMap,
            ErrorKind::Overloaded | ErrorKind::DiskFull => Self::Backoff,
            ErrorKind::SessionExpired => Self::NewSession,
            ErrorKind::Conflict
            | ErrorKind::Invalid
            | ErrorKind::WrongCluster
            | ErrorKind::Internal
            | ErrorKind::HistoryLost => Self::Nothing,
        }
    }
}
