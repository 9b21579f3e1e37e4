//! Read leases: a leader answers reads without a round while a majority has promised to elect no other.
//!
//! A voter that answers a round promises for some time on its own clock ([`crate::replica::consensus`] keeps the
//! promise). The leader counts two thirds of that time on its own clock, from the moment at which it began the round.
//! That moment lies before the promise. So the lease ends first, unless the voter's clock runs 1.5 times as fast as the
//! leader's. Every majority that could elect another leader has a voter in common with the one that has promised, or
//! has this leader in it.
//!
//! The server's clock is `CLOCK_BOOTTIME`, or `CLOCK_MONOTONIC` on macOS. A promise lasts three quarters of the
//! election timeout. A pause counts from a quarter of that timeout, or from 1 s.
//!
//! Invariant: the majority is counted for each use, in the configuration of that moment.
//!
//! Invariant: a lease ends with any change of role or term, a hand-over, a pause of the node, and a clock that goes
//! back.
//!
//! *Assumed*: the leader's clock counts all time that passes. A machine that is frozen together with its clock can't
//! know.

use std::collections::BTreeMap;

use crate::{
    model::types::{ReplicaId, Time},
    replica::consensus::Consensus,
};

/// The promises that a leader has of the other replicas.
#[derive(Debug, Default)]
pub(super) struct Lease {
    grants: BTreeMap<ReplicaId, Grant>,
}

/// The time for which a leader relies on one promise.
#[derive(Clone, Copy, Debug)]
struct Grant {
    /// When the round began, on the node's steady clock.
    from: Time,
    micros: u64,
}

/// How much is left of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseRemaining {
    /// Reads need a round.
    Expired,
    /// Less than half: reads need no round, but one should renew the lease.
    UnderHalf,
    /// More than half.
    OverHalf,
}

impl Lease {
    /// Notes that a replica has answered a round that began at `from`.
    pub(super) fn grant(&mut self, replica: ReplicaId, from: Time, micros: u64) {
        // Answers may come out of order, and a late one must not replace the grant of a newer round.
        if micros > 0 && self.grants.get(&replica).is_none_or(|grant| grant.from <= from) {
            self.grants.insert(replica, Grant { from, micros });
        }
    }

    pub(super) fn end(&mut self) {
        self.grants.clear();
    }

    /// The rest of the lease at a time of the steady clock. The node has run without a pause since `awake_since`.
    pub(super) fn remaining(&self, steady: Time, awake_since: Time, consensus: &Consensus) -> LeaseRemaining {
        if self.grants.is_empty() {
            return LeaseRemaining::Expired;
        }
        if !consensus.may_trust_promises() {
            point!(LeaseGivenUp);
            return LeaseRemaining::Expired;
        }
        let is_within_part = |part: u64| {
            // A grant from before a pause of the node does not count, since the clock may have missed some of that
            // time.
            let holds =
                |grant: &Grant| grant.from >= awake_since && steady.micros_since(grant.from) < grant.micros / part;
            let has_promised = |replica| replica == consensus.id() || self.grants.get(&replica).is_some_and(holds);
            consensus.configuration().is_majority(has_promised)
        };
        match () {
            () if is_within_part(2) => LeaseRemaining::OverHalf,
            () if is_within_part(1) => LeaseRemaining::UnderHalf,
            () => LeaseRemaining::Expired,
        }
    }
}
