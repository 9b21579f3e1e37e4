//! Three nodes in lock step, and what the liar and the checks need to know of their messages. A link may hold raft's
//! messages back until the next tick ([`Cluster::hold_back`]).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::LazyLock,
};

use bytes::Bytes;
use kv_core::{
    bootstrap::BootstrapRecord,
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    command::{Action, Command, Condition, Write, estimated_encoded_bytes},
    configuration::Configuration,
    disk::StateStore,
    error::Error,
    io::{Answer, Consistency, Input, MessageRefusal, Notice, Operation, Output, Request},
    log::record::{Install, StagingId},
    message::{LeadershipRound, PeerMessage},
    node::{Node, Role},
    settings::Settings,
    shard_map::{ShardMap, ShardRow},
    state::record::StateHeader,
    testing::{Hooks, Inboxes, LockStep, MemoryTrees, bootstrap_record, loaded},
    types::{Key, LogIndex, NodeId, ReplicaId, RequestId, ShardId, Term, Time},
};

use super::{
    LIAR, NODES,
    clients::{Clients, key_in},
    plain::{self, FreshProbes},
};
use crate::fuzz::is_caught_panic;

/// The most messages that may be in flight at once.
const IN_FLIGHT_MAX: usize = 20_000;
/// The most inputs of one turn; the shell has the same limit.
const TURN_INPUTS_MAX: usize = 4_096;

/// A node's waiting inputs may take about so many bytes before the liar or a client sends more. The shell does not read
/// without a limit either.
const UNREAD_BYTES_MAX: usize = 128 * 1024;
/// The most messages that a link holds back before it releases them.
const HELD_BACK_MAX: usize = 64;
/// The most bytes that may be written meanwhile. A replica that is further behind than the log reaches would need
/// files, which do not exist here.
const HELD_WRITTEN_BYTES_MAX: usize = 4 * 1024;
/// Longer messages are not kept for the liar to alter.
const KEPT_BYTES_MAX: usize = 4 * 1024;

/// A founding record and all that follows from it, which is the same for all runs.
pub(super) struct World {
    record: BootstrapRecord,
    pub(super) map: ShardMap,
    pub(super) keys: BTreeMap<ShardId, Key>,
}

/// Two shards, each with a replica on every node.
pub(super) static EVERYWHERE: LazyLock<World> = LazyLock::new(|| World::bootstrap(2, 3));
/// Three shards, each with two replicas.
pub(super) static IN_PAIRS: LazyLock<World> = LazyLock::new(|| World::bootstrap(3, 2));

impl World {
    fn bootstrap(shards: u32, replication: u32) -> Self {
        let record = bootstrap_record(3, shards, replication);
        let map = record.layout();
        let key = |row: &ShardRow| {
            let arc = row.arc?;
            Some((row.shard, key_in(|name| arc.contains(kv_core::ring::position(name)))))
        };
        let keys = map.shards.iter().filter_map(key).collect();
        Self { record, map, keys }
    }
}

/// The links between the nodes, their clients, and what is known of their outputs.
#[derive(Default)]
pub(super) struct Wiretap {
    /// The map of the founding, by which lies are told from the truth. `None` if the map may change.
    pub(super) map: Option<&'static ShardMap>,
    /// Whether the liar is silent, so that its messages are dropped.
    pub(super) is_silent: bool,
    /// The last messages of the nodes, for the liar to alter and repeat.
    pub(super) sent: VecDeque<(NodeId, PeerMessage)>,
    pub(super) clients: Clients,
    /// The last round of leadership that each node asked for.
    pub(super) asked: BTreeMap<NodeId, LeadershipRound>,
    /// The last question of each replica that does not lead.
    pub(super) probes: BTreeMap<(NodeId, ShardId), u64>,
    /// The questions of each node's last turn, which have no answer yet.
    fresh_probes: BTreeMap<NodeId, FreshProbes>,
    /// The link that holds raft's messages back until the next tick.
    held_link: Option<(NodeId, NodeId)>,
    held_back: Vec<(NodeId, Input)>,
    /// The bytes that clients have written since then.
    held_written_bytes: usize,
    /// The initial state of each replica, from which states from a peer are made.
    initial: BTreeMap<ReplicaId, StateHeader>,
    /// The checkpoints that are being gathered, each with its index and term.
    staged: BTreeMap<(ReplicaId, StagingId), (LogIndex, Term)>,
    /// Shards of which a replica has installed a state.
    pub(super) installed: BTreeSet<ShardId>,
    /// The number of refused messages, by reason.
    pub(super) refused: BTreeMap<MessageRefusal, u64>,
    /// Replicas that are out of service, with the reason.
    pub(super) quarantined: BTreeMap<(NodeId, ShardId), String>,
    /// The number of plain lies. Each was seen to be refused and counted.
    pub(super) plain_lies: u64,
}

