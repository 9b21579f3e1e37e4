//! Counts how often a data directory was started, so that peers can detect a stale copy of it.
//!
//! Invariant: every peer that has seen a later start of a directory rejects an older copy of it. An older copy has lost
//! votes and acknowledged entries, and nothing in the copy itself reveals that. Peers detect it by comparing starts.
//!
//! Each start gets a sequence number, one above the previous one, and a random id called its *run*. Both are synced to
//! disk before the first handshake, which carries them along with the earlier starts. Each node durably stores the last
//! known start of every peer. It only accepts a different start if that is a later start of the same directory: the
//! number must be higher, and the known start must be among the earlier starts. The number alone is not enough, because
//! it also grows when a supervisor keeps restarting a copy. A running node increments its number periodically, so that
//! a copy of its directory soon falls behind.
//!
//! Invariant: if two processes use the same directory, a peer accepts only one of them. It rejects the later start as
//! long as its main connection to the earlier process is up. After being rejected for
//! [`STILL_RUNS_MICROS`](super::STILL_RUNS_MICROS), the later process marks its directory as a copy and exits.
//!
//! # Limitations
//!
//! - A copy made after the last increment can't be detected here. Only a leader's heartbeat may [expose
//!   it](crate::io::Notice::RolledBack).
//! - If a start was only seen by peers that are now down, the remaining peers don't know about it.
//! - A node without peers has nobody to check against.
//! - If a directory was started more than [`EARLIER_STARTS_MAX`] times since a peer last saw it, only the number is
//!   compared.
//! - A build that doesn't count starts sends the default [`Start`], and is always accepted.
//!
//! If a stale copy is accepted in one of these cases, the node can vote twice, and an acknowledged write can be lost
//! when another node fails or is partitioned.

use std::collections::BTreeMap;

use super::{ClusterIncarnation, Refusal};
use crate::model::{level::Level, types::NodeId};

/// Maximum number of earlier node startups that a data directory keeps in its history. The oldest are dropped first.
pub const EARLIER_STARTS_MAX: usize = 64;
/// Maximum number of peers for which a node stores the last known startup. Beyond that, the peer with the lowest id is
/// evicted.
pub const PEERS_MAX: usize = Level::NEWEST.members_max();
/// Maximum number of peers that earlier releases accept in the `starts` file, which records each peer's last known
/// startup. Those releases reject a file with more.
pub(super) const RELEASED_PEERS_MAX: usize = 100;
/// Interval at which a running node increments its startup counter, in microseconds. The increments make a copy of its
/// data directory fall behind, so that peers can detect the copy.
pub const INCREMENT_INTERVAL_MICROS: u64 = 60_000_000;

/// Identifies one startup of a node process on a data directory. Peers compare startups to detect stale copies of the
/// directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Start {
    /// The data directory's startup counter, which grows at each startup and periodically while the node runs. It is 0
    /// if the disk was too full to store the counter, or if the build doesn't count startups.
    ///
    /// If the counter was tampered with and reaches its maximum, it saturates instead of wrapping to 0, so peers reject
    /// the next startup.
    pub number: u64,
    /// A random id chosen when the node process starts, or 0 if the build doesn't track startups.
    pub run: u64,
}

/// The startup history that a node sends in its handshake, so that peers can detect a stale copy of its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Introduction {
    /// The node's current startup on this data directory.
    pub start: Start,
    /// The node's earlier startups on this data directory, oldest first, each with the last counter value that it
    /// reached. Holds at most [`EARLIER_STARTS_MAX`] entries.
    pub earlier: Vec<Start>,
}

/// The startup history stored in a data directory: the node's own startups, and the last known startup of each peer. It
/// is used to detect nodes that run on a stale copy of their directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Starts {
    pub(super) own: Introduction,
    pub(super) peers: BTreeMap<NodeId, Start>,
    pub(super) refused_by: Option<NodeId>,
    pub(super) cluster_incarnation: ClusterIncarnation,
    pub(super) is_recovering: bool,
}

