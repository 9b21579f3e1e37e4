//! The nodes of a script, the links between them, and steps that run until nothing is left to do.
//!
//! A step consists of rounds. In each round the messages of the previous one arrive, every node that has inputs takes a
//! turn, every disk writes and syncs its block, and every checkpoint worker does one step. A link, disk or checkpoint
//! worker that is held keeps its work until it is released. A cut link loses messages silently. A node that is down
//! refuses them, and the sender hears of that.
//!
//! Unlike [`kv_core::testing::LockStep`], each node has a real log, real checkpoint files and a clock of its own, and can
//! crash. The golden traces print the order of this file's rounds.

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

/// A step that takes more rounds than this is considered endless.
const ROUNDS_MAX: usize = 20_000;

/// The first number of the requests that a script does not name.
pub const UNNUMBERED: u64 = 1 << 32;

/// The shard that scripts observe.
pub const SHARD: ShardId = ShardId(1);

/// The cluster of a script.
pub struct Cluster {
    /// Its nodes.
    pub hosts: BTreeMap<NodeId, Host>,
    /// The format of the trace, and what belongs in it.
    pub formatter: Formatter,
    /// The trace since it was taken the last time.
    pub trace: Vec<String>,
    /// Requests, with their answers once they have them.
    pub answers: BTreeMap<RequestId, Option<Result<Answer, Error>>>,
    /// Cut links, which lose all messages.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// Held links, which keep their messages.
    pub held: BTreeSet<(NodeId, NodeId)>,
    /// Nodes whose log disk is held.
    pub held_disks: BTreeSet<NodeId>,
    /// Nodes whose checkpoint worker is held.
    pub held_files: BTreeSet<NodeId>,
    in_flight: BTreeMap<(NodeId, NodeId), Vec<PeerMessage>>,
    requests: u64,
    /// The nodes know of each other that they run this build.
    are_connected: bool,
}

impl Cluster {
    /// Nodes 1 to `count`, none of them running. Node 1 is the preferred leader of shard 1.
    #[must_use]
    pub fn new(count: u64, shards: u32, settings: &Settings) -> Self {
        let record = record(count, shards);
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

    /// All nodes, ascending.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    /// A node.
    ///
    /// # Panics
    /// If there is no node with this number.
    pub fn host(&mut self, node: NodeId) -> &mut Host {
        self.hosts.get_mut(&node).unwrap_or_else(|| panic!("there is no node {node}"))
    }

    /// Starts a node's process.
    ///
    /// # Errors
    /// If it refuses to start.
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

    /// Tells all running nodes that they are connected, and that all run this build.
    pub fn connect_all(&mut self) {
        self.are_connected = true;
        let running: Vec<_> = self.hosts.iter().filter(|(_, host)| host.process.is_some()).map(|(id, _)| *id).collect();
        for node in &running {
            for peer in running.iter().filter(|peer| *peer != node) {
                self.host(*node).push_input(Input::Contact { peer: *peer, level: Some(Level::NEWEST) });
            }
        }
    }

    /// Starts a new machine, which joins the cluster through another node. Gives its id.
    ///
    /// # Errors
    /// If it is not admitted.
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

    /// Simulates a loss of power on a node.
    pub fn crash(&mut self, node: NodeId) {
        let lost = self.host(node).crash();
        self.add_trace(node, "crashes");
        if let Some(lost) = lost.and_then(|batch| self.formatter.block(node, &batch)) {
            self.add_trace(node, format!("loses {lost}"));
        }
        if self.are_connected {
            self.hosts.values_mut().for_each(|host| host.push_input(Input::Contact { peer: node, level: None }));
        }
        // Messages that the node had sent are still under way. Those to the node are lost.
        self.in_flight.retain(|(_, to), _| *to != node);
    }

    /// Gives a request to the next turn of a node.
    pub fn submit(
        &mut self,
        node: NodeId,
        shard: ShardId,
        epoch: Option<Epoch>,
        millis: u64,
        operation: Operation,
    ) -> RequestId {
        self.requests += 1;
        let id = RequestId(self.requests);
        let host = self.host(node);
        let deadline = host.now().plus_micros(millis * 1_000);
        host.push_input(Input::Request(Request { id, shard, epoch, deadline, operation }));
        self.answers.insert(id, None);
        id
    }

    /// Numbers the next requests from `first`, or continues after the last numbered request.
    pub fn number_from(&mut self, first: Option<u64>) {
        let numbered = self.answers.keys().map(|id| id.0).filter(|id| *id < UNNUMBERED);
        self.requests = first.unwrap_or_else(|| numbered.max().unwrap_or(0));
    }

    /// Gives these nodes one tick of their clocks, and runs the cluster until nothing is left to do.
    pub fn tick(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.host(*node).tick();
        }
        self.settle();
    }

    /// Runs the cluster until there is only held work.
    ///
    /// # Panics
    /// If the work does not end.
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

    /// Writes and syncs a node's block, if there is one; returns whether there was.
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

    /// Lets a node's checkpoint worker do one step, if it has work; returns whether it had.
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

    /// Drops the messages that a link holds, and returns their number.
    pub fn drop_held_messages(&mut self, link: (NodeId, NodeId)) -> usize {
        self.in_flight.remove(&link).map_or(0, |messages| messages.len())
    }

    fn perform(&mut self, node: NodeId, outputs: Vec<Output>) {
        let is_verified = |output: &Output| matches!(output, Output::Notice(Notice::Verified { .. }));
        let (verified, outputs): (Vec<_>, Vec<_>) = outputs.into_iter().partition(is_verified);
        for output in verified {
            // A state is proven before entries are applied to it, but applied entries are not among the outputs.
            if let Output::Notice(notice) = output {
                self.notice(node, &notice);
            }
        }

        let applied = self.hosts.get_mut(&node).and_then(|host| host.process.as_mut());
        for entry in applied.map(|process| process.node.take_applied()).unwrap_or_default() {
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
                    assert!(matches!(waiting, Some(None)), "{request} was asked once and is answered once");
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

    /// The status of a replica of shard 1, as its node reports it; `None` if the node is down.
    #[must_use]
    pub fn status(&self, node: NodeId) -> Option<ShardStatus> {
        self.hosts.get(&node)?.process.as_ref()?.node.shard_status(SHARD)
    }

    /// The applied index of a replica's state, and the state's digest, computed from all records.
    #[must_use]
    pub fn state(&self, node: NodeId) -> Option<(LogIndex, Digest)> {
        let process = self.hosts.get(&node)?.process.as_ref()?;
        let applied = process.node.shard_status(SHARD)?.applied;
        Some((applied, process.node.state_digest(SHARD).ok()??))
    }
}

/// Raft sends messages in the order of an internal map. To make the trace stable, messages that are sent together are
/// sorted by the receiving node.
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

/// The record that founds a script's cluster.
#[must_use]
pub fn record(count: u64, shards: u32) -> BootstrapRecord {
    let mut record = bootstrap_record(count, shards, 3);
    record.members.iter_mut().for_each(|member| member.peer_address = format!("n{}:7201", member.node));
    // A node of great weight has many places on the ring, and becomes the preferred leader of the first shard.
    record.members[0].weight = WEIGHT_MAX;
    record
}
