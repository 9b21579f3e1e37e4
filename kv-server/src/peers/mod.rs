//! Connections between nodes.
//!
//! Each node opens a main connection to every peer, which also serves to detect whether the peer is alive. It opens two
//! more connections, for bulk messages and for snapshots, eagerly to peers that share a shard with it and on demand to
//! others. The three connections are called *lanes*. The peers are the nodes in the latest shard map or, before
//! bootstrap, the configured members.
//!
//! A node sends on the connections that it opened and receives on those that its peers opened. Messages on one
//! connection are delivered in order. They are dropped if a queue is full or a connection breaks. The core is notified
//! of the loss, and no message is ever sent twice.
//!
//! Heartbeats must not get through where appends can't, or a leader would keep a shard that it can't serve. So large
//! appends fall back to the main connection while the bulk connection can't be restored. If the network path drops
//! large packets, they block the main connection too. It then stays down, because the [`handshake`] is padded to be
//! large.
//!
//! A warning is logged in three cases:
//!
//! - A peer is unreachable for 30 s, unless it is drained, dead or leaving.
//! - Peers are reachable, but none of them has connected to this node for 10 to 20 s.
//! - A peer's messages are inconsistent with the shard map for 30 s.
//!
//! Invariant: once the core requires a feature level, no later message reaches a peer whose build has a lower level. A
//! queue that is connected to such a peer closes immediately, and later connections to such a peer are rejected.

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

/// The outbound connections to all peers, with their send queues.
pub(crate) struct Peers {
    shared: Arc<Shared>,
    refusals: Arc<HandshakeRefusals>,
    lanes: BTreeMap<(NodeId, Lane), OpenLane>,
    fallback_warnings: LogRateLimit,
}

/// The send queue of one peer connection, and a guard that cancels the connection's task on drop.
struct OpenLane {
    queue: Arc<LaneQueue>,
    _task: DropGuard,
}

impl Peers {
    /// Starts connecting to all other configured members, and spawns the related background tasks. Must be called
    /// within the event loop's runtime.
    pub(crate) fn start(shared: &Arc<Shared>) -> Self {
        shared.spawn("the start counter", |shared| async move {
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

    /// Connects to the nodes in a new shard map, and disconnects from nodes that are no longer in it.
    pub(crate) fn apply_map(&mut self, map: &ShardMap) {
        self.connect_to(&map.nodes.iter().map(|node| node.node).collect());
        let own = self.shared.identity.node();
        for partner in map.shards.iter().filter(|row| row.replica_on(own).is_some()).flat_map(|row| &row.replicas) {
            self.open(partner.node, Lane::Bulk);
            self.open(partner.node, Lane::Snapshot);
        }
    }

    /// Closes all peer connections. Called when the node abandons a bootstrap attempt.
    pub(crate) fn disconnect(&mut self) {
        self.connect_to(&BTreeSet::new());
    }

    /// Requires all peers to support feature level `level` from now on, and closes connections to older builds.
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

    /// Queues a message from the core for sending. Notifies the core if the message can't be queued.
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

    /// Selects which of the connections (lanes) to peer `to` carries a message. `own` is the message's usual lane. Bulk
    /// messages fall back to the main lane if the bulk lane stays down while the main lane is up.
    fn choose_lane(&mut self, to: NodeId, own: Lane) -> Lane {
        // A node without a main lane is not a member, so don't open other lanes to it.
        if own == Lane::Main || !self.lanes.contains_key(&(to, Lane::Main)) {
            return own;
        }

        // These lanes are only opened in advance for peers that share a shard with this node.
        self.open(to, own);
        let main = &self.lanes[&(to, Lane::Main)].queue;
        if !self.lanes[&(to, own)].queue.falls_back_to(main) {
            return own;
        }

        if let Some(unsaid) = self.fallback_warnings.check() {
            tracing::warn!(
                peer = %to, lane = ?own, unsaid,
                "a connection for large messages was not established in time; check the MTU and any connection limits"
            );
        }
        // Snapshots never fall back, because they would delay heartbeats for too long.
        if own == Lane::Bulk { Lane::Main } else { own }
    }

    /// Queues a bootstrap message. Failures are ignored, because the bootstrap protocol resends lost messages.
    pub(crate) fn send_bootstrap(&self, to: NodeId, message: &BootstrapMessage) {
        let _asked_again = self.put(to, Lane::Main, || (bootstrap_to_wire(message), 1_024));
    }

    /// Returns the total number of messages queued for all peers.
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
