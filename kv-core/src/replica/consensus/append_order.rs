//! Keeps a leader's appends to a follower on one connection, so that they arrive in order.
//!
//! Long appends take the bulk connection. A short one on the main connection would overtake them, the follower would
//! reject it, and raft would send all unacknowledged entries again.
//!
//! Invariant: no append takes the main connection while entries of its term on the bulk one are unacknowledged. Other
//! messages, followers and shards are not affected.
//!
//! *Caveat*: the first long append can still overtake a short one. Holding it back would cost it a round trip and a sync.

use super::Consensus;
use crate::{
    model::types::{LogIndex, ReplicaId, Term, Time},
    turn::message::{MAIN_LANE_BYTES_MAX, RaftMessage, RaftMessageKind},
};

/// So many entries after a long append take the bulk connection too. A shard with appends of both kinds would
/// otherwise change connections all the time, and each change to the bulk one risks the order.
const TRAILING_ENTRIES: u64 = 16;
/// That holds only for so long, so that a quiet shard does not wait behind other shards' long appends.
const TRAIL_MICROS: u64 = 1_000_000;

/// A follower whose appends take the bulk connection.
#[derive(Debug)]
pub(super) struct BulkFollower {
    replica: ReplicaId,
    term: Term,
    /// The highest index that took the bulk connection.
    sent: LogIndex,
    /// The last of the [`TRAILING_ENTRIES`].
    trail: LogIndex,
    trail_ends: Time,
}

impl Consensus {
    /// Notes a message that is about to leave, and marks an append that must stay behind a long one.
    pub(super) fn keep_append_order(&mut self, message: &mut RaftMessage, steady: Time) {
        if message.kind != RaftMessageKind::Append {
            return;
        }

        let progress = self.raft.raft.prs();
        self.bulk_followers.retain(|follower| {
            let until = if steady < follower.trail_ends { follower.sent.max(follower.trail) } else { follower.sent };
            follower.term == message.term
                && progress.get(follower.replica.0).is_some_and(|progress| progress.matched < until.0)
        });

        let mut sent = message.entries.last().map_or(message.index, |entry| entry.index);
        if let Some(follower) = self.bulk_followers.iter_mut().find(|follower| follower.replica == message.to) {
            sent = sent.max(follower.sent);
            follower.sent = sent;
            message.follows_large_append = true;
        }

        if message.payload_bytes() > MAIN_LANE_BYTES_MAX {
            let trail = LogIndex(sent.0.saturating_add(TRAILING_ENTRIES));
            let trail_ends = steady.plus_micros(TRAIL_MICROS);
            self.bulk_followers.retain(|follower| follower.replica != message.to);
            self.bulk_followers.push(BulkFollower { replica: message.to, term: message.term, sent, trail, trail_ends });
        }
    }
}
