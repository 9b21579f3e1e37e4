//! Rounds in which a node proves to itself that it still leads its shards: one message to each peer for all shards of a
//! turn.
//!
//! This is Raft's ReadIndex (thesis 6.4) with two differences. The shards of a node share their messages. And the
//! question is no heartbeat, so that it changes nothing in raft; heartbeats go on beside it. raft's own ReadIndex asks
//! by a heartbeat for each shard and round, each with its answer, its checks and its Ready on both sides. That was more
//! than half of the cost of a read.
//!
//! Why it proves anything: a replica that leads in term T begins a round when its reads have come, and notes its commit
//! index. A voter recognises it only while the voter's own term is T. Had a leader of a greater term been elected
//! before the round began, a majority would have given it their votes, each synced before it left; a term never falls,
//! a crash included, so that none of that majority could recognise T afterwards. Any majority that does has a voter in
//! common with it. So when the round began there was no later leader, and everything that was committed by then is at
//! or below the commit index that was noted, since the leader had committed an entry of its own term. The voter's
//! *present* term need not be synced for this, only the votes, which are; so an answer waits for no disk, as that to a
//! heartbeat does not.
//!
//! Invariant: an answer counts for the round that it names and for all before it, never for a later one. Rounds have
//! numbers that only rise, within one start of the node, and carry the start's random number: an answer that comes
//! late, or twice, or after a crash proves nothing new.
//!
//! *Left out*: rounds keep no follower from campaigning, and depose no leader that hears from no majority. raft's own
//! heartbeats do that. Only with read leases is an answer also a promise to elect no other leader for a while.

use std::collections::BTreeMap;

use super::{
    io::Output,
    message::{ClaimedLeadership, LEADERSHIPS_MAX, LeadershipRound, PeerMessage},
};
use crate::model::types::{NodeId, Time};

/// A list of claims begins with room for so many.
const USUAL_CLAIMS: usize = 16;

/// The claims that one turn sends to the peers.
#[derive(Debug)]
pub(crate) struct LeadershipRounds {
    run: u64,
    /// The last round that was sent.
    sent: u64,
    /// The claims of the next round, for each peer.
    claims: BTreeMap<NodeId, Vec<ClaimedLeadership>>,
    /// The end of the node's last pause, on its steady clock. Rounds that began earlier give no lease.
    awake_since: Time,
    /// The number of reads and probes that needed no round.
    leased: u64,
}

impl LeadershipRounds {
    pub(crate) fn new(run: u64) -> Self {
        Self { run, sent: 0, claims: BTreeMap::new(), awake_since: Time(0), leased: 0 }
    }

    /// Notes that the node has stood still until this time of its steady clock.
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

    /// The number of the round that is sent at the end of this turn, if any replica needs one.
    pub(crate) fn next(&self) -> u64 {
        self.sent + 1
    }

    /// Adds a claim for a peer to that round. If a replica resends a round and begins another in one turn, its claim is
    /// sent once.
    pub(crate) fn add_claim(&mut self, of: NodeId, leadership: ClaimedLeadership) {
        let claims = self.claims.entry(of).or_insert_with(|| Vec::with_capacity(USUAL_CLAIMS));
        if claims.last() != Some(&leadership) {
            claims.push(leadership);
        }
    }

    /// Whether a round was begun since this start of the node.
    pub(crate) fn is_from_this_run(&self, round: LeadershipRound) -> bool {
        round.run == self.run
    }

    /// Whether a round of this start was sent.
    pub(crate) fn was_sent(&self, round: LeadershipRound) -> bool {
        round.number <= self.sent
    }

    /// Sends the round, if any replica needs one.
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
