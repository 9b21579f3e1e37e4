//! The cluster that a golden script runs on: its nodes, the links between them, and steps that run until the cluster is
//! idle.
//!
//! A step consists of rounds. In each round, the previous round's messages are delivered, every node with pending
//! inputs runs one event loop turn, every disk writes and syncs its WAL block, and every checkpoint worker runs one
//! step. A link, disk or checkpoint worker can be held, which queues its work until it is released. A cut link drops
//! messages silently. Messages to a node that is down are rejected, and the sender is notified.
//!
//! Unlike in [`kv_core::testing::LockStep`], each node has a real WAL, real checkpoint files and its own clock, and can
//! crash. The golden traces depend on the order of work within a round, as defined in this file.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    bootstrap::{BootstrapRecord, WEIGHT_MAX},
    command::{ClusterCommand, ClusterOutcome, JoiningNode},
    error::Error,
    io::{Answer, Input, Notice, Operation, Output, Request},
    level::Level,
    message::PeerMessage,
    node::ShardStatus,
    settings::Settings,
    testing::bootstrap_record,
    types::{Digest, Epoch, Incarnation, LogIndex, META_SHARD, NodeId, RequestId, ShardId},
};

use super::{
    format::{self, Formatter},
    host::Host,
};

/// Maximum number of rounds of message delivery and node work before a scripted cluster must be idle. A cluster that
/// needs more is assumed to be in an infinite loop.
const ROUNDS_MAX: usize = 20_000;

/// The first request id for background requests, which are not shown in a test script's numbering. The script's own
/// requests have small ids, and it refers to them as `c1`, `c2` and so on.
pub const UNNUMBERED: u64 = 1 << 32;

/// The shard that golden scripts operate on and trace.
pub const SHARD: ShardId = ShardId(1);

/// A deterministic in-memory cluster, driven by a golden script.
pub struct Cluster {
    /// The simulated machines, by node id.
    pub hosts: BTreeMap<NodeId, Host>,
    /// Formats trace lines, and decides which events are traced.
    pub formatter: Formatter,
    /// The trace lines recorded since the trace was last taken.
    pub trace: Vec<String>,
    /// The response to each submitted request, or `None` while the request is pending.
    pub answers: BTreeMap<RequestId, Option<Result<Answer, Error>>>,
    /// The directed links, as `(from, to)`, that are cut and drop all messages.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// The directed links, as `(from, to)`, that queue their messages until they are released.
    pub held: BTreeSet<(NodeId, NodeId)>,
    /// The nodes whose WAL writes are suspended.
    pub held_disks: BTreeSet<NodeId>,
    /// The nodes whose checkpoint worker is suspended.
    pub held_files: BTreeSet<NodeId>,
    in_flight: BTreeMap<(NodeId, NodeId), Vec<PeerMessage>>,
    requests: u64,
    /// Whether each node is notified of its connections to its peers and of their feature levels. Set by `connect_all`.
    are_connected: bool,
}

impl Cluster {
    /// Creates a cluster of nodes 1 to `count` at the feature level `level`, without starting them. Node 1 is the
    /// preferred leader of shard 1.
    #[must_use]
    pub fn new(count: u64, shards: u32, level: Level, settings: &Settings) -> Self {
        let record = BootstrapRecord { level, ..record(count, shards) };
        let row = record.layout().shards.iter().find(|row| row.shard == SHARD).cloned().expect("there is shard 1");
        assert_eq!(row.preferred_leader(), Some(NodeId(1)), "scripts are written for a shard that node 1 owns");
        let replicas = row.replicas.iter().map(|place| (place.replica, place.node)).collect();
        let host = |id: u64| (NodeId(id), Host::new(NodeId(id), record.clone(), settings.clone()));
        Self {
            hosts: (1..=count).map(host).collect(),
            formatter: Formatter::new(SHARD, replicas),
            trace: Vec::new(),
            answers: BTreeMap::new(),
            cut: BTreeSet::new(),
            held: BTreeSet::new(),
            held_disks: BTreeSet::new(),
            held_files: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            requests: 0,
            are_connected: false,
        }
    }

