//! Distributes the user table to every node.
//!
//! A meta shard replica reads the table from its own state. Nodes also gossip their table versions: to all peers after
//! a change, to each peer that connects, and otherwise round-robin. The node with the newer table then sends it. A
//! table therefore also reaches nodes that can't reach any meta shard replica. Nothing is sent while authentication is
//! disabled.
//!
//! Invariant: after a cluster recovery, the meta shard may have an older table than the nodes. Its leader restores the
//! newer table before accepting any user change, so revoked users never regain access.

use std::sync::Arc;

use super::meta;
use crate::{
    model::{
        command::ClusterCommand,
        error::{Error, ErrorKind, RETRY_LATER_MS},
        types::{META_SHARD, NodeId},
        users::{UserStoreCommand, Users},
    },
    node::{environment::view::NodeView, replicas::Replicas},
    replica::Replica,
    turn::{io::Output, message::PeerMessage},
};

/// The interval in ticks at which the user table's version is gossiped, each time to the next peer.
const GOSSIP_TICKS: u64 = 10;

/// Holds the node's copy of the user table, and keeps it in sync with the meta shard and the peers.
#[derive(Debug)]
pub(crate) struct UserSync {
    /// The user table that the node enforces, or `None` while authentication is disabled.
    users: Option<Arc<Users>>,
    ticks: u64,
}

impl UserSync {
    /// Creates the synchronizer from the most recently stored user table, if any.
    pub(crate) fn new(users: Option<Arc<Users>>) -> Self {
        Self { users, ticks: 0 }
    }

    /// Returns the user table that the node enforces, or `None` while authentication is disabled.
    pub(crate) fn users(&self) -> Option<&Arc<Users>> {
        self.users.as_ref()
    }

    fn version(&self) -> u64 {
        self.users.as_ref().map_or(0, |users| users.version())
    }

    /// Sends the user table's version to the peer `to`, if authentication is enabled.
    pub(crate) fn send_version(&self, to: NodeId, outputs: &mut Vec<Output>) {
        if self.users.is_some() {
            outputs.push(Output::Send { to, message: PeerMessage::UsersVersion(self.version()) });
        }
    }

    /// Periodically gossips the user table's version to the next peer. If this node leads the meta shard and its own
    /// table is newer than the meta shard's, also proposes replacing the meta shard's table.
    pub(crate) fn tick(&mut self, replicas: &mut Replicas, view: NodeView<'_>, outputs: &mut Vec<Output>) {
        let Some(users) = self.users.clone() else { return };
        self.ticks += 1;
        if !self.ticks.is_multiple_of(GOSSIP_TICKS) {
            return;
        }

        let turn = self.ticks / GOSSIP_TICKS % view.peers().count().max(1) as u64;
        if let Some(peer) = view.peers().nth(turn as usize) {
            self.send_version(peer, outputs);
        }

        // After a cluster recovery, the meta shard may have an older table in which revoked users are still valid.
        if self.leads_older_meta(replicas) {
            meta::propose(ClusterCommand::UserStore(Box::new(UserStoreCommand::Restore(users))), replicas);
        }
    }

    /// Returns the local meta shard replica's user table, if it is newer than the one that the node enforces.
    #[inline]
    pub(crate) fn newer_in_meta<'a>(&self, replicas: &'a Replicas) -> Option<&'a Arc<Users>> {
        Some(&replicas.state(META_SHARD)?.user_store().users).filter(|users| self.is_newer(users))
    }

    /// Adopts a user table from the local meta shard replica. The meta shard's leader also announces the new version to
    /// all peers.
    pub(crate) fn adopt_from_meta(
        &mut self,
        users: &Arc<Users>,
        replicas: &Replicas,
        view: NodeView<'_>,
        outputs: &mut Vec<Output>,
    ) {
        self.adopt(Arc::clone(users), is_meta_current(replicas), outputs);
        if meta::is_led_here(replicas) && self.version() == users.version() {
            view.peers().for_each(|peer| self.send_version(peer, outputs));
        }
    }

    /// Handles a peer's user table version. Sends the local table if it is newer, or prompts the peer to send its table
    /// if that one is newer.
    pub(crate) fn handle_version(&self, from: NodeId, version: u64, replicas: &Replicas, outputs: &mut Vec<Output>) {
        let message = match &self.users {
            Some(users) if users.version() > version => {
                PeerMessage::UsersTell { users: Arc::clone(users), is_current: is_meta_current(replicas) }
            }
            // The peer has the newer table, and will send it on receiving this node's version.
            _ if version > self.version() => PeerMessage::UsersVersion(self.version()),
            _ => return,
        };
        outputs.push(Output::Send { to: from, message });
    }

    /// Adopts `users` if it is newer than the node's user table.
    ///
    /// If the node's stored table was corrupt, there is no version to compare with. The node then only accepts a table
    /// for which `is_current` is set, meaning that it comes from an up-to-date meta shard replica.
    pub(crate) fn adopt(&mut self, users: Arc<Users>, is_current: bool, outputs: &mut Vec<Output>) {
        let is_locked = self.users.as_ref().is_some_and(|own| own.is_locked());
        if self.is_newer(&users) && (is_current || !is_locked) {
            outputs.extend([Output::EnforceUsers(Arc::clone(&users)), Output::StoreUsers(Arc::clone(&users))]);
            self.users = Some(users);
        }
    }

    /// Rejects a command that modifies users if this node leads the meta shard but has a newer user table than that
    /// shard. This can happen after a cluster recovery. The error is retryable.
    pub(crate) fn check_change(&self, command: &ClusterCommand, replicas: &Replicas) -> Result<(), Error> {
        if matches!(command, ClusterCommand::UserStore(_)) && self.leads_older_meta(replicas) {
            return Err(Error::not_applied(ErrorKind::NoQuorum, "the meta shard does not have the newest users yet")
                .with(|detail| detail.retry_after_ms = Some(RETRY_LATER_MS)));
        }
        Ok(())
    }

    /// Checks whether `users` has authentication enabled and is newer than the node's table. An older table must never
    /// be adopted, because it could restore a revoked user.
    fn is_newer(&self, users: &Users) -> bool {
        users.is_on() && users.version() > self.version()
    }

    fn leads_older_meta(&self, replicas: &Replicas) -> bool {
        let state = replicas.leading(META_SHARD).and_then(Replica::state);
        state.is_some_and(|state| state.user_store().users.version() < self.version())
    }
}

/// Checks whether the local meta shard replica is in contact with its leader and has applied all recently committed
/// entries.
fn is_meta_current(replicas: &Replicas) -> bool {
    replicas.get(META_SHARD).is_some_and(|replica| replica.has_leader_contact() && replica.has_caught_up())
}
