//! Simulates how the server reports its peer connections to the core, and rejects peers whose builds are too old.
//!
//! A node has a main connection to every other member. The core is notified when a connection is established, along
//! with the feature level of the peer's build, and when it is lost. When the core requires a level, connections with
//! peers below that level are closed in both directions and new ones are rejected. Messages follow these rules too.
//! Apart from that, they are subject to the usual network faults and don't need a connection.
//!
//! The peers of a killed process are notified within 5 ms, possibly before its last messages arrive. A machine that
//! loses power simply stops responding. A connection may also be reset while both ends are running.
//!
//! A node is also rejected by any peer whose shard map lists it as removed, and it then exits permanently.
//!
//! One property is checked here: an older build never receives a message that it can't decode.
//!
//! *Never produced*: a peer that misreports its feature level.

use fastrand::Rng;
use kv_core::{
    command::level_of,
    io::Input,
    level::Level,
    log::record::EntryKind,
    message::{PeerMessage, RaftMessage},
    shard_map::Standing,
    types::NodeId,
};

use super::{MemberEvent, World};

/// Interval at which a node checks its peer connections, in microseconds.
const POLL_MICROS: u64 = 250_000;
/// Number of consecutive unanswered polls that a node tolerates before it closes a peer connection. This matches the
/// real server's timeout of three seconds.
const MISSED_POLLS_MAX: u32 = 12;
/// Maximum time until a peer is notified that a process exited, in microseconds.
const CLOSE_MICROS_MAX: u64 = 5_000;

/// The state of the main connection that each node opens to each of its peers.
#[derive(Debug)]
pub(super) struct Contacts {
    machines: usize,
    connections: Vec<Option<Contact>>,
    /// For each machine, whether its last process was stopped by a power loss, which leaves its connections unclosed.
    lost_power: Vec<bool>,
    rng: Rng,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    /// The processes at the two ends of the connection, as `(connecting, accepting)`. A machine numbers its processes
    /// sequentially, so a restart changes the number.
    starts: (u64, u64),
    missed_polls: u32,
}

impl Contacts {
    pub(super) fn new(machines: usize, rng: Rng) -> Self {
        Self { machines, connections: vec![None; machines * machines], lost_power: vec![false; machines], rng }
    }

    fn of(&mut self, from: usize, to: usize) -> &mut Option<Contact> {
        &mut self.connections[from * self.machines + to]
    }
}

impl World {
    /// Schedules a newly started process to connect to its peers.
    pub(crate) fn begin_connections(&mut self, node: usize) {
        let start = self.machines[node].start;
        self.push_member_event(0, MemberEvent::Connections { node, start });
    }

    /// Closes the peer connections of a process that exited, as its kernel would. After a power loss, they stay open.
    pub(crate) fn end_connections(&mut self, ended: usize, power: bool) {
        self.membership.contacts.lost_power[ended] = power;
        if power {
            return;
        }

        for node in (0..self.machines.len()).filter(|node| *node != ended) {
            let after = self.membership.contacts.rng.u64(..=CLOSE_MICROS_MAX);
            if self.network.is_open(ended, node) {
                let start = self.machines[ended].start;
                self.push_member_event(after, MemberEvent::Closed { node, peer: ended, start });
            }
        }
    }

    /// Notifies `node` that `peer` closed the connection between them. `start` is the sequence number of the peer's
    /// process that closed it.
    pub(super) fn connection_closed(&mut self, node: usize, peer: usize, start: u64) {
        if self.membership.contacts.of(node, peer).is_some_and(|contact| contact.starts.1 <= start) {
            self.reset_connection(node, peer);
        }
    }

    /// Closes a node's connection to a peer. The node reconnects at its next poll.
    pub(crate) fn reset_connection(&mut self, node: usize, peer: usize) {
        let start = self.machines[node].start;
        if self.membership.contacts.of(node, peer).take().is_some_and(|contact| contact.starts.0 == start) {
            self.enqueue_input(node, Input::Contact { peer: NodeId(peer as u64 + 1), level: None });
        }
    }

    /// Resets a node's connection to a peer and immediately re-establishes it. As in the real server, the node is not
    /// told that the peer became unreachable.
    pub(crate) fn renew_connection(&mut self, node: usize, other: usize) {
        let starts = (self.machines[node].start, self.machines[other].start);
        let is_connected = self.membership.contacts.of(node, other).is_some_and(|contact| contact.starts == starts);
        if is_connected && self.machines[other].process.is_some() {
            let peer = NodeId(other as u64 + 1);
            self.enqueue_input(node, Input::Undelivered { to: peer, shard: None });
            self.enqueue_input(node, Input::Contact { peer, level: Some(self.machines[other].build) });
        }
    }

    /// Resets all of a node's incoming and outgoing peer connections.
    pub(crate) fn reset_connections_of(&mut self, node: usize) {
        for (from, to) in self.peer_links_of(node) {
            self.reset_connection(from, to);
        }
    }