    /// Returns the ids of all nodes in ascending order.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    /// Returns the simulated machine of the given node.
    ///
    /// # Panics
    /// Panics if the node doesn't exist.
    pub fn host(&mut self, node: NodeId) -> &mut Host {
        self.hosts.get_mut(&node).unwrap_or_else(|| panic!("there is no node {node}"))
    }

    /// Starts a node's process.
    ///
    /// # Errors
    /// Fails if the node refuses to start.
    pub fn start(&mut self, node: NodeId) -> Result<(), String> {
        let started = self.host(node).start();
        if let Err(error) = &started {
            self.add_trace(node, format!("does not start: {error}"));
        }
        self.perform(node, started?);
        if self.are_connected {
            self.connect_all();
        }
        Ok(())
    }

    /// Notifies every running node that it is connected to all other running nodes, and that those peers support the
    /// newest feature level.
    pub fn connect_all(&mut self) {
        self.are_connected = true;
        let running: Vec<_> = self.hosts.iter().filter(|(_, host)| host.process.is_some()).map(|(id, _)| *id).collect();
        for node in &running {
            for peer in running.iter().filter(|peer| *peer != node) {
                self.host(*node).push_input(Input::Contact { peer: *peer, level: Some(Level::NEWEST) });
            }
        }
    }

    /// Starts a new machine that joins the cluster through the node `through`. Returns the new node's id.
    ///
    /// # Errors
    /// Fails if the cluster doesn't admit the new node.
    pub fn join(&mut self, through: NodeId) -> Result<NodeId, String> {
        let incarnation = Incarnation(1_000 + self.hosts.len() as u128);
        let address = |port: u16| format!("n{}:{port}", self.hosts.len() + 1);
        let newcomer = JoiningNode {
            incarnation,
            peer_address: address(7201),
            client_address: address(7101),
            zone: String::new(),
            weight: 1,
            host: None,
        };

        let command = Box::new(ClusterCommand::Join(newcomer));
        let id = self.submit(through, META_SHARD, None, 5_000, Operation::ChangeCluster(command));
        self.settle();
        let Some(Some(Ok(Answer::ClusterChanged(ClusterOutcome::Joined(node))))) = self.answers.get(&id) else {
            return Err(format!("{:?}", self.answers.get(&id)));
        };
        let node = *node;

        let known = self.host(through);
        let map = known.process.as_ref().map(|process| process.node.map().clone());
        let mut host = Host::new(node, known.record().clone(), known.settings().clone());
        host.map = map;
        self.hosts.insert(node, host);
        self.start(node)?;
        Ok(node)
    }

    /// Simulates a power failure on a node.
    pub fn crash(&mut self, node: NodeId) {
        let lost = self.host(node).crash();
        self.add_trace(node, "crashes");
        if let Some(lost) = lost.and_then(|batch| self.formatter.block(node, &batch)) {
            self.add_trace(node, format!("loses {lost}"));
        }
        if self.are_connected {
            self.hosts.values_mut().for_each(|host| host.push_input(Input::Contact { peer: node, level: None }));
        }
        // Messages from the crashed node stay in flight. Messages to it are lost.
        self.in_flight.retain(|(_, to), _| *to != node);
    }

    /// Queues a request for the node's next event loop turn, with a timeout of `millis` milliseconds. Returns the
    /// request's id.
    pub fn submit(
        &mut self,
        node: NodeId,
        shard: ShardId,
        epoch: Option<Epoch>,
        millis: u64,
        mut operation: Operation,
    ) -> RequestId {
        // Session ids start at a random number, so scripts count from the first session that was opened.
        if let Operation::Write { write, .. } = &mut operation
            && let Some(stamp) = &mut write.session
        {
            let first = self.answers.values().find_map(|answer| match answer {
                Some(Ok(Answer::SessionOpened(first))) => Some(first.0),
                _ => None,
            });
            stamp.session.0 += first.map_or(0, |first| first - 1);
        }

        self.requests += 1;
        let id = RequestId(self.requests);
        let host = self.host(node);
        let deadline = host.now().plus_micros(millis * 1_000);
        host.push_input(Input::Request(Request { id, shard, epoch, deadline, operation }));
        self.answers.insert(id, None);
        id
    }

