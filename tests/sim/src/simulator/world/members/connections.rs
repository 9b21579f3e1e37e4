//! The shell reports its connections to the core, and refuses those of peers whose builds are too old.
//!
//! A node has a main connection to each other member. The core hears when one is made, with the level of the peer's build,
//! and when it is gone. When the core requires a level, connections with peers below it are closed in both directions, and
//! new ones are refused. Messages go by these rules too; otherwise they are as harsh as ever, and don't need a connection.
//!
//! The peers of a killed process hear of it within 5 ms, which may be before its last messages. A machine that loses its
//! power just falls silent. A connection may also be reset while both ends run.
//!
//! A node is also refused by each peer whose map lists it as removed, and then ends for good.
//!
//! One property is judged here: an older build gets no message that it can't read.
//!
//! *Never produced*: a peer that tells another level than it has.

use fastrand::Rng;
use kv_core::{
    command::level_of,
    io::Input,
    level::Level,
    log::record::EntryKind,
    message::{PeerMessage, RaftMessage},
    shard_map::{Members, Standing},
    types::{MapVersion, NodeId},
};

use super::{MemberEvent, World};
use crate::disk::{COMPRESSED_FORMAT, checkpoint_format};

/// How often a node looks at its connections, in microseconds.
const POLL_MICROS: u64 = 250_000;
/// A connection without a sign of life is given up after so many looks, as the shell does after three seconds.
const MISSED_POLLS_MAX: u32 = 12;
/// A peer hears of the end of a process within so many microseconds.
const CLOSE_MICROS_MAX: u64 = 5_000;

/// The main connections between nodes, by the node that has made them.
#[derive(Debug)]
pub(super) struct Contacts {
    machines: usize,
    made: Vec<Option<Contact>>,
    /// For each machine, whether its last process ended by a loss of power, which closes no connection.
    lost_power: Vec<bool>,
    rng: Rng,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    /// The processes at both ends.
    starts: (u64, u64),
    missed_polls: u32,
}

impl Contacts {
    pub(super) fn new(machines: usize, rng: Rng) -> Self {
        Self { machines, made: vec![None; machines * machines], lost_power: vec![false; machines], rng }
    }

    fn of(&mut self, from: usize, to: usize) -> &mut Option<Contact> {
        &mut self.made[from * self.machines + to]
    }
}

impl World {
    /// Lets a process that has just begun make its connections.
    pub(crate) fn begin_connections(&mut self, node: usize) {
        let start = self.machines[node].start;
        // The release 0.1.0 makes connections too, but its core does not hear of them.
        if self.machines[node].build >= Level::MEMBERS {
            self.push_member_event(0, MemberEvent::Connections { node, start });
        }
    }

    /// A process has ended. Unless the power is lost, its kernel closes its connections.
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

    /// A node hears that a peer's process with this number has closed its connection.
    pub(super) fn connection_closed(&mut self, node: usize, peer: usize, start: u64) {
        if self.membership.contacts.of(node, peer).is_some_and(|contact| contact.starts.1 <= start) {
            self.reset_connection(node, peer);
        }
    }

    /// Ends a node's connection to a peer. The node connects again at its next look.
    pub(crate) fn reset_connection(&mut self, node: usize, peer: usize) {
        let start = self.machines[node].start;
        if self.membership.contacts.of(node, peer).take().is_some_and(|contact| contact.starts.0 == start) {
            self.enqueue_input(node, Input::Contact { peer: NodeId(peer as u64 + 1), level: None });
        }
    }

    /// Resets a connection, and makes a new one at once. The shell reports no loss of the peer then.
    pub(crate) fn renew_connection(&mut self, node: usize, other: usize) {
        let starts = (self.machines[node].start, self.machines[other].start);
        let is_connected = self.membership.contacts.of(node, other).is_some_and(|contact| contact.starts == starts);
        if is_connected && self.machines[other].process.is_some() {
            let peer = NodeId(other as u64 + 1);
            self.enqueue_input(node, Input::Undelivered { to: peer, shard: None });
            self.enqueue_input(node, Input::Contact { peer, level: Some(self.machines[other].build) });
        }
    }

    /// Ends all connections to a node, and all of its own.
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
        let is_let_in = self.machines[other].process.is_some() && self.are_builds_compatible(node, other);
        // A starved node stands still at nearly every look, but runs in between.
        let answers = is_let_in
            && self.machines[other].frozen_until(self.now) < self.now + POLL_MICROS
            && self.network.is_open(node, other)
            && self.network.is_open(other, node);
        let is_dark = self.machines[other].process.is_none() && self.membership.contacts.lost_power[other];

