//! A test cluster of a few nodes that run their event loop turns in lock step on a single thread.
//!
//! The network and disks are infinitely fast: a message is delivered in its receiver's next turn, a WAL block is synced
//! immediately, and checkpoints write no files, since the key index holds the whole state. A test supplies [`Hooks`],
//! which can drop or delay messages and observe the nodes' other outputs. Testing crashes and slow disks requires the
//! simulator.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use bytes::Bytes;

use crate::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    membership::bootstrap::{BootstrapRecord, Member},
    model::{
        error::Error,
        level::Level,
        types::{Digest, Durability, Incarnation, NodeId, ReplicaId, RequestId, ShardId, Time},
    },
    node::{Node, OpenParams},
    state::record::{Footer, StateHeader},
    storage::{
        disk::{Change, Span, StateStore, StoreError},
        log::record::LogReport,
    },
    turn::{
        io::{Answer, Fetch, Input, Notice, Output},
        message::PeerMessage,
        settings::Settings,
    },
};

/// Simulated time between two ticks, in microseconds.
const TICK_MICROS: u64 = 50_000;
/// Simulated duration of one event loop turn, in microseconds.
const TURN_MICROS: u64 = 10;
/// Maximum number of rounds to wait for the cluster to become idle. After that, it is assumed never to settle.
const ROUNDS_MAX: usize = 2_000;

/// The pending inputs for each node's next event loop turn.
pub type Inboxes = BTreeMap<NodeId, Vec<Input>>;

/// Callbacks through which a test controls and observes a [`LockStep`] cluster.
pub trait Hooks {
    /// The key index implementation that each node uses.
    type Store: StateStore + Clone + Default + 'static;

    /// Handles a message sent between nodes. The hook can put it in the receiver's inbox, delay it, or drop it.
    fn send(&mut self, now: Time, from: NodeId, to: NodeId, message: PeerMessage, inboxes: &mut Inboxes);

    /// Receives a node's response to a client request.
    fn reply(&mut self, now: Time, request: RequestId, result: Result<Answer, Error>);

    /// Receives an operator-facing event that a node reported.
    fn notice(&mut self, node: NodeId, notice: Notice);

    /// Observes each job for the checkpoint thread before it runs.
    fn observe_job(&mut self, job: &CheckpointJob);

    /// Handles a node's request to prefetch data from disk. The default implementation panics, because nodes only make
    /// such requests if their key index can report cache misses.
    fn fetch(&mut self, fetch: Fetch) {
        unreachable!("nobody gives {fetch:?} back");
    }

    /// Runs a checkpoint job that would need real files, such as starting a snapshot transfer to a peer. Returns the
    /// event to deliver to the node, or `None` if the node should get no response.
    fn do_file_job(&mut self, job: CheckpointJob, store: &Self::Store) -> Option<CheckpointEvent>;

    /// Returns whether a node's event loop keeps running while it has unfinished work but no inputs. Return `false` to
    /// let a test interact with a node in the middle of that work.
    fn turns_without_inputs(&self) -> bool {
        true
    }

    /// Runs one event loop turn of a node. Any inputs left in `inputs` are kept for the next turn.
    fn turn(&mut self, node: &mut Node, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) {
        node.turn(now, inputs, outputs);
    }
}

/// A single-threaded test cluster whose nodes run in lock step. A test can also run a node's turn directly, and pass
/// the outputs to [`LockStep::perform`].
pub struct LockStep<H: Hooks> {
    /// The nodes of the cluster, by id.
    pub nodes: BTreeMap<NodeId, Node>,
    /// The key index of each node.
    pub stores: BTreeMap<NodeId, H::Store>,
    /// The pending inputs for each node's next turn.
    pub inputs: Inboxes,
    /// The current simulated time, shared by all nodes.
    pub now: Time,
    /// The test's callbacks and their state.
    pub hooks: H,
}

