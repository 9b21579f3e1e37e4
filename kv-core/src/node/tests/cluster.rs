//! The test cluster: nodes that run in lockstep, with hooks to drop or delay their messages.

use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    sync::Arc,
};

use super::*;
use crate::{
    storage::disk::{NotRead, Replaced, StateStore},
    testing::{Hooks, Inboxes, LockStep, MemoryTrees},
    turn::io::Fetch,
};

/// A predicate that selects peer messages by their receiver and contents.
type Filter = Box<dyn Fn(NodeId, &PeerMessage) -> bool>;

#[derive(Clone, Default)]
pub(super) struct MemoryStore {
    trees: MemoryTrees,
    /// Whether key lookups report a cache miss.
    pub(super) is_cold: Rc<Cell<bool>>,
    /// Number of key lookups that would have blocked on the disk.
    pub(super) waits: Rc<Cell<usize>>,
    /// The totals that the fake store reports for files that were replaced by compactions but are still pinned by
    /// snapshots.
    pub(super) replaced: Rc<Cell<Replaced>>,
}

impl StateStore for MemoryStore {
    fn try_get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, NotRead> {
        if self.is_cold.get() {
            return Err(NotRead::Cold { record_bytes: 0 });
        }
        Ok(self.trees.get(tree, key)?)
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.waits.set(self.waits.get() + 1);
        self.trees.get(tree, key)
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.trees.range(tree, from, count_max)
    }

    fn scan(&self, tree: ReplicaId, span: &crate::storage::disk::Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.trees.scan(tree, span)
    }

    fn write(&self, tree: ReplicaId, changes: &[crate::storage::disk::Change<'_>]) -> Result<(), StoreError> {
        self.trees.write(tree, changes)
    }

    fn pin(&self, tree: ReplicaId, pin: ReplicaId) -> Result<(), StoreError> {
        self.trees.pin(tree, pin)
    }

    fn replaced(&self, pins: &[ReplicaId]) -> Replaced {
        if pins.is_empty() { Replaced::default() } else { self.replaced.get() }
    }

    fn replaced_files_max(&self) -> u64 {
        100
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.trees.reset(tree)
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.trees.remove(tree)
    }
}

pub(super) type Cluster = LockStep<TestHooks>;

/// The faults injected by a test, and the outputs collected from the nodes.
#[derive(Default)]
pub(super) struct TestHooks {
    pub(super) replies: BTreeMap<RequestId, Result<Answer, Error>>,
    /// The id of the most recently issued request.
    pub(super) next: u64,
    pub(super) checkpoints: usize,
    /// Number of memtables that the nodes handed to the checkpoint thread to be freed.
    pub(super) freed: usize,
    /// Whether the test uses snapshots, which may still share a memtable that a node hands to the checkpoint thread to
    /// be freed.
    pub(super) has_pins: bool,
    /// An isolated node. All messages to and from it are dropped.
    pub(super) isolated: Option<NodeId>,
    /// A pair of nodes with a broken link. Messages between them are dropped in both directions.
    pub(super) broken_link: Option<[NodeId; 2]>,
    /// Selects the messages to hold back. They are stored in `delayed` along with their receivers.
    delays: Option<Filter>,
    pub(super) delayed: Vec<(NodeId, Input)>,
    /// A node whose incoming `TimeoutNow` messages are dropped. The time of each dropped message is recorded in
    /// `dropped_timeout_nows`.
    pub(super) ignores_timeout_now: Option<NodeId>,
    pub(super) dropped_timeout_nows: Vec<Time>,
    /// Number of fake checkpoint digest reports that the test has injected.
    pub(super) injected_reports: u64,
    /// The reason for each peer message that a node rejected.
    pub(super) refused: Vec<MessageRefusal>,
    /// Whether nodes only run an event loop turn when they have an input.
    pub(super) waits_for_inputs: bool,
    /// Disk fetches that the test hasn't completed yet.
    pub(super) fetches: Vec<Fetch>,
    /// If set, checkpoints are slow to finish. Each element holds back the completion events of one checkpoint that is
    /// still being written.
    pub(super) unwritten: Option<VecDeque<Vec<Input>>>,
    /// Completion events of slow checkpoints, to be delivered in the next event loop turn.
    written: Vec<Input>,
    /// Checkpoint thread jobs that would need real files, such as offering a snapshot to a peer. A healthy test cluster
    /// never requests them, so they are only recorded.
    pub(super) other_jobs: Vec<CheckpointJob>,
}

impl Hooks for TestHooks {
    type Store = MemoryStore;

