//! A cluster of three nodes that run in lockstep, with the message tracking that the lying node and the checks need. A
//! link can delay Raft messages until the next tick ([`Cluster::hold_back`]).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::LazyLock,
};

use bytes::Bytes;
use kv_core::{
    bootstrap::BootstrapRecord,
    checkpoint::job::{CheckpointEvent, CheckpointJob},
    command::{Action, Command, Condition, Write, estimated_encoded_bytes},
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

/// Maximum number of inputs that may be queued for one node. Reaching it indicates a message storm and fails the test.
const IN_FLIGHT_MAX: usize = 20_000;
/// Maximum number of inputs per event loop turn. The server has the same limit.
const TURN_INPUTS_MAX: usize = 4_096;

/// Approximate size limit of a node's input queue, in bytes. Above it, the nodes get to process their inputs before the
/// malicious node or a client sends more. This mimics the real server's backpressure.
const UNREAD_BYTES_MAX: usize = 128 * 1024;
/// Maximum number of messages that a delayed link holds before it delivers them.
const HELD_BACK_MAX: usize = 64;
/// Maximum number of bytes that clients may write while a link is delaying messages. The limit keeps the delayed
/// replica from needing a Raft snapshot, whose checkpoint files don't exist in this test.
const HELD_WRITTEN_BYTES_MAX: usize = 4 * 1024;
/// Maximum size, in bytes, of a message that is recorded for the lying node to alter and replay.
const KEPT_BYTES_MAX: usize = 4 * 1024;

/// A cluster's bootstrap record, with the shard map and test keys derived from it. Shared by all fuzz runs.
pub(super) struct World {
    record: BootstrapRecord,
    pub(super) map: ShardMap,
    pub(super) keys: BTreeMap<ShardId, Key>,
}

/// A cluster layout with two data shards, each replicated on all three nodes.
pub(super) static EVERYWHERE: LazyLock<World> = LazyLock::new(|| World::bootstrap(2, 3));
/// A cluster layout with three data shards, each replicated on two of the three nodes.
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

/// Hooks that implement the test cluster's network and clients, and record the nodes' outputs.
#[derive(Default)]
pub(super) struct Wiretap {
    /// The bootstrap shard map, used to tell forged messages from valid ones. `None` disables that check, for tests in
    /// which the map may change.
    pub(super) map: Option<&'static ShardMap>,
    /// Whether the lying node is disconnected, so that all messages to and from it are dropped.
    pub(super) is_silent: bool,
    /// The nodes' most recent messages with their recipients, kept for the lying node to alter and replay.
    pub(super) sent: VecDeque<(NodeId, PeerMessage)>,
    pub(super) clients: Clients,
    /// The most recent ReadIndex round that each node started in order to confirm its leadership.
    pub(super) asked: BTreeMap<NodeId, LeadershipRound>,
    /// The number of the last ReadIndex request that each follower sent, by node and shard.
    pub(super) probes: BTreeMap<(NodeId, ShardId), u64>,
    /// The still unanswered ReadIndex requests that each node sent in its last event loop turn.
    fresh_probes: BTreeMap<NodeId, FreshProbes>,
    /// The sender and receiver of the link whose Raft messages are delayed until the next tick, if any.
    held_link: Option<(NodeId, NodeId)>,
    held_back: Vec<(NodeId, Input)>,
    /// Number of bytes that clients have written since the link started delaying messages.
    held_written_bytes: usize,
    /// The initial state header of each replica, used as a template for Raft snapshots received from peers.
    initial: BTreeMap<ReplicaId, StateHeader>,
    /// The log index and term of each checkpoint that is being received from a peer.
    staged: BTreeMap<(ReplicaId, StagingId), (LogIndex, Term)>,
    /// Shards in which some replica installed a Raft snapshot.
    pub(super) installed: BTreeSet<ShardId>,
    /// Number of rejected peer messages, by rejection reason.
    pub(super) refused: BTreeMap<MessageRefusal, u64>,
    /// The replicas that are out of service, each with the reason.
    pub(super) quarantined: BTreeMap<(NodeId, ShardId), String>,
    /// Number of delivered messages that no honest node could have sent. The test verified that the receiver rejected
    /// and counted each of them.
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

    /// Fakes the checkpoint jobs that would need real files. Any Raft snapshot that a peer offers can be received, and
    /// half of these snapshots pass verification.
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

            // A staged offer reports all its files as missing, accepts every chunk, and passes verification if its
            // index is even.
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

    /// Runs one turn with the server's limit on inputs, and asserts that the node rejects every obviously forged
    /// message among them.
    fn turn(&mut self, node: &mut Node, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) {
        let rest = inputs.split_off(inputs.len().min(TURN_INPUTS_MAX));
        let asked = plain::OutstandingRequests {
            round: self.asked.get(&node.id()).copied(),
            probes: self.fresh_probes.remove(&node.id()).unwrap_or_default(),
        };
        let lies = self.map.map_or_default(|map| plain::lies(node, map, asked, inputs));
        node.turn(now, inputs, outputs);
        self.plain_lies += plain::check(node, &lies, outputs);
        *inputs = rest;
    }
}

impl Wiretap {
    /// Records a message, so that the lying node can alter it or respond to it in place of its real recipient.
    fn record_message(&mut self, node: NodeId, to: NodeId, message: &PeerMessage) {
        match message {
            PeerMessage::LeadershipAsk { round, .. } => drop(self.asked.insert(node, *round)),
            PeerMessage::ReadProbe { shard, probe, .. } => {
                self.probes.insert((node, *shard), *probe);
                self.fresh_probes.entry(node).or_default().insert(*shard, (to, *probe));
            }
            // Scripts select recorded messages by position, so responses to the liar's pings must not shift them.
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

    /// Returns a replica's initial state header, modified to have the given log index and term.
    fn header(&self, replica: ReplicaId, index: LogIndex, term: Term) -> StateHeader {
        let mut header = self.initial.get(&replica).cloned().unwrap_or_default();
        let configuration = header.configurations.pop().map_or_default(|(_, last)| last);
        header.configurations = vec![(index, configuration)];
        StateHeader { index, term, ..header }
    }

    fn release(&mut self, inboxes: &mut Inboxes) {
        self.held_link = None;
        self.held_back.drain(..).for_each(|(to, input)| deliver(inboxes, to, input));
    }
}

fn deliver(inboxes: &mut Inboxes, to: NodeId, input: Input) {
    // Like the server, drop messages to nodes that don't exist.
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

    /// Returns a shard's row in the bootstrap shard map.
    pub(super) fn row(&self, shard: ShardId) -> Option<&'static ShardRow> {
        self.map().shards.iter().find(|row| row.shard == shard)
    }

    /// Returns the shard map with which the cluster was bootstrapped.
    pub(super) fn map(&self) -> &'static ShardMap {
        &self.world.map
    }

    /// Delivers a forged message to the node `to`, with `from` as its apparent sender.
    pub(super) fn send_as_liar(&mut self, to: NodeId, from: NodeId, message: PeerMessage) {
        self.drain_full_inbox(to);
        self.push_input(to, Input::Peer { from, message });
    }

    /// Applies backpressure: if the input queue of node `to` exceeds its size limit, runs one round in which the nodes
    /// process their inputs. Inputs from all senders count towards the limit.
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

    /// Delays Raft messages from one node to another until the next tick. In the meantime the receiver learns of
    /// neither new commits nor a new leader, but the delay is too short to cause an election.
    ///
    /// The network and disks are infinitely fast in this test. Without the delay, every replica would already have
    /// applied everything that a read needs, and bugs that require a lagging replica would never show up.
    pub(super) fn hold_back(&mut self, from: NodeId, to: NodeId) {
        self.release();
        // First let both nodes receive everything that clients have written so far.
        self.settle();
        self.driver.hooks.held_link = Some((from, to));
        self.driver.hooks.held_written_bytes = 0;
    }

    /// Delivers the messages that `hold_back` delayed, and stops delaying the link.
    pub(super) fn release(&mut self) {
        self.driver.hooks.release(&mut self.driver.inputs);
    }

    pub(super) fn tick(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.release();
            self.driver.run_ticks(1);
        }
    }

    /// Sends a client write for the shard's test key to a node. Returns the request id, or `None` if the shard has no
    /// key.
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

    /// Sends a client read for the shard's test key to a node. Returns the request id, or `None` if the shard has no
    /// key.
    pub(super) fn read(&mut self, node: NodeId, shard: ShardId, consistency: Consistency) -> Option<RequestId> {
        let key = self.world.keys.get(&shard)?.clone();
        let asked = self.driver.hooks.clients.ask(shard, Some(consistency), |_| Operation::Get { key, consistency });
        Some(self.request(node, shard, asked))
    }

    /// Sends an arbitrary operation to a shard's leader, if there is one. The response is not checked.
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

    /// Returns the node in `among` that leads the shard and is in service, if any.
    pub(super) fn leader(&self, shard: ShardId, among: &[NodeId]) -> Option<NodeId> {
        let leads = |node: &&NodeId| {
            let status = self.driver.nodes[node].shard_status(shard);
            status.is_some_and(|status| status.role == Role::Leader && !status.quarantined)
        };
        among.iter().find(leads).copied()
    }

    /// Returns whether one of the nodes in `among` needs a Raft snapshot, because another node's log starts after the
    /// end of its own. That happens if a leader considered a follower unreachable for a while and truncated its log to
    /// the retention limit. The follower would need checkpoint files, which don't exist in this test.
    pub(super) fn needs_files(&self, shard: ShardId, among: &[NodeId]) -> bool {
        let status: Vec<_> = among.iter().filter_map(|node| self.driver.nodes[node].shard_status(shard)).collect();
        let first = status.iter().map(|status| status.first_index.0).max();
        let last = status.iter().map(|status| status.last_index.0).min();
        first > last.map(|last| last + 1)
    }

    /// Returns real values from which to derive plausible forged messages about `shard`. In order, they are:
    ///
    /// 1. The id of the replica on `node`.
    /// 2. The id of the replica on the malicious node.
    /// 3. The term, last index and commit index of the replica on `node`.
    ///
    /// If a replica doesn't exist, its id is 0 and its other values are 1.
    pub(super) fn true_values(&self, node: NodeId, shard: ShardId) -> (ReplicaId, ReplicaId, u64, u64, u64) {
        let replica = |node| self.row(shard).and_then(|row| row.replica_on(node)).unwrap_or(ReplicaId(0));
        let status = self.driver.nodes.get(&node).and_then(|node| node.shard_status(shard));
        let (term, last, commit) =
            status.map_or((1, 1, 1), |status| (status.term.0, status.last_index.0, status.commit.0));
        (replica(node), replica(LIAR), term, last, commit)
    }
}
