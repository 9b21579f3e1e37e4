//! State about peers that outlasts the single connections to and from them.

pub(crate) mod contacts;
pub(crate) mod directory_starts;
mod level_hold;
mod refused_messages;

use kv_core::level::Level;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::{
    contacts::PeerContacts, directory_starts::DirectoryStarts, level_hold::LevelHold, refused_messages::RefusedMessages,
};
use crate::{config::Config, shared::small_files::SmallFiles, support::partitions::Links};

/// The node's relations with its peers.
pub(crate) struct Peering {
    /// State of the connections to and from peers.
    pub(crate) contacts: PeerContacts,
    /// Starts of this node's and its peers' data directories.
    pub(crate) starts: DirectoryStarts,
    /// Logs and counts refused messages of peers.
    pub(crate) refused_messages: RefusedMessages,
    /// Which links to peers are allowed.
    pub(crate) links: Links,
    /// Cancelled once a peer has expected a member at this node's port, before the node had a cluster.
    pub(crate) taken_for_member: CancellationToken,
    /// Keeps the cluster's level where it is.
    pub(crate) hold: LevelHold,
    level_needed: watch::Sender<Level>,
}

impl Peering {
    pub(super) fn new(config: &Config, files: SmallFiles) -> Self {
        Self {
            contacts: PeerContacts::default(),
            starts: DirectoryStarts::new(files),
            refused_messages: RefusedMessages::default(),
            links: config.links.clone(),
            taken_for_member: CancellationToken::new(),
            hold: LevelHold::new(config.settings.level, config.hold_level),
            level_needed: watch::Sender::new(Level::FIRST),
        }
    }

    /// The level that the builds of peers need.
    pub(crate) fn level_needed(&self) -> Level {
        *self.level_needed.borrow()
    }

    /// The level that this node tells its peers.
    pub(crate) fn advertised_level(&self) -> Level {
        self.hold.advertised_level(self.level_needed())
    }

    /// Requires this level from now on.
    pub(crate) fn require_level(&self, level: Level) {
        self.level_needed.send_replace(level);
    }

    /// Waits until a peer's build of this level is too old.
    pub(crate) async fn until_too_old(&self, level: Level) {
        let mut needed = self.level_needed.subscribe();
        let _closed = needed.wait_for(|needed| *needed > level).await;
    }
}
