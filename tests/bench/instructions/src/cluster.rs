//! An in-memory cluster whose nodes exchange messages in rounds. In each round, every node processes its incoming
//! messages and appends a block to its WAL.
//!
//! This deliberately does not use [`kv_core::testing::LockStep`]. The instructions that drive the rounds are counted
//! too, so this code must stay the same as in the releases that the current tree is compared with.

use std::collections::BTreeMap;

use kv_core::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    command::{Action, Condition, SessionStamp, Write},
    io::{Answer, Consistency, Input, Operation, Output, Request},
    log::{Log, LogSettings},
    node::{Node, OpenParams},
    ring,
    settings::Settings,
    shard_map::ShardMap,
    testing::{bootstrap_record, loaded, open_node},
    types::{Key, NodeId, RequestId, Sequence, SessionId, ShardId, Time, UserId, Value},
};

use crate::{disk::MemoryLog, store::Empty};

/// Size of each value, in bytes.
const VALUE_BYTES: usize = 128;
/// Maximum number of message exchange rounds to run while waiting for the cluster to become idle. An operation that has
/// no response by then is considered lost.
const ROUNDS_MAX: usize = 1_000;

struct Host {
    node: Node,
    log: Log<MemoryLog>,
    inputs: Vec<Input>,
    outputs: Vec<Output>,
}

/// The client's session in one shard, and the sequence number of its next write.
struct Session {
    id: SessionId,
    next: Sequence,
}

pub(crate) struct Cluster {
    hosts: BTreeMap<NodeId, Host>,
    map: ShardMap,
    now: Time,
    sessions: BTreeMap<ShardId, Session>,
    asked: u64,
    unanswered: usize,
    opened: Vec<(RequestId, SessionId)>,
    value: Value,
}

impl Cluster {
    /// Starts a cluster, lets each shard elect its preferred leader, and opens a client session in every data shard.
    pub(crate) fn start(nodes: u64, shards: u32) -> Self {
        let record = bootstrap_record(nodes, shards, 3);
        let mut hosts = BTreeMap::new();
        let now = Time(1);
        for node in (1..=nodes).map(NodeId) {
            let opening = OpenParams::first(node, record.clone(), Settings::default(), now);
            let (node_itself, describe, outputs) = open_node(opening, Box::new(Empty));
            let log = Log::create(MemoryLog::default(), LogSettings::default()).expect("memory does not fail");
            hosts.insert(node, Host { node: node_itself, log, inputs: vec![describe], outputs });
        }

        let map = hosts[&NodeId(1)].node.map().clone();
        let value = Value::new(vec![b'v'; VALUE_BYTES]).expect("a small value");
        let sessions = BTreeMap::new();
        let opened = Vec::new();
        let mut cluster = Self { hosts, map, now, sessions, asked: 0, unanswered: 0, opened, value };

        for _ in 0..40 {
            cluster.now = cluster.now.plus_micros(50_000);
            cluster.hosts.values_mut().for_each(|host| host.inputs.push(Input::Tick));
            cluster.settle();
        }
        cluster.open_sessions();
        cluster
    }

    fn open_sessions(&mut self) {
        let shards: Vec<ShardId> =
            self.map.shards.iter().filter(|row| row.arc.is_some()).map(|row| row.shard).collect();
        for shard in shards {
            let request = self.ask(shard, Operation::OpenSession(UserId::NOBODY, None));
            self.settle();
            let opened = self.opened.pop().filter(|(answered, _)| *answered == request);
            let (_, id) = opened.expect("a shard with a leader opens a session");
            self.sessions.insert(shard, Session { id, next: Sequence(1) });
        }
    }

