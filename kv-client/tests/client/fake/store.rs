//! The store behind all nodes of the fake cluster: entries, sessions, planned faults, and a record of all operations.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
};

use bytes::Bytes;
use kv_core::types::ShardId;
use kv_proto::v1::{self, op::Operation, result::Result as Answer};

use super::members::Members;

/// A fault of the next write.
#[derive(Clone, Debug)]
pub enum Plan {
    /// The write is refused with this error.
    Refuse(v1::ErrorDetail),
    /// The write is applied, and the stream breaks before the answer.
    ApplyThenBreak,
    /// The stream breaks before the write is applied.
    Break,
    /// The write is never answered, nor applied.
    Silence,
    /// All sessions are forgotten before the write is handled.
    ExpireSessions,
}

/// An operation that reached a node.
#[derive(Clone, Debug)]
pub struct Seen {
    pub node: u64,
    pub op: v1::Op,
}

impl Seen {
    /// The session, sequence and floor of a write.
    pub fn stamp(&self) -> Option<(u64, u64, u64)> {
        let session = match &self.op.operation {
            Some(Operation::Put(put)) => put.session,
            Some(Operation::Delete(delete)) => delete.session,
            _ => None,
        };
        session.map(|stamp| (stamp.session, stamp.sequence, stamp.floor))
    }
}

/// The reaction of a node to an operation.
pub enum Verdict {
    Answer(Answer),
    Silence,
    Break,
}

type SnapshotAnswers = Box<dyn FnMut(ShardId, &v1::snapshot_request::Action) -> Answer + Send>;

pub struct Store {
    pub id: u8,
    pub map: v1::ShardMap,
    /// Whether nodes send a newer map with their answers.
    pub pushes_map: bool,
    /// Number of streams that are open to each node.
    pub streams: BTreeMap<u64, usize>,
    /// The addresses from which streams were opened.
    pub connections: BTreeSet<SocketAddr>,
    /// The limit that new streams are told.
    pub outstanding_max: u32,
    /// Admin operations, and how they are carried out.
    pub members: Members,
    /// The field `caught_up` in the nodes' status.
    pub caught_up: Option<bool>,
    /// The leader of each shard. A missing entry stands for node 1.
    pub leaders: BTreeMap<u64, u64>,
    /// The nodes that read nothing from their streams.
    pub frozen: BTreeSet<u64>,
    pub plans: VecDeque<Plan>,
    /// A key whose reads are never answered.
    pub silent_key: Option<Bytes>,
    /// All operations in order of arrival.
    pub seen: Vec<Seen>,
    /// The number of operations in each message.
    pub messages: Vec<usize>,
    /// The responses of the next watches. Without any, a node has no watches, like one of release 0.1.0.
    pub watches: VecDeque<Vec<v1::WatchResponse>>,
    /// Whether a watch is silent after its responses. Otherwise it is closed.
    pub keeps_watches_open: bool,
    /// The requests for watches, with their nodes.
    pub watched: Vec<(u64, v1::WatchRequest)>,
    /// Answers the requests about snapshots, at any node. Without it, the nodes know no snapshots.
    pub snapshots: Option<SnapshotAnswers>,
    entries: BTreeMap<Bytes, (u64, Bytes)>,
    revision: u64,
    sessions: BTreeMap<u64, BTreeMap<u64, Answer>>,
    sessions_opened: u64,
}

impl Store {
    pub fn new(id: u8) -> Self {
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
            plans: VecDeque::new(),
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
        vec![self.id; 16].into()
    }

    /// The stamps of all writes seen.
    pub fn stamps(&self) -> Vec<(u64, u64, u64)> {
        self.seen.iter().filter_map(Seen::stamp).collect()
    }

    /// The durability of each put seen.
    pub fn durabilities(&self) -> Vec<v1::Durability> {
        let puts = self.seen.iter().filter_map(|seen| match &seen.op.operation {
            Some(Operation::Put(put)) => Some(put.durability()),
            _ => None,
        });
        puts.collect()
    }

