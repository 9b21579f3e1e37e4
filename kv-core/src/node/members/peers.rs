//! Tracks the peers that this node is connected to, and the feature levels of their builds.

use std::collections::BTreeMap;

use crate::{
    model::{level::Level, types::NodeId},
    node::environment::view::NodeView,
};

/// The peers that a node is connected to, and the feature levels that their builds support.
#[derive(Debug)]
pub(crate) struct Peers {
    own: NodeId,
    contacts: BTreeMap<NodeId, PeerConnection>,
    /// Whether a peer with a lower feature level than this build's has connected since startup.
    has_seen_older_build: bool,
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
        Self { own, contacts: BTreeMap::new(), has_seen_older_build: false }
    }

    /// Records that `peer` connected with a build of the given feature `level`, or disconnected if `level` is `None`.
    /// `own_level` is the level of this node's build.
    pub(crate) fn update_connection(&mut self, peer: NodeId, level: Option<Level>, own_level: Level) {
        let known = self.contacts.remove(&peer);
        if let Some(level) = level {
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

    /// Returns the highest feature level that every member's build supports, or `None` if a member is disconnected.
    ///
    /// During a rolling upgrade, that is, once a peer with an older build has been seen, this also returns `None` until
    /// every peer has run its current build for `raise_ticks` ticks.
    pub(super) fn agreed_level(&self, view: NodeView<'_>) -> Option<Level> {
        // During a rolling upgrade the operator may still want to roll back, which raising the level would prevent. So
        // once an older build was seen, require each peer to have run its new build for a while.
        view.peers().try_fold(view.settings.level, |lowest, node| {
            let contact = self.contacts.get(&node)?;
            (!self.has_seen_older_build || contact.ticks >= view.settings.raise_ticks)
                .then_some(lowest.min(contact.level))
        })
    }
}