    fn send(&mut self, now: Time, from: NodeId, to: NodeId, message: PeerMessage, inboxes: &mut Inboxes) {
        if [from, to].map(Some).contains(&self.isolated)
            || [[from, to], [to, from]].map(Some).contains(&self.broken_link)
        {
            return;
        }
        if Some(to) == self.ignores_timeout_now && is_timeout_now(&message) {
            self.dropped_timeout_nows.push(now);
        } else if self.delays.as_ref().is_some_and(|delays| delays(to, &message)) {
            self.delayed.push((to, Input::Peer { from, message }));
        } else {
            inboxes.get_mut(&to).unwrap().push(Input::Peer { from, message });
        }
    }

    fn reply(&mut self, _: Time, request: RequestId, result: Result<Answer, Error>) {
        assert!((1..=self.next).contains(&request.0), "{request} was never asked, and got {result:?}");
        assert!(self.replies.insert(request, result).is_none(), "one reply to each request");
    }

    fn notice(&mut self, _: NodeId, notice: Notice) {
        assert!(!matches!(notice, Notice::Quarantined { .. }), "{notice:?}");
        if let Notice::Refused { reason, .. } = notice {
            self.refused.push(reason);
        }
    }

    fn fetch(&mut self, fetch: Fetch) {
        self.fetches.push(fetch);
    }

    fn turns_without_inputs(&self) -> bool {
        !self.waits_for_inputs
    }

    fn turn(&mut self, node: &mut Node, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) {
        if let Some(unwritten) = &mut self.unwritten {
            for input in std::mem::take(inputs) {
                let event = if let Input::Checkpoint(event) = &input { Some(&**event) } else { None };
                match event {
                    Some(CheckpointEvent::Durable { .. }) => unwritten.push_back(vec![input]),
                    Some(CheckpointEvent::Inserted { .. }) => unwritten.back_mut().unwrap().push(input),
                    _ => inputs.push(input),
                }
            }
            inputs.append(&mut self.written);
        }
        node.turn(now, inputs, outputs);
    }

    fn observe_job(&mut self, job: &CheckpointJob) {
        match job {
            CheckpointJob::Write { .. } => self.checkpoints += 1,
            CheckpointJob::Free { table } => {
                let is_last = Arc::strong_count(table) == 1;
                assert!(is_last || self.has_pins, "a turn that lets go of the last of it would free it");
                self.freed += 1;
            }
            _ => {}
        }
    }

    fn do_file_job(&mut self, job: CheckpointJob, _: &MemoryStore) -> Option<CheckpointEvent> {
        self.other_jobs.push(job);
        None
    }
}

impl Cluster {
    pub(super) fn start(count: u64, shards: u32, settings: &Settings) -> Self {
        Self::start_without(None, count, shards, settings)
    }

    /// Starts a cluster in which the node `isolated`, if given, is isolated from the start.
    pub(super) fn start_without(isolated: Option<NodeId>, count: u64, shards: u32, settings: &Settings) -> Self {
        Self::bootstrap(isolated, count, shards, 3, settings)
    }

    /// Bootstraps a cluster with `count` nodes, `shards` shards and `replication` replicas per shard.
    pub(super) fn bootstrap(
        isolated: Option<NodeId>,
        count: u64,
        shards: u32,
        replication: u32,
        settings: &Settings,
    ) -> Self {
        let record = BootstrapRecord { level: settings.level, ..record(count, shards, replication) };
        let mut cluster = Self::open(&record, settings, TestHooks { isolated, ..TestHooks::default() });
        cluster.run_ticks(40);
        cluster
    }