impl<H: Hooks> LockStep<H> {
    /// Opens all initial members of a new cluster, without advancing time.
    pub fn open(record: &BootstrapRecord, settings: &Settings, hooks: H) -> Self {
        let (nodes, stores, inputs) = Default::default();
        let mut cluster = Self { nodes, stores, inputs, now: Time(1), hooks };
        for id in record.members.iter().map(|member| member.node) {
            let store = H::Store::default();
            let params = OpenParams::first(id, record.clone(), settings.clone(), cluster.now);
            let (node, describe, outputs) = open_node(params, Box::new(store.clone()));
            cluster.inputs.insert(id, vec![describe]);
            cluster.nodes.insert(id, node);
            cluster.stores.insert(id, store);
            cluster.perform(id, outputs);
        }
        cluster
    }

    /// Queues an input for a node's next turn.
    pub fn push_input(&mut self, node: NodeId, input: Input) {
        self.inputs.get_mut(&node).expect("a node of the cluster").push(input);
    }

    /// Executes the outputs of a node's turn, such as sending messages and syncing WAL batches.
    pub fn perform(&mut self, node: NodeId, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Send { to, message } => self.hooks.send(self.now, node, to, message, &mut self.inputs),
                Output::LogBatch(batch) => {
                    self.push_input(node, Input::Synced(LogReport { number: batch.number, ..LogReport::default() }));
                }
                Output::Checkpoint(job) => self.checkpoint(node, *job),
                Output::Reply { request, result } => self.hooks.reply(self.now, request, result),
                Output::Notice(notice) => self.hooks.notice(node, notice),
                Output::Fetch(fetch) => self.hooks.fetch(*fetch),
                Output::MapChanged(_) | Output::RequireLevel(_) | Output::EnforceUsers(_) | Output::StoreUsers(_) => {}
            }
        }
    }

    /// Runs a job in place of a node's checkpoint thread, and queues the resulting events for the node.
    pub fn checkpoint(&mut self, node: NodeId, job: CheckpointJob) {
        self.hooks.observe_job(&job);
        let store = self.stores[&node].clone();
        let event = match job {
            CheckpointJob::Load { shard, replica, initial: Some(header), install: None, .. } => {
                store.reset(replica).expect("the key index does not fail");
                loaded(shard, replica, header)
            }
            CheckpointJob::Write { shard, replica, table, header } => {
                store.write(replica, &table.sorted().collect::<Vec<_>>()).expect("the key index does not fail");
                let index = header.index;
                let footer = Footer { header, digest: Digest(1) };
                let durable = CheckpointEvent::Durable { shard, replica, data_bytes: 0, footer };
                self.push_input(node, Input::Checkpoint(Box::new(durable)));
                CheckpointEvent::Inserted { shard, replica, index }
            }
            CheckpointJob::Confirmed { shard, replica, index, .. } => {
                CheckpointEvent::Confirmed { shard, replica, index }
            }
            CheckpointJob::Unpin { pins } => {
                pins.iter().for_each(|pin| store.remove(pin.tree()).expect("the key index does not fail"));
                CheckpointEvent::Unpinned { first: pins[0].tree() }
            }
            CheckpointJob::Free { .. } | CheckpointJob::Scrub { .. } => return,
            job => match self.hooks.do_file_job(job, &store) {
                Some(event) => event,
                None => return,
            },
        };
        self.push_input(node, Input::Checkpoint(Box::new(event)));
    }

    /// Runs one turn on every node that has inputs or unfinished work. Returns whether any node ran.
    pub fn round(&mut self) -> bool {
        let mut has_moved = false;
        let runs_without_inputs = self.hooks.turns_without_inputs();
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let (node, inputs) = self.nodes.get_mut(&id).zip(self.inputs.get_mut(&id)).expect("a node has an inbox");
            if inputs.is_empty() && !(runs_without_inputs && node.has_more()) {
                continue;
            }
            has_moved = true;
            self.now = self.now.plus_micros(TURN_MICROS);
            let mut outputs = Vec::new();
            self.hooks.turn(node, self.now, inputs, &mut outputs);
            self.perform(id, outputs);
        }
        has_moved
    }

    /// Runs rounds of turns until all nodes are idle.
    ///
    /// # Panics
    /// Panics if the nodes never become idle.
    pub fn settle(&mut self) {
        let settles = (0..ROUNDS_MAX).any(|_| !self.round());
        assert!(settles, "the nodes never come to rest; their next inputs: {:?}", self.inputs);
    }

    /// Delivers `ticks` ticks to every node, letting the cluster settle after each one.
    pub fn run_ticks(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now = self.now.plus_micros(TICK_MICROS);
            self.inputs.values_mut().for_each(|inputs| inputs.push(Input::Tick));
            self.settle();
        }
    }
}

