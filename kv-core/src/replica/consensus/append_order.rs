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
    model::types::{LogIndex, ReplicaId, Term},
    turn::message::{MAIN_LANE_BYTES_MAX, RaftMessage, RaftMessageKind},
};

/// So many entries after a long append take the bulk connection in any case. A shard with appends of both kinds would
/// otherwise change connections all the time, and each change to the bulk one risks the order.
const TRAILING_ENTRIES: u64 = 16;

/// A follower whose appends take the bulk connection.
#[derive(Debug)]
pub(super) struct BulkFollower {
    replica: ReplicaId,
    term: Term,
    /// It returns to the main connection once it has acknowledged this index.
    until: LogIndex,
}

impl Consensus {
    /// Notes a message that is about to leave, and marks an append that must stay behind a long one.
    pub(super) fn keep_append_order(&mut self, message: &mut RaftMessage) {
        if message.kind != RaftMessageKind::Append {
            return;
        }

        let progress = self.raft.raft.prs();
        self.bulk_followers.retain(|follower| {
            follower.term == message.term
                && progress.get(follower.replica.0).is_some_and(|progress| progress.matched < follower.until.0)
        });

        let is_long = message.payload_bytes() > MAIN_LANE_BYTES_MAX;
        let last = message.entries.last().map_or(message.index, |entry| entry.index);
        let until = if is_long { LogIndex(last.0.saturating_add(TRAILING_ENTRIES)) } else { last };

        if let Some(follower) = self.bulk_followers.iter_mut().find(|follower| follower.replica == message.to) {
            follower.until = follower.until.max(until);
            message.follows_long_append = true;
        } else if is_long {
            self.bulk_followers.push(BulkFollower { replica: message.to, term: message.term, until });
        }
    }
}
