//! Errors, which report what went wrong, what to do next, and whether the operation took effect.
//!
//! The [`ErrorKind`] indicates what to do next, and the [`Outcome`] indicates whether a write may have taken effect.
//! The outcome is only `NotApplied` if that is certain. In every other case it is `Unknown`, and no layer ever turns
//! `Unknown` into a definite failure.

use std::borrow::Cow;

use crate::model::{
    shard_map::ShardRow,
    types::{Entry, NodeId, Revision},
};

/// The shortest retry delay for [`Error::overloaded`], in milliseconds. Used when capacity should free up within the
/// next few iterations of the event loop.
pub const RETRY_IMMEDIATELY_MS: u64 = 20;

/// Retry delay in milliseconds for when a queue has to drain, or a leadership transfer has to finish.
pub const RETRY_SOON_MS: u64 = 50;

/// Retry delay in milliseconds for when a checkpoint has to free up capacity.
pub const RETRY_LATER_MS: u64 = 100;

/// Retry delay in milliseconds for an overload that is expected to last for seconds.
pub const RETRY_MUCH_LATER_MS: u64 = 1_000;

/// The category of an error, which indicates what the caller should do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The node is not the shard's leader, or has no replica of the shard. Retry on the node given by the error's shard
    /// row or leader hint.
    NotLeader,
    /// The client's routing information is stale, because the shard's hash range or replicas have changed. Update the
    /// shard map with the row included in the error, and retry.
    StaleEpoch,
    /// The shard has no leader that can reach a quorum. Wait and retry.
    NoQuorum,
    /// A queue is full. Retry after the delay given in the error.
    Overloaded,
    /// The node's disk is full. Free up space or wait until its leaderships have moved to other nodes, then retry.
    DiskFull,
    /// The deadline passed before a response arrived. Retry if there is time left.
    Timeout,
    /// The session has expired, so open a new one. A write sent in the old session may or may not have taken effect.
    SessionExpired,
    /// The write's condition did not hold. Read the key again before deciding what to do. The error contains the key's
    /// current revision, or 0 if the key doesn't exist.
    Conflict,
    /// The request is invalid, and can never succeed unless it is corrected.
    Invalid,
    /// The request reached a node of a different cluster. Check the addresses.
    WrongCluster,
    /// The replica on this node is out of service, so retry on another node. The replica's status shows the cause.
    /// Restarting the node may return the replica to service.
    Corrupt,
    /// An internal error occurred. This is a bug, and should be reported.
    Internal,
    /// The snapshot being read is no longer available. Open a new snapshot, and read again from the start.
    HistoryLost,
}

impl ErrorKind {
    /// All error kinds.
    pub const ALL: [Self; 13] = [
        Self::NotLeader,
        Self::StaleEpoch,
        Self::NoQuorum,
        Self::Overloaded,
        Self::DiskFull,
        Self::Timeout,
        Self::SessionExpired,
        Self::Conflict,
        Self::Invalid,
        Self::WrongCluster,
        Self::Corrupt,
        Self::Internal,
        Self::HistoryLost,
    ];

    /// Returns the name of this error kind as used in metrics and saved operation histories. The names never change,
    /// because programs match on them.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NotLeader => "NotOwner",
            Self::StaleEpoch => "StaleEpoch",
            Self::NoQuorum => "NoQuorum",
            Self::Overloaded => "Overloaded",
            Self::DiskFull => "DiskFull",
            Self::Timeout => "Timeout",
            Self::SessionExpired => "SessionExpired",
            Self::Conflict => "Conflict",
            Self::Invalid => "Invalid",
            Self::WrongCluster => "WrongCluster",
            Self::Corrupt => "Corrupt",
            Self::Internal => "Internal",
            Self::HistoryLost => "HistoryLost",
        }
    }
}

/// The specific reason for an error, for the cases in which a caller must know more than the [`ErrorKind`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The client is not authorized to make the call.
    Denied,
    /// The client is not an administrator, according to the meta shard. This is a denial too.
    NoAdministrator,
    /// The connection to the remote node could not be opened.
    Unreachable,
    /// The user reached a rate or connection limit.
    UserLimit,
    /// The remote node doesn't implement the method.
    UnknownCall,
    /// A joining node has the address of a member.
    AddressInUse,
}

/// Whether a failed operation may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The operation did not take effect, and never will.
    NotApplied,
    /// The operation may have taken effect, or may still do so later.
    Unknown,
}

impl Outcome {
    /// Returns the text appended to the message of an error with this outcome.
    fn suffix(self) -> &'static str {
        match self {
            Self::NotApplied => "",
            Self::Unknown => " (it is not known whether the operation took effect)",
        }
    }
}

/// An error, with its kind, whether the operation may have taken effect, and details that help with a retry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}{}", .outcome.suffix())]
pub struct Error {
    kind: ErrorKind,
    outcome: Outcome,
    cause: Option<Cause>,
    message: Cow<'static, str>,
    detail: Option<Box<ErrorDetail>>,
}