/// Returns the bootstrap record for a cluster of identical nodes, with ids starting at 1.
#[must_use]
pub fn bootstrap_record(nodes: u64, shards: u32, replication: u32) -> BootstrapRecord {
    let member = |node| Member {
        node: NodeId(node),
        incarnation: Incarnation(u128::from(node)),
        peer_address: format!("n{node}:1"),
        zone: String::new(),
        weight: 1,
    };
    let members = (1..=nodes).map(member).collect();
    BootstrapRecord {
        placement: Default::default(),
        members,
        shards,
        replication,
        durability: Durability::Sync,
        level: Level::NEWEST,
    }
}

/// Opens a new node. Returns the node, the input that announces its client address, and its initial outputs.
pub fn open_node(params: OpenParams, store: Box<dyn StateStore>) -> (Node, Input, Vec<Output>) {
    let mut outputs = Vec::new();
    let node = Node::open(params, store, &mut outputs).expect("a new node opens");
    let mut own = node.map().nodes.iter().find(|known| known.node == node.id()).expect("it is on its map").clone();
    own.client_address = format!("n{}:2", node.id());
    (node, Input::Describe(own), outputs)
}

/// Builds the event that the checkpoint thread sends after loading a replica's checkpoint. The event describes a
/// replica with no records.
#[must_use]
pub fn loaded(shard: ShardId, replica: ReplicaId, header: StateHeader) -> CheckpointEvent {
    let footer = Footer { header, digest: Digest(0) };
    let (checkpoints, sessions, resident) = Default::default();
    CheckpointEvent::Loaded { shard, replica, data_bytes: 0, footer, checkpoints, confirmed: None, sessions, resident }
}

/// An in-memory key index for tests, to which the test cluster writes the records of each checkpoint. Clones share the
/// same trees.
#[derive(Clone, Debug, Default)]
pub struct MemoryTrees(Rc<RefCell<BTreeMap<ReplicaId, BTreeMap<Bytes, Bytes>>>>);

impl MemoryTrees {
    fn with<T>(&self, tree: ReplicaId, call: impl FnOnce(&mut BTreeMap<Bytes, Bytes>) -> T) -> Result<T, StoreError> {
        self.0.borrow_mut().get_mut(&tree).map(call).ok_or_else(|| StoreError(format!("replica {tree} has no tree")))
    }
}

impl StateStore for MemoryTrees {
    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.with(tree, |records| records.get(key).cloned())
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.scan(
            tree,
            &Span {
                from,
                to: &[u8::MAX],
                reverse: false,
                count_max,
                bytes_max: usize::MAX,
                shares_buffers: false,
                changed_after: None,
            },
        )
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.with(tree, |records| span.read(records))
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), StoreError> {
        self.with(tree, |records| {
            for (key, value) in changes {
                match value {
                    Some(value) => records.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)),
                    None => records.remove(*key),
                };
            }
        })
    }

    fn pin(&self, tree: ReplicaId, pin: ReplicaId) -> Result<(), StoreError> {
        let records = self.with(tree, |records| records.clone())?;
        self.0.borrow_mut().insert(pin, records);
        Ok(())
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.0.borrow_mut().insert(tree, BTreeMap::new());
        Ok(())
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.0.borrow_mut().remove(&tree);
        Ok(())
    }
}