impl Starts {
    /// Creates the startup history for a data directory whose disk is too full to store one. Until the history can be
    /// stored, the node reports a startup counter of 0.
    #[must_use]
    pub fn uncounted(run: u64) -> Self {
        Self { own: Introduction { start: Start { number: 0, run }, earlier: Vec::new() }, ..Self::default() }
    }

    /// Records a new startup of this node, with the random id `run`. The history must be persisted before it is sent to
    /// any peer.
    pub fn begin(&mut self, run: u64) {
        let before = self.own.start;
        if before.number > 0 {
            self.own.earlier.push(before);
            let forgotten = self.own.earlier.len().saturating_sub(EARLIER_STARTS_MAX);
            self.own.earlier.drain(..forgotten);
        }
        self.own.start = Start { number: before.number.saturating_add(1), run };
        assert!(self.own.earlier.len() <= EARLIER_STARTS_MAX, "a file with more starts would not decode");
    }

    /// Increments the node's startup counter, so that any copy of its data directory falls behind. A running node calls
    /// this every [`INCREMENT_INTERVAL_MICROS`]. The new value must be persisted before it is sent to any peer.
    pub fn count_up(&mut self) {
        self.own.start.number = self.own.start.number.saturating_add(1);
    }

    /// Returns this node's current and earlier startups, to be sent in its handshake.
    #[must_use]
    pub fn own(&self) -> &Introduction {
        &self.own
    }

    /// Returns the peer that rejected this node for running on a copy of its data directory, if any. A rejected
    /// directory must not be used again.
    #[must_use]
    pub fn refused_by(&self) -> Option<NodeId> {
        self.refused_by
    }

    /// Marks this data directory as a copy that must not be used, after peer `by` detected that it is one. The flag is
    /// stored in the existing startup history file, so it needs no extra disk space. Replacing the directory with the
    /// correct one removes the flag.
    pub fn mark_as_copy(&mut self, by: NodeId) {
        self.refused_by = Some(by);
    }

    /// Returns the cluster incarnation that this data directory belongs to.
    #[must_use]
    pub fn cluster_incarnation(&self) -> ClusterIncarnation {
        self.cluster_incarnation
    }

    /// Records the incarnation of the cluster that the node is joining.
    pub fn join(&mut self, cluster_incarnation: ClusterIncarnation) {
        self.cluster_incarnation = cluster_incarnation;
    }

    /// Returns whether a cluster recovery started modifying this data directory and hasn't finished.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// Records that a recovery from quorum loss has started, and sets the cluster's new incarnation id.
    ///
    /// Startup histories are only comparable within one incarnation. This therefore also clears the recorded startups
    /// of all peers, and the flag that marks this data directory as a stale copy.
    pub fn begin_recovery(&mut self, cluster_incarnation: ClusterIncarnation) {
        *self =
            Self { own: std::mem::take(&mut self.own), cluster_incarnation, is_recovering: true, ..Self::default() };
    }

    /// Marks the cluster recovery as finished, so that the data directory may be used again.
    pub fn end_recovery(&mut self) {
        self.is_recovering = false;
    }

    /// Returns the most recent startup of `peer` that this node has recorded, if any.
    #[must_use]
    pub fn known(&self, peer: NodeId) -> Option<Start> {
        self.peers.get(&peer).copied()
    }

