//! Keeps a leader's appends to each follower on one connection, so that they arrive in order.
//!
//! Large appends use the bulk connection. A small append on the main connection would overtake them, the follower would
//! reject it, and Raft would resend all unacknowledged entries.
//!
//! Invariant: no append uses the main connection while entries of the same term are unacknowledged on the bulk
//! connection. Other messages, followers and shards aren't affected.
//!
//! *Caveat*: the first large append can still overtake a small one. Delaying it would cost a round trip and an fsync.

use super::Consensus;
use crate::{
    model::types::{LogIndex, ReplicaId, Term, Time},
    turn::message::{MAIN_LANE_BYTES_MAX, RaftMessage, RaftMessageKind},
};

/// Number of entries after a large append that are also sent over the peer's separate connection for bulk data. Without
/// this, a shard with both large and small appends would switch connections constantly, and each switch to the bulk
/// connection risks reordering.
const TRAILING_ENTRIES: u64 = 16;
/// Maximum time for which the appends after a large one keep using the peer's connection for bulk data, in
/// microseconds. The limit keeps a mostly idle shard from queueing behind other shards' large appends.
const TRAIL_MICROS: u64 = 1_000_000;

/// Tracks a follower whose appends are currently sent over the separate connection for bulk data, so that they can't
/// overtake a large append.
#[derive(Debug)]
pub(super) struct BulkFollower {
    replica: ReplicaId,
    term: Term,
    /// The highest log index that was sent to the follower over the connection for bulk data.
    sent: LogIndex,
    /// The log index up to which a follower's appends keep using the separate connection for bulk data. It is
    /// [`TRAILING_ENTRIES`] entries past the last large append.
    trail: LogIndex,
    trail_ends: Time,
}

impl Consensus {
    /// Prevents an outgoing append from overtaking an earlier large append to the same follower. Large appends use a
    /// separate connection, so this flags `message` to use that connection too when necessary.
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
