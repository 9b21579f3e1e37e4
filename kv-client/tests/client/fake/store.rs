//! The store shared by all nodes of the fake cluster. It holds entries, sessions, injected faults and a record of all
//! operations.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
};

use bytes::Bytes;
use kv_core::types::ShardId;
use kv_proto::v1::{self, op::Operation, result::Result as Answer};

use super::members::Members;

/// A fault to inject into the next write.
#[derive(Clone, Debug)]
pub enum WriteFault {
    /// Rejects the write with the given error.
    Refuse(v1::ErrorDetail),
    /// Applies the write, then closes the stream without responding.
    ApplyThenBreak,
    /// Closes the stream without applying the write.
    Break,
    /// Drops the write without applying it or responding.
    Silence,
    /// Expires all sessions before handling the write.
    ExpireSessions,
}

/// A client operation received by a fake node, recorded for later assertions.
#[derive(Clone, Debug)]
pub struct ReceivedOp {
    pub node: u64,
    pub op: v1::Op,
}

impl ReceivedOp {
    /// Returns the write's session stamp (its idempotency key) as `(session, sequence, floor)`, or `None` if the
    /// operation is not a put or delete with a session.
    pub fn stamp(&self) -> Option<(u64, u64, u64)> {
        let session = match &self.op.operation {
            Some(Operation::Put(put)) => put.session,
            Some(Operation::Delete(delete)) => delete.session,
            _ => None,
        };
        session.map(|stamp| (stamp.session, stamp.sequence, stamp.floor))
    }
}

/// How a fake node reacts to an operation: it responds, stays silent or closes the stream.
pub enum Reaction {
    Answer(Answer),
    Silence,
    Break,
}

type SnapshotAnswers = Box<dyn FnMut(ShardId, &v1::snapshot_request::Action) -> Answer + Send>;

pub struct Store {
    pub id: u128,
    pub map: v1::ShardMap,
    /// Whether nodes attach the shard map to their responses when the client's copy is outdated.
    pub pushes_map: bool,
    /// Number of open batch streams, by node id.
    pub streams: BTreeMap<u64, usize>,
    /// Client socket addresses from which batch streams were opened.
    pub connections: BTreeSet<SocketAddr>,
    /// Maximum number of outstanding operations, as advertised to new streams in the handshake.
    pub outstanding_max: u32,
    /// Membership state: the admin operations received and the progress of the resulting changes.
    pub members: Members,
    /// The value that nodes report in the `caught_up` field of their status.
    pub caught_up: Option<bool>,
    /// The leader's node id for each shard. Shards without an entry are led by node 1.
    pub leaders: BTreeMap<u64, u64>,
    /// Ids of the nodes that have stopped processing messages from their batch streams.
    pub frozen: BTreeSet<u64>,
    pub write_faults: VecDeque<WriteFault>,
    /// If set, gets of this key never receive a response.
    pub silent_key: Option<Bytes>,
    /// Every client operation received, in arrival order.
    pub seen: Vec<ReceivedOp>,
    /// Number of operations in each batch message received.
    pub messages: Vec<usize>,
    /// Scripted responses for upcoming watch streams, one list per stream. Once all lists are used up, the nodes reject
    /// watches as unimplemented, and the client keeps retrying.
    pub watches: VecDeque<Vec<v1::WatchResponse>>,
    /// Whether a fake node keeps a watch stream open and idle after sending its scripted responses, instead of closing
    /// it.
    pub keeps_watches_open: bool,
    /// The watch requests received, each with the id of the receiving node.
    pub watched: Vec<(u64, v1::WatchRequest)>,
    /// Handler for snapshot requests on any node. If `None`, the nodes don't support snapshots.
    pub snapshots: Option<SnapshotAnswers>,
    entries: BTreeMap<Bytes, (u64, Bytes)>,
    revision: u64,
    sessions: BTreeMap<u64, BTreeMap<u64, Answer>>,
    sessions_opened: u64,
}