    /// Checks the startup history that a peer sent in its handshake, and records the peer's current startup if it is
    /// new. `known_answers` is whether the peer's previously known process is still responding.
    ///
    /// Returns `true` if the local history changed, in which case it must be persisted before any message from the peer
    /// is accepted.
    ///
    /// # Errors
    /// Fails if the peer runs on a stale copy of its data directory, or if its earlier process is still running.
    pub fn meet(&mut self, peer: NodeId, met: &Introduction, known_answers: bool) -> Result<bool, Refusal> {
        let start = met.start;
        if start == Start::default() {
            return Ok(false);
        }

        if let Some(known) = self.known(peer) {
            // The same run is repeating its handshake, for example after a broken connection.
            if start.run == known.run {
                // A delayed handshake may be one increment behind, but not two. A larger gap means that the directory
                // was replaced while the node was running.
                if start.number.saturating_add(1) < known.number {
                    return Err(Refusal::OlderCopy { node: peer });
                }
                if start.number <= known.number {
                    return Ok(false);
                }
            } else {
                // A different run must descend from the known run. If the directory lists the known run with a lower
                // number, it was copied in the middle of that run. If the list is full, the known run may have been
                // dropped from it.
                let continues_run = |before: &Start| before.run == known.run && before.number >= known.number;
                let is_known = met.earlier.iter().any(|before| before.run == known.run);
                let descends =
                    met.earlier.iter().any(continues_run) || (!is_known && met.earlier.len() >= EARLIER_STARTS_MAX);
                if start.number <= known.number || !descends {
                    point!(OlderCopyRefused);
                    return Err(Refusal::OlderCopy { node: peer });
                }

                // This is a later start, but the earlier process still responds, so two processes are using the same
                // directory.
                if known_answers {
                    point!(SecondStartRefused);
                    return Err(Refusal::StillRuns { node: peer });
                }
            }
        }

        if start.number == 0 {
            // An uncounted start is not recorded, since later starts can't be compared with it.
            return Ok(false);
        }

        self.peers.insert(peer, start);
        if self.peers.len() > PEERS_MAX {
            // Ids are assigned in increasing order, so the lowest id most likely belongs to a node that is gone.
            let first = self.peers.keys().copied().find(|known| *known != peer);
            if let Some(first) = first {
                self.peers.remove(&first);
            }
        }
        Ok(true)
    }

    /// Frees space in the startup history file by dropping the entries of peers that are no longer members, so that a
    /// new peer doesn't make the file grow. Does nothing while fewer than `RELEASED_PEERS_MAX` peers are recorded,
    /// which is the capacity of the file at its original size.
    pub fn make_room(&mut self, is_member: impl Fn(NodeId) -> bool) {
        if self.peers.len() >= RELEASED_PEERS_MAX {
            self.peers.retain(|peer, _| is_member(*peer));
        }
    }

