//! The messages of a shard's Raft group. They mirror all fields of the raft-rs message type, but only include the
//! message kinds that are sent between processes.

use bytes::Bytes;

use crate::{
    model::{
        configuration::Configuration,
        types::{LogIndex, ReplicaId, Term},
    },
    storage::log::record::LogEntry,
};

/// A Raft message between replicas, with the same fields as the raft-rs `Message` type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftMessage {
    /// The type of the Raft message.
    pub kind: RaftMessageKind,
    /// The replica that the message is addressed to.
    pub to: ReplicaId,
    /// The replica that sent the message.
    pub from: ReplicaId,
    /// The sender's term or, in a vote request, the term for which the vote is requested.
    pub term: Term,
    /// The term of the log entry at `index`.
    pub log_term: Term,
    /// In an append, the index just before `entries`. In an append response, the acknowledged index. In a vote request,
    /// the candidate's last index.
    pub index: LogIndex,
    /// The log entries to append.
    pub entries: Vec<LogEntry>,
    /// The sender's commit index.
    pub commit: LogIndex,
    /// The term of the log entry at `commit`.
    pub commit_term: Term,
    /// The snapshot's metadata, if this is a snapshot message. It is boxed because messages are moved often and few
    /// have it.
    pub snapshot: Option<Box<SnapshotMark>>,
    /// The minimum index of the snapshot that the sender requests, or 0 if it requests none.
    pub request_snapshot: LogIndex,
    /// In a response, whether the request was rejected.
    pub reject: bool,
    /// In a rejected append's response, the highest index up to which the two logs may match.
    pub reject_hint: LogIndex,
    /// Opaque context bytes attached to heartbeats and vote requests.
    pub context: Bytes,
    /// The candidate's election priority.
    pub priority: i64,
    /// Whether this append must use the bulk connection regardless of its size, to stay behind an earlier large append.
    /// Only the sender needs this flag, so it is not transmitted.
    pub follows_large_append: bool,
}

impl RaftMessage {
    /// Returns the size of the message's log entries in bytes, including an estimated overhead per entry.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.entries.iter().map(|entry| 32 + entry.data.len() + entry.context.len()).sum()
    }
}

/// A compact form of a Raft heartbeat or heartbeat response that has no other content. A quiescent replica sends and
/// receives only these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// Whether this is a heartbeat response rather than a heartbeat.
    pub is_response: bool,
    /// The replica that the heartbeat is addressed to.
    pub to: ReplicaId,
    /// The replica that sent the heartbeat.
    pub from: ReplicaId,
    /// The sender's current Raft term.
    pub term: Term,
    /// The sender's commit index.
    pub commit: LogIndex,
}

impl Heartbeat {
    /// Converts a Raft message to the compact form. Returns `None` if it is not a heartbeat or heartbeat response, or
    /// if it has any additional content.
    #[must_use]
    pub fn of(message: &RaftMessage) -> Option<Self> {
        // List all fields, so that adding a new one causes a compile error here.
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
        let has_no_payload = entries.is_empty() && context.is_empty();
        has_no_payload.then_some(Self { is_response, to: *to, from: *from, term: *term, commit: *commit })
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

/// The types of Raft message that replicas send to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RaftMessageKind {
    /// A leader's request to append log entries (`MsgAppend`).
    Append,
    /// A follower's response to an append (`MsgAppendResponse`).
    AppendResponse,
    /// A candidate's request for a vote (`MsgRequestVote`).
    RequestVote,
    /// A response that grants or rejects a vote (`MsgRequestVoteResponse`).
    RequestVoteResponse,
    /// A pre-vote request, which asks whether the receiver would vote for the sender (`MsgRequestPreVote`).
    RequestPreVote,
    /// The response to a pre-vote request (`MsgRequestPreVoteResponse`).
    RequestPreVoteResponse,
    /// A Raft snapshot (`MsgSnapshot`). Its files are transferred in a separate stream.
    Snapshot,
    /// A leader's heartbeat (`MsgHeartbeat`).
    Heartbeat,
    /// A follower's response to a heartbeat (`MsgHeartbeatResponse`).
    HeartbeatResponse,
    /// Asks the receiver to start an election immediately, as part of a leadership transfer (`MsgTimeoutNow`).
    TimeoutNow,
}

/// The metadata of a Raft snapshot: its position in the log and the configuration at that position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMark {
    /// The index of the last log entry that the snapshot covers.
    pub index: LogIndex,
    /// The term of the last log entry that the snapshot covers.
    pub term: Term,
    /// The Raft configuration as of the snapshot's index.
    pub configuration: Configuration,
}
