//! Keeps the node's shard map up to date. The map is the bootstrap layout plus the changes that the meta shard has
//! recorded since.
//!
//! A node with a live meta shard replica builds its map from that replica. Other nodes poll the members round-robin,
//! sending every other request to a node with a meta shard replica. A meta shard replica that has no contact with a
//! leader also polls, because it may have been removed from its Raft group. Nodes that are not in the local map are
//! polled too, if they send messages as members of a Raft group. If the map's description of this node is outdated, the
//! node asks the meta shard to update it.
//!
//! Invariant: a map is only accepted from a node that, according to the local map, has a meta shard replica, or if two
//! nodes send the same map. A node with a meta shard replica could modify the map anyway.
//!
//! Invariant: the map is only a routing hint. Whether a shard owns a key is determined by the shard's own state, which
//! is checked when a write is applied and on every read.

use super::meta;
use crate::{
    model::{
        command::Command,
        shard_map::{ADDRESS_BYTES_MAX, CheckedMap, MapChanges, NodeDescription, ShardMap},
        types::{META_SHARD, MapVersion, NodeId},
    },
    node::{
        environment::{refusal::refuse, view::NodeView},
        replicas::Replicas,
    },
    state::ShardState,
    turn::{
        io::{MessageRefusal, Output},
        message::PeerMessage,
    },
};

/// The interval in ticks between checks that the shard map and this node's description in it are up to date.
const MAP_TICKS: u64 = 20;
/// The interval in ticks between shard map updates while some node's client address is missing from the map. It is
/// short because clients can't reach a node without that address.
const INCOMPLETE_MAP_TICKS: u64 = 2;

/// Maximum number of nodes that are polled for a shard map even though they are not in the local map.
const UNKNOWN_NODES_MAX: usize = 4;

/// The highest shard map version that is accepted from a peer. It is far above any revision that the meta shard can
/// reach, so a genuinely newer map is never rejected.
const VERSION_MAX: u64 = u64::MAX / 2;

/// Fetches and validates newer versions of the shard map. The map itself is shared with every replica, so it is stored
/// in `NodeEnvironment`. Methods that may replace the map return whether they did.
#[derive(Debug)]
pub(crate) struct MapSync {
    initial_map: ShardMap,
    own: Option<NodeDescription>,
    ticks: u64,
    /// A newer shard map from an untrusted peer, along with that peer's id. It is kept until a second peer sends the
    /// same map.
    unconfirmed: Option<(NodeId, ShardMap)>,
    /// Nodes that send messages about this node's shards, but are not in the local shard map. They are also polled for
    /// a newer map, because every node in the local map may have left the cluster.
    unknown_nodes: Vec<NodeId>,
    /// Whether there is evidence that a newer shard map exists. If so, the next tick fetches it.
    is_outdated: bool,
    /// Whether the next request must fetch the full shard map, because a delta could not be applied.
    needs_full_map: bool,
    /// Number of shard map requests since the node started, used to rotate through the peers.
    fetches: u64,
}

impl MapSync {
    /// Creates the synchronizer, and returns it with the shard map to start from. That is `stored` if it is valid and
    /// newer than `initial_map`, and otherwise `initial_map`.
    pub(crate) fn open(initial_map: ShardMap, stored: Option<ShardMap>) -> (Self, CheckedMap) {
        let first = CheckedMap::new(initial_map.clone()).expect("a bootstrap record's layout is a map");
        let stored = stored.and_then(|map| CheckedMap::new(map).ok());
        let map = stored.filter(|map| map.map().version > initial_map.version).unwrap_or(first);
        let sync = Self {
            initial_map,
            own: None,
            ticks: 0,
            unconfirmed: None,
            unknown_nodes: Vec::new(),
            is_outdated: false,
            needs_full_map: false,
            fetches: 0,
        };
        (sync, map)
    }

    /// Schedules a shard map fetch for the next tick.
    pub(crate) fn fetch_soon(&mut self) {
        self.is_outdated = true;
    }

