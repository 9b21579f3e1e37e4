//! The messages of a shard's Raft group. They have all fields of raft-rs's own, but only the kinds that leave a
//! process.

use bytes::Bytes;

use crate::{
    model::{
        configuration::Configuration,
        types::{LogIndex, ReplicaId, Term},
    },
    storage::log::record::LogEntry,
};

/// A raft message between replicas, with all fields of raft's own type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftMessage {
    /// Its kind.
    pub kind: RaftMessageKind,
    /// The replica that it is for.
    pub to: ReplicaId,
    /// The replica that sends it.
    pub from: ReplicaId,
    /// The sender's term, or the term of a requested vote.
    pub term: Term,
    /// The term of the entry at `index`.
    pub log_term: Term,
    /// The index before `entries`, the acknowledged index, or the last index of a candidate.
    pub index: LogIndex,
    /// Entries to append.
    pub entries: Vec<LogEntry>,
    /// The sender's commit index.
    pub commit: LogIndex,
    /// The term of the entry at `commit`.
    pub commit_term: Term,
    /// With a snapshot: its position. Boxed, since messages are moved often and few have it.
    pub snapshot: Option<Box<SnapshotMark>>,
    /// The least index that a requested snapshot must reach; 0 for none.
    pub request_snapshot: LogIndex,
    /// Whether the request is refused.
    pub reject: bool,
    /// With a refusal: the index up to which the logs may agree.
    pub reject_hint: LogIndex,
    /// Additional bytes of heartbeats and campaigns.
    pub context: Bytes,
    /// The candidate's priority.
    pub priority: i64,
    /// Whether this append takes the bulk connection however short it is. Only the sender needs that, so it is not sent.
    pub follows_large_append: bool,
}

impl RaftMessage {
    /// Number of bytes of its entries, with an estimate of the overhead of each.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.entries.iter().map(|entry| 32 + entry.data.len() + entry.context.len()).sum()
    }
}

/// A heartbeat or its answer, without any other content. A replica at rest sends and receives only these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Whether it is an answer.
    pub is_response: bool,
    /// The replica that it is for.
    pub to: ReplicaId,
    /// The replica that sends it.
    pub from: ReplicaId,
    /// The sender's term.
    pub term: Term,
    /// The sender's commit index.
    pub commit: LogIndex,
}

impl Heartbeat {
    /// Converts a message; `None` if it is of another kind, or has other content.
    #[must_use]
    pub fn of(message: &RaftMessage) -> Option<Self> {
        // This names all fields, so that a new one can't be forgotten.
        let RaftMessage {
            kind,
            to,
            from,
            term,
            commit,
            entries,
            context,
            log_term: Term(0),
            index: LogIndex(0),
            commit_term: Term(0),
            snapshot: None,
            request_snapshot: LogIndex(0),
            reject: false,
            reject_hint: LogIndex(0),
            priority: 0,
            follows_large_append: false,
        } = message
        else {
            return None;
        };

        let is_response = match kind {
            RaftMessageKind::Heartbeat => false,
            RaftMessageKind::HeartbeatResponse => true,
            _ => return None,
        };
        let says_no_more = entries.is_empty() && context.is_empty();
        says_no_more.then_some(Self { is_response, to: *to, from: *from, term: *term, commit: *commit })
    }
}

impl From<Heartbeat> for RaftMessage {
    fn from(heartbeat: Heartbeat) -> Self {
        let Heartbeat { is_response, to, from, term, commit } = heartbeat;
        Self {
            kind: if is_response { RaftMessageKind::HeartbeatResponse } else { RaftMessageKind::Heartbeat },
            to,
            from,
            term,
            log_term: Term(0),
            index: LogIndex(0),
            entries: Vec::new(),
            commit,
            commit_term: Term(0),
            snapshot: None,
            request_snapshot: LogIndex(0),
            reject: false,
            reject_hint: LogIndex(0),
            context: Bytes::new(),
            priority: 0,
            follows_large_append: false,
        }
    }
}

/// The kinds of raft message that replicas send each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RaftMessageKind {
    /// Appends entries (MsgAppend).
    Append,
    /// Answers an append (MsgAppendResponse).
    AppendResponse,
    /// Requests a vote (MsgRequestVote).
    RequestVote,
    /// Answers with a vote or a refusal (MsgRequestVoteResponse).
    RequestVoteResponse,
    /// Asks whether the receiver would vote for the sender (MsgRequestPreVote).
    RequestPreVote,
    /// Answers a pre-vote request (MsgRequestPreVoteResponse).
    RequestPreVoteResponse,
    /// A snapshot, whose files come in a stream of their own (MsgSnapshot).
    Snapshot,
    /// A heartbeat (MsgHeartbeat).
    Heartbeat,
    /// Answers a heartbeat (MsgHeartbeatResponse).
    HeartbeatResponse,
    /// Asks the receiver to campaign at once (MsgTimeoutNow).
    TimeoutNow,
}

/// The position of a snapshot in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMark {
    /// The last index that the snapshot covers.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The configuration at that index.
    pub configuration: Configuration,
}