    /// Puts all the given keys concurrently, and runs the cluster until every put has a response.
    pub(crate) fn put(&mut self, keys: impl Iterator<Item = Key>) {
        // All writes of the previous batch have completed, so no sequence number below this batch's first is still in
        // flight.
        let floors: BTreeMap<ShardId, Sequence> =
            self.sessions.iter().map(|(shard, session)| (*shard, session.next)).collect();
        for key in keys {
            let shard = self.shard_of(&key);
            let session = self.sessions.get_mut(&shard).expect("every shard with an arc has a session");
            let stamp = SessionStamp {
                session: session.id,
                sequence: session.next,
                floor: floors[&shard],
                user: UserId::NOBODY,
            };
            session.next = Sequence(session.next.0 + 1);
            let write = Write {
                key,
                action: Action::Put(self.value.clone()),
                condition: Condition::Always,
                return_previous: false,
                session: Some(stamp),
            };
            self.ask(shard, Operation::Write { write, durability: None });
        }
        self.settle();
    }

    /// Gets all the given keys concurrently, and runs the cluster until every get has a response.
    pub(crate) fn get(&mut self, keys: impl Iterator<Item = Key>) {
        for key in keys {
            let shard = self.shard_of(&key);
            self.ask(shard, Operation::Get { key, consistency: Consistency::Linearizable });
        }
        self.settle();
    }

    fn shard_of(&self, key: &Key) -> ShardId {
        let position = ring::position(key.as_bytes());
        let owner = self.map.shards.iter().find(|row| row.arc.is_some_and(|arc| arc.contains(position)));
        owner.expect("the arcs cover the ring").shard
    }

    fn ask(&mut self, shard: ShardId, operation: Operation) -> RequestId {
        self.asked += 1;
        self.unanswered += 1;
        let id = RequestId(self.asked);
        let row = self.map.shards.iter().find(|row| row.shard == shard).expect("a shard of the map");
        let (owner, epoch) = (row.preferred_leader().expect("it has replicas"), Some(row.epoch));
        let deadline = self.now.plus_micros(5_000_000);
        let request = Request { id, shard, epoch, deadline, operation };
        self.hosts.get_mut(&owner).expect("owners are nodes").inputs.push(Input::Request(request));
        id
    }

    /// Runs the nodes and delivers their messages to each other, in rounds, until all nodes are idle.
    fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            if !self.round() {
                assert_eq!(self.unanswered, 0, "every request is answered");
                return;
            }
        }
        panic!("a step does not end");
    }

    fn round(&mut self) -> bool {
        self.now = self.now.plus_micros(100);
        let mut has_moved = false;
        let mut sent = Vec::new();

        for (from, host) in &mut self.hosts {
            if host.inputs.is_empty() && host.outputs.is_empty() {
                continue;
            }
            has_moved = true;
            host.node.turn(self.now, &mut host.inputs, &mut host.outputs);
            for output in std::mem::take(&mut host.outputs) {
                match output {
                    Output::Send { to, message } => sent.push((to, Input::Peer { from: *from, message })),
                    Output::LogBatch(batch) => {
                        let report = host.log.append(&batch).expect("memory does not fail");
                        host.inputs.push(Input::Synced(report));
                    }
                    // Skip scrubs: a new node has no data that could be corrupt.
                    Output::Checkpoint(job) if matches!(*job, CheckpointJob::Scrub { .. }) => {}
                    Output::Checkpoint(job) => host.inputs.push(Input::Checkpoint(Box::new(load(*job)))),
                    Output::Reply { request, result } => {
                        self.unanswered -= 1;
                        match result.expect("nothing goes wrong here") {
                            Answer::SessionOpened(session) => self.opened.push((request, session)),
                            Answer::Got { entry, .. } => assert!(entry.is_some(), "every key was put"),
                            _ => {}
                        }
                    }
                    Output::MapChanged(map) => self.map = map,
                    // The remaining outputs vary between releases.
                    _ => {}
                }
            }
        }

        // Deliver messages only after every node has run, so that each message takes exactly one round.
        for (to, input) in sent {
            self.hosts.get_mut(&to).expect("nodes know each other").inputs.push(input);
        }
        has_moved
    }
}

/// Fakes the checkpoint thread of a new node, by immediately returning the completion event for a job that loads a
/// replica's state. Panics on any other kind of job.
fn load(job: CheckpointJob) -> CheckpointEvent {
    let CheckpointJob::Load { shard, replica, initial: Some(header), .. } = job else {
        panic!("the load is too small for a checkpoint: {job:?}")
    };
    loaded(shard, replica, header)
}