    pub(super) fn poll_connections(&mut self, node: usize, start: u64) {
        if !self.is_current(node, start) {
            return;
        }
        let until = self.machines[node].frozen_until(self.now);
        if until > self.now {
            return self.push_member_event(until - self.now, MemberEvent::Connections { node, start });
        }
        for other in (0..self.machines.len()).filter(|other| *other != node) {
            self.poll_connection(node, other);
        }
        self.push_member_event(POLL_MICROS, MemberEvent::Connections { node, start });
    }

    fn poll_connection(&mut self, node: usize, other: usize) {
        let peer = NodeId(other as u64 + 1);
        let starts = (self.machines[node].start, self.machines[other].start);
        let is_admitted = self.machines[other].process.is_some() && self.are_builds_compatible(node, other);
        // A CPU-starved node is paused at nearly every poll, but runs in between.
        let answers = is_admitted
            && self.machines[other].frozen_until(self.now) < self.now + POLL_MICROS
            && self.network.is_open(node, other)
            && self.network.is_open(other, node);
        let is_powered_off = self.machines[other].process.is_none() && self.membership.contacts.lost_power[other];

        let contact = self.membership.contacts.of(node, other);
        if let Some(known) = contact {
            known.missed_polls = if answers { 0 } else { known.missed_polls + 1 };
            let seems_open =
                known.starts.0 == starts.0 && (is_powered_off || (known.starts.1 == starts.1 && is_admitted));
            if seems_open && known.missed_polls <= MISSED_POLLS_MAX {
                return;
            }
            // The current process doesn't know about connections that an earlier process on this node opened.
            let was_reported = known.starts.0 == starts.0;
            *contact = None;
            if was_reported {
                self.enqueue_input(node, Input::Contact { peer, level: None });
            }
        }

        if answers {
            *self.membership.contacts.of(node, other) = Some(Contact { starts, missed_polls: 0 });
            self.enqueue_input(node, Input::Contact { peer, level: Some(self.machines[other].build) });
        }
    }

    /// Sets the minimum feature level that a node requires of its peers, and immediately closes the node's connections
    /// to peers with incompatible builds.
    pub(crate) fn require_level(&mut self, node: usize, level: Level) {
        self.trace.log(self.now, || format!("n{} requires level {level} of its peers", node + 1));
        self.machines[node].required = level;
        for other in (0..self.machines.len()).filter(|other| *other != node) {
            if !self.are_builds_compatible(node, other) {
                self.poll_connection(node, other);
            }
        }
    }

    /// Checks whether two nodes accept each other, meaning that each runs a build with at least the feature level that
    /// the other requires.
    fn are_builds_compatible(&self, one: usize, other: usize) -> bool {
        let (one, other) = (&self.machines[one], &self.machines[other]);
        one.required <= other.build && other.required <= one.build
    }

    /// Checks whether node `to` accepts messages from node `from`. If the receiver's shard map lists the sender as
    /// removed, the sender exits permanently.
    pub(crate) fn admits_peer(&mut self, from: usize, to: usize) -> bool {
        let own = NodeId(from as u64 + 1);
        let member_state = self.machines[to].process.as_ref().map(|process| {
            let map = process.node.map();
            let is_known = map.nodes.iter().any(|node| node.node == own);
            (map.members.standing(own), is_known)
        });
        match member_state {
            Some((Standing::Removed, _)) => {
                self.exit_as_removed(from);
                false
            }
            // The receiver doesn't know yet that the sender joined, so it rejects the sender for now.
            Some((_, false)) => false,
            _ => self.are_builds_compatible(from, to),
        }
    }

    fn exit_as_removed(&mut self, node: usize) {
        if self.machines[node].process.is_some() && self.machines[node].refused.is_none() {
            self.counts.removed += 1;
            self.stop(node, false, "hears that it was removed, and ends");
            self.machines[node].start += 1;
            self.machines[node].refused = Some("it was removed from the cluster".to_owned());
        }
    }

    /// Fails the run if a node that runs an older build received a message that it cannot decode.
    pub(crate) fn check_readable(&mut self, from: usize, to: usize, message: &PeerMessage) {
        if self.machines[to].build < Level::NEWEST && level_needed(message) > self.machines[to].build {
            let message = crate::simulator::report::summarize_message(message);
            let what = format!("node {} sends node {}, whose build is older: {message}", from + 1, to + 1);
            self.fail("an older build is sent nothing that it can't read", what);
        }
    }
}

/// Returns the minimum feature level that a build needs to decode `message`.
fn level_needed(message: &PeerMessage) -> Level {
    match message {
        PeerMessage::Raft { message, .. } => level_of_raft(message),
        PeerMessage::SnapshotOffer { message: Some(message), .. } => level_of_raft(message),
        PeerMessage::ClusterTell(command) => command.level(),
        PeerMessage::Step { step, .. } => step.level(),
        PeerMessage::Settings(settings) => settings.level(),
        _ => Level::SERVED_MIN,
    }
}

fn level_of_raft(message: &RaftMessage) -> Level {
    let commands = message.entries.iter().filter(|entry| entry.kind == EntryKind::Commands);
    commands.map(|entry| level_of(&entry.data)).fold(Level::SERVED_MIN, Level::max)
}
