//! Keeps the node's map of the cluster up to date: the founding layout with what the meta shard has recorded since.
//!
//! A node with a live replica of the meta shard makes its map from that. All others ask the members in turn, every
//! other time one that has a replica of the meta shard. So does a replica of the meta shard that hears of no leader:
//! its group may have moved on without it. Nodes that are not on the map here are asked too, if they speak as members
//! of a group. A node whose own description is not what the map says has it recorded.
//!
//! Invariant: once members can change, a map is taken only from a node that had a replica of the meta shard as far as
//! this node last knew, or if two nodes tell the same one. The former could write the meta shard's rows anyway.
//!
//! Invariant: the map is a hint for routing and decides nothing. The shard's own state decides whether it owns a key,
//! when a write is applied and at every read.

use super::meta;
use crate::{
    model::{
        command::Command,
        level::Level,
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

/// Ticks between two checks of whether map and description are up to date.
const MAP_TICKS: u64 = 20;
/// The same while addresses are lacking on the map: without them no client finds the nodes.
const INCOMPLETE_MAP_TICKS: u64 = 2;

/// Nodes that are asked for a map although the map here does not have them.
const UNKNOWN_NODES_MAX: usize = 4;

/// The greatest version of a map that is taken: far above what the meta shard's revision reaches, so that a newer one
/// is never shut out.
const VERSION_MAX: u64 = u64::MAX / 2;

/// The search for a newer map. The map itself is lent to every replica, so it stands in the node's surroundings; the
/// methods that may replace it return whether they have.
#[derive(Debug)]
pub(crate) struct MapSync {
    initial_map: ShardMap,
    own: Option<NodeDescription>,
    ticks: u64,
    /// A map of another node's, which nobody else has confirmed yet.
    unconfirmed: Option<(NodeId, ShardMap)>,
    /// Nodes that are not on the map here, but speak as if they held replicas of the same shards. All nodes that the
    /// map has may be gone.
    unknown_nodes: Vec<NodeId>,
    /// Something showed that there is a newer map.
    is_outdated: bool,
    /// Changes did not apply to the map here.
    needs_whole: bool,
    /// The number of requests for a map since the start.
    fetches: u64,
}

impl MapSync {
    /// Also returns the map to begin with: the one that was stored last, if it can be one.
    pub(crate) fn open(initial_map: ShardMap, stored: Option<ShardMap>) -> (Self, CheckedMap) {
        let first = CheckedMap::new(initial_map.clone()).expect("a founding record's layout is a map");
        let stored = stored.and_then(|map| CheckedMap::new(map).ok());
        let map = stored.filter(|map| map.map().version > initial_map.version).unwrap_or(first);
        let sync = Self {
            initial_map,
            own: None,
            ticks: 0,
            unconfirmed: None,
            unknown_nodes: Vec::new(),
            is_outdated: false,
            needs_whole: false,
            fetches: 0,
        };
        (sync, map)
    }

    /// Asks for a map at the next tick.
    pub(crate) fn fetch_soon(&mut self) {
        self.is_outdated = true;
    }

    /// Asks for a map at the next tick, and from now on this node too.
    pub(crate) fn fetch_also_from(&mut self, node: NodeId, map: &CheckedMap) {
        self.fetch_soon();
        if map.node(node).is_none() && !self.unknown_nodes.contains(&node) {
            self.unknown_nodes.truncate(UNKNOWN_NODES_MAX - 1);
            self.unknown_nodes.insert(0, node);
        }
    }

    /// The shell says how this node is reached.
    pub(crate) fn describe(&mut self, own: NodeDescription) {
        self.own = Some(own);
        self.ticks = 0;
    }

    /// Has the node's description recorded, and asks for a newer map, when that is due.
    pub(crate) fn tick(&mut self, replicas: &mut Replicas, view: NodeView<'_>, outputs: &mut Vec<Output>) {
        let is_lacking = view.map.map().nodes.iter().any(|node| node.client_address.is_empty());
        let interval = if is_lacking { INCOMPLETE_MAP_TICKS } else { MAP_TICKS };
        let is_due = self.ticks.is_multiple_of(interval) || std::mem::take(&mut self.is_outdated);
        self.ticks += 1;
        if !is_due {
            return;
        }

        // The description is sent again until the map shows it, since nobody answers that message.
        if let Some(own) = &self.own
            && view.map.node(view.node) != Some(own)
            && !propose_description(own, replicas)
        {
            meta::send_to_leader(&PeerMessage::DescribeNode(own.clone()), replicas, view, outputs);
        }

        // A replica of the meta shard that hears its leader brings new maps by itself. One that hears none may have
        // been removed from its group, and would keep its old map for ever.
        let has_meta = replicas.get(META_SHARD).is_some_and(|own| own.state().is_some() && own.has_leader_contact());
        if !has_meta && let Some(to) = self.next_source(view) {
            debug_assert_ne!(to, view.node, "a node asks only others for a map");
            let have = if self.needs_whole { MapVersion(0) } else { view.map.map().version };
            outputs.push(Output::Send { to, message: PeerMessage::MapAsk { have } });
        }
    }

    /// The node to ask next: every other time one with a replica of the meta shard.
    fn next_source(&mut self, view: NodeView<'_>) -> Option<NodeId> {
        debug_assert!(self.unknown_nodes.len() <= UNKNOWN_NODES_MAX, "the strangers stay within their bound");
        self.fetches += 1;

        // All nodes that held the meta shard on the map here may have given it up since. So every other request goes to
        // any node.
        let mut nodes: Vec<NodeId> = match self.fetches % 2 {
            0 if view.level() > Level::FIRST || !self.unknown_nodes.is_empty() => {
                view.nodes().chain(self.unknown_nodes.iter().copied()).collect()
            }
            _ => meta::nodes(view.map).collect(),
        };
        nodes.retain(|node| *node != view.node);
        let turn = usize::try_from(self.fetches / 2).unwrap_or(0) % nodes.len().max(1);
        nodes.get(turn).copied()
    }

    /// Makes the map anew if the state of the meta shard here has moved.
    #[inline]
    #[must_use]
    pub(crate) fn follow_meta(&mut self, replicas: &Replicas, map: &mut CheckedMap) -> bool {
        let newer = replicas.state(META_SHARD).filter(|state| state.revision().0 > map.map().version.0);
        newer.is_some_and(|state| self.install_map(&state.map().unwrap_or_else(|| self.initial_map_as_of(state)), map))
    }

    /// Before members can change, the meta shard records only how nodes are reached.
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

    /// A peer sends its map, as changes of the one here.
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
            // The changes don't fit the map here, so the next request asks for a whole map.
            self.needs_whole = true;
            return false;
        };
        point!(MapReceivedAsDelta);
        self.handle_map(from, &received, map, outputs)
    }

    /// A peer sends its map.
    #[must_use]
    pub(crate) fn handle_map(
        &mut self,
        from: NodeId,
        received: &ShardMap,
        map: &mut CheckedMap,
        outputs: &mut Vec<Output>,
    ) -> bool {
        self.needs_whole = false;
        // Until members can change, a map can differ from that of the founding only in addresses, and only a node with
        // the meta shard may send one. Later any layout is possible, so the sender must be trusted or confirmed.
        let can_members_change = received.members.level >= Level::MEMBERS;
        let is_possible = (can_members_change || self.has_initial_layout(received))
            && received.version.0 <= VERSION_MAX
            && CheckedMap::new(received.clone()).is_ok();
        let reason = match (is_possible, can_members_change) {
            (false, _) => MessageRefusal::InvalidMap,
            (true, true) => {
                return received.version > map.map().version
                    && self.is_trusted(from, received, map)
                    && self.install_map(received, map);
            }
            (true, false) if meta::nodes(map).any(|node| node == from) => return self.install_map(received, map),
            (true, false) => MessageRefusal::MapWithoutMetaReplica,
        };
        refuse(from, None, reason, outputs);
        false
    }

    /// Whether a map differs from that of the founding only in how nodes are reached.
    fn has_initial_layout(&self, map: &ShardMap) -> bool {
        let identity = |node: &NodeDescription| (node.node, node.incarnation);
        map.shards == self.initial_map.shards
            && map.nodes.iter().map(identity).eq(self.initial_map.nodes.iter().map(identity))
    }

    /// Whether a newer map may be taken from this peer. If not, it is kept until a second one tells the same.
    fn is_trusted(&mut self, from: NodeId, received: &ShardMap, map: &CheckedMap) -> bool {
        let has_meta = map.replicas_of(META_SHARD).any(|place| place.node == from);
        let is_confirmed = self.unconfirmed.as_ref().is_some_and(|(other, heard)| *other != from && heard == received);
        point!(MapConfirmedByTwo if !has_meta && is_confirmed);
        if !has_meta && !is_confirmed {
            self.unconfirmed = Some((from, received.clone()));
        }
        has_meta || is_confirmed
    }
}

