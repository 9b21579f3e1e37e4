//! Combines heartbeats of many groups into one message. A node with a thousand shards sends its peers several thousand
//! heartbeats and answers a second. Alone, each is a message with a frame; together, a few bytes.
//!
//! Each row is a raft message of its own. It is decoded to the same message, and then checked and accepted separately,
//! so that a refused one does not affect the others. A message that does not fit into a row is sent alone.

use kv_core::{
    error::Error,
    message::{Heartbeat, PeerMessage},
    types::{LogIndex, ReplicaId, ShardId, Term},
};
use kv_proto::v1::{self, peer_message::Body};

/// Limit of rows in one message. Further rows start another one.
const ROWS_MAX: usize = 4_096;

/// Rows for which a new message reserves room.
const INITIAL_ROW_CAPACITY: usize = 16;

/// A heartbeat of one group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeartbeatRow {
    shard: ShardId,
    heartbeat: Heartbeat,
}

impl HeartbeatRow {
    /// Converts the message to a row if it fits.
    pub(crate) fn of(message: &PeerMessage) -> Option<Self> {
        let PeerMessage::Raft { shard, message } = message else { return None };
        Heartbeat::of(message).map(|heartbeat| Self { shard: *shard, heartbeat })
    }

    /// Starts a message to which other rows can be added.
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

    /// Adds the row to a message of heartbeats. False if it is another message, or full.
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

    /// Number of rows in a message of heartbeats; `None` for another message.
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

/// Decodes the rows to messages, in their order.
///
/// # Errors
/// If the columns differ in length, or there are more than `rows_max` rows.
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