        let contact = self.membership.contacts.of(node, other);
        if let Some(known) = contact {
            known.missed_polls = if answers { 0 } else { known.missed_polls + 1 };
            let seems_open = known.starts.0 == starts.0 && (is_dark || (known.starts.1 == starts.1 && is_let_in));
            if seems_open && known.missed_polls <= MISSED_POLLS_MAX {
                return;
            }
            // The contacts of an earlier process of this node are unknown to the present one.
            let was_told = known.starts.0 == starts.0;
            *contact = None;
            if was_told {
                self.enqueue_input(node, Input::Contact { peer, level: None });
            }
        }

        if answers {
            *self.membership.contacts.of(node, other) = Some(Contact { starts, missed_polls: 0 });
            self.enqueue_input(node, Input::Contact { peer, level: Some(self.machines[other].build) });
        }
    }

    /// The core requires a level of all peers: connections with others are closed at once.
    pub(crate) fn require_level(&mut self, node: usize, level: Level) {
        self.trace.log(self.now, || format!("n{} requires level {level} of its peers", node + 1));
        self.machines[node].required = level;
        for other in (0..self.machines.len()).filter(|other| *other != node) {
            if !self.are_builds_compatible(node, other) {
                self.poll_connection(node, other);
            }
        }
    }

    /// Whether two nodes let each other in: the build of each has the level that the other requires.
    fn are_builds_compatible(&self, one: usize, other: usize) -> bool {
        let (one, other) = (&self.machines[one], &self.machines[other]);
        one.required <= other.build && other.required <= one.build
    }

    /// Whether messages may pass between two nodes. A node that hears from a peer that it is removed ends for good.
    pub(crate) fn admits_peer(&mut self, from: usize, to: usize) -> bool {
        let own = NodeId(from as u64 + 1);
        let member_state = self.machines[to].process.as_ref().map(|process| {
            let map = process.node.map();
            let is_known = map.members.level < Level::MEMBERS || map.nodes.iter().any(|node| node.node == own);
            (map.members.standing(own), is_known)
        });
        match member_state {
            Some((Standing::Removed, _)) => {
                self.exit_as_removed(from);
                false
            }
            // The receiver has not heard yet of a node that has joined: it refuses for the time being.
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

    /// Checks that an older build can read a message that has come to it.
    pub(crate) fn check_readable(&mut self, from: usize, to: usize, message: &PeerMessage) {
        if self.machines[to].build < Level::NEWEST && level_needed(message) > self.machines[to].build {
            let message = crate::simulator::report::summarize_message(message);
            let what = format!("node {} sends node {}, whose build is older: {message}", from + 1, to + 1);
            self.fail("an older build is sent nothing that it can't read", what);
        }
    }
}

/// The level that a build needs to read a message.
fn level_needed(message: &PeerMessage) -> Level {
    match message {
        PeerMessage::Raft { message, .. } => level_of_raft(message),
        PeerMessage::SnapshotOffer { message: Some(message), .. } => level_of_raft(message),
        PeerMessage::SnapshotChunk { offset: 0, bytes, .. } if checkpoint_format(bytes) == Some(COMPRESSED_FORMAT) => {
            Level::COMPRESSION
        }
        PeerMessage::MapTell(map) if map.members != Members::default() => Level::MEMBERS,
        PeerMessage::ClusterTell(command) => command.level(),
        PeerMessage::Step { step, .. } => step.level(),
        PeerMessage::Cut(_) => Level::SNAPSHOTS,
        PeerMessage::Time { .. } => Level::SHARED_TIME,
        PeerMessage::Settings(settings) => settings.level(),
        PeerMessage::Ping(_) | PeerMessage::Pong(_) => Level::SLOW_NODES,
        PeerMessage::MapChanges(_)
        | PeerMessage::DiskUsage(_)
        | PeerMessage::UsersVersion(_)
        | PeerMessage::UsersTell { .. }
        | PeerMessage::CreateReplica { .. }
        | PeerMessage::StepAnswer { .. }
        | PeerMessage::Unheard { .. } => Level::MEMBERS,
        _ => Level::FIRST,
    }
}

fn level_of_raft(message: &RaftMessage) -> Level {
    let is_changed = message.snapshot.as_ref().is_some_and(|mark| mark.configuration.plan > MapVersion(0));
    let entries = message.entries.iter().map(|entry| match entry.kind {
        EntryKind::Commands => level_of(&entry.data).max(Level::FIRST),
        EntryKind::Configuration | EntryKind::ConfigurationV2 => Level::MEMBERS,
    });
    entries.fold(if is_changed { Level::MEMBERS } else { Level::FIRST }, Level::max)
}
