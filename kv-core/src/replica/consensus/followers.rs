//! Tracks a leader's view of its followers: how far each has replicated, whether it is responsive, and whether it is
//! receiving a snapshot.
//!
//! Raft clears its record of active followers at every quorum check, and only restores it with the next heartbeat
//! response. This module therefore keeps its own record of each follower's last contact. Apart from status reporting,
//! two decisions use it: a leader postpones a leadership transfer while catching up a responsive learner, and asks
//! nodes to create replicas that are unresponsive.

use std::collections::BTreeMap;

use raft::{ProgressState, Raft};

use super::log::LogStore;
use crate::model::{
    shard_map::ReplicaPlace,
    types::{LogIndex, NodeId, ReplicaId},
};

/// The status of a follower or learner, as seen by its Raft group's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The follower's replica id.
    pub replica: ReplicaId,
    /// The node that hosts the follower.
    pub node: NodeId,
    /// The highest log index that the follower is known to have synced to disk.
    pub matched: LogIndex,
    /// Whether the follower responded within the last election timeout. The value may be up to one election timeout out
    /// of date.
    pub active: bool,
    /// Whether the follower is being sent a snapshot because it is too far behind the leader's log.
    pub snapshot: bool,
    /// Total size in bytes of the snapshot being sent to the follower, or 0 until its files are known.
    pub snapshot_bytes: u64,
    /// Number of bytes of the snapshot that the follower has been sent so far.
    pub snapshot_sent_bytes: u64,
}

/// Records when a leader last received a message from each follower.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// Number of ticks for which this replica has been the leader.
    ticks: u64,
    last_contact: BTreeMap<ReplicaId, u64>,
}

impl Followers {
    /// Returns whether no ticks or follower contacts are recorded, as is the case on a replica that isn't the leader.
    pub(super) fn is_empty(&self) -> bool {
        self.ticks == 0 && self.last_contact.is_empty()
    }

    /// Records that the leader received a message from `replica`, `ticks` ticks after the currently recorded tick
    /// count.
    ///
    /// The count isn't updated while the leader is quiescent (idle). When the leader wakes up, it calls this for the
    /// messages that it received in the meantime, and then calls [`Self::advance_ticks`].
    pub(super) fn record_contact_at(&mut self, replica: ReplicaId, ticks: u64) {
        self.last_contact.insert(replica, self.ticks + ticks);
    }

    /// Returns whether `replica` was in contact within the last `ticks` ticks of the current leadership.
    pub(super) fn has_recent_contact(&self, replica: ReplicaId, ticks: u64) -> bool {
        self.last_contact.get(&replica).is_some_and(|contact_tick| self.ticks - contact_tick <= ticks)
    }

    /// Removes the replicas for which `is_gone` returns `true`, after they left the group.
    pub(super) fn remove_if(&mut self, is_gone: impl Fn(ReplicaId) -> bool) {
        self.last_contact.retain(|replica, _| !is_gone(*replica));
    }

    /// Advances the tick count by `ticks`, to account for ticks missed while quiescent.
    pub(super) fn advance_ticks(&mut self, ticks: u64) {
        self.ticks += ticks;
    }

    /// Advances the tick count on a leader. On any other replica, clears all follower state.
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

    /// Returns the status of one of this leader's followers.
    pub(super) fn status(&self, ReplicaPlace { replica, node }: ReplicaPlace, raft: &Raft<LogStore>) -> FollowerStatus {
        let progress = raft.prs().get(replica.0);
        FollowerStatus {
            replica,
            node,
            matched: LogIndex(progress.map_or(0, |progress| progress.matched)),
            active: self.has_recent_contact(replica, raft.election_timeout() as u64),
            snapshot: progress.is_some_and(|progress| progress.state == ProgressState::Snapshot),
            // The node's snapshot sender fills in the transfer progress.
            snapshot_bytes: 0,
            snapshot_sent_bytes: 0,
        }
    }
}
