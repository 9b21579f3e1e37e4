//! The cluster of these tests: nodes in lock step, whose messages a test can drop or delay.

use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    sync::Arc,
};

use super::*;
use crate::{
    model::level::Level,
    storage::disk::{NotRead, Replaced, StateStore},
    testing::{Hooks, Inboxes, LockStep, MemoryTrees},
    turn::io::Fetch,
};

/// Picks messages by their receiver and their contents.
type Filter = Box<dyn Fn(NodeId, &PeerMessage) -> bool>;

#[derive(Clone, Default)]
pub(super) struct MemoryStore {
    trees: MemoryTrees,
    /// Whether lookups of keys miss.
    pub(super) is_cold: Rc<Cell<bool>>,
    /// Lookups of keys that would have waited for the disk.
    pub(super) waits: Rc<Cell<usize>>,
    /// The replaced files that pins are said to keep.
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

/// The faults that a test has set, and what the nodes have put out.
#[derive(Default)]
pub(super) struct TestHooks {
    pub(super) replies: BTreeMap<RequestId, Result<Answer, Error>>,
    /// The id of the last request.
    pub(super) next: u64,
    pub(super) checkpoints: usize,
    /// Tables given back to be freed.
    pub(super) freed: usize,
    /// Whether pins may share those tables.
    pub(super) has_pins: bool,
    /// A node whose messages are lost, those to it as well.
    pub(super) silent: Option<NodeId>,
    /// Two nodes whose messages to each other are lost.
    pub(super) cut: Option<[NodeId; 2]>,
    /// The messages that it picks wait in `delayed`, with their receivers.
    delays: Option<Filter>,
    pub(super) delayed: Vec<(NodeId, Input)>,
    /// A node that is never told to campaign, and when it should have been.
    pub(super) ignores_timeout_now: Option<NodeId>,
    pub(super) told_to_campaign: Vec<Time>,
    /// Reports on marks that were made up.
    pub(super) next_told: u64,
    /// Why messages of peers were refused.
    pub(super) refused: Vec<MessageRefusal>,
    /// Whether nodes take a turn only for an input.
    pub(super) waits_for_inputs: bool,
    /// Fetches that the test has not given back.
    pub(super) fetches: Vec<Fetch>,
    /// With a slow disk: the checkpoints that wait for it, each with its events.
    pub(super) unwritten: Option<VecDeque<Vec<Input>>>,
    /// Such events that the next turn gets.
    written: Vec<Input>,
    /// Jobs that a healthy cluster asks for none of.
    pub(super) other_jobs: Vec<CheckpointJob>,
}

impl Hooks for TestHooks {
    type Store = MemoryStore;

    fn send(&mut self, now: Time, from: NodeId, to: NodeId, message: PeerMessage, inboxes: &mut Inboxes) {
        if [from, to].map(Some).contains(&self.silent) || [[from, to], [to, from]].map(Some).contains(&self.cut) {
            return;
        }
        if Some(to) == self.ignores_timeout_now && tells_to_campaign(&message) {
            self.told_to_campaign.push(now);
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

    /// A cluster that one of its nodes can't reach yet.
    pub(super) fn start_without(silent: Option<NodeId>, count: u64, shards: u32, settings: &Settings) -> Self {
        Self::bootstrap(silent, count, shards, 3, settings)
    }

    /// A cluster with so many nodes, shards, and replicas of each shard.
    pub(super) fn bootstrap(
        silent: Option<NodeId>,
        count: u64,
        shards: u32,
        replication: u32,
        settings: &Settings,
    ) -> Self {
        let mut cluster =
            Self::open(&record(count, shards, replication), settings, TestHooks { silent, ..TestHooks::default() });
        cluster.run_ticks(40);
        cluster
    }

    /// Tells all nodes that their peers have this build, and lets the cluster and its shards reach the newest level.
    pub(super) fn raise_level(&mut self) {
        let level = Level::NEWEST;
        for (node, inputs) in &mut self.inputs {
            let peers = self.nodes.keys().filter(|peer| *peer != node);
            inputs.extend(peers.map(|peer| Input::Contact { peer: *peer, level: Some(level) }));
        }
        self.run_ticks(40);
        assert!(self.nodes.values().all(|node| node.map().members.level == level));
    }

    /// Lets the slow disk of a cluster's only node end its oldest checkpoint.
    pub(super) fn end_a_checkpoint(&mut self) {
        let oldest = self.hooks.unwritten.as_mut().and_then(VecDeque::pop_front);
        self.hooks.written.extend(oldest.into_iter().flatten());
    }

    /// Keeps the messages back that `picks` picks, from now on.
    pub(super) fn delay(&mut self, picks: impl Fn(NodeId, &PeerMessage) -> bool + 'static) {
        self.hooks.delays = Some(Box::new(picks));
    }

    /// Keeps no more messages back. The next turns get those that have waited.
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

    pub(super) fn place(&self, key: &Key) -> (ShardId, NodeId) {
        let shard =
            self.nodes[&NodeId(1)].environment.map.row_at(crate::model::ring::position(key.as_bytes())).unwrap().shard;
        (shard, self.leader(shard))
    }
}

fn tells_to_campaign(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Raft { message, .. } if message.kind == RaftMessageKind::TimeoutNow)
}