impl Hooks for Wiretap {
    type Store = MemoryTrees;

    fn send(&mut self, _: Time, from: NodeId, to: NodeId, message: PeerMessage, inboxes: &mut Inboxes) {
        self.record_message(from, to, &message);
        if self.held_link == Some((from, to)) && matches!(message, PeerMessage::Raft { .. }) {
            self.held_back.push((to, Input::Peer { from, message }));
            if self.held_back.len() == HELD_BACK_MAX {
                self.release(inboxes);
            }
        } else if !(self.is_silent && (from == LIAR || to == LIAR)) {
            deliver(inboxes, to, Input::Peer { from, message });
        }
    }

    fn reply(&mut self, now: Time, request: RequestId, result: Result<Answer, Error>) {
        self.clients.answered(request, &result, now);
    }

    fn notice(&mut self, node: NodeId, notice: Notice) {
        match notice {
            Notice::Refused { reason, .. } => *self.refused.entry(reason).or_default() += 1,
            Notice::Quarantined { shard, reason } => {
                assert!(!is_caught_panic(&reason), "node {node}, shard {shard}: {reason}");
                self.quarantined.insert((node, shard), reason);
            }
            _ => {}
        }
    }

    fn observe_job(&mut self, job: &CheckpointJob) {
        if let CheckpointJob::Load { replica, initial: Some(header), install: None, .. } = job {
            self.initial.insert(*replica, header.clone());
        }
    }

    /// Offers of peers can be staged, and half of them prove to be whole.
    fn do_file_job(&mut self, job: CheckpointJob, store: &MemoryTrees) -> Option<CheckpointEvent> {
        Some(match job {
            CheckpointJob::Load { shard, replica, install: Some(Install { index, term, .. }), .. } => {
                self.installed.insert(shard);
                store.reset(replica).unwrap();
                loaded(shard, replica, self.header(replica, index, term))
            }
            CheckpointJob::Load { shard, replica, .. } => {
                CheckpointEvent::LoadFailed { shard, replica, reason: "there are no files".to_owned() }
            }

            CheckpointJob::Offer { stream, .. } | CheckpointJob::OfferForBackup { stream, .. } => {
                CheckpointEvent::OfferFailed { stream }
            }
            CheckpointJob::ReadPiece { stream, file, offset } => {
                CheckpointEvent::PieceRead { stream, file, offset, bytes: Bytes::new() }
            }

            // A staged offer lacks all its files, accepts every piece, and is whole if its index is even.
            CheckpointJob::Stage { replica, manifest } => {
                let staging = manifest.staging();
                self.staged.retain(|(other, _), _| *other != replica);
                self.staged.insert((replica, staging), (manifest.index, manifest.term));
                let missing = (0..manifest.files.len() as u32).map(|file| (file, 0)).collect();
                CheckpointEvent::Staged { replica, staging, missing }
            }
            CheckpointJob::WritePiece { replica, staging, file, offset, bytes } => {
                let next_offset = offset.saturating_add(bytes.len() as u64);
                CheckpointEvent::PieceWritten { replica, staging, file, next_offset }
            }
            CheckpointJob::Verify { replica, staging, .. } => match self.staged.get(&(replica, staging)) {
                Some((index, term)) if index.0.is_multiple_of(2) => {
                    CheckpointEvent::Verified { replica, staging, header: self.header(replica, *index, *term) }
                }
                _ => CheckpointEvent::StageFailed { replica, staging, reason: "not what was offered".to_owned() },
            },

            CheckpointJob::Destroy { replica } => CheckpointEvent::Destroyed { replica },
            CheckpointJob::Prepare { to, split, .. } => CheckpointEvent::Prepared { shard: split.child, replica: to },
            CheckpointJob::SplitCopy { to, split_child, .. } => CheckpointEvent::SplitCopyFailed {
                replica: to,
                shard: split_child.shard(),
                reason: "there are no files".to_owned(),
            },

            CheckpointJob::Write { .. }
            | CheckpointJob::Confirmed { .. }
            | CheckpointJob::Free { .. }
            | CheckpointJob::Unpin { .. }
            | CheckpointJob::SumChild { .. }
            | CheckpointJob::SumSlices { .. }
            | CheckpointJob::FindLeftovers { .. }
            | CheckpointJob::Pin { .. }
            | CheckpointJob::Release { .. }
            | CheckpointJob::Discard { .. }
            | CheckpointJob::RemoveCheckpoints { .. }
            | CheckpointJob::Scrub { .. } => return None,
        })
    }

