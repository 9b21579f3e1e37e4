//! A few nodes that take their turns in lock step on one thread, for tests.
//!
//! Network and disks are infinitely fast: a message is an input of its receiver's next turn, a block is synced at once,
//! and a checkpoint has no files, since the key index holds the whole state. A test supplies [`Hooks`], which drop or
//! delay messages and see all else that nodes put out. Crashes and slow disks need the simulator.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use bytes::Bytes;

use crate::{
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    membership::bootstrap::{BootstrapRecord, Member},
    model::{
        error::Error,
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

/// The time between two ticks.
const TICK_MICROS: u64 = 50_000;
/// The time that a turn takes.
const TURN_MICROS: u64 = 10;
/// Nodes that have not come to rest after so many rounds never will.
const ROUNDS_MAX: usize = 2_000;

/// The inputs that wait for each node's next turn.
pub type Inboxes = BTreeMap<NodeId, Vec<Input>>;

/// What a test adds to a [`LockStep`] cluster.
pub trait Hooks {
    /// The key index of each node.
    type Store: StateStore + Clone + Default + 'static;

    /// Puts a message into its receiver's inbox, keeps it for later, or drops it.
    fn send(&mut self, now: Time, from: NodeId, to: NodeId, message: PeerMessage, inboxes: &mut Inboxes);

    /// Takes the reply to a request.
    fn reply(&mut self, now: Time, request: RequestId, result: Result<Answer, Error>);

    /// Takes a notice of a node.
    fn notice(&mut self, node: NodeId, notice: Notice);

    /// Sees every job for the checkpoint thread, before it is done.
    fn observe_job(&mut self, job: &CheckpointJob);

    /// Takes a fetch. Only a key index that misses causes one.
    fn fetch(&mut self, fetch: Fetch) {
        unreachable!("nobody gives {fetch:?} back");
    }

    /// Does a job that would need files, such as an offer to a peer. `None` leaves the node without an answer.
    fn do_file_job(&mut self, job: CheckpointJob, store: &Self::Store) -> Option<CheckpointEvent>;

    /// Whether a node that has work left takes further turns by itself. If not, a test can meet it amid that work.
    fn turns_without_inputs(&self) -> bool {
        true
    }

    /// Runs a node's turn. Inputs that it leaves in the list wait for the next one.
    fn turn(&mut self, node: &mut Node, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) {
        node.turn(now, inputs, outputs);
    }
}

/// A cluster in lock step. A test may also call a node's turn itself, and pass the outputs to [`LockStep::perform`].
pub struct LockStep<H: Hooks> {
    /// The nodes.
    pub nodes: BTreeMap<NodeId, Node>,
    /// Their key indexes.
    pub stores: BTreeMap<NodeId, H::Store>,
    /// The inputs of their next turns.
    pub inputs: Inboxes,
    /// The time on all clocks.
    pub now: Time,
    /// The test's part.
    pub hooks: H,
}

impl<H: Hooks> LockStep<H> {
    /// Opens all members of a new cluster. No time passes.
    pub fn open(record: &BootstrapRecord, settings: &Settings, hooks: H) -> Self {
        let (nodes, stores, inputs) = Default::default();
        let mut cluster = Self { nodes, stores, inputs, now: Time(1), hooks };
        for id in record.members.iter().map(|member| member.node) {
            let store = H::Store::default();
            let opening = OpenParams::first(id, record.clone(), settings.clone(), cluster.now);
            let (node, describe, outputs) = open_node(opening, Box::new(store.clone()));
            cluster.inputs.insert(id, vec![describe]);
            cluster.nodes.insert(id, node);
            cluster.stores.insert(id, store);
            cluster.perform(id, outputs);
        }
        cluster
    }

    /// Adds an input to a node's next turn.
    pub fn push_input(&mut self, node: NodeId, input: Input) {
        self.inputs.get_mut(&node).expect("a node of the cluster").push(input);
    }

    /// Carries out the outputs of a node's turn.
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

    /// Does a job of a node's checkpoint thread.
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

    /// Lets each node that has inputs or work left take one turn. Returns whether any did.
    pub fn round(&mut self) -> bool {
        let mut has_moved = false;
        let goes_on = self.hooks.turns_without_inputs();
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let (node, inputs) = self.nodes.get_mut(&id).zip(self.inputs.get_mut(&id)).expect("a node has an inbox");
            if inputs.is_empty() && !(goes_on && node.has_more()) {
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

    /// Runs rounds until no node has anything left to do.
    ///
    /// # Panics
    /// If that never happens.
    pub fn settle(&mut self) {
        let comes_to_rest = (0..ROUNDS_MAX).any(|_| !self.round());
        assert!(comes_to_rest, "the nodes never come to rest; their next inputs: {:?}", self.inputs);
    }

    /// Gives all nodes so many ticks, and settles after each.
    pub fn run_ticks(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now = self.now.plus_micros(TICK_MICROS);
            self.inputs.values_mut().for_each(|inputs| inputs.push(Input::Tick));
            self.settle();
        }
    }
}

/// The record that founds a cluster of equal nodes, with the ids from 1.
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
    BootstrapRecord { placement: Default::default(), members, shards, replication, durability: Durability::Sync }
}

/// Opens a new node. Returns it with the input that announces its address for clients, and with its first outputs.
pub fn open_node(opening: OpenParams, store: Box<dyn StateStore>) -> (Node, Input, Vec<Output>) {
    let mut outputs = Vec::new();
    let node = Node::open(opening, store, &mut outputs).expect("a new node opens");
    let mut own = node.map().nodes.iter().find(|known| known.node == node.id()).expect("it is on its map").clone();
    own.client_address = format!("n{}:2", node.id());
    (node, Input::Describe(own), outputs)
}

/// The checkpoint thread's report that it has loaded a state without records.
#[must_use]
pub fn loaded(shard: ShardId, replica: ReplicaId, header: StateHeader) -> CheckpointEvent {
    let footer = Footer { header, digest: Digest(0) };
    let (checkpoints, sessions, resident) = Default::default();
    CheckpointEvent::Loaded { shard, replica, data_bytes: 0, footer, checkpoints, confirmed: None, sessions, resident }
}

/// Trees in memory, into which the driver writes the records of checkpoints. Clones share them.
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
            &Span { from, to: &[u8::MAX], reverse: false, count_max, bytes_max: usize::MAX, shares_buffers: false },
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