/// Optional details attached to an error, such as routing hints and a retry delay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErrorDetail {
    /// The shard's row in the shard map of the node that rejected the request.
    pub row: Option<ShardRow>,
    /// The shard's leader, if known to the node that rejected the request.
    pub leader: Option<NodeId>,
    /// How long to wait before retrying, in milliseconds.
    pub retry_after_ms: Option<u64>,
    /// For a `Conflict` error, the key's current revision, or 0 if the key doesn't exist.
    pub current: Option<Revision>,
    /// For a `Conflict` error, the key's entry at its current revision, if the write requested the previous entry. It
    /// may be missing even then.
    pub current_entry: Option<Entry>,
    /// For a `Conflict` error of an increment that violated a bound, the counter's unchanged value.
    pub counter: Option<i64>,
}

impl Error {
    /// Creates an error for an operation that definitely did not take effect.
    pub fn not_applied(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        Self { kind, outcome: Outcome::NotApplied, cause: None, message: message.into(), detail: None }
    }

    /// Creates an error for an operation that may or may not have taken effect.
    pub fn unknown(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        Self { kind, outcome: Outcome::Unknown, cause: None, message: message.into(), detail: None }
    }

    /// Creates an `Invalid` error, for a request that can never succeed unless it is corrected.
    pub fn invalid(message: impl Into<Cow<'static, str>>) -> Self {
        Self::not_applied(ErrorKind::Invalid, message)
    }

    /// Creates a permission-denied error. Its kind is `Invalid` rather than a dedicated kind, so that clients of every
    /// release understand it.
    pub fn denied(message: impl Into<Cow<'static, str>>) -> Self {
        Self::invalid(message).because(Cause::Denied)
    }

    /// Sets the error's specific cause.
    #[must_use]
    pub fn because(self, cause: Cause) -> Self {
        Self { cause: Some(cause), ..self }
    }

    /// Returns whether the error has the given cause.
    #[must_use]
    pub fn is(&self, cause: Cause) -> bool {
        self.cause == Some(cause)
    }

    /// Returns whether the request was rejected because the client is not authorized.
    #[must_use]
    pub fn is_denial(&self) -> bool {
        matches!(self.cause, Some(Cause::Denied | Cause::NoAdministrator))
    }

    /// Creates an `Overloaded` error for a full queue, with the delay after which the client should retry.
    pub fn overloaded(message: impl Into<Cow<'static, str>>, retry_after_ms: u64) -> Self {
        Self::not_applied(ErrorKind::Overloaded, message).with(|detail| detail.retry_after_ms = Some(retry_after_ms))
    }

    /// Creates a `Conflict` error for a write condition that did not hold. `current` is the key's current revision, or
    /// 0 if the key doesn't exist.
    #[must_use]
    pub fn conflict(current: Revision) -> Self {
        let message = if current == Revision(0) {
            Cow::Borrowed("the condition did not hold: the key is absent")
        } else {
            Cow::Owned(format!("the condition did not hold: the key is at revision {current}"))
        };
        Self::not_applied(ErrorKind::Conflict, message).with(|detail| detail.current = Some(current))
    }

    /// Returns this error with its details modified by `set`.
    #[must_use]
    pub fn with(mut self, set: impl FnOnce(&mut ErrorDetail)) -> Self {
        set(self.detail.get_or_insert_with(Box::default));
        self
    }

    /// Returns this error with its outcome replaced, that is, whether the operation may have taken effect. Used when a
    /// caller is more certain, or less certain, about that than the code that created the error.
    #[must_use]
    pub fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = outcome;
        self
    }

    /// Returns the error's kind, which indicates what to do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether the failed operation may have taken effect.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Returns a human-readable description of the error.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns the shard's row in the shard map of the node that rejected the request, if the error includes it.
    #[must_use]
    pub fn row(&self) -> Option<&ShardRow> {
        self.detail.as_ref()?.row.as_ref()
    }

    /// Returns the counter's unchanged value, if an increment failed because it violated a bound.
    #[must_use]
    pub fn counter(&self) -> Option<i64> {
        self.detail.as_ref()?.counter
    }

    /// Returns the shard's leader, if known to the node that rejected the request.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.detail.as_ref()?.leader
    }

    /// Returns how long to wait before retrying, in milliseconds, if the error specifies a delay.
    #[must_use]
    pub fn retry_after_ms(&self) -> Option<u64> {
        self.detail.as_ref()?.retry_after_ms
    }

    /// For a `Conflict` error, returns the key's current revision, which is 0 if the key doesn't exist.
    #[must_use]
    pub fn current(&self) -> Option<Revision> {
        self.detail.as_ref()?.current
    }

    /// For a `Conflict` error, returns the key's current entry, if the write requested the previous entry and the node
    /// was able to read it.
    #[must_use]
    pub fn current_entry(&self) -> Option<&Entry> {
        self.detail.as_ref()?.current_entry.as_ref()
    }
}
