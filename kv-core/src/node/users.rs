//! Brings the table of users to every node.
//!
//! A replica of the meta shard reads it from its state. Nodes tell each other their versions: to all after a change, to a
//! peer that connects, and else to one after the other. The node with the newer table then sends it. So a table also reaches a
//! node that hears no replica of the meta shard. While authentication is off, nothing is sent.
//!
//! Invariant: a table is enforced at once. It is stored only after the log has synced a block of level 2, so a build that
//! knows no users does not start where a table was confirmed.
//!
//! Invariant: after a recovery the meta shard may have an older table than the nodes. Its leader restores the newer one
//! before it takes another command for the ledger, so that no revoked user comes back.

use std::sync::Arc;

use super::Node;
use crate::{
    model::{
        command::ClusterCommand,
        error::{Error, ErrorKind},
        level::Level,
        types::{BatchNumber, META_SHARD, NodeId},
        users::{Ledger, LedgerCommand, Users},
    },
    storage::disk::StateStore,
    turn::{io::Output, message::PeerMessage},
};

/// Ticks between two messages with the version, each to another member.
const TELL_TICKS: u64 = 10;

/// The node's table.
#[derive(Debug)]
pub(super) struct UserKeeper {
    /// `None` while authentication is off.
    users: Option<Arc<Users>>,
    /// The block after whose sync the table is stored.
    fence: Option<BatchNumber>,
    ticks: u64,
}

impl UserKeeper {
    /// Begins with the table that was stored last.
    pub(super) fn new(users: Option<Arc<Users>>) -> Self {
        Self { users: users.filter(|_| !mutant!("U2")), fence: None, ticks: 0 }
    }

    fn version(&self) -> u64 {
        self.users.as_ref().map_or(0, |users| users.version())
    }

    /// The log has synced this block.
    pub(super) fn synced(&mut self, number: BatchNumber, outputs: &mut Vec<Output>) {
        if self.fence.take_if(|fence| *fence <= number).is_some() {
            outputs.extend(self.users.clone().map(Output::StoreUsers));
        }
    }

    /// Tells a peer the version, if authentication is on.
    pub(super) fn tell(&self, to: NodeId, outputs: &mut Vec<Output>) {
        if self.users.is_some() {
            outputs.push(Output::Send { to, message: PeerMessage::UsersVersion(self.version()) });
        }
    }
}

impl<S: StateStore> Node<S> {
    /// The table by which the node decides; `None` while authentication is off.
    #[must_use]
    pub fn users(&self) -> Option<&Arc<Users>> {
        self.users.users.as_ref()
    }

    /// The ledger, as far as a replica of the meta shard here has applied it.
    #[must_use]
    pub fn ledger(&self) -> Option<&Arc<Ledger>> {
        Some(self.replicas.get(META_SHARD)?.state()?.ledger())
    }

    /// Each tick.
    pub(super) fn tick_users(&mut self, outputs: &mut Vec<Output>) {
        let Some(users) = self.users().cloned() else { return };
        self.users.ticks += 1;
        if !self.users.ticks.is_multiple_of(TELL_TICKS) {
            return;
        }
        let turn = self.users.ticks / TELL_TICKS % self.peers().count().max(1) as u64;
        if let Some(peer) = self.peers().nth(turn as usize) {
            self.users.tell(peer, outputs);
        }
        if self.leads_with_older_users() {
            self.change_cluster(ClusterCommand::Ledger(Box::new(LedgerCommand::Restore(users))));
        }
    }

    /// At the end of a turn: takes the table of the meta shard, if it has changed.
    pub(super) fn users_from_meta(&mut self, outputs: &mut Vec<Output>) {
        let Some(users) = self.ledger().map(|ledger| &ledger.users).filter(|users| self.is_news(users)) else { return };
        let version = users.version();
        self.take_users(Arc::clone(users), self.has_current_ledger(), outputs);
        if self.leads_cluster() && self.users.version() == version {
            self.peers().for_each(|peer| self.users.tell(peer, outputs));
        }
    }

    /// A peer has told its version.
    pub(super) fn compare_users(&self, peer: NodeId, version: u64, outputs: &mut Vec<Output>) {
        let message = match self.users() {
            Some(users) if users.version() > version => {
                PeerMessage::UsersTell { users: Arc::clone(users), is_current: self.has_current_ledger() }
            }
            _ if version > self.users.version() => PeerMessage::UsersVersion(self.users.version()),
            _ => return,
        };
        outputs.push(Output::Send { to: peer, message });
    }

    /// Takes a table if it is newer. A node whose file was damaged does not know which version it has confirmed, so it
    /// takes only a current one.
    pub(super) fn take_users(&mut self, users: Arc<Users>, is_current: bool, outputs: &mut Vec<Output>) {
        let is_locked = self.users().is_some_and(|own| own.is_locked());
        if self.is_news(&users) && (is_current || !is_locked) {
            self.batcher.need_level(Level::MEMBERS);
            self.users.fence = Some(self.batcher.push(Vec::new()));
            self.require_level(outputs);
            outputs.push(Output::EnforceUsers(Arc::clone(&users)));
            self.users.users = Some(users);
        }
    }

    /// Holds a command for the ledger back while the meta shard has an older table than this node.
    pub(super) fn check_ledger(&self, command: &ClusterCommand) -> Result<(), Error> {
        if matches!(command, ClusterCommand::Ledger(_)) && self.leads_with_older_users() {
            return Err(Error::not_applied(ErrorKind::NoQuorum, "the meta shard does not have the newest users yet")
                .with(|detail| detail.retry_after_ms = Some(100)));
        }
        Ok(())
    }

    fn has_current_ledger(&self) -> bool {
        self.replicas.get(META_SHARD).is_some_and(|replica| replica.hears_leader() && replica.has_caught_up())
    }

    fn is_news(&self, users: &Users) -> bool {
        let is_older = users.version() < self.users.version();
        users.is_on() && (users.version() > self.users.version() || (is_older && mutant!("U1")))
    }

    fn leads_with_older_users(&self) -> bool {
        self.leads_cluster() && self.ledger().is_some_and(|ledger| ledger.users.version() < self.users.version())
    }

    fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.keeper.map().nodes.iter().map(|node| node.node).filter(|node| *node != self.id)
    }
}
