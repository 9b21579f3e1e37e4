//! The promise that read leases rely on: after confirming its leader, a replica doesn't help elect another leader for a
//! while.
//!
//! A replica can help elect a leader in two ways: by granting a vote, or by becoming a candidate and voting for itself.
//! While bound by a promise, it drops vote requests and responses to its own pre-votes, and doesn't campaign. Raft's
//! own rule of ignoring vote requests shortly after a heartbeat isn't sufficient, because it counts ticks rather than
//! time, doesn't survive a restart, and doesn't treat a ReadIndex round as a heartbeat.
//!
//! Invariant: a replica starts up bound as if it had just made a promise, because promises aren't persisted.
//!
//! Invariant: a leadership transfer revokes the leader's leases for the rest of its term, so the resulting election
//! doesn't have to wait for promises to expire. This includes an aborted transfer, because its `MsgTimeoutNow` may
//! still be in flight.

use crate::{
    model::types::{Term, Time},
    turn::{
        message::{RaftMessage, RaftMessageKind},
        settings::Settings,
    },
};

/// A replica's state for read leases. As a voter, the replica promises not to help elect another leader for a while. As
/// a leader, it records whether it revoked its own leases.
#[derive(Debug)]
pub(super) struct Promise {
    /// When the latest promise expires, on the node's steady clock.
    until: Time,
    /// The last term in which this replica started a leadership transfer. The replica can't use read leases for the
    /// rest of that term.
    transfer_term: Option<Term>,
}

impl Promise {
    /// Creates a replica's read lease state at startup. Promises not to vote aren't persisted, so the replica acts as
    /// if it had just made one. This relies on the node's steady (monotonic) clock restarting at zero.
    pub(super) fn at_start(settings: &Settings) -> Self {
        Self { until: Time(settings.promise_micros()), transfer_term: None }
    }

    /// Extends the promise not to help elect a new leader to at least `until` on the steady clock.
    pub(super) fn extend_to(&mut self, until: Time) {
        self.until = self.until.max(until);
    }

    /// Returns whether the replica's promise not to help elect a new leader, which backs the current leader's read
    /// lease, is still in effect at the time `steady`.
    pub(super) fn is_in_effect(&self, steady: Time) -> bool {
        steady < self.until
    }

    /// Returns whether `message` must be dropped to protect the leader's read lease. That is the case if it could help
    /// elect a new leader while this replica has promised not to.
    pub(super) fn forbids(&self, message: &RaftMessage, steady: Time) -> bool {
        let helps_to_elect = match message.kind {
            // In a leadership transfer, the leader itself requested the election and has already revoked its leases.
            RaftMessageKind::RequestVote => message.context != raft::CAMPAIGN_TRANSFER,
            RaftMessageKind::RequestPreVote => true,
            // A quorum of pre-votes would make this replica a candidate, and a candidate votes for itself.
            RaftMessageKind::RequestPreVoteResponse => !message.reject,
            _ => false,
        };
        helps_to_elect && self.is_in_effect(steady)
    }

    /// Revokes this leader's read leases for the rest of `term`. Must be called before Raft starts a leadership
    /// transfer.
    pub(super) fn revoke_leases(&mut self, term: Term) {
        self.transfer_term = Some(term);
    }

    pub(super) fn has_revoked_leases(&self, term: Term) -> bool {
        self.transfer_term == Some(term)
    }
}
