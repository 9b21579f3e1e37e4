//! The rule for when an operation may be sent again, shared by the client's [`Attempt`](super::Attempt) and the server's
//! [`Relay`](super::Relay).
//!
//! An operation may be resent if it certainly had no effect, or if it is safe to execute twice, like a read or a write
//! in a session. Any other write is executed at most once, because a duplicate could not be detected.

use super::{OperationKind, RESPONSE_TIMEOUT_MICROS_MIN};
use crate::model::error::{Error, Outcome};

/// What the attempts of one operation so far mean for its next attempt and for its outcome.
#[derive(Clone, Debug)]
pub(super) struct Resends {
    pub(super) kind: OperationKind,
    /// Whether an earlier attempt of the write may have taken effect.
    pub(super) may_have_applied: bool,
    /// Number of attempts that got no response in time.
    pub(super) unanswered: u32,
}

impl Resends {
    pub(super) fn new(kind: OperationKind) -> Self {
        Self { kind, may_have_applied: false, unanswered: 0 }
    }

    /// Records the outcome of a failed attempt.
    pub(super) fn record(&mut self, outcome: Outcome) {
        let is_write = matches!(self.kind, OperationKind::Write | OperationKind::SessionWrite);
        self.may_have_applied |= is_write && outcome == Outcome::Unknown;
    }

    pub(super) fn may_resend(&self) -> bool {
        !(self.may_have_applied && self.kind == OperationKind::Write)
    }

    /// Returns the response timeout of the next attempt. A write without a session can't be resent once it may have
    /// arrived, so there is no point in timing it out early.
    pub(super) fn timeout_micros(&self, remaining_micros: u64) -> u64 {
        match self.kind {
            OperationKind::Write => remaining_micros,
            _ => remaining_micros.min(RESPONSE_TIMEOUT_MICROS_MIN << self.unanswered.min(10)),
        }
    }

    pub(super) fn aborts_on_silence(&self) -> bool {
        self.kind != OperationKind::Write && self.unanswered == 0
    }

    /// Gives `error` the outcome of the whole operation, rather than that of its last attempt.
    pub(super) fn with_outcome(&self, error: Error) -> Error {
        error.with_outcome(if self.may_have_applied { Outcome::Unknown } else { Outcome::NotApplied })
    }
}
