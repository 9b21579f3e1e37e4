//! Lends the node's replicas to the parts of snapshots, and sends their messages and answers.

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

/// A coordinator begins at most one cut in so many microseconds, and a replica makes at most one pin without a cut.
pub(super) const INTERVAL_MICROS: u64 = 100_000;
/// After it has held up writers, a node rests so many times as long. That leaves readers 5 % of the time.
pub(super) const COOLDOWN_FACTOR: u64 = 19;

/// The messages of a node to itself. A turn takes them before its pass over the replicas.
pub(crate) type Loopback = VecDeque<CutMessage>;

/// The parts of a node that snapshots work on.
pub(crate) struct SnapshotScope<'a> {
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) peers: &'a Peers,
    pub(crate) loopback: &'a mut Loopback,
    pub(crate) cx: Context<'a>,
}

/// A request that waits for its snapshot to open.
pub(super) struct Caller {
    pub(super) request: RequestId,
    pub(super) range: KeyRange,
    pub(super) user: UserId,
    pub(super) since: Time,
    pub(super) deadline: Time,
}

impl SnapshotScope<'_> {
    /// The time of the steady clock. All times of snapshots go by it.
    pub(super) fn time(&self) -> Time {
        self.cx.steady
    }

    /// A number that looks unrelated to all earlier ones.
    pub(super) fn random(&mut self) -> u64 {
        xxh3_128(&self.cx.unique.next_number().to_le_bytes()) as u64
    }

    /// The name of a new cut that this node coordinates.
    pub(super) fn new_cut(&mut self) -> CutName {
        CutName { coordinator: self.cx.node, number: self.random() }
    }

    /// The longest wait for an answer that needs no disk.
    pub(super) fn timeout_micros(&self) -> u64 {
        (2 * self.cx.settings.election_ticks * self.cx.settings.tick_micros).max(1_000_000)
    }

    /// Sends a step to a node, through a third one if there is no connection.
    pub(super) fn send(&mut self, to: NodeId, cut: CutName, step: CutStep) {
        self.send_with_keys(to, cut, step, RangeSet::default());
    }

    /// The same for a step that names the keys of its cut.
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

    /// A random peer of a third host. Nodes of one host share their broken links.
    fn pick_relay_node(&mut self, to: NodeId) -> Option<NodeId> {
        let map = self.cx.map.map();
        let ends = [to, self.cx.node];
        let others = map.nodes.iter().map(|node| node.node).filter(|node| !map.members.hosts.shares(*node, &ends));
        let heard: Vec<_> = others.filter(|node| self.peers.is_connected(*node)).collect();
        Some(heard[(self.random() as usize).checked_rem(heard.len())?])
    }

    /// Sends a step to the coordinator of its cut.
    pub(super) fn report(&mut self, cut: CutName, step: CutStep) {
        self.send(cut.coordinator, cut, step);
    }

    pub(super) fn answer(&mut self, request: RequestId, answer: SnapshotAnswer) {
        self.cx.reply(request, Ok(Answer::Snapshot(Box::new(answer))));
    }

    /// Tells a caller why there is no cut now.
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

/// These users, each once.
pub(super) fn distinct(users: impl Iterator<Item = UserId>) -> Vec<UserId> {
    users.collect::<BTreeSet<_>>().into_iter().collect()
}

/// The keys that these callers want.
pub(super) fn keys_of<'a>(callers: impl Iterator<Item = &'a Caller>) -> RangeSet {
    RangeSet::covering(callers.map(|caller| caller.range.clone()).collect())
}
