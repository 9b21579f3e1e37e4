//! The peers to which this node has a connection, and the levels of their builds.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    model::{
        command::ClusterCommand,
        error::{Error, ErrorKind},
        level::Level,
        shard_map::{ShardMap, ShardRow, Standing},
        types::NodeId,
    },
    node::environment::view::NodeView,
    turn::io::Operation,
};

/// Milliseconds after which a caller may try again while the nodes agree on a level.
const RETRY_AGREEMENT_MS: u64 = 500;

/// All that a node knows about its peers and their builds.
#[derive(Debug)]
pub(crate) struct Peers {
    own: NodeId,
    contacts: BTreeMap<NodeId, PeerConnection>,
    /// A peer of a lower level than this build's has been met since the start.
    has_seen_older_build: bool,
    /// Silent nodes that a person has left out of the raise of the cluster's level.
    excluded_from_upgrade: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct PeerConnection {
    level: Level,
    /// Ticks for which the peer has been connected with this level.
    ticks: u64,
}

impl Peers {
    pub(crate) fn new(own: NodeId) -> Self {
        Self { own, contacts: BTreeMap::new(), has_seen_older_build: false, excluded_from_upgrade: BTreeSet::new() }
    }

    /// A peer has connected with a build of this level, or has gone. `own_level` is that of this build.
    pub(crate) fn update_connection(&mut self, peer: NodeId, level: Option<Level>, own_level: Level) {
        let known = self.contacts.remove(&peer);
        if let Some(level) = level {
            self.excluded_from_upgrade.remove(&peer);
            self.has_seen_older_build |= level < own_level;

            // A peer that comes back with another build starts its count anew.
            let ticks = known.filter(|known| known.level == level).map_or(0, |known| known.ticks);
            self.contacts.insert(peer, PeerConnection { level, ticks });
        }
    }

    pub(crate) fn tick(&mut self) {
        self.contacts.values_mut().for_each(|contact| contact.ticks += 1);
    }

    /// Whether there is a connection to a node. A node hears itself.
    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        node == self.own || self.contacts.contains_key(&node)
    }

    pub(super) fn has_seen_older_build(&self) -> bool {
        self.has_seen_older_build
    }

    fn level_of(&self, peer: NodeId) -> Option<Level> {
        self.contacts.get(&peer).map(|contact| contact.level)
    }

    /// The lowest level of the members' builds, if all answer, and have run them for a while if one of them was older.
    pub(super) fn agreed_level(&self, view: NodeView<'_>) -> Option<Level> {
        debug_assert!(
            self.excluded_from_upgrade.iter().all(|node| !self.contacts.contains_key(node)),
            "only silent nodes are left out"
        );
        let mut others = view.peers().filter(|node| !self.excluded_from_upgrade.contains(node));

        // During a rolling upgrade an operator may still want to go back, and a raise would forbid that. So once an
        // older build was met, each peer must have run the new one for a while.
        others.try_fold(view.settings.level, |lowest, node| {
            let contact = self.contacts.get(&node)?;
            (!self.has_seen_older_build || contact.ticks >= view.settings.raise_ticks)
                .then_some(lowest.min(contact.level))
        })
    }

    /// Refuses an operation that needs a level for good, while peers are known to run an older build.
    #[inline]
    pub(crate) fn check_operation(&self, operation: &Operation, map: &ShardMap) -> Result<(), Error> {
        if map.members.level >= Level::NEWEST { Ok(()) } else { self.check_level(operation.level(), map) }
    }

    /// The same for anything that needs this level.
    pub(crate) fn check_level(&self, needed: Level, map: &ShardMap) -> Result<(), Error> {
        if needed <= map.members.level {
            return Ok(());
        }
        let is_older = |node: &NodeId| self.level_of(*node).is_some_and(|level| level < needed);
        match names(map.nodes.iter().map(|node| node.node).filter(is_older)) {
            names if names.is_empty() => Ok(()),
            names => Err(Error::invalid(format!(
                "nodes {names} run an older version that can't do this; upgrade them first, and end any hold with `kv upgrade finish`"
            ))),
        }
    }

    /// The error for a change of a cluster whose level does not let members change yet.
    ///
    /// The removal of a silent node has one effect all the same: if all shards can do without that node, the raise of
    /// the level no longer waits for it. Otherwise a node that is lost for good would block its own removal.
    pub(crate) fn refuse_change(&mut self, command: &ClusterCommand, view: NodeView<'_>) -> Error {
        debug_assert!(view.level() < Level::MEMBERS, "from this level on, the meta shard judges changes");
        let is_upgraded = |node: NodeId| node == self.own || self.level_of(node) >= Some(Level::MEMBERS);
        let has_quorum = |row: &ShardRow| {
            2 * row.replicas.iter().filter(|place| is_upgraded(place.node)).count() > row.replicas.len()
        };
        let mut older = names(view.nodes().filter(|node| !is_upgraded(*node)));

        // The node is left out only if it is silent, and every shard has a majority of upgraded replicas without it.
        if let ClusterCommand::SetMemberState { node, member_state: Standing::Leaving } = command
            && !self.contacts.contains_key(node)
            && view.map.map().shards.iter().all(has_quorum)
        {
            self.excluded_from_upgrade.insert(*node);
            older.clear();
        }
        if older.is_empty() {
            return Error::not_applied(ErrorKind::NoQuorum, "the nodes are agreeing on what they all can do")
                .with(|detail| detail.retry_after_ms = Some(RETRY_AGREEMENT_MS));
        }
        Error::invalid(format!(
            "nodes {older} are unresponsive, or run an older version that can't do this; upgrade them first, and end \
             any hold with `kv upgrade finish`"
        ))
    }
}

fn names(nodes: impl Iterator<Item = NodeId>) -> String {
    nodes.map(|node| node.to_string()).collect::<Vec<_>>().join(", ")
}
