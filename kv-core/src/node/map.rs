//! The node's map of the cluster: the founding layout with what the meta shard has recorded since.
//!
//! A node with a live replica of the meta shard makes its map from that. All others ask the members in turn, every other
//! time one that has a replica of the meta shard. So does a replica of the meta shard that hears of no leader: its group
//! may have moved on without it. Nodes that are not on the map here are asked too, if they speak as members of a group.
//! A node whose own description is not what the map says has it recorded.
//!
//! Invariant: once members can change, a map is taken only from a node that had a replica of the meta shard as far as this
//! node last knew, or if two nodes tell the same one. The former could write the meta shard's rows anyway.
//!
//! Invariant: the map is a hint for routing and decides nothing. The shard's own state decides whether it owns a key,
//! when a write is applied and at every read.

use super::Node;
use crate::{
    model::{
        command::Command,
        level::Level,
        shard_map::{ADDRESS_BYTES_MAX, CheckedMap, MapChanges, NodeDescription, ShardMap},
        types::{META_SHARD, MapVersion, NodeId},
    },
    storage::disk::StateStore,
    turn::{io::Output, message::PeerMessage},
};

/// Ticks between two looks at whether map and description are up to date.
const MAP_TICKS: u64 = 20;
/// The same while addresses are lacking on the map: without them no client finds the nodes.
const MAP_TICKS_LACKING: u64 = 2;

/// Nodes that are asked for a map although the map here does not have them.
const STRANGERS_MAX: usize = 4;

/// The greatest version of a map that is taken: far above what the meta shard's revision reaches, so that a newer one
/// is never shut out.
const VERSION_MAX: u64 = u64::MAX / 2;

#[derive(Debug)]
pub(super) struct MapKeeper {
    founding: ShardMap,
    checked: CheckedMap,
    own: Option<NodeDescription>,
    ticks: u64,
    /// A map of another node's, which nobody else has confirmed yet.
    heard: Option<(NodeId, ShardMap)>,
    /// Nodes that are not on the map here, but speak as if they held replicas of the same shards. All nodes that the map
    /// has may be gone.
    strangers: Vec<NodeId>,
    /// Something showed that there is a newer map.
    is_asked_soon: bool,
    /// Changes did not apply to the map here.
    needs_whole: bool,
    asked: u64,
}

impl MapKeeper {
    /// Begins with the map that was stored last, if it can be one.
    pub(super) fn new(founding: ShardMap, stored: Option<ShardMap>) -> Self {
        let checked = CheckedMap::new(founding.clone()).expect("a founding record's layout is a map");
        let stored = stored.and_then(|map| CheckedMap::new(map).ok());
        let checked = stored.filter(|map| map.map().version > founding.version).unwrap_or(checked);
        Self {
            founding,
            checked,
            own: None,
            ticks: 0,
            heard: None,
            strangers: Vec::new(),
            is_asked_soon: false,
            needs_whole: false,
            asked: 0,
        }
    }

    /// Asks for a map at the next tick.
    pub(super) fn ask_soon(&mut self) {
        self.is_asked_soon = true;
    }

    /// Asks for a map at the next tick, and from now on this node too.
    pub(super) fn ask_too(&mut self, node: NodeId) {
        self.ask_soon();
        if self.checked.node(node).is_none() && !self.strangers.contains(&node) {
            self.strangers.truncate(STRANGERS_MAX - 1);
            self.strangers.insert(0, node);
        }
    }

    /// The node to ask next: every other time one with a replica of the meta shard.
    fn next_to_ask(&mut self, own: NodeId) -> Option<NodeId> {
        self.asked += 1;
        let all = self.map().nodes.iter().map(|node| node.node).chain(self.strangers.iter().copied());
        let nodes: Vec<NodeId> = match self.asked % 2 {
            0 if self.map().members.level > Level::FIRST || !self.strangers.is_empty() => {
                all.filter(|node| *node != own).collect()
            }
            _ => self.meta_nodes().filter(|node| *node != own).collect(),
        };
        let turn = usize::try_from(self.asked / 2).unwrap_or(0) % nodes.len().max(1);
        nodes.get(turn).copied()
    }

