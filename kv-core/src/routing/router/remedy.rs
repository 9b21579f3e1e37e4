//! Maps each error kind to its remedy. This is the only place that decides which errors are worth retrying on another
//! node.
//!
//! It is used by the client's [`Attempt`](super::Attempt), and by servers that route calls for clients without a shard
//! map. Those callers decide how long to back off, and whether a write can be resent at all.

use crate::model::error::ErrorKind;

/// The action that may let an operation succeed after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Try another node, instead of waiting for this one. Either this node is not the leader, or its replica is
    /// partitioned, corrupt or slow while the others may be healthy.
    AnotherNode,
    /// Fetch a newer shard map, because the shard's hash range or replicas have changed.
    FreshMap,
    /// Back off, because the node is overloaded or its disk is full.
    Backoff,
    /// Open a new client session and retry in it, provided that the write certainly had no effect.
    NewSession,
    /// Return the error, because retrying can't help.
    Nothing,
}

impl Remedy {
    /// Returns the remedy for an error of the given kind.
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