    /// Connects every node to its peers, which support the newest feature level, and runs until the cluster has that
    /// level.
    pub(super) fn raise_level(&mut self) {
        let level = Level::NEWEST;
        for (node, inputs) in &mut self.inputs {
            let peers = self.nodes.keys().filter(|peer| *peer != node);
            inputs.extend(peers.map(|peer| Input::Contact { peer: *peer, level: Some(level) }));
        }
        self.run_ticks(40);
        assert!(self.nodes.values().all(|node| node.map().members.level == level));
    }

    /// Makes the leader of `shard` begin its generation. That takes an extra log entry ahead of the first command in a
    /// term, so tests that count entries call this first.
    pub(super) fn begin_generation(&mut self, shard: ShardId) {
        self.open_session(shard, UserId::NOBODY);
    }

    /// Opens a session for `user`, and returns its id, which depends on the shard's random generation.
    pub(super) fn open_session(&mut self, shard: ShardId, user: UserId) -> SessionId {
        match self.answer(self.leader(shard), shard, Operation::OpenSession(user, None)) {
            Ok(Answer::SessionOpened(session)) => session,
            other => panic!("no session was opened: {other:?}"),
        }
    }

    /// Completes the oldest pending checkpoint on the simulated slow disk of a single-node cluster.
    pub(super) fn end_a_checkpoint(&mut self) {
        let oldest = self.hooks.unwritten.as_mut().and_then(VecDeque::pop_front);
        self.hooks.written.extend(oldest.into_iter().flatten());
    }

    /// Starts holding back all peer messages for which `picks` returns `true`.
    pub(super) fn delay(&mut self, picks: impl Fn(NodeId, &PeerMessage) -> bool + 'static) {
        self.hooks.delays = Some(Box::new(picks));
    }

    /// Stops holding back messages, and queues the delayed ones for delivery in the next event loop turns.
    pub(super) fn end_delay(&mut self) {
        self.hooks.delays = None;
        for (to, input) in std::mem::take(&mut self.hooks.delayed) {
            self.push_input(to, input);
        }
    }

    #[track_caller]
    pub(super) fn assert_healthy(&self) {
        assert!(self.hooks.other_jobs.is_empty(), "{:?}", self.hooks.other_jobs);
        assert_eq!(self.hooks.refused, []);
    }

    pub(super) fn ask(&mut self, node: NodeId, shard: ShardId, operation: Operation) -> RequestId {
        self.ask_within(5_000_000, node, shard, operation)
    }

    pub(super) fn ask_within(&mut self, micros: u64, node: NodeId, shard: ShardId, operation: Operation) -> RequestId {
        self.hooks.next += 1;
        let id = RequestId(self.hooks.next);
        let deadline = self.now.plus_micros(micros);
        let request = Request { id, shard, epoch: None, deadline, operation };
        self.push_input(node, Input::Request(request));
        id
    }

    pub(super) fn answer(&mut self, node: NodeId, shard: ShardId, operation: Operation) -> Result<Answer, Error> {
        let id = self.ask(node, shard, operation);
        self.settle();
        self.run_ticks(4);
        self.hooks.replies.remove(&id).expect("answered")
    }

    pub(super) fn leader(&self, shard: ShardId) -> NodeId {
        let leads = |node: &&Node| node.shard_status(shard).is_some_and(|status| status.role == Role::Leader);
        let leaders: Vec<_> = self.nodes.values().filter(leads).map(Node::id).collect();
        assert_eq!(leaders.len(), 1, "one leader");
        leaders[0]
    }

    pub(super) fn shard_and_leader(&self, key: &Key) -> (ShardId, NodeId) {
        let shard =
            self.nodes[&NodeId(1)].environment.map.row_at(crate::model::ring::position(key.as_bytes())).unwrap().shard;
        (shard, self.leader(shard))
    }
}

fn is_timeout_now(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Raft { message, .. } if message.kind == RaftMessageKind::TimeoutNow)
}
