//! A leader's knowledge of its followers: how far each has got, whether it answers, whether it is being sent a snapshot.
//!
//! raft forgets which followers answered whenever it checks that it still has a majority, until the next heartbeat is
//! answered. So the ticks at which they were heard are kept here once more. Besides the status, two decisions use them:
//! a leader puts off a hand-over while it fills a learner that answers, and asks nodes to create replicas that don't.

use std::collections::BTreeMap;

use raft::{ProgressState, Raft};

use super::log::LogStore;
use crate::model::{
    shard_map::ReplicaPlace,
    types::{LogIndex, NodeId, ReplicaId},
};

/// Another replica of the group, as its leader knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The replica.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// The last index known to be in its synced log.
    pub matched: LogIndex,
    /// Whether it has answered within an election timeout, as of now or of an election timeout ago.
    pub active: bool,
    /// Whether it is too far behind the log, and a snapshot is on its way to it.
    pub snapshot: bool,
    /// Bytes of that snapshot; 0 until its files are known.
    pub snapshot_bytes: u64,
    /// Bytes of it that the follower has.
    pub snapshot_sent_bytes: u64,
}

/// When each follower was last heard.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// Ticks that this replica has led.
    ticks: u64,
    last_contact: BTreeMap<ReplicaId, u64>,
}

impl Followers {
    /// Whether nothing is known, as at a replica that does not lead.
    pub(super) fn is_empty(&self) -> bool {
        self.ticks == 0 && self.last_contact.is_empty()
    }

    /// A follower was heard so many ticks into those that [`Self::advance_ticks`] is about to count.
    pub(super) fn record_contact_at(&mut self, replica: ReplicaId, ticks: u64) {
        self.last_contact.insert(replica, self.ticks + ticks);
    }

    /// Whether a replica was heard within so many ticks, since this one leads.
    pub(super) fn has_recent_contact(&self, replica: ReplicaId, ticks: u64) -> bool {
        self.last_contact.get(&replica).is_some_and(|heard| self.ticks - heard <= ticks)
    }

    /// Forgets replicas that are not in the group any more.
    pub(super) fn remove_if(&mut self, is_gone: impl Fn(ReplicaId) -> bool) {
        self.last_contact.retain(|replica, _| !is_gone(*replica));
    }

    /// Counts ticks.
    pub(super) fn advance_ticks(&mut self, ticks: u64) {
        self.ticks += ticks;
    }

    /// Counts a tick; a replica that does not lead has no followers.
    pub(super) fn tick(&mut self, leads: bool) {
        if leads {
            self.ticks += 1;
        } else {
            *self = Self::default();
        }
    }

    pub(super) fn record_contact(&mut self, replica: ReplicaId) {
        self.record_contact_at(replica, 0);
    }

    /// The status of one follower of this leader.
    pub(super) fn status(&self, ReplicaPlace { replica, node }: ReplicaPlace, raft: &Raft<LogStore>) -> FollowerStatus {
        let progress = raft.prs().get(replica.0);
        FollowerStatus {
            replica,
            node,
            matched: LogIndex(progress.map_or(0, |progress| progress.matched)),
            active: self.has_recent_contact(replica, raft.election_timeout() as u64),
            snapshot: progress.is_some_and(|progress| progress.state == ProgressState::Snapshot),
            // The node sends the files, and adds their progress.
            snapshot_bytes: 0,
            snapshot_sent_bytes: 0,
        }
    }
}
