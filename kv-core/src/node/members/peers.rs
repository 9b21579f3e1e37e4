//! Tracks the peers that this node is connected to, and the feature levels of their builds.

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

/// The retry delay suggested to clients while the nodes are agreeing on a feature level, in milliseconds.
const RETRY_AGREEMENT_MS: u64 = 500;

/// The peers that a node is connected to, and the feature levels that their builds support.
#[derive(Debug)]
pub(crate) struct Peers {
    own: NodeId,
    contacts: BTreeMap<NodeId, PeerConnection>,
    /// Whether a peer with a lower feature level than this build's has connected since startup.
    has_seen_older_build: bool,
    /// Unreachable nodes whose removal was requested, and which therefore don't block an increase of the cluster's
    /// feature level. A node leaves this set when it reconnects.
    excluded_from_upgrade: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct PeerConnection {
    level: Level,
    /// Number of ticks for which the peer has been connected without a change in the feature level that its build
    /// supports.
    ticks: u64,
}

impl Peers {
    pub(crate) fn new(own: NodeId) -> Self {
        Self { own, contacts: BTreeMap::new(), has_seen_older_build: false, excluded_from_upgrade: BTreeSet::new() }
    }

    /// Records that `peer` connected with a build of the given feature `level`, or disconnected if `level` is `None`.
    /// `own_level` is the level of this node's build.
    pub(crate) fn update_connection(&mut self, peer: NodeId, level: Option<Level>, own_level: Level) {
        let known = self.contacts.remove(&peer);
        if let Some(level) = level {
            self.excluded_from_upgrade.remove(&peer);
            self.has_seen_older_build |= level < own_level;

            // Restart the count if the peer reconnects with a different feature level.
            let ticks = known.filter(|known| known.level == level).map_or(0, |known| known.ticks);
            self.contacts.insert(peer, PeerConnection { level, ticks });
        }
    }

    pub(crate) fn tick(&mut self) {
        self.contacts.values_mut().for_each(|contact| contact.ticks += 1);
    }

    /// Checks whether this node is connected to `node`. A node always counts as connected to itself.
    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        node == self.own || self.contacts.contains_key(&node)
    }

    pub(super) fn has_seen_older_build(&self) -> bool {
        self.has_seen_older_build
    }

    fn level_of(&self, peer: NodeId) -> Option<Level> {
        self.contacts.get(&peer).map(|contact| contact.level)
    }

    /// Returns the highest feature level that every member's build supports, or `None` if a member is disconnected.
    /// Unreachable members whose removal was requested are ignored.
    ///
    /// During a rolling upgrade, that is, once a peer with an older build has been seen, this also returns `None` until
    /// every peer has run its current build for `raise_ticks` ticks.
    pub(super) fn agreed_level(&self, view: NodeView<'_>) -> Option<Level> {
        debug_assert!(
            self.excluded_from_upgrade.iter().all(|node| !self.contacts.contains_key(node)),
            "only silent nodes are left out"
        );
        let mut others = view.peers().filter(|node| !self.excluded_from_upgrade.contains(node));

        // During a rolling upgrade the operator may still want to roll back, which raising the level would prevent. So
        // once an older build was seen, require each peer to have run its new build for a while.
        others.try_fold(view.settings.level, |lowest, node| {
            let contact = self.contacts.get(&node)?;
            (!self.has_seen_older_build || contact.ticks >= view.settings.raise_ticks)
                .then_some(lowest.min(contact.level))
        })
    }

    /// Rejects an operation with a non-retryable error if it requires a feature level that a connected peer's build
    /// doesn't support.
    #[inline]
    pub(crate) fn check_operation(&self, operation: &Operation, map: &ShardMap) -> Result<(), Error> {
        if map.members.level >= Level::NEWEST { Ok(()) } else { self.check_level(operation.level(), map) }
    }

    /// Returns an error if the cluster is below feature level `needed` and a connected peer's build doesn't support
    /// that level.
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

    /// Returns the error for a membership change that the cluster's feature level doesn't allow yet.
    ///
    /// If the request was to remove an unreachable node, that node no longer blocks raising the feature level, provided
    /// that every shard has a quorum without it. Otherwise a permanently lost node could never be removed.
    pub(crate) fn refuse_change(&mut self, command: &ClusterCommand, view: NodeView<'_>) -> Error {
        debug_assert!(view.level() < Level::MEMBERS, "from this level on, the meta shard judges changes");
        let is_upgraded = |node: NodeId| node == self.own || self.level_of(node) >= Some(Level::MEMBERS);
        let has_quorum = |row: &ShardRow| {
            2 * row.replicas.iter().filter(|place| is_upgraded(place.node)).count() > row.replicas.len()
        };
        let mut older = names(view.nodes().filter(|node| !is_upgraded(*node)));

        // Only exclude the node if it is unreachable and every shard has a quorum of upgraded replicas without it.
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