    /// Sets the request id counter, so that the next request gets the id `first + 1`. If `first` is `None`, numbering
    /// continues after the last request that the test script itself submitted, ignoring background requests.
    pub fn number_from(&mut self, first: Option<u64>) {
        let numbered = self.answers.keys().map(|id| id.0).filter(|id| *id < UNNUMBERED);
        self.requests = first.unwrap_or_else(|| numbered.max().unwrap_or(0));
    }

    /// Advances the clocks of the given nodes by one tick, then runs the cluster until it is idle.
    pub fn tick(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.host(*node).tick();
        }
        self.settle();
    }

    /// Runs the cluster until it is idle. Work stays pending on any links, disks and checkpoint workers that the script
    /// has suspended.
    ///
    /// # Panics
    /// Panics if the cluster never becomes idle.
    pub fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            if !self.round() {
                return;
            }
        }
        panic!(
            "a step does not end; its last words:\n{}",
            self.trace.split_off(self.trace.len().saturating_sub(20)).join("\n")
        );
    }

    fn round(&mut self) -> bool {
        let mut has_moved = false;
        for (from, to) in self.in_flight.keys().copied().collect::<Vec<_>>() {
            if !self.held.contains(&(from, to)) {
                has_moved = true;
                let messages = self.in_flight.remove(&(from, to)).unwrap_or_default();
                self.deliver(from, to, messages);
            }
        }

        for node in self.nodes() {
            if let Some(outputs) = self.host(node).turn() {
                has_moved = true;
                self.perform(node, outputs);
            }
        }

        for node in self.nodes() {
            if !self.held_disks.contains(&node) {
                has_moved |= self.sync(node);
            }
            if !self.held_files.contains(&node) {
                has_moved |= self.step(node);
            }
        }
        has_moved
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, messages: Vec<PeerMessage>) {
        let is_cut = self.cut.contains(&(from, to));
        if is_cut || self.host(to).process.is_none() {
            if !is_cut {
                self.host(from).push_input(Input::Undelivered { to, shard: None });
            }
            return;
        }
        for message in messages {
            self.host(to).push_input(Input::Peer { from, message });
        }
    }

    /// Writes and syncs the node's pending WAL block, if any. Returns whether there was one.
    pub fn sync(&mut self, node: NodeId) -> bool {
        match self.host(node).sync() {
            Ok(None) => return false,
            Ok(Some(batch)) => {
                if let Some(block) = self.formatter.block(node, &batch) {
                    self.add_trace(node, format!("syncs {block}"));
                }
            }
            Err(reason) => self.fail(node, &reason),
        }
        true
    }

    /// Runs one step of the node's checkpoint worker, if it has work. Returns whether it had any.
    pub fn step(&mut self, node: NodeId) -> bool {
        if !self.host(node).process.as_ref().is_some_and(|process| process.is_working) {
            return false;
        }
        match self.host(node).step() {
            Ok(events) => {
                for event in events.iter().filter_map(|event| self.formatter.event(event)).collect::<Vec<_>>() {
                    self.add_trace(node, event);
                }
            }
            Err(reason) => self.fail(node, &reason),
        }
        true
    }

    fn fail(&mut self, node: NodeId, reason: &str) {
        self.add_trace(node, format!("stops: {reason}"));
        self.host(node).process = None;
    }

    /// Drops the messages queued on a link, and returns how many there were.
    pub fn drop_held_messages(&mut self, link: (NodeId, NodeId)) -> usize {
        self.in_flight.remove(&link).map_or(0, |messages| messages.len())
    }

    fn perform(&mut self, node: NodeId, outputs: Vec<Output>) {
        let is_verified = |output: &Output| matches!(output, Output::Notice(Notice::Verified { .. }));
        let (verified, outputs): (Vec<_>, Vec<_>) = outputs.into_iter().partition(is_verified);
        for output in verified {
            // Trace verification notices first. A state is verified before entries are applied to it, but applied
            // entries aren't among the outputs, so the order must be restored here.
            if let Output::Notice(notice) = output {
                self.notice(node, &notice);
            }
        }

        let applied = self.hosts.get_mut(&node).and_then(|host| host.process.as_mut());
        for entry in applied.map_or_default(|process| process.node.take_applied()) {
            if let Some(words) = self.formatter.applied(&entry) {
                self.add_trace(node, words);
            }
        }

        for output in sort_by_receiver(outputs) {
            match output {
                Output::Send { to, message } => self.send(node, to, message),
                Output::LogBatch(batch) => {
                    let process = self.host(node).process.as_mut().expect("it just took a turn");
                    assert!(process.writing.replace(batch).is_none(), "one block at a time");
                }
                Output::Checkpoint(job) => {
                    if let Some(words) = self.formatter.job(&job) {
                        self.add_trace(node, words);
                    }
                    self.host(node).process.as_mut().expect("it just took a turn").submit(*job);
                }
                Output::Reply { request, result } => {
                    self.trace.push(format::answer(request, &result));
                    let waiting = self.answers.insert(request, Some(result));
                    assert_matches!(waiting, Some(None), "{request} was asked once and is answered once");
                }
                Output::MapChanged(map) => self.host(node).map = Some(map),
                Output::Fetch(_) => unreachable!("the key index of scripts never misses"),
                Output::RequireLevel(_) | Output::EnforceUsers(_) | Output::StoreUsers(_) => {}
                Output::Notice(notice) => self.notice(node, &notice),
            }
        }
    }

    fn notice(&mut self, node: NodeId, notice: &Notice) {
        if let Some(words) = self.formatter.notice(notice) {
            self.add_trace(node, words);
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: PeerMessage) {
        if let Some(mut words) = self.formatter.message(from, to, &message) {
            if self.cut.contains(&(from, to)) {
                words.push_str(" (lost)");
            } else if self.held.contains(&(from, to)) {
                words.push_str(" (held)");
            }
            self.trace.push(words);
        }
        self.in_flight.entry((from, to)).or_default().push(message);
    }

    fn add_trace(&mut self, node: NodeId, what: impl AsRef<str>) {
        self.trace.push(format!("n{node} {}", what.as_ref()));
    }

    /// Returns the status of the node's replica of shard 1, or `None` if the node is down.
    #[must_use]
    pub fn status(&self, node: NodeId) -> Option<ShardStatus> {
        self.hosts.get(&node)?.process.as_ref()?.node.shard_status(SHARD)
    }

    /// Returns the applied index and the state digest of the node's replica of shard 1. The digest is computed from all
    /// records.
    #[must_use]
    pub fn state(&self, node: NodeId) -> Option<(LogIndex, Digest)> {
        let process = self.hosts.get(&node)?.process.as_ref()?;
        let applied = process.node.shard_status(SHARD)?.applied;
        Some((applied, process.node.state_digest(SHARD).ok()??))
    }
}

/// Sorts each run of consecutive outgoing messages by recipient. This keeps the trace stable, because raft-rs sends
/// messages in the iteration order of an internal map.
fn sort_by_receiver(mut outputs: Vec<Output>) -> Vec<Output> {
    let to = |output: &Output| match output {
        Output::Send { to, .. } => Some(*to),
        _ => None,
    };
    for run in outputs.chunk_by_mut(|one, other| to(one).is_some() && to(other).is_some()) {
        run.sort_by_key(to);
    }
    outputs
}

/// Returns the bootstrap record for a scripted test cluster with `count` nodes and `shards` shards.
#[must_use]
pub fn record(count: u64, shards: u32) -> BootstrapRecord {
    let mut record = bootstrap_record(count, shards, 3);
    record.members.iter_mut().for_each(|member| member.peer_address = format!("n{}:7201", member.node));
    // A node with a high weight gets many positions on the hash ring, which makes it the preferred leader of the first
    // shard.
    record.members[0].weight = WEIGHT_MAX;
    record
}
