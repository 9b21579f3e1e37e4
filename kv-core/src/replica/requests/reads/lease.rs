//! Read leases. While a quorum has promised not to elect another leader, the leader can serve reads without a ReadIndex
//! round.
//!
//! A voter that acknowledges a round makes that promise for a fixed duration, measured on its own clock
//! ([`crate::replica::consensus`] enforces the promise). The leader relies on the promise for two thirds of that
//! duration, measured on its own clock from the moment it started the round, which precedes the promise. The lease
//! therefore expires before the promise does, unless the voter's clock runs 1.5 times as fast as the leader's. Any
//! quorum that could elect another leader includes either a voter that made the promise or this leader itself.
//!
//! The server uses `CLOCK_BOOTTIME`, or `CLOCK_MONOTONIC` on macOS. A promise lasts for three quarters of the election
//! timeout. A node counts as paused if the gap between two event loop turns exceeds a quarter of that timeout or 1 s,
//! whichever is shorter.
//!
//! Invariant: the quorum is evaluated each time the lease is used, against the configuration at that moment.
//!
//! Invariant: a lease ends on any change of role or term, on a leadership transfer, when the node pauses, and when the
//! clock goes backwards.
//!
//! *Assumption*: the leader's clock measures all elapsed time. A machine that is frozen together with its clock can't
//! detect that it was paused.

use std::collections::BTreeMap;

use crate::{
    model::types::{ReplicaId, Time},
    replica::consensus::Consensus,
};

/// A leader's read lease, made up of the other replicas' promises not to elect a new leader.
#[derive(Debug, Default)]
pub(super) struct Lease {
    grants: BTreeMap<ReplicaId, Grant>,
}

/// The period during which a leader may rely on one replica's lease promise.
#[derive(Clone, Copy, Debug)]
struct Grant {
    /// The start time of the acknowledged ReadIndex round, on the node's steady clock.
    from: Time,
    micros: u64,
}

/// How much of a leader's read lease remains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseRemaining {
    /// There is no valid lease, so reads need a ReadIndex round.
    Expired,
    /// Less than half of the lease remains. Reads can use it, but a round should be started to renew it.
    UnderHalf,
    /// More than half of the lease remains, so it needs no renewal yet.
    OverHalf,
}

impl Lease {
    /// Records that `replica` acknowledged a ReadIndex round that started at `from`, granting a lease of `micros`
    /// microseconds.
    pub(super) fn grant(&mut self, replica: ReplicaId, from: Time, micros: u64) {
        // Acknowledgements may arrive out of order, and a late one must not replace the grant from a newer round.
        if micros > 0 && self.grants.get(&replica).is_none_or(|grant| grant.from <= from) {
            self.grants.insert(replica, Grant { from, micros });
        }
    }

    pub(super) fn end(&mut self) {
        self.grants.clear();
    }

    /// Returns how much of the read lease remains at `steady`, a time on the node's monotonic clock. `awake_since` is
    /// when the node last resumed from a pause. Lease grants from before then are ignored.
    pub(super) fn remaining(&self, steady: Time, awake_since: Time, consensus: &Consensus) -> LeaseRemaining {
        if self.grants.is_empty() {
            return LeaseRemaining::Expired;
        }
        if !consensus.may_trust_promises() {
            point!(LeaseGivenUp);
            return LeaseRemaining::Expired;
        }
        let is_within_part = |part: u64| {
            // Ignore grants from before the node paused, because the clock may not have measured all of the pause.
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