impl Store {
    pub fn new(id: u128) -> Self {
        Self {
            id,
            map: v1::ShardMap::default(),
            pushes_map: true,
            streams: BTreeMap::new(),
            connections: BTreeSet::new(),
            outstanding_max: 1_024,
            members: Members::default(),
            caught_up: None,
            leaders: BTreeMap::new(),
            frozen: BTreeSet::new(),
            write_faults: VecDeque::new(),
            silent_key: None,
            seen: Vec::new(),
            messages: Vec::new(),
            watches: VecDeque::new(),
            keeps_watches_open: false,
            watched: Vec::new(),
            snapshots: None,
            entries: BTreeMap::new(),
            revision: 0,
            sessions: BTreeMap::new(),
            sessions_opened: 0,
        }
    }

    pub fn cluster(&self) -> Bytes {
        self.id.to_be_bytes().to_vec().into()
    }

    /// Returns the idempotency keys of all writes received, as `(session, sequence, floor)`. The floor is the lowest
    /// sequence number for which the client was still awaiting a response.
    pub fn stamps(&self) -> Vec<(u64, u64, u64)> {
        self.seen.iter().filter_map(ReceivedOp::stamp).collect()
    }

    /// Returns the durability requested by each put received, in arrival order.
    pub fn durabilities(&self) -> Vec<v1::Durability> {
        let puts = self.seen.iter().filter_map(|seen| match &seen.op.operation {
            Some(Operation::Put(put)) => Some(put.durability()),
            _ => None,
        });
        puts.collect()
    }

    /// Writes a key directly to the store, simulating a write by another client.
    pub fn write(&mut self, key: &'static str, value: &'static str) {
        let revision = self.next_revision();
        self.entries.insert(key.into(), (revision, value.into()));
    }

    /// Returns the number of keys in the store.
    pub fn keys(&self) -> usize {
        self.entries.len()
    }

    /// Returns the number of received operations that match the predicate.
    pub fn count(&self, is_it: fn(&Operation) -> bool) -> usize {
        self.seen.iter().filter(|seen| seen.op.operation.as_ref().is_some_and(is_it)).count()
    }

    /// Returns the store's current revision, which is the number of changes applied so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Records and handles a client operation received by `node`, applying any injected fault.
    pub fn handle(&mut self, node: u64, op: v1::Op) -> Reaction {
        self.seen.push(ReceivedOp { node, op: op.clone() });
        if matches!(&op.operation, Some(Operation::Get(get)) if Some(&get.key) == self.silent_key.as_ref()) {
            return Reaction::Silence;
        }
        if matches!(op.operation, Some(Operation::AwaitMessages(_))) {
            return Reaction::Silence;
        }
        if let (Some(Operation::Snapshot(request)), Some(answer)) = (&op.operation, &mut self.snapshots) {
            return Reaction::Answer(answer(ShardId(op.shard), request.action.as_ref().expect("an action")));
        }

        let leader = *self.leaders.get(&op.shard).unwrap_or(&1);
        if leader != node {
            let mut detail = refusal(v1::ErrorKind::NotOwner, "another node leads");
            detail.leader = leader;
            detail.row = self.map.shards.iter().find(|row| row.shard == op.shard).cloned();
            return Reaction::Answer(Answer::Error(detail));
        }
        let is_write = matches!(op.operation, Some(Operation::Put(_) | Operation::Delete(_)));
        match if is_write { self.write_faults.pop_front() } else { None } {
            None => Reaction::Answer(self.apply(op)),
            Some(WriteFault::Refuse(detail)) => Reaction::Answer(Answer::Error(detail)),
            Some(WriteFault::ApplyThenBreak) => {
                self.apply(op);
                Reaction::Break
            }
            Some(WriteFault::Break) => Reaction::Break,
            Some(WriteFault::Silence) => Reaction::Silence,
            Some(WriteFault::ExpireSessions) => {
                self.sessions.clear();
                Reaction::Answer(self.apply(op))
            }
        }
    }

