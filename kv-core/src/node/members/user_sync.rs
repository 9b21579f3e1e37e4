//! Brings the table of users to every node.
//!
//! A replica of the meta shard reads it from its state. Nodes tell each other their versions: to all after a change, to
//! a peer that connects, and else to one after the other. The node with the newer table then sends it. So a table also
//! reaches a node that hears no replica of the meta shard. While authentication is off, nothing is sent.
//!
//! Invariant: a table is enforced at once. It is stored only after the log has synced a block of level 2, so a build
//! that knows no users does not start where a table was confirmed.
//!
//! Invariant: after a recovery the meta shard may have an older table than the nodes. Its leader restores the newer one
//! before it takes another change of users, so that no revoked user comes back.

use std::sync::Arc;

use super::{levels::Levels, meta};
use crate::{
    model::{
        command::ClusterCommand,
        error::{Error, ErrorKind, RETRY_LATER_MS},
        level::Level,
        types::{BatchNumber, META_SHARD, NodeId},
        users::{UserStoreCommand, Users},
    },
    node::{environment::view::NodeView, replicas::Replicas},
    replica::Replica,
    turn::{Context, io::Output, message::PeerMessage},
};

/// Ticks between two messages with the version, each to another member.
const GOSSIP_TICKS: u64 = 10;

/// The node's table of users.
#[derive(Debug)]
pub(crate) struct UserSync {
    /// `None` while authentication is off.
    users: Option<Arc<Users>>,
    /// The block after whose sync the table is stored.
    fence: Option<BatchNumber>,
    ticks: u64,
}

impl UserSync {
    /// Begins with the table that was stored last.
    pub(crate) fn new(users: Option<Arc<Users>>) -> Self {
        Self { users, fence: None, ticks: 0 }
    }

    /// The table by which the node decides; `None` while authentication is off.
    pub(crate) fn users(&self) -> Option<&Arc<Users>> {
        self.users.as_ref()
    }

    fn version(&self) -> u64 {
        self.users.as_ref().map_or(0, |users| users.version())
    }

    /// The log has synced this block.
    pub(crate) fn synced(&mut self, number: BatchNumber, outputs: &mut Vec<Output>) {
        if self.fence.take_if(|fence| *fence <= number).is_some() {
            debug_assert!(self.users.is_some(), "a table is enforced before it is stored");
            outputs.extend(self.users.clone().map(Output::StoreUsers));
        }
    }

    /// Tells a peer the version, if authentication is on.
    pub(crate) fn send_version(&self, to: NodeId, outputs: &mut Vec<Output>) {
        if self.users.is_some() {
            outputs.push(Output::Send { to, message: PeerMessage::UsersVersion(self.version()) });
        }
    }

    /// Tells the next peer the version, and restores the table in the meta shard if that has an older one.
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

        // After a recovery the meta shard may have an older table, in which revoked users are still valid.
        if self.leads_older_meta(replicas) {
            meta::propose(ClusterCommand::UserStore(Box::new(UserStoreCommand::Restore(users))), replicas);
        }
    }

    /// The table in the state of the meta shard here, if it is newer than the node's.
    #[inline]
    pub(crate) fn newer_in_meta<'a>(&self, replicas: &'a Replicas) -> Option<&'a Arc<Users>> {
        Some(&replicas.state(META_SHARD)?.user_store().users).filter(|users| self.is_newer(users))
    }

    /// Takes that table. The leader of the meta shard tells all peers of it.
    pub(crate) fn take_from_meta(
        &mut self,
        users: &Arc<Users>,
        replicas: &Replicas,
        levels: &mut Levels,
        cx: &mut Context<'_>,
    ) {
        self.take(Arc::clone(users), is_meta_current(replicas), levels, cx);
        if meta::is_led_here(replicas) && self.version() == users.version() {
            NodeView::of(cx).peers().for_each(|peer| self.send_version(peer, cx.outputs));
        }
    }

    /// A peer has told its version: the node with the newer table sends it.
    pub(crate) fn handle_version(&self, from: NodeId, version: u64, replicas: &Replicas, outputs: &mut Vec<Output>) {
        let message = match &self.users {
            Some(users) if users.version() > version => {
                PeerMessage::UsersTell { users: Arc::clone(users), is_current: is_meta_current(replicas) }
            }
            // The peer has the newer table, and sends it when it hears this node's version.
            _ if version > self.version() => PeerMessage::UsersVersion(self.version()),
            _ => return,
        };
        outputs.push(Output::Send { to: from, message });
    }

    /// Takes a table if it is newer. A node whose file was damaged does not know which version it has confirmed, so it
    /// takes only a current one.
    pub(crate) fn take(&mut self, users: Arc<Users>, is_current: bool, levels: &mut Levels, cx: &mut Context<'_>) {
        let is_locked = self.users.as_ref().is_some_and(|own| own.is_locked());
        if self.is_newer(&users) && (is_current || !is_locked) {
            // The empty block raises the log's level, and the table is stored only after its sync. So a build that
            // knows no users refuses this directory, and never runs it without authentication.
            cx.outbox.batcher.need_level(Level::MEMBERS);
            let fence = cx.outbox.batcher.push(Vec::new());
            debug_assert!(self.fence <= Some(fence), "a newer table waits for a block that is no earlier");
            self.fence = Some(fence);
            levels.require(cx.map, &cx.outbox.batcher, cx.outputs);
            cx.outputs.push(Output::EnforceUsers(Arc::clone(&users)));
            self.users = Some(users);
        }
    }

    /// Holds a change of users back while the meta shard has an older table than this node.
    pub(crate) fn check_change(&self, command: &ClusterCommand, replicas: &Replicas) -> Result<(), Error> {
        if matches!(command, ClusterCommand::UserStore(_)) && self.leads_older_meta(replicas) {
            return Err(Error::not_applied(ErrorKind::NoQuorum, "the meta shard does not have the newest users yet")
                .with(|detail| detail.retry_after_ms = Some(RETRY_LATER_MS)));
        }
        Ok(())
    }

    /// An older table is never taken: it could bring a revoked user back.
    fn is_newer(&self, users: &Users) -> bool {
        users.is_on() && users.version() > self.version()
    }

    fn leads_older_meta(&self, replicas: &Replicas) -> bool {
        let state = replicas.leading(META_SHARD).and_then(Replica::state);
        state.is_some_and(|state| state.user_store().users.version() < self.version())
    }
}

/// Whether a replica of the meta shard here has applied all that its group has committed lately.
fn is_meta_current(replicas: &Replicas) -> bool {
    replicas.get(META_SHARD).is_some_and(|replica| replica.has_leader_contact() && replica.has_caught_up())
}
