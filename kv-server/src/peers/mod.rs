//! Connections between nodes: each node opens a main one to each peer, which also shows whether that is alive. It opens
//! those for long messages and for snapshots to peers that share a shard with it, and to others on demand. The peers are
//! those of the newest map; before the cluster is founded, they are the configured members.
//!
//! A node sends on the connections that it opened and reads on those that its peers opened. Messages of one connection
//! keep their order. They are dropped if a queue is full or a connection breaks; the core is told, and they are never
//! sent twice.
//!
//! Heartbeats must not pass where appends can't, or a leader would keep a shard that it can't serve. So long appends
//! take the main connection while their own can't be restored. If the path loses them, they block that one too. It
//! then stays down, because a [`handshake`] is long.
//!
//! The log warns in three cases:
//!
//! - A peer is unreachable for 30 s, unless it is drained, dead or leaving.
//! - Peers answer, but none has connected to this node for 10 to 20 s.
//! - A peer contradicts the map for 30 s.
//!
//! Invariant: once the core needs a level, no later message reaches a peer whose build has a lower one. Each queue
//! closes at once if it leads to such a peer, and refuses one that answers later.

mod accept;
mod connect;
mod frames;
mod handshake;
mod link;
mod liveness;
mod queue;
mod refusals;
mod search;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kv_core::{
    bootstrap::BootstrapMessage,
    io::Input,
    level::Level,
    message::{Lane, PeerMessage},
    shard_map::ShardMap,
    types::NodeId,
};
use kv_proto::v1;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::{queue::LaneQueue, refusals::HandshakeRefusals};
use crate::{
    convert::{HeartbeatRow, bootstrap_to_wire, message_to_wire},
    shared::{Shared, inbox::Event},
    support::log_rate_limit::LogRateLimit,
};

#[cfg(test)]
pub(crate) use self::accept::check_handshake;
pub(crate) use self::{
    accept::{PeerService, serve_frames},
    frames::PREFACE,
};

/// The connections to all peers.
pub(crate) struct Peers {
    shared: Arc<Shared>,
    refusals: Arc<HandshakeRefusals>,
    lanes: BTreeMap<(NodeId, Lane), OpenLane>,
    fallback_warnings: LogRateLimit,
}

/// One connection, and the task that maintains it until this is dropped.
struct OpenLane {
    queue: Arc<LaneQueue>,
    _task: DropGuard,
}

impl Peers {
    /// Starts to connect to all other configured members. Must be called inside the event loop's runtime.
    pub(crate) fn start(shared: &Arc<Shared>) -> Self {
        shared.spawn("the count of its starts", |shared| async move {
            shared.peering.starts.increment_periodically(&shared.stop).await;
        });
        shared.spawn("the search for moved peers", search::find_moved_peers);
        shared.spawn("the wait for a peer's call", search::warn_if_no_inbound_peer);
        let mut peers = Self {
            shared: Arc::clone(shared),
            refusals: Arc::default(),
            lanes: BTreeMap::new(),
            fallback_warnings: LogRateLimit::default(),
        };
        peers.connect_to(&shared.view.configured_members());
        peers
    }

    /// Connects to the nodes of a new map, and ends the connections to those that it no longer has.
    pub(crate) fn apply_map(&mut self, map: &ShardMap) {
        self.connect_to(&map.nodes.iter().map(|node| node.node).collect());
        let own = self.shared.identity.node();
        for partner in map.shards.iter().filter(|row| row.replica_on(own).is_some()).flat_map(|row| &row.replicas) {
            self.open(partner.node, Lane::Bulk);
            self.open(partner.node, Lane::Snapshot);
        }
    }

    /// Ends the connections of a founding that the node has left.
    pub(crate) fn disconnect(&mut self) {
        self.connect_to(&BTreeSet::new());
    }

    /// Requires this level of all peers' builds from now on. Connections to older ones end.
    pub(crate) fn require_level(&self, level: Level) {
        self.shared.peering.require_level(level);
        self.lanes.values().for_each(|lane| lane.queue.require_level(level));
    }

    fn connect_to(&mut self, nodes: &BTreeSet<NodeId>) {
        let shared = &self.shared;
        self.lanes.retain(|(node, _), _| nodes.contains(node));
        shared.peering.contacts.retain(nodes);
        shared.view.addresses.retain(nodes);
        nodes.iter().for_each(|node| self.open(*node, Lane::Main));
    }

    fn open(&mut self, node: NodeId, lane: Lane) {
        let shared = &self.shared;
        if node == shared.identity.node() || self.lanes.contains_key(&(node, lane)) {
            return;
        }
        let queue = Arc::new(LaneQueue::new(lane, shared.memory.scale_permille));
        queue.require_level(shared.peering.level_needed());
        let task = connect::LaneTask::new(node, lane, &queue, shared, &self.refusals);
        let is_over = CancellationToken::new();
        let over = is_over.clone();
        shared.spawn("a connection to a peer", |_| async move {
            tokio::select! {
                biased;
                () = over.cancelled() => {}
                () = task.run() => {}
            }
        });
        self.lanes.insert((node, lane), OpenLane { queue, _task: is_over.drop_guard() });
    }

    /// Queues a message of the core. If it is dropped at once, the core is told.
    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        let lane = self.choose_lane(to, message.lane());
        let shard = message.shard();
        let bytes = message.estimated_bytes();

        let is_taken = match HeartbeatRow::of(&message) {
            Some(heartbeat) => {
                self.lanes.get(&(to, lane)).is_some_and(|lane| lane.queue.push_heartbeat(heartbeat, bytes))
            }
            None => self.put(to, lane, || (message_to_wire(message), bytes)),
        };

        if !is_taken {
            self.shared.metrics.undelivered();
            self.shared.inbox.push(Event::Input(Input::Undelivered { to, shard }));
        }
    }

    /// The lane that a message takes: its own, or the main one if only that can be connected.
    fn choose_lane(&mut self, to: NodeId, own: Lane) -> Lane {
        // A node without a main lane is no member, and gets no other.
        if own == Lane::Main || !self.lanes.contains_key(&(to, Lane::Main)) {
            return own;
        }

        // Only partners get these lanes in advance.
        self.open(to, own);
        let main = &self.lanes[&(to, Lane::Main)].queue;
        if !self.lanes[&(to, own)].queue.falls_back_to(main) {
            return own;
        }

        if let Some(unsaid) = self.fallback_warnings.check() {
            tracing::warn!(
                peer = %to, lane = ?own, unsaid,
                "a connection for long messages is not made in time; check the MTU, and limits of connections"
            );
        }
        // A snapshot would hold up the heartbeats for too long.
        if own == Lane::Bulk { Lane::Main } else { own }
    }

    /// Queues a message of the founding protocol, which repeats lost messages.
    pub(crate) fn send_bootstrap(&self, to: NodeId, message: &BootstrapMessage) {
        let _asked_again = self.put(to, Lane::Main, || (bootstrap_to_wire(message), 1_024));
    }

    /// Number of queued messages.
    pub(crate) fn queued(&self) -> usize {
        self.lanes.values().map(|lane| lane.queue.len()).sum()
    }

    fn put(&self, to: NodeId, lane: Lane, message: impl FnOnce() -> (v1::PeerMessage, usize)) -> bool {
        self.lanes.get(&(to, lane)).is_some_and(|OpenLane { queue, .. }| {
            queue.is_up() && {
                let (message, bytes) = message();
                queue.push(message, bytes)
            }
        })
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        self.shared.peering.starts.close();
    }
}
