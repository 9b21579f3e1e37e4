//! The promise on which read leases stand: a replica that has recognised its leader helps to elect no other for a
//! while.
//!
//! A replica helps to elect a leader in two ways: it grants a vote, or it becomes a candidate and votes for itself.
//! While a promise binds it, it hears no request for a vote and no answer to a pre-vote of its own, and it does not
//! campaign. raft's own rule, which ignores requests for votes soon after a heartbeat, is not enough: it counts ticks,
//! it ends with a restart, and a round of reads is no heartbeat.
//!
//! Invariant: a start is bound as if it had just promised. The promises of the last start are on no disk.
//!
//! Invariant: a hand-over ends the leader's leases for the rest of its term. So the election that it starts need not
//! wait for promises. A hand-over that was given up counts too, because its MsgTimeoutNow may still be under way.

use crate::{
    model::types::{Term, Time},
    turn::{
        message::{RaftMessage, RaftMessageKind},
        settings::Settings,
    },
};

/// The part of a replica in read leases.
#[derive(Debug)]
pub(super) struct Promise {
    /// The end of the last promise, on the node's steady clock.
    until: Time,
    /// The last term in which this replica began to hand its leadership over.
    transfer_term: Option<Term>,
}

impl Promise {
    /// The steady clock begins at zero with each start of the node.
    pub(super) fn at_start(settings: &Settings) -> Self {
        Self { until: Time(settings.promise_micros()), transfer_term: None }
    }

    /// Promises to help to elect nobody before this time of the steady clock.
    pub(super) fn extend_to(&mut self, until: Time) {
        self.until = self.until.max(until);
    }

    /// Whether the promise binds the replica at this time of the steady clock.
    pub(super) fn binds(&self, steady: Time) -> bool {
        steady < self.until
    }

    /// Whether the replica might break the promise if raft saw this message.
    pub(super) fn forbids(&self, message: &RaftMessage, steady: Time) -> bool {
        let helps_to_elect = match message.kind {
            // The leader itself has asked for the election of a hand-over, and has given up its leases before.
            RaftMessageKind::RequestVote => message.context != raft::CAMPAIGN_TRANSFER,
            RaftMessageKind::RequestPreVote => true,
            // A majority of pre-votes would make this replica a candidate, which votes for itself.
            RaftMessageKind::RequestPreVoteResponse => !message.reject,
            _ => false,
        };
        helps_to_elect && self.binds(steady)
    }

    /// Ends this leader's leases for the rest of its term. Called before raft hears of a hand-over.
    pub(super) fn revoke_leases(&mut self, term: Term) {
        self.transfer_term = Some(term);
    }

    pub(super) fn has_revoked_leases(&self, term: Term) -> bool {
        self.transfer_term == Some(term)
    }
}