    /// Writes on behalf of another client.
    pub fn write(&mut self, key: &'static str, value: &'static str) {
        let revision = self.next_revision();
        self.entries.insert(key.into(), (revision, value.into()));
    }

    /// Number of keys.
    pub fn keys(&self) -> usize {
        self.entries.len()
    }

    /// Number of operations seen that match.
    pub fn count(&self, is_it: fn(&Operation) -> bool) -> usize {
        self.seen.iter().filter(|seen| seen.op.operation.as_ref().is_some_and(is_it)).count()
    }

    /// Number of changes of the store.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Handles an operation that has reached a node.
    pub fn take(&mut self, node: u64, op: v1::Op) -> Verdict {
        self.seen.push(Seen { node, op: op.clone() });
        if matches!(&op.operation, Some(Operation::Get(get)) if Some(&get.key) == self.silent_key.as_ref()) {
            return Verdict::Silence;
        }
        if matches!(op.operation, Some(Operation::AwaitMessages(_))) {
            return Verdict::Silence;
        }
        if let (Some(Operation::Snapshot(request)), Some(answer)) = (&op.operation, &mut self.snapshots) {
            return Verdict::Answer(answer(ShardId(op.shard), request.action.as_ref().expect("an action")));
        }

        let leader = *self.leaders.get(&op.shard).unwrap_or(&1);
        if leader != node {
            let mut detail = refusal(v1::ErrorKind::NotOwner, "another node leads");
            detail.leader = leader;
            detail.row = self.map.shards.iter().find(|row| row.shard == op.shard).cloned();
            return Verdict::Answer(Answer::Error(detail));
        }
        let is_write = matches!(op.operation, Some(Operation::Put(_) | Operation::Delete(_)));
        match if is_write { self.plans.pop_front() } else { None } {
            None => Verdict::Answer(self.apply(op)),
            Some(Plan::Refuse(detail)) => Verdict::Answer(Answer::Error(detail)),
            Some(Plan::ApplyThenBreak) => {
                self.apply(op);
                Verdict::Break
            }
            Some(Plan::Break) => Verdict::Break,
            Some(Plan::Silence) => Verdict::Silence,
            Some(Plan::ExpireSessions) => {
                self.sessions.clear();
                Verdict::Answer(self.apply(op))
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
                let decided = self.once(put.session, |store| store.put(put));
                if is_async { accepted() } else { decided }
            }
            Operation::Delete(delete) => self.once(delete.session, |store| {
                let revision = store.entries.remove(&delete.key).map_or(0, |_| store.next_revision());
                Answer::Write(v1::WriteResponse { revision: Some(revision), ..Default::default() })
            }),
            Operation::WaitDurable(_) => {
                Answer::WaitDurable(v1::WaitDurableResponse { fate: v1::Fate::Durable.into() })
            }
            // The answer of release 0.1.0.
            _ => Answer::Error(refusal(v1::ErrorKind::Invalid, "an unknown operation; this version knows get, put")),
        }
    }

    fn once(&mut self, stamp: Option<v1::SessionStamp>, run: impl FnOnce(&mut Self) -> Answer) -> Answer {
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

/// The answer to an async write that is not decided yet.
fn accepted() -> Answer {
    Answer::Write(v1::WriteResponse {
        token: Some(v1::Token { shard: 1, term: 2, index: 3 }),
        durability: v1::Durability::Async.into(),
        ..Default::default()
    })
}

/// An error with the outcome `NotApplied`.
pub fn refusal(kind: v1::ErrorKind, message: &str) -> v1::ErrorDetail {
    v1::ErrorDetail {
        kind: kind.into(),
        outcome: v1::Outcome::NotApplied.into(),
        message: message.into(),
        ..Default::default()
    }
}