    /// Bounds the inputs as the shell does, and checks that the node refuses every plain lie among them.
    fn turn(&mut self, node: &mut Node, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) {
        let rest = inputs.split_off(inputs.len().min(TURN_INPUTS_MAX));
        let asked = plain::OutstandingRequests {
            round: self.asked.get(&node.id()).copied(),
            probes: self.fresh_probes.remove(&node.id()).unwrap_or_default(),
        };
        let lies = self.map.map(|map| plain::lies(node, map, asked, inputs)).unwrap_or_default();
        node.turn(now, inputs, outputs);
        self.plain_lies += plain::check(node, &lies, outputs);
        *inputs = rest;
    }
}

impl Wiretap {
    /// Remembers a message, so that the liar can alter it, or answer it in place of the node that was asked.
    fn record_message(&mut self, node: NodeId, to: NodeId, message: &PeerMessage) {
        match message {
            PeerMessage::LeadershipAsk { round, .. } => drop(self.asked.insert(node, *round)),
            PeerMessage::ReadProbe { shard, probe, .. } => {
                self.probes.insert((node, *shard), *probe);
                self.fresh_probes.entry(node).or_default().insert(*shard, (to, *probe));
            }
            // Scripts pick kept messages by their position, which the answers to the liar's pings must not shift.
            PeerMessage::Pong(_) => return,
            _ => {}
        }
        if message.estimated_bytes() <= KEPT_BYTES_MAX {
            if self.sent.len() == 64 {
                self.sent.pop_front();
            }
            self.sent.push_back((to, message.clone()));
        }
    }

    /// The initial state of a replica, as if it stood at another index.
    fn header(&self, replica: ReplicaId, index: LogIndex, term: Term) -> StateHeader {
        let mut header = self.initial.get(&replica).cloned().unwrap_or_default();
        let configuration = header.configurations.pop().map_or_else(Configuration::default, |(_, last)| last);
        header.configurations = vec![(index, configuration)];
        StateHeader { index, term, ..header }
    }

    fn release(&mut self, inboxes: &mut Inboxes) {
        self.held_link = None;
        self.held_back.drain(..).for_each(|(to, input)| deliver(inboxes, to, input));
    }
}

fn deliver(inboxes: &mut Inboxes, to: NodeId, input: Input) {
    // The shell drops messages to nodes that do not exist.
    if let Some(inputs) = inboxes.get_mut(&to) {
        inputs.push(input);
        assert!(inputs.len() < IN_FLIGHT_MAX, "messages make ever more messages");
    }
}

pub(super) struct Cluster {
    world: &'static World,
    pub(super) driver: LockStep<Wiretap>,
}

impl Cluster {
    pub(super) fn start(world: &'static World) -> Self {
        let settings = Settings { active_bytes_max: 16 * 1024, kept_bytes_max: 16 * 1024, ..Settings::default() };
        let wiretap = Wiretap { map: Some(&world.map), ..Wiretap::default() };
        let mut cluster = Self { world, driver: LockStep::open(&world.record, &settings, wiretap) };
        cluster.tick(3);
        cluster
    }

