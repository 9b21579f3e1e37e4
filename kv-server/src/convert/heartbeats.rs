//! Coalesces the heartbeats of many Raft groups into one message. A node with a thousand shards sends its peers several
//! thousand heartbeats and heartbeat responses per second. Sent separately, each needs its own framed message.
//! Coalesced, each takes only a few bytes.
//!
//! Each row of the coalesced message is a separate Raft message. It decodes to the original message and is then
//! validated and accepted individually, so a rejected row does not affect the others. A message that can't be
//! represented as a row is sent separately.

use kv_core::{
    error::Error,
    message::{Heartbeat, PeerMessage},
    types::{LogIndex, ReplicaId, ShardId, Term},
};
use kv_proto::v1::{self, peer_message::Body};

/// Maximum number of heartbeats in one coalesced message. Additional heartbeats start a new message.
const ROWS_MAX: usize = 4_096;

/// Number of heartbeat rows to preallocate in a new coalesced message.
const INITIAL_ROW_CAPACITY: usize = 16;

/// One Raft group's heartbeat or heartbeat response, as a row of a coalesced heartbeat message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeartbeatRow {
    shard: ShardId,
    heartbeat: Heartbeat,
}

impl HeartbeatRow {
    /// Converts a peer message to a heartbeat row. Returns `None` unless it is a plain heartbeat or heartbeat response.
    pub(crate) fn of(message: &PeerMessage) -> Option<Self> {
        let PeerMessage::Raft { shard, message } = message else { return None };
        Heartbeat::of(message).map(|heartbeat| Self { shard: *shard, heartbeat })
    }

    /// Creates a coalesced heartbeat message that contains this row and to which more rows can be added.
    pub(crate) fn begin(self) -> v1::PeerMessage {
        let column = || Vec::with_capacity(INITIAL_ROW_CAPACITY);
        let mut rows = v1::Heartbeats {
            answers: self.heartbeat.is_response,
            shards: column(),
            to: column(),
            from: column(),
            terms: column(),
            commits: column(),
        };
        self.push(&mut rows);
        v1::PeerMessage { shard: 0, body: Some(Body::Heartbeats(rows)), cut_keys: None }
    }

    /// Appends this row to a coalesced heartbeat message. Returns `false` if `message` is full or of a different kind.
    /// Heartbeats and heartbeat responses can't share a message.
    pub(crate) fn add_to(self, message: &mut v1::PeerMessage) -> bool {
        match &mut message.body {
            Some(Body::Heartbeats(rows))
                if rows.answers == self.heartbeat.is_response && rows.shards.len() < ROWS_MAX =>
            {
                self.push(rows);
                true
            }
            _ => false,
        }
    }

    /// Returns the number of rows in a coalesced heartbeat message, or `None` for any other kind of message.
    pub(crate) fn count(message: &v1::PeerMessage) -> Option<usize> {
        match &message.body {
            Some(Body::Heartbeats(rows)) => Some(rows.shards.len()),
            _ => None,
        }
    }

    fn push(self, rows: &mut v1::Heartbeats) {
        let Heartbeat { is_response: _, to, from, term, commit } = self.heartbeat;
        rows.shards.push(self.shard.0);
        rows.to.push(to.0);
        rows.from.push(from.0);
        rows.terms.push(term.0);
        rows.commits.push(commit.0);
    }
}

/// Decodes a coalesced heartbeat message into individual Raft messages, preserving their order.
///
/// # Errors
/// Fails if the columns differ in length, or if there are more than `rows_max` or `ROWS_MAX` rows.
pub(super) fn heartbeats_from_wire(
    rows: v1::Heartbeats,
    rows_max: usize,
) -> Result<impl ExactSizeIterator<Item = PeerMessage>, Error> {
    let v1::Heartbeats { answers, shards, to, from, terms, commits } = rows;
    let count = shards.len();
    if count > rows_max.min(ROWS_MAX) {
        return Err(Error::invalid(format!("{count} heartbeats in one message")));
    }
    if [to.len(), from.len(), terms.len(), commits.len()] != [count; 4] {
        return Err(Error::invalid("heartbeats whose columns differ in length"));
    }
    Ok((0..count).map(move |row| {
        let heartbeat = Heartbeat {
            is_response: answers,
            to: ReplicaId(to[row]),
            from: ReplicaId(from[row]),
            term: Term(terms[row]),
            commit: LogIndex(commits[row]),
        };
        PeerMessage::Raft { shard: ShardId(shards[row]), message: heartbeat.into() }
    }))
}
