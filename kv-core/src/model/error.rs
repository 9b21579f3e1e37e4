//! Errors: what went wrong, what to do next, and whether the operation happened.
//!
//! The [`ErrorKind`] says what to do next, and the [`Outcome`] whether a write may have taken effect. An error is
//! `NotApplied` only if that is proven. Everything else is `Unknown`, and no layer turns `Unknown` into a plain
//! failure.

use std::borrow::Cow;

use crate::model::{
    shard_map::ShardRow,
    types::{Entry, NodeId, Revision},
};

/// The wait for [`Error::overloaded`] if the next turns free the room, in milliseconds.
pub const RETRY_IMMEDIATELY_MS: u64 = 20;

/// The wait if a queue has to drain first, or a hand-over has to end, in milliseconds.
pub const RETRY_SOON_MS: u64 = 50;

/// The wait if a checkpoint has to free the room, in milliseconds.
pub const RETRY_LATER_MS: u64 = 100;

/// The wait if the cause lasts for seconds, in milliseconds.
pub const RETRY_MUCH_LATER_MS: u64 = 1_000;

/// The kind of an error, which says what the caller should do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Ask the node named by the error's row or leader. This node does not lead the shard, or has no replica of it.
    NotLeader,
    /// Take the error's row into the map and ask again. The shard's arc or replicas have changed.
    StaleEpoch,
    /// Wait and ask again. The shard has no leader that can reach a majority.
    NoQuorum,
    /// Wait as long as the error says and ask again. A queue is full.
    Overloaded,
    /// Free space on the node, or wait until its leaderships have moved, and ask again.
    DiskFull,
    /// Ask again if there is time left. The deadline passed before the answer.
    Timeout,
    /// Open a new session. A write that was sent in the old one may or may not have taken effect.
    SessionExpired,
    /// Read again and decide. The condition did not hold. The error has the current revision, 0 if the key is absent.
    Conflict,
    /// Correct the request. It can never succeed as it is.
    Invalid,
    /// Check the addresses. This is another cluster.
    WrongCluster,
    /// Ask another node. The replica on this node is out of service. Its status says why; a restart of the node may
    /// bring it back.
    Corrupt,
    /// Report it. This is a bug.
    Internal,
    /// Open a new snapshot, and read from the start. This one has ended.
    HistoryLost,
}

impl ErrorKind {
    /// The name of [`Self::NotLeader`] in release 0.1.0, for programs that were written for it.
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const NotOwner: Self = Self::NotLeader;

    /// All kinds.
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

    /// The name in metrics and in saved histories. It never changes, because programs match it.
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

/// Whether the operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// It did not take effect, and never will.
    NotApplied,
    /// It may have taken effect, or may still do so.
    Unknown,
}

impl Outcome {
    /// The words that end the text of an error with this outcome.
    fn suffix(self) -> &'static str {
        match self {
            Self::NotApplied => "",
            Self::Unknown => " (it is not known whether the operation took effect)",
        }
    }
}

/// An error with its kind, its outcome, and details for the next attempt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}{}", .outcome.suffix())]
pub struct Error {
    kind: ErrorKind,
    outcome: Outcome,
    is_denial: bool,
    message: Cow<'static, str>,
    detail: Option<Box<ErrorDetail>>,
}

/// Optional details of an error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErrorDetail {
    /// The shard's row in the map of the node that refused.
    pub row: Option<ShardRow>,
    /// The leader, if the node that refused knows it.
    pub leader: Option<NodeId>,
    /// How long to wait before asking again, in milliseconds.
    pub retry_after_ms: Option<u64>,
    /// With `Conflict`: the key's revision, 0 if it is absent.
    pub current: Option<Revision>,
    /// With `Conflict`, if the write asked for the previous entry: the key's entry at that revision. It may be missing.
    pub current_entry: Option<Entry>,
}

impl Error {
    /// An error of this kind. The operation did not take effect.
    pub fn not_applied(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        Self { kind, outcome: Outcome::NotApplied, is_denial: false, message: message.into(), detail: None }
    }

    /// An error of this kind. The operation may have taken effect.
    pub fn unknown(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        Self { kind, outcome: Outcome::Unknown, is_denial: false, message: message.into(), detail: None }
    }

    /// The error for a request that can never succeed as it is.
    pub fn invalid(message: impl Into<Cow<'static, str>>) -> Self {
        Self::not_applied(ErrorKind::Invalid, message)
    }

    /// The error for a caller without the right to its request. Its kind is `Invalid`, which every version knows.
    pub fn denied(message: impl Into<Cow<'static, str>>) -> Self {
        Self { is_denial: true, ..Self::invalid(message) }
    }

    /// Whether the request was refused because of its caller.
    #[must_use]
    pub fn is_denial(&self) -> bool {
        self.is_denial
    }

    /// The error for a full queue.
    pub fn overloaded(message: impl Into<Cow<'static, str>>, retry_after_ms: u64) -> Self {
        Self::not_applied(ErrorKind::Overloaded, message).with(|detail| detail.retry_after_ms = Some(retry_after_ms))
    }

    /// The error for a condition that did not hold. `current` is the key's revision, 0 if it is absent.
    #[must_use]
    pub fn conflict(current: Revision) -> Self {
        let message = if current == Revision(0) {
            Cow::Borrowed("the condition did not hold: the key is absent")
        } else {
            Cow::Owned(format!("the condition did not hold: the key is at revision {current}"))
        };
        Self::not_applied(ErrorKind::Conflict, message).with(|detail| detail.current = Some(current))
    }

    /// The same error with its detail changed by `set`.
    #[must_use]
    pub fn with(mut self, set: impl FnOnce(&mut ErrorDetail)) -> Self {
        set(self.detail.get_or_insert_with(Box::default));
        self
    }

    /// The same error with another outcome, for a layer that knows more, or less, than the one below.
    #[must_use]
    pub fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = outcome;
        self
    }

    /// The kind of the error, which says what to do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the operation took effect.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// A description for people.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The shard's row in the map of the node that refused.
    #[must_use]
    pub fn row(&self) -> Option<&ShardRow> {
        self.detail.as_ref()?.row.as_ref()
    }

    /// The leader, if the node that refused knows it.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.detail.as_ref()?.leader
    }

    /// How long to wait before asking again, in milliseconds.
    #[must_use]
    pub fn retry_after_ms(&self) -> Option<u64> {
        self.detail.as_ref()?.retry_after_ms
    }

    /// With `Conflict`: the key's revision, 0 if it is absent.
    #[must_use]
    pub fn current(&self) -> Option<Revision> {
        self.detail.as_ref()?.current
    }

    /// With `Conflict`: the key's entry, if the write asked for the previous entry and the node could read it.
    #[must_use]
    pub fn current_entry(&self) -> Option<&Entry> {
        self.detail.as_ref()?.current_entry.as_ref()
    }
}