    /// The row of a shard, which never changes.
    pub(super) fn row(&self, shard: ShardId) -> Option<&'static ShardRow> {
        self.map().shards.iter().find(|row| row.shard == shard)
    }

    /// The map of the founding.
    pub(super) fn map(&self) -> &'static ShardMap {
        &self.world.map
    }

    /// Sends a message of the liar.
    pub(super) fn send_as_liar(&mut self, to: NodeId, from: NodeId, message: PeerMessage) {
        self.drain_full_inbox(to);
        self.push_input(to, Input::Peer { from, message });
    }

    /// Lets the nodes take turns if a node has too many bytes of waiting inputs, whoever sent them.
    fn drain_full_inbox(&mut self, to: NodeId) {
        let bytes = |input: &Input| match input {
            Input::Peer { message, .. } => size_of::<Input>() + message.estimated_bytes(),
            Input::Request(Request { operation: Operation::Write { write, .. }, .. }) => {
                size_of::<Input>() + estimated_encoded_bytes(&Command::Write(write.clone()))
            }
            _ => size_of::<Input>(),
        };
        let unread = self.driver.inputs.get(&to).map_or(0, |inputs| inputs.iter().map(bytes).sum());
        if unread > UNREAD_BYTES_MAX {
            self.driver.round();
        }
    }

    pub(super) fn push_input(&mut self, to: NodeId, input: Input) {
        deliver(&mut self.driver.inputs, to, input);
    }

    pub(super) fn settle(&mut self) {
        self.driver.settle();
    }

    /// Holds back raft's messages from one node to another until the next tick. The receiver does not hear meanwhile
    /// what is committed, nor which node leads, but no leader is lost because of it. Network and disks are infinitely
    /// fast here. Without this, every replica would have applied everything that it is asked for, and bugs that need a
    /// replica which is behind would never show.
    pub(super) fn hold_back(&mut self, from: NodeId, to: NodeId) {
        self.release();
        // Both nodes first get everything that clients have written by now.
        self.settle();
        self.driver.hooks.held_link = Some((from, to));
        self.driver.hooks.held_written_bytes = 0;
    }

    /// Delivers the messages that were held back.
    pub(super) fn release(&mut self) {
        self.driver.hooks.release(&mut self.driver.inputs);
    }

    pub(super) fn tick(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.release();
            self.driver.run_ticks(1);
        }
    }

    /// Sends a client's write of a shard's key to a node; `None` if the shard has no key.
    pub(super) fn write(&mut self, node: NodeId, shard: ShardId, bytes: usize) -> Option<RequestId> {
        let key = self.world.keys.get(&shard)?.clone();
        self.driver.hooks.held_written_bytes += bytes;
        if self.driver.hooks.held_written_bytes > HELD_WRITTEN_BYTES_MAX {
            self.release();
        }
        let write = |id| Write {
            key,
            action: Action::Put(Clients::value(id, bytes)),
            condition: Condition::Always,
            return_previous: false,
            session: None,
        };
        let asked =
            self.driver.hooks.clients.ask(shard, None, |id| Operation::Write { write: write(id), durability: None });
        Some(self.request(node, shard, asked))
    }

    /// Sends a client's read of a shard's key to a node; `None` if the shard has no key.
    pub(super) fn read(&mut self, node: NodeId, shard: ShardId, consistency: Consistency) -> Option<RequestId> {
        let key = self.world.keys.get(&shard)?.clone();
        let asked = self.driver.hooks.clients.ask(shard, Some(consistency), |_| Operation::Get { key, consistency });
        Some(self.request(node, shard, asked))
    }

    /// Sends any operation to a shard's leader, if it has one. The answer is not judged.
    pub(super) fn ask_leader(&mut self, shard: ShardId, operation: Operation) {
        if let Some(leader) = self.leader(shard, &NODES) {
            let id = self.driver.hooks.clients.next_id();
            self.request(leader, shard, (id, operation));
        }
    }

    fn request(&mut self, node: NodeId, shard: ShardId, (id, operation): (RequestId, Operation)) -> RequestId {
        self.drain_full_inbox(node);
        let deadline = self.driver.now.plus_micros(60_000_000);
        self.push_input(node, Input::Request(Request { id, shard, epoch: None, deadline, operation }));
        id
    }

    /// The node among these that leads a shard.
    pub(super) fn leader(&self, shard: ShardId, among: &[NodeId]) -> Option<NodeId> {
        let leads = |node: &&NodeId| {
            let status = self.driver.nodes[node].shard_status(shard);
            status.is_some_and(|status| status.role == Role::Leader && !status.quarantined)
        };
        among.iter().find(leads).copied()
    }

    /// Whether the log of one of these nodes begins above the end of another's. That happens if a leader believed a
    /// follower to be gone for a while, and kept no more entries than its limit. Such a follower needs files, which do
    /// not exist here.
    pub(super) fn needs_files(&self, shard: ShardId, among: &[NodeId]) -> bool {
        let status: Vec<_> = among.iter().filter_map(|node| self.driver.nodes[node].shard_status(shard)).collect();
        let first = status.iter().map(|status| status.first_index.0).max();
        let last = status.iter().map(|status| status.last_index.0).min();
        first > last.map(|last| last + 1)
    }

    /// The true values for a shard on a node, from which lies are made that are nearly true: the replica there and the
    /// liar's, the term, the last index and the commit index. If there is no replica, its id is 0 and the other numbers
    /// are 1.
    pub(super) fn true_values(&self, node: NodeId, shard: ShardId) -> (ReplicaId, ReplicaId, u64, u64, u64) {
        let replica = |node| self.row(shard).and_then(|row| row.replica_on(node)).unwrap_or(ReplicaId(0));
        let status = self.driver.nodes.get(&node).and_then(|node| node.shard_status(shard));
        let (term, last, commit) =
            status.map_or((1, 1, 1), |status| (status.term.0, status.last_index.0, status.commit.0));
        (replica(node), replica(LIAR), term, last, commit)
    }
}