    pub(super) fn map(&self) -> &ShardMap {
        self.checked.map()
    }

    pub(super) fn checked(&self) -> &CheckedMap {
        &self.checked
    }

    pub(super) fn describe(&mut self, own: NodeDescription) {
        self.own = Some(own);
        self.ticks = 0;
    }

    fn meta_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.checked.row(META_SHARD).into_iter().flat_map(|row| row.replicas.iter().map(|place| place.node))
    }
}

impl<S: StateStore> Node<S> {
    /// Each tick: asks for what is lacking.
    pub(super) fn tick_map(&mut self, outputs: &mut Vec<Output>) {
        let is_lacking = self.keeper.map().nodes.iter().any(|node| node.client_address.is_empty());
        let interval = if is_lacking { MAP_TICKS_LACKING } else { MAP_TICKS };
        let due = self.keeper.ticks.is_multiple_of(interval) || std::mem::take(&mut self.keeper.is_asked_soon);
        self.keeper.ticks += 1;
        if !due {
            return;
        }
        if let Some(own) = self.keeper.own.clone()
            && self.keeper.checked.node(self.id) != Some(&own)
        {
            self.have_recorded(own, outputs);
        }
        let meta = self.replicas.get(META_SHARD);
        let has_meta = meta.is_some_and(|replica| replica.state().is_some() && replica.hears_leader());
        if !has_meta && let Some(to) = self.keeper.next_to_ask(self.id) {
            let have = if self.keeper.needs_whole { MapVersion(0) } else { self.keeper.map().version };
            let message = PeerMessage::MapAsk { have };
            outputs.push(Output::Send { to, message });
        }
    }

    /// At the end of a turn: makes the map anew if the meta shard's state has moved.
    pub(super) fn map_from_meta(&mut self, outputs: &mut Vec<Output>) {
        let Some(state) = self.replicas.get(META_SHARD).and_then(|replica| replica.state()) else { return };
        let version = MapVersion(state.revision().0);
        if version <= self.keeper.map().version {
            return;
        }
        if let Some(map) = state.map() {
            return self.take_map(&map, outputs);
        }
        let mut map = self.keeper.founding.clone();
        map.version = version;
        for node in &mut map.nodes {
            if let Some(recorded) = state.nodes().get(&node.node) {
                *node = recorded.clone();
            }
        }
        self.take_map(&map, outputs);
    }

    fn take_map(&mut self, map: &ShardMap, outputs: &mut Vec<Output>) {
        if matches!(self.keeper.checked.take_map(map), Ok(true)) {
            self.keeper.heard = None;
            self.keeper.strangers.clear();
            outputs.push(Output::MapChanged(self.keeper.map().clone()));
            self.require_level(outputs);
            // A replica that rests does not look at the map.
            for slot in self.replicas.slots() {
                slot.awake();
            }
        }
    }

    /// The nodes that may lead the meta shard: its leader, if a replica here knows it, or else all that may have a replica.
    pub(super) fn cluster_leaders(&self) -> Vec<NodeId> {
        let leader = self.replicas.get(META_SHARD).and_then(|replica| replica.leader());
        let to = leader.map_or_else(|| self.keeper.meta_nodes().collect(), |leader| vec![leader]);
        to.into_iter().filter(|to| *to != self.id).collect()
    }

    /// Has this node's description recorded in the meta shard: here if it leads, else by the leader.
    fn have_recorded(&mut self, own: NodeDescription, outputs: &mut Vec<Output>) {
        if self.record(&own) {
            return;
        }
        for to in self.cluster_leaders() {
            outputs.push(Output::Send { to, message: PeerMessage::DescribeNode(own.clone()) });
        }
    }