    fn apply(&mut self, op: v1::Op) -> Answer {
        match op.operation.expect("an operation") {
            Operation::Get(get) => {
                Answer::Get(v1::GetResponse { entry: self.entry(&get.key), revision: self.revision, age_ms: Some(0) })
            }
            Operation::OpenSession(_) => {
                self.sessions_opened += 1;
                self.sessions.insert(self.sessions_opened, BTreeMap::new());
                Answer::OpenSession(v1::OpenSessionResponse { session: self.sessions_opened })
            }
            Operation::Put(put) => {
                let is_async = put.durability() == v1::Durability::Async;
                let decided = self.apply_once(put.session, |store| store.put(put));
                if is_async { accepted() } else { decided }
            }
            Operation::Delete(delete) => self.apply_once(delete.session, |store| {
                let revision = store.entries.remove(&delete.key).map_or(0, |_| store.next_revision());
                Answer::Write(v1::WriteResponse { revision: Some(revision), ..Default::default() })
            }),
            Operation::WaitDurable(_) => {
                Answer::WaitDurable(v1::WaitDurableResponse { fate: v1::Fate::Durable.into() })
            }
            // Respond as release 0.1.0 would.
            _ => Answer::Error(refusal(v1::ErrorKind::Invalid, "an unknown operation; this version knows get, put")),
        }
    }

    fn apply_once(&mut self, stamp: Option<v1::SessionStamp>, run: impl FnOnce(&mut Self) -> Answer) -> Answer {
        let stamp = stamp.expect("this client stamps every write");
        let Some(session) = self.sessions.get_mut(&stamp.session) else {
            return Answer::Error(refusal(v1::ErrorKind::SessionExpired, "no such session"));
        };
        assert!(stamp.floor <= stamp.sequence, "{stamp:?}");
        assert!(stamp.sequence - stamp.floor < 1_024, "{stamp:?}");
        session.retain(|sequence, _| *sequence >= stamp.floor);
        if let Some(remembered) = session.get(&stamp.sequence) {
            return remembered.clone();
        }
        let answer = run(self);
        self.sessions.get_mut(&stamp.session).expect("looked up above").insert(stamp.sequence, answer.clone());
        answer
    }

    fn put(&mut self, put: v1::PutRequest) -> Answer {
        use v1::put_request::Condition;
        let current = self.entries.get(&put.key).map_or(0, |(revision, _)| *revision);
        let holds = match put.condition {
            Some(Condition::IfAbsent(true)) => current == 0,
            Some(Condition::IfRevision(revision)) => current == revision,
            _ => true,
        };
        if !holds {
            let mut detail = refusal(v1::ErrorKind::Conflict, "the condition did not hold");
            detail.current = Some(current);
            detail.current_entry = self.entry(&put.key).filter(|_| put.return_previous);
            return Answer::Error(detail);
        }
        let revision = self.next_revision();
        self.entries.insert(put.key, (revision, put.value));
        Answer::Write(v1::WriteResponse { revision: Some(revision), ..Default::default() })
    }

    fn next_revision(&mut self) -> u64 {
        self.revision += 1;
        self.revision
    }

    fn entry(&self, key: &Bytes) -> Option<v1::Entry> {
        self.entries.get(key).map(|(revision, value)| v1::Entry { revision: *revision, value: value.clone() })
    }
}

/// Builds the response to an async write that was accepted but is not yet committed.
fn accepted() -> Answer {
    Answer::Write(v1::WriteResponse {
        token: Some(v1::Token { shard: 1, term: 2, index: 3 }),
        durability: v1::Durability::Async.into(),
        ..Default::default()
    })
}

/// Builds an error of the given kind with the outcome `NotApplied`.
pub fn refusal(kind: v1::ErrorKind, message: &str) -> v1::ErrorDetail {
    v1::ErrorDetail {
        kind: kind.into(),
        outcome: v1::Outcome::NotApplied.into(),
        message: message.into(),
        ..Default::default()
    }
}