    /// Schedules a shard map fetch for the next tick, and adds `node` to the peers to fetch from, even if `map` doesn't
    /// list that node.
    pub(crate) fn fetch_also_from(&mut self, node: NodeId, map: &CheckedMap) {
        self.fetch_soon();
        if map.node(node).is_none() && !self.unknown_nodes.contains(&node) {
            self.unknown_nodes.truncate(UNKNOWN_NODES_MAX - 1);
            self.unknown_nodes.insert(0, node);
        }
    }

    /// Sets this node's description, including its addresses, to be published in the shard map.
    pub(crate) fn describe(&mut self, own: NodeDescription) {
        self.own = Some(own);
        self.ticks = 0;
    }

    /// Periodically publishes this node's description to the meta shard, and polls a peer for a newer shard map.
    pub(crate) fn tick(&mut self, replicas: &mut Replicas, view: NodeView<'_>, outputs: &mut Vec<Output>) {
        let is_incomplete = view.map.map().nodes.iter().any(|node| node.client_address.is_empty());
        let interval = if is_incomplete { INCOMPLETE_MAP_TICKS } else { MAP_TICKS };
        let is_due = self.ticks.is_multiple_of(interval) || std::mem::take(&mut self.is_outdated);
        self.ticks += 1;
        if !is_due {
            return;
        }

        // This message is not acknowledged, so resend the description until it appears in the shard map.
        if let Some(own) = &self.own
            && view.map.node(view.node) != Some(own)
            && !propose_description(own, replicas)
        {
            meta::send_to_leader(&PeerMessage::DescribeNode(own.clone()), replicas, view, outputs);
        }

        // A meta shard replica that is in contact with its leader receives new maps through replication. One without a
        // leader may have been removed from its Raft group, and would keep its old map forever unless it polls.
        let has_meta = replicas.get(META_SHARD).is_some_and(|own| own.state().is_some() && own.has_leader_contact());
        if !has_meta && let Some(to) = self.next_source(view) {
            debug_assert_ne!(to, view.node, "a node asks only others for a map");
            let have = if self.needs_full_map { MapVersion(0) } else { view.map.map().version };
            outputs.push(Output::Send { to, message: PeerMessage::MapAsk { have } });
        }
    }

    /// Chooses the next node to poll for a shard map. At least every other request goes to a node with a meta shard
    /// replica.
    fn next_source(&mut self, view: NodeView<'_>) -> Option<NodeId> {
        debug_assert!(self.unknown_nodes.len() <= UNKNOWN_NODES_MAX, "the strangers stay within their bound");
        self.fetches += 1;

        // The meta shard may have moved off all the nodes listed in the local map, so every other request may go to any
        // node.
        let mut nodes: Vec<NodeId> = match self.fetches % 2 {
            0 => view.nodes().chain(self.unknown_nodes.iter().copied()).collect(),
            _ => meta::nodes(view.map).collect(),
        };
        nodes.retain(|node| *node != view.node);
        let turn = usize::try_from(self.fetches / 2).unwrap_or(0) % nodes.len().max(1);
        nodes.get(turn).copied()
    }

    /// Rebuilds `map` if the local meta shard replica has a newer state. Returns whether the map was replaced.
    #[inline]
    #[must_use]
    pub(crate) fn follow_meta(&mut self, replicas: &Replicas, map: &mut CheckedMap) -> bool {
        let newer = replicas.state(META_SHARD).filter(|state| state.revision().0 > map.map().version.0);
        newer.is_some_and(|state| self.install_map(&state.map().unwrap_or_else(|| self.initial_map_as_of(state)), map))
    }

    /// Returns the bootstrap shard map, updated with the node descriptions from the meta shard's state. Until that
    /// state stores a map of its own, those descriptions are the only part of the map that can change.
    fn initial_map_as_of(&self, meta: &ShardState) -> ShardMap {
        let mut map = self.initial_map.clone();
        map.version = MapVersion(meta.revision().0);
        for node in &mut map.nodes {
            if let Some(recorded) = meta.nodes().get(&node.node) {
                *node = recorded.clone();
            }
        }
        map
    }

    fn install_map(&mut self, newer: &ShardMap, map: &mut CheckedMap) -> bool {
        let before = map.map().version;
        let is_taken = matches!(map.take_map(newer), Ok(true));
        debug_assert_eq!(is_taken, map.map().version > before, "a map is replaced only by one of a higher version");
        if is_taken {
            self.unconfirmed = None;
            self.unknown_nodes.clear();
        }
        is_taken
    }