    /// Proposes a description if this node leads the meta shard; true if there is nothing more to do.
    fn record(&mut self, description: &NodeDescription) -> bool {
        let Some(replica) = self.replicas.get_mut(META_SHARD).filter(|replica| replica.leads()) else { return false };
        let Some(state) = replica.state() else { return false };
        if state.nodes().get(&description.node) != Some(description) {
            replica.queue_own(Command::DescribeNode(description.clone()));
            self.dirty(META_SHARD);
        }
        true
    }

    /// A peer says how it is reached.
    pub(super) fn described(&mut self, from: NodeId, description: &NodeDescription, outputs: &mut Vec<Output>) {
        let known = self.keeper.checked.node(from);
        let honest = description.node == from
            && description.weight > 0
            && texts(description).iter().all(|text| text.len() <= ADDRESS_BYTES_MAX)
            && known.is_some_and(|known| known.incarnation == description.incarnation);
        if honest {
            self.record(description);
        } else {
            Self::refuse(from, None, "it describes another node than itself, or none that can be", outputs);
        }
    }

    /// A peer asks for a newer map.
    pub(super) fn map_asked(&self, from: NodeId, have: MapVersion, outputs: &mut Vec<Output>) {
        if self.keeper.map().version > have {
            let message = match self.keeper.checked.changes_since(have) {
                Some(changes) => PeerMessage::MapChanges(Box::new(changes)),
                None => PeerMessage::MapTell(self.keeper.map().clone()),
            };
            outputs.push(Output::Send { to: from, message });
        }
    }

    /// A peer's map, as changes of the one here.
    pub(super) fn changes_told(&mut self, from: NodeId, changes: &MapChanges, outputs: &mut Vec<Output>) {
        if changes.changed.version <= self.keeper.map().version {
            return;
        }
        match self.keeper.checked.with_changes(changes) {
            Some(map) => {
                point!(MapToldAsChanges);
                self.map_told(from, &map, outputs);
            }
            None => self.keeper.needs_whole = true,
        }
    }

    /// A peer's map.
    pub(super) fn map_told(&mut self, from: NodeId, map: &ShardMap, outputs: &mut Vec<Output>) {
        self.keeper.needs_whole = false;
        if map.members.level >= Level::MEMBERS {
            return self.map_of_members_told(from, map, outputs);
        }
        let founding = &self.keeper.founding;
        // Before members can change, what may differ from the founding is how nodes are reached.
        let same = |(one, other): (&NodeDescription, &NodeDescription)| {
            (one.node, one.incarnation) == (other.node, other.incarnation)
        };
        let is_ours = map.shards == founding.shards
            && map.nodes.len() == founding.nodes.len()
            && map.nodes.iter().zip(&founding.nodes).all(same);
        if !is_ours || map.version.0 > VERSION_MAX || CheckedMap::new(map.clone()).is_err() {
            return Self::refuse(from, None, "its map can't be right", outputs);
        }
        if !self.keeper.meta_nodes().any(|node| node == from) {
            return Self::refuse(from, None, "it has no replica of the meta shard to have a map from", outputs);
        }
        self.take_map(map, outputs);
    }

    /// A peer's map of a cluster whose members can change.
    fn map_of_members_told(&mut self, from: NodeId, map: &ShardMap, outputs: &mut Vec<Output>) {
        if map.version.0 > VERSION_MAX || CheckedMap::new(map.clone()).is_err() {
            return Self::refuse(from, None, "its map can't be right", outputs);
        }
        if map.version <= self.keeper.map().version {
            return;
        }
        let has_meta = self.keeper.checked.replicas_of(META_SHARD).any(|place| place.node == from);
        let is_confirmed = self.keeper.heard.as_ref().is_some_and(|(other, heard)| *other != from && heard == map);
        point!(MapConfirmedByTwo if !has_meta && is_confirmed);
        if has_meta || is_confirmed {
            self.take_map(map, outputs);
        } else {
            self.keeper.heard = Some((from, map.clone()));
        }
    }
}

fn texts(node: &NodeDescription) -> [&String; 3] {
    [&node.peer_address, &node.client_address, &node.zone]
}