/// A peer asks for a newer map than the version that it has.
pub(crate) fn handle_map_request(from: NodeId, have: MapVersion, map: &CheckedMap, outputs: &mut Vec<Output>) {
    if map.map().version > have {
        let message = match map.changes_since(have) {
            Some(changes) => PeerMessage::MapChanges(Box::new(changes)),
            None => PeerMessage::MapTell(map.map().clone()),
        };
        outputs.push(Output::Send { to: from, message });
    }
}

/// A peer says how it is reached.
pub(crate) fn handle_description(
    from: NodeId,
    description: &NodeDescription,
    replicas: &mut Replicas,
    map: &CheckedMap,
    outputs: &mut Vec<Output>,
) {
    let texts = [&description.peer_address, &description.client_address, &description.zone];
    // A node may describe only itself, and only as the incarnation that the map knows.
    let is_honest = description.node == from
        && description.weight > 0
        && texts.iter().all(|text| text.len() <= ADDRESS_BYTES_MAX)
        && map.node(from).is_some_and(|known| known.incarnation == description.incarnation);
    if is_honest {
        propose_description(description, replicas);
    } else {
        refuse(from, None, MessageRefusal::InvalidNodeDescription, outputs);
    }
}

/// Proposes a description if this node leads the meta shard; true if there is nothing more to do.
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