    /// Handles a peer's shard map, sent as a delta against the local one. Returns whether `map` was replaced.
    #[must_use]
    pub(crate) fn handle_map_changes(
        &mut self,
        from: NodeId,
        changes: &MapChanges,
        map: &mut CheckedMap,
        outputs: &mut Vec<Output>,
    ) -> bool {
        if changes.changed.version <= map.map().version {
            return false;
        }
        let Some(received) = map.with_changes(changes) else {
            // The delta does not apply to the local map, so request the full map next time.
            self.needs_full_map = true;
            return false;
        };
        point!(MapReceivedAsDelta);
        self.handle_map(from, &received, map, outputs)
    }

    /// Validates a full shard map from a peer, and installs it if it is newer and trusted. Returns whether `map` was
    /// replaced.
    #[must_use]
    pub(crate) fn handle_map(
        &mut self,
        from: NodeId,
        received: &ShardMap,
        map: &mut CheckedMap,
        outputs: &mut Vec<Output>,
    ) -> bool {
        self.needs_full_map = false;
        if received.version.0 > VERSION_MAX || CheckedMap::new(received.clone()).is_err() {
            refuse(from, None, MessageRefusal::InvalidMap, outputs);
            return false;
        }
        received.version > map.map().version && self.is_trusted(from, received, map) && self.install_map(received, map)
    }

    /// Checks whether a newer shard map from the peer `from` can be trusted. That is the case if the peer has a meta
    /// shard replica, or if another peer sent the same map. An untrusted map is saved so that a second peer can confirm
    /// it.
    fn is_trusted(&mut self, from: NodeId, received: &ShardMap, map: &CheckedMap) -> bool {
        let has_meta = map.replicas_of(META_SHARD).any(|place| place.node == from);
        let is_confirmed = self.unconfirmed.as_ref().is_some_and(|(other, saved)| *other != from && saved == received);
        point!(MapConfirmedByTwo if !has_meta && is_confirmed);
        if !has_meta && !is_confirmed {
            self.unconfirmed = Some((from, received.clone()));
        }
        has_meta || is_confirmed
    }
}

/// Responds to a peer's request for a shard map newer than version `have`, with a delta if possible. Sends nothing if
/// the local map is not newer.
pub(crate) fn handle_map_request(from: NodeId, have: MapVersion, map: &CheckedMap, outputs: &mut Vec<Output>) {
    if map.map().version > have {
        let message = match map.changes_since(have) {
            Some(changes) => PeerMessage::MapChanges(Box::new(changes)),
            None => PeerMessage::MapTell(map.map().clone()),
        };
        outputs.push(Output::Send { to: from, message });
    }
}

/// Validates a peer's description of itself, such as its addresses, and proposes it if this node leads the meta shard.
pub(crate) fn handle_description(
    from: NodeId,
    description: &NodeDescription,
    replicas: &mut Replicas,
    map: &CheckedMap,
    outputs: &mut Vec<Output>,
) {
    let texts = [&description.peer_address, &description.client_address, &description.zone];
    // A node may only describe itself, and its incarnation must match the one in the shard map.
    let is_valid = description.node == from
        && description.weight > 0
        && texts.iter().all(|text| text.len() <= ADDRESS_BYTES_MAX)
        && map.node(from).is_some_and(|known| known.incarnation == description.incarnation);
    if is_valid {
        propose_description(description, replicas);
    } else {
        refuse(from, None, MessageRefusal::InvalidNodeDescription, outputs);
    }
}

/// Proposes a node description to the meta shard, unless it is already recorded. Returns false if this node is not the
/// meta shard's leader.
fn propose_description(description: &NodeDescription, replicas: &mut Replicas) -> bool {
    let Some(state) = replicas.get_mut(META_SHARD).filter(|replica| replica.leads()).and_then(|leader| leader.state())
    else {
        return false;
    };
    if state.nodes().get(&description.node) != Some(description) {
        replicas.queue(META_SHARD, Command::DescribeNode(description.clone()));
    }
    true
}