    /// Returns whether `peer` has restarted since the process identified by `start` was launched. If so, messages from
    /// that old process must be ignored.
    #[must_use]
    pub fn is_over(&self, peer: NodeId, start: Start) -> bool {
        start.number > 0 && self.known(peer).is_some_and(|known| known.run != start.run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(3);

    fn started(times: u64) -> Starts {
        let mut starts = Starts::default();
        (1..=times).for_each(|run| starts.begin(100 + run));
        starts
    }

    #[test]
    fn each_start_has_a_higher_number_and_lists_the_earlier_ones() {
        let mut starts = started(2);
        assert_eq!(
            *starts.own(),
            Introduction { start: Start { number: 2, run: 102 }, earlier: vec![Start { number: 1, run: 101 }] }
        );
        starts.count_up();
        assert_eq!(starts.own().start, Start { number: 3, run: 102 });
        let many = started(EARLIER_STARTS_MAX as u64 + 9);
        assert_eq!((many.own().earlier.len(), many.own().earlier[0].run), (EARLIER_STARTS_MAX, 109));
    }

    #[test]
    fn a_restart_is_accepted_and_an_older_copy_is_always_rejected() {
        let mut receiver = started(1);
        let mut node = started(4);
        let mut copy = node.clone();
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(false), "the next connection says nothing new");
        node.begin(7);
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
        assert_eq!(receiver.meet(PEER, copy.own(), false), Err(Refusal::OlderCopy { node: PEER }), "a lower number");
        for run in 1_000..1_010 {
            copy.begin(run);
            assert_eq!(receiver.meet(PEER, copy.own(), false), Err(Refusal::OlderCopy { node: PEER }), "{copy:?}");
        }
        node.begin(8);
        assert_eq!(
            receiver.meet(PEER, node.own(), false),
            Ok(true),
            "the directory that remained in use is still accepted"
        );
    }

    #[test]
    fn a_copy_of_a_running_node_is_rejected_and_is_outdated_after_two_increments() {
        let mut receiver = started(1);
        let mut node = started(4);
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
        let mut copy = node.clone();
        copy.begin(9);
        assert_eq!(receiver.meet(PEER, copy.own(), true), Err(Refusal::StillRuns { node: PEER }));
        node.count_up();
        assert_eq!(receiver.meet(PEER, node.own(), true), Ok(true));
        for run in 10..20 {
            assert_eq!(receiver.meet(PEER, copy.own(), false), Err(Refusal::OlderCopy { node: PEER }), "{copy:?}");
            copy.begin(run);
        }
        node.begin(20);
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
    }

    #[test]
    fn a_run_may_lag_its_own_start_number_by_only_one_increment() {
        let mut receiver = started(1);
        let mut node = started(4);
        let before = node.clone();
        for expected in [Ok(false), Err(Refusal::OlderCopy { node: PEER })] {
            node.count_up();
            assert_eq!(receiver.meet(PEER, node.own(), true), Ok(true));
            assert_eq!(receiver.meet(PEER, before.own(), true), expected);
        }
    }

    #[test]
    fn a_node_with_too_many_starts_to_list_is_checked_by_its_number() {
        let mut receiver = started(1);
        let mut node = started(2);
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
        (0..=EARLIER_STARTS_MAX as u64).for_each(|run| node.begin(1_000 + run));
        assert!(node.own().earlier.iter().all(|before| before.run != 102));
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
    }

    #[test]
    fn the_starts_of_former_peers_are_evicted() {
        let mut receiver = started(1);
        let node = started(1);
        let last = NodeId(3 * PEERS_MAX as u64);
        (1..=last.0).for_each(|peer| assert_eq!(receiver.meet(NodeId(peer), node.own(), false), Ok(true)));
        assert_eq!((receiver.peers.len(), receiver.known(last)), (PEERS_MAX, Some(node.own().start)));
        receiver.make_room(|peer| peer == last);
        assert_eq!(receiver.peers.len(), 1);
        receiver.make_room(|_| false);
        assert_eq!(receiver.peers.len(), 1, "there is room");
    }

    #[test]
    fn a_build_without_start_counts_is_accepted_and_clears_no_known_start() {
        let mut receiver = started(1);
        let node = started(4);
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
        assert_eq!(receiver.meet(PEER, &Introduction::default(), true), Ok(false));
        assert_eq!(receiver.known(PEER), Some(node.own().start));
        assert!(!receiver.is_over(PEER, Start::default()));
        assert!(!receiver.is_over(PEER, node.own().start));
        assert!(receiver.is_over(PEER, Start { run: 5, ..node.own().start }));
    }

    #[test]
    fn a_start_on_a_full_disk_is_counted_once_space_is_free() {
        let mut receiver = started(1);
        let mut node = Starts::uncounted(7);
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(false));
        node.count_up();
        assert_eq!(receiver.meet(PEER, node.own(), true), Ok(true));
        assert_eq!(receiver.meet(PEER, Starts::uncounted(7).own(), true), Ok(false), "a greeting that was under way");
        node.begin(8);
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
    }

    #[test]
    fn a_copy_that_lost_its_starts_is_refused_also_while_its_disk_is_full() {
        let mut receiver = started(1);
        let node = started(4);
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
        for copy in [Starts::uncounted(9), started(1)] {
            assert_eq!(receiver.meet(PEER, copy.own(), false), Err(Refusal::OlderCopy { node: PEER }));
        }
    }

    #[test]
    fn a_forged_highest_number_never_wraps_and_its_next_start_is_refused() {
        let mut receiver = started(1);
        let mut node = started(1);
        node.own.start.number = u64::MAX;
        assert_eq!(receiver.meet(PEER, node.own(), false), Ok(true));
        assert_eq!(receiver.meet(PEER, node.own(), true), Ok(false));

        node.count_up();
        node.begin(7);
        assert_eq!(node.own().start.number, u64::MAX);
        assert_eq!(receiver.meet(PEER, node.own(), false), Err(Refusal::OlderCopy { node: PEER }));
    }
}
