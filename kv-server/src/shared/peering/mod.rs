//! State about peers that persists across individual connections.

pub(crate) mod contacts;
pub(crate) mod directory_starts;
mod refused_messages;

use kv_core::level::Level;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::{contacts::PeerContacts, directory_starts::DirectoryStarts, refused_messages::RefusedMessages};
use crate::{config::Config, shared::small_files::SmallFiles, support::partitions::Links};

/// The state that a node keeps about its peers across individual connections.
pub(crate) struct Peering {
    /// The status of inbound and outbound peer connections.
    pub(crate) contacts: PeerContacts,
    /// Tracks how often this node and its peers were started, in order to detect a node that runs on a stale copy of
    /// its data directory.
    pub(crate) starts: DirectoryStarts,
    /// Logs and counts rejected peer messages.
    pub(crate) refused_messages: RefusedMessages,
    /// Which links between nodes are allowed. Links can be cut deliberately to simulate a partition.
    pub(crate) links: Links,
    /// Signals that a peer mistook this node, which has no cluster yet, for an existing member at the same address.
    /// This node may then ask to replace that member.
    pub(crate) taken_for_member: CancellationToken,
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
            level_needed: watch::Sender::new(config.settings.level_min()),
        }
    }

    /// Returns the minimum feature level that peers must support.
    pub(crate) fn level_needed(&self) -> Level {
        *self.level_needed.borrow()
    }

    /// Sets the minimum feature level that peers must support from now on.
    pub(crate) fn require_level(&self, level: Level) {
        self.level_needed.send_replace(level);
    }

    /// Waits until the required feature level exceeds `level`, which makes a peer at that level too old.
    pub(crate) async fn until_too_old(&self, level: Level) {
        let mut needed = self.level_needed.subscribe();
        let _closed = needed.wait_for(|needed| *needed > level).await;
    }
}
