//! Batched ReadIndex: rounds in which a node confirms that it still leads its shards. Each turn sends one message per
//! peer, covering all shards.
//!
//! This is Raft's ReadIndex protocol (section 6.4 of the Raft thesis) with two differences. First, a node's shards
//! share their messages. Second, the request is not a heartbeat, so it changes no state in raft-rs, and heartbeats
//! continue independently. The ReadIndex of raft-rs sends a heartbeat per shard and round, each with its own response,
//! checks and `Ready` on both sides. That accounted for more than half of the cost of a read.
//!
//! Why this is safe: a leader in term T starts a round after its reads have arrived, and records its commit index. A
//! voter only confirms the leader while the voter's own term is T. Suppose that a leader with a higher term had been
//! elected before the round started. Then a quorum would have voted for it, and each vote was synced before it was
//! sent. Terms never decrease, even across a crash, so no member of that quorum could confirm T afterwards. But any
//! quorum that confirms T shares a voter with that quorum. Hence there was no later leader when the round started.
//! Since the leader had already committed an entry in its own term, everything committed by then is at or below the
//! recorded commit index. This argument only requires votes to be synced, and not the voter's *current* term, so a
//! response never waits for the disk, just like a heartbeat response.
//!
//! Invariant: a response counts for the round that it names and all earlier rounds, but never for a later one. Round
//! numbers only increase within one run of the node, and each round carries the run's random id. A response that is
//! delayed, duplicated, or received after a restart therefore confirms nothing new.
//!
//! *Not handled here*: rounds don't prevent followers from campaigning, and don't make a leader step down when it loses
//! contact with a quorum. The heartbeats of raft-rs do that. Only with read leases is a response also a promise not to
//! elect another leader for a while.
//!
//! Two other ideas were tried, and saved no measurable CPU time: a tighter limit on the number of concurrent rounds,
//! and sending each round to only one follower.

use std::collections::BTreeMap;

use super::{
    io::Output,
    message::{ClaimedLeadership, LEADERSHIPS_MAX, LeadershipRound, PeerMessage},
};
use crate::model::types::{NodeId, Time};

/// Initial capacity of the list of leadership claims for one peer.
const USUAL_CLAIMS: usize = 16;

/// Batches the leadership checks (ReadIndex) that a node's shards need during one event loop turn, and sends them to
/// each peer as a single round.
#[derive(Debug)]
pub(crate) struct LeadershipRounds {
    run: u64,
    /// The number of the last round of leadership checks that was sent.
    sent: u64,
    /// The leadership claims to send in the next round, grouped by peer.
    claims: BTreeMap<NodeId, Vec<ClaimedLeadership>>,
    /// The time at which the node last resumed from a process pause, on its steady (monotonic) clock. Leadership checks
    /// that started before this time grant no read lease.
    awake_since: Time,
    /// Number of reads and follower ReadIndex requests that were served under a read lease, without a leadership check.
    leased: u64,
}

impl LeadershipRounds {
    pub(crate) fn new(run: u64) -> Self {
        Self { run, sent: 0, claims: BTreeMap::new(), awake_since: Time(0), leased: 0 }
    }

    /// Records that the node's process was paused until the given time on its steady (monotonic) clock.
    pub(crate) fn record_pause(&mut self, until: Time) {
        self.awake_since = until;
    }

    pub(crate) fn awake_since(&self) -> Time {
        self.awake_since
    }

    pub(crate) fn count_leased(&mut self, reads: usize) {
        self.leased += reads as u64;
    }

    pub(crate) fn leased(&self) -> u64 {
        self.leased
    }

    /// Returns the number of the next round of leadership checks. That round is sent at the end of the current event
    /// loop turn, if any replica needs it.
    pub(crate) fn next(&self) -> u64 {
        self.sent + 1
    }

    /// Adds a leadership claim for the peer `of` to confirm in the next round of leadership checks. If a replica both
    /// retries a check and starts a new one in the same event loop turn, its claim is only sent once.
    pub(crate) fn add_claim(&mut self, of: NodeId, leadership: ClaimedLeadership) {
        let claims = self.claims.entry(of).or_insert_with(|| Vec::with_capacity(USUAL_CLAIMS));
        if claims.last() != Some(&leadership) {
            claims.push(leadership);
        }
    }

    /// Returns whether the given round of leadership checks was started since the node last restarted.
    pub(crate) fn is_from_this_run(&self, round: LeadershipRound) -> bool {
        round.run == self.run
    }

    /// Returns whether the given round of leadership checks was already sent. The round must date from after the node's
    /// last restart.
    pub(crate) fn was_sent(&self, round: LeadershipRound) -> bool {
        round.number <= self.sent
    }

    /// Sends the pending leadership claims as a new round. Does nothing if there are none.
    pub(crate) fn emit(&mut self, outputs: &mut Vec<Output>) {
        if self.claims.is_empty() {
            return;
        }
        let round = LeadershipRound { run: self.run, number: self.next() };
        self.sent = round.number;
        for (to, mut leaderships) in std::mem::take(&mut self.claims) {
            while leaderships.len() > LEADERSHIPS_MAX {
                let rest = leaderships.split_off(LEADERSHIPS_MAX);
                outputs.push(Output::Send { to, message: PeerMessage::LeadershipAsk { round, leaderships } });
                leaderships = rest;
            }
            outputs.push(Output::Send { to, message: PeerMessage::LeadershipAsk { round, leaderships } });
        }
    }
}
