//! Gives the snapshot components access to the node's replicas, and sends their messages and responses.

use std::collections::{BTreeSet, VecDeque};

use xxhash_rust::xxh3::xxh3_128;

use crate::{
    model::{
        error::{Error, ErrorKind, RETRY_LATER_MS},
        range::{KeyRange, RangeSet},
        snapshot::{CutName, SnapshotAnswer},
        types::{NodeId, RequestId, Time, UserId},
    },
    node::{members::peers::Peers, replicas::Replicas},
    turn::{
        Context,
        io::Answer,
        message::{CutMessage, CutRefusal, CutStep, PeerMessage},
    },
};

/// Minimum interval in microseconds between two cross-shard snapshot or backup attempts by one coordinator. It also
/// applies between two single-shard snapshots of one replica.
pub(super) const INTERVAL_MICROS: u64 = 100_000;
/// After delaying writes for a snapshot, a node holds off further snapshots for this many times the length of the
/// delay. Snapshots can therefore delay writes for at most 5% of the time.
pub(super) const COOLDOWN_FACTOR: u64 = 19;

/// Queue of the snapshot and backup protocol messages that a node sends to itself. Each event loop turn handles them
/// before it processes the replicas.
pub(crate) type Loopback = VecDeque<CutMessage>;

/// The node state that the snapshot components borrow while they run.
pub(crate) struct SnapshotScope<'a> {
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) peers: &'a Peers,
    pub(crate) loopback: &'a mut Loopback,
    pub(crate) cx: Context<'a>,
}

/// A client request that is waiting for its snapshot to open.
pub(super) struct Caller {
    pub(super) request: RequestId,
    pub(super) range: KeyRange,
    pub(super) user: UserId,
    pub(super) since: Time,
    pub(super) deadline: Time,
}

impl SnapshotScope<'_> {
    /// Returns the current time on the node's steady (monotonic) clock, which is used for all snapshot timing.
    pub(super) fn time(&self) -> Time {
        self.cx.steady
    }

    /// Returns a pseudorandom number, derived by hashing the node's next unique number.
    pub(super) fn random(&mut self) -> u64 {
        xxh3_128(&self.cx.unique.next_number().to_le_bytes()) as u64
    }

    /// Generates a random id for a new snapshot or backup attempt that this node coordinates.
    pub(super) fn new_cut(&mut self) -> CutName {
        CutName { coordinator: self.cx.node, number: self.random() }
    }

    /// Returns the timeout in microseconds for responses that don't depend on disk IO.
    pub(super) fn timeout_micros(&self) -> u64 {
        (2 * self.cx.settings.election_ticks * self.cx.settings.tick_micros).max(1_000_000)
    }

    /// Sends a snapshot or backup protocol message to the node `to`, relaying it through a third node if there is no
    /// direct connection.
    pub(super) fn send(&mut self, to: NodeId, cut: CutName, step: CutStep) {
        self.send_with_keys(to, cut, step, RangeSet::default());
    }

    /// Like `send`, but the snapshot protocol message also carries the key ranges that the snapshot covers.
    pub(super) fn send_with_keys(&mut self, to: NodeId, cut: CutName, step: CutStep, keys: RangeSet) {
        let own = self.cx.node;
        let message = CutMessage { from: own, to, cut, step, keys };
        if to == own {
            return self.loopback.push_back(message);
        }

        let through = if self.peers.is_connected(to) { to } else { self.pick_relay_node(to).unwrap_or(to) };
        if self.cx.map.node(through).is_some() {
            self.cx.send(through, PeerMessage::Cut(Box::new(message)));
        }
    }

    /// Picks a random connected peer through which to relay a message to the node `to`. The peer can't share a host
    /// with either end, because a broken link affects all nodes on a host.
    fn pick_relay_node(&mut self, to: NodeId) -> Option<NodeId> {
        let map = self.cx.map.map();
        let ends = [to, self.cx.node];
        let others = map.nodes.iter().map(|node| node.node).filter(|node| !map.members.hosts.shares(*node, &ends));
        let connected: Vec<_> = others.filter(|node| self.peers.is_connected(*node)).collect();
        Some(connected[(self.random() as usize).checked_rem(connected.len())?])
    }

    /// Sends a protocol message to the node that coordinates the snapshot or backup `cut`.
    pub(super) fn report(&mut self, cut: CutName, step: CutStep) {
        self.send(cut.coordinator, cut, step);
    }

    pub(super) fn answer(&mut self, request: RequestId, answer: SnapshotAnswer) {
        self.cx.reply(request, Ok(Answer::Snapshot(Box::new(answer))));
    }

    /// Fails a client request with an error that explains why a snapshot or backup can't be taken right now.
    pub(super) fn refuse(&mut self, request: RequestId, refusal: CutRefusal) {
        let kind = if refusal == CutRefusal::NoCapacity { ErrorKind::Overloaded } else { ErrorKind::NoQuorum };
        let error = Error::not_applied(kind, refusal.to_string());
        self.cx.reply(request, Err(error.with(|detail| detail.retry_after_ms = Some(RETRY_LATER_MS))));
    }

    pub(super) fn time_out(&mut self, request: RequestId) {
        let error = Error::not_applied(ErrorKind::Timeout, "the deadline passed before the snapshot could answer");
        self.cx.reply(request, Err(error));
    }
}

/// Returns the given users, sorted and deduplicated.
pub(super) fn distinct(users: impl Iterator<Item = UserId>) -> Vec<UserId> {
    users.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns a set of key ranges that covers the ranges of all the given snapshot requests.
pub(super) fn keys_of<'a>(callers: impl Iterator<Item = &'a Caller>) -> RangeSet {
    RangeSet::covering(callers.map(|caller| caller.range.clone()).collect())
}
