//! Counts the starts of a data directory, so that peers notice an older copy of it.
//!
//! Invariant: each peer that has seen a later start of a directory refuses an older copy of it. Such a copy has
//! forgotten votes and acknowledgements, and nothing in it shows that. The peers find out by comparing starts. Each
//! start gets a number, one above the last, and a random number, its *run*. Both are synced before the first greeting,
//! which contains them and the earlier starts. Each node stores the last known start of every peer, synced. It accepts
//! another start only if that is a later one of the same directory: its number must be higher, and the known start must
//! be among its earlier ones. The number alone is not enough, because it also grows if a supervisor restarts a copy
//! again and again. A running node increases its number regularly, so that a copy of its directory soon has an old one.
//!
//! Invariant: if two processes use the same directory, a peer accepts only one of them. It refuses the later start as
//! long as the main connection to the earlier one is up. After
//! [`STILL_RUNS_MICROS`](super::STILL_RUNS_MICROS) of such refusals the later process marks its directory as a copy and
//! ends.
//!
//! *Limits.* A copy that was made after the last increase can't be told apart here; only a leader's heartbeat may
//! [expose it](crate::io::Notice::RolledBack). A start that was only seen by peers that
//! are down now is not known to the others. A node without peers has no one to ask. If a directory was started more
//! than [`EARLIER_STARTS_MAX`] times since a peer last saw it, only the number is compared.
//! A build that does not count starts sends the default
//! [`Start`], and is always accepted. If an older copy is accepted in one of these cases, the node can give a vote
//! twice, and an acknowledged write can be lost when another node fails or is cut off.

use std::collections::BTreeMap;

use super::{ClusterIncarnation, Refusal};
use crate::model::{level::Level, types::NodeId};

/// Number of earlier starts that a directory remembers. The oldest ones are forgotten.
pub const EARLIER_STARTS_MAX: usize = 64;
/// Number of peers whose last known start a directory remembers. Of more, that with the lowest id is forgotten.
pub const PEERS_MAX: usize = Level::NEWEST.members_max();
/// Released builds refuse a file with more peers.
pub(super) const RELEASED_PEERS_MAX: usize = 100;
/// Time in microseconds after which a running node increases its number.
pub const INCREMENT_INTERVAL_MICROS: u64 = 60_000_000;

/// One start of a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Start {
    /// Its number, including the increases since the start; 0 if the disk had no room to count, or the build does not
    /// count. A forged number saturates instead of wrapping to 0, so peers refuse the start after it.
    pub number: u64,
    /// Its random number; 0 if its build does not count.
    pub run: u64,
}

/// A start, as a node sends it in its greeting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Introduction {
    /// The start.
    pub start: Start,
    /// The starts before it, each with its last number, the newest last: at most [`EARLIER_STARTS_MAX`].
    pub earlier: Vec<Start>,
}

/// The starts that a data directory remembers: its own, and the last known one of each peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Starts {
    pub(super) own: Introduction,
    pub(super) peers: BTreeMap<NodeId, Start>,
    pub(super) refused_by: Option<NodeId>,
    pub(super) cluster_incarnation: ClusterIncarnation,
    pub(super) is_recovering: bool,
}

impl Starts {
    /// The starts of a directory on a full disk, where they can't be stored yet. Until then the node sends the number
    /// 0.
    #[must_use]
    pub fn uncounted(run: u64) -> Self {
        Self { own: Introduction { start: Start { number: 0, run }, earlier: Vec::new() }, ..Self::default() }
    }

    /// Counts a new start. It must be stored before it is sent to any peer.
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

    /// Increases the number, after the node has run for [`INCREMENT_INTERVAL_MICROS`]. It must be stored before it is sent to any
    /// peer.
    pub fn count_up(&mut self) {
        self.own.start.number = self.own.start.number.saturating_add(1);
    }

    /// The start of this node, for its greeting.
    #[must_use]
    pub fn own(&self) -> &Introduction {
        &self.own
    }

    /// The peer that refused this directory as a copy. Such a directory must not be used again.
    #[must_use]
    pub fn refused_by(&self) -> Option<NodeId> {
        self.refused_by
    }

    /// Marks this directory as a copy. The mark is part of the starts, so that it needs no room on the disk, and is
    /// gone once the right directory is copied over this one.
    pub fn mark_as_copy(&mut self, by: NodeId) {
        self.refused_by = Some(by);
    }

    /// The name of [`Self::cluster_incarnation`] in release 0.1.1.
    #[doc(hidden)]
    #[must_use]
    pub fn life(&self) -> ClusterIncarnation {
        self.cluster_incarnation
    }

    /// The incarnation of the cluster in which the directory takes part.
    #[must_use]
    pub fn cluster_incarnation(&self) -> ClusterIncarnation {
        self.cluster_incarnation
    }

    /// Notes in which incarnation of its cluster the node joins it.
    pub fn join(&mut self, cluster_incarnation: ClusterIncarnation) {
        self.cluster_incarnation = cluster_incarnation;
    }

    /// Whether a recovery of the cluster has begun to change the directory and did not end.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// Begins a recovery of the cluster with a new incarnation. Starts count within an incarnation: those of peers are forgotten, and
    /// whoever has refused the directory as a copy no longer counts.
    pub fn begin_recovery(&mut self, cluster_incarnation: ClusterIncarnation) {
        *self =
            Self { own: std::mem::take(&mut self.own), cluster_incarnation, is_recovering: true, ..Self::default() };
    }

    /// Ends a recovery: the directory may be used again.
    pub fn end_recovery(&mut self) {
        self.is_recovering = false;
    }

    /// The last known start of a peer.
    #[must_use]
    pub fn known(&self, peer: NodeId) -> Option<Start> {
        self.peers.get(&peer).copied()
    }

    /// Judges the start of a peer. `known_answers` says whether the last known start of this peer still answers.
    /// Returns `true` if the new start must be stored before any message of the peer is accepted.
    ///
    /// # Errors
    /// The reason, if the peer is refused.
    pub fn meet(&mut self, peer: NodeId, met: &Introduction, known_answers: bool) -> Result<bool, Refusal> {
        let start = met.start;
        if start == Start::default() {
            return Ok(false);
        }

        if let Some(known) = self.known(peer) {
            // The same run greets again, as after a broken connection.
            if start.run == known.run {
                // A greeting may arrive after one later increase, but not after two. Further back means that the
                // directory was replaced while the node ran.
                if start.number.saturating_add(1) < known.number {
                    return Err(Refusal::OlderCopy { node: peer });
                }
                if start.number <= known.number {
                    return Ok(false);
                }
            } else {
                // Another run must descend from the known one. A directory that lists the known run with a lower number
                // was copied in the middle of that run. A full list may have forgotten the run.
                let goes_on = |before: &Start| before.run == known.run && before.number >= known.number;
                let is_known = met.earlier.iter().any(|before| before.run == known.run);
                let descends =
                    met.earlier.iter().any(goes_on) || (!is_known && met.earlier.len() >= EARLIER_STARTS_MAX);
                if start.number <= known.number || !descends {
                    point!(OlderCopyRefused);
                    return Err(Refusal::OlderCopy { node: peer });
                }

                // The start is a later one, but the earlier process still answers: two processes use one directory.
                if known_answers {
                    point!(SecondStartRefused);
                    return Err(Refusal::StillRuns { node: peer });
                }
            }
        }

        if start.number == 0 {
            // There is nothing to compare a later start with.
            return Ok(false);
        }

        self.peers.insert(peer, start);
        if self.peers.len() > PEERS_MAX {
            // Ids grow, so the lowest one is most likely that of a node that is gone.
            let first = self.peers.keys().copied().find(|known| *known != peer);
            if let Some(first) = first {
                self.peers.remove(&first);
            }
        }
        Ok(true)
    }

    /// Forgets peers that are no members any more, before another one would make the file grow.
    pub fn make_room(&mut self, is_member: impl Fn(NodeId) -> bool) {
        if self.peers.len() >= RELEASED_PEERS_MAX {
            self.peers.retain(|peer, _| is_member(*peer));
        }
    }

    /// Whether a later start of the peer has been accepted than the one with this run. Messages of the older start must
    /// then be ignored.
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
    fn a_restart_is_met_and_an_older_copy_is_refused_however_often_it_starts() {
        let mut judge = started(1);
        let mut node = started(4);
        let mut copy = node.clone();
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(false), "the next connection says nothing new");
        node.begin(7);
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
        assert_eq!(judge.meet(PEER, copy.own(), false), Err(Refusal::OlderCopy { node: PEER }), "a lower number");
        for run in 1_000..1_010 {
            copy.begin(run);
            assert_eq!(judge.meet(PEER, copy.own(), false), Err(Refusal::OlderCopy { node: PEER }), "{copy:?}");
        }
        node.begin(8);
        assert_eq!(
            judge.meet(PEER, node.own(), false),
            Ok(true),
            "the directory that remained in use is still accepted"
        );
    }

    #[test]
    fn a_copy_of_a_running_node_is_refused_while_that_answers_and_behind_after_two_counts() {
        let mut judge = started(1);
        let mut node = started(4);
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
        let mut copy = node.clone();
        copy.begin(9);
        assert_eq!(judge.meet(PEER, copy.own(), true), Err(Refusal::StillRuns { node: PEER }));
        node.count_up();
        assert_eq!(judge.meet(PEER, node.own(), true), Ok(true));
        for run in 10..20 {
            assert_eq!(judge.meet(PEER, copy.own(), false), Err(Refusal::OlderCopy { node: PEER }), "{copy:?}");
            copy.begin(run);
        }
        node.begin(20);
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
    }

    #[test]
    fn one_run_may_be_overtaken_by_its_own_count_and_not_fall_back() {
        let mut judge = started(1);
        let mut node = started(4);
        let before = node.clone();
        for expected in [Ok(false), Err(Refusal::OlderCopy { node: PEER })] {
            node.count_up();
            assert_eq!(judge.meet(PEER, node.own(), true), Ok(true));
            assert_eq!(judge.meet(PEER, before.own(), true), expected);
        }
    }

    #[test]
    fn a_node_with_too_many_starts_to_list_is_judged_by_its_number() {
        let mut judge = started(1);
        let mut node = started(2);
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
        (0..=EARLIER_STARTS_MAX as u64).for_each(|run| node.begin(1_000 + run));
        assert!(node.own().earlier.iter().all(|before| before.run != 102));
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
    }

    #[test]
    fn nodes_that_come_and_go_are_forgotten() {
        let mut judge = started(1);
        let node = started(1);
        let last = NodeId(3 * PEERS_MAX as u64);
        (1..=last.0).for_each(|peer| assert_eq!(judge.meet(NodeId(peer), node.own(), false), Ok(true)));
        assert_eq!((judge.peers.len(), judge.known(last)), (PEERS_MAX, Some(node.own().start)));
        judge.make_room(|peer| peer == last);
        assert_eq!(judge.peers.len(), 1);
        judge.make_room(|_| false);
        assert_eq!(judge.peers.len(), 1, "there is room");
    }

    #[test]
    fn a_build_that_does_not_count_is_taken_as_it_is_and_forgets_nothing() {
        let mut judge = started(1);
        let node = started(4);
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
        assert_eq!(judge.meet(PEER, &Introduction::default(), true), Ok(false));
        assert_eq!(judge.known(PEER), Some(node.own().start));
        assert!(!judge.is_over(PEER, Start::default()));
        assert!(!judge.is_over(PEER, node.own().start));
        assert!(judge.is_over(PEER, Start { run: 5, ..node.own().start }));
    }

    #[test]
    fn a_start_on_a_full_disk_is_counted_once_space_is_free() {
        let mut judge = started(1);
        let mut node = Starts::uncounted(7);
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(false));
        node.count_up();
        assert_eq!(judge.meet(PEER, node.own(), true), Ok(true));
        assert_eq!(judge.meet(PEER, Starts::uncounted(7).own(), true), Ok(false), "a greeting that was under way");
        node.begin(8);
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
    }

    #[test]
    fn a_copy_that_lost_its_starts_is_refused_also_while_its_disk_is_full() {
        let mut judge = started(1);
        let node = started(4);
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
        for copy in [Starts::uncounted(9), started(1)] {
            assert_eq!(judge.meet(PEER, copy.own(), false), Err(Refusal::OlderCopy { node: PEER }));
        }
    }

    #[test]
    fn a_forged_highest_number_never_wraps_and_its_next_start_is_refused() {
        let mut judge = started(1);
        let mut node = started(1);
        node.own.start.number = u64::MAX;
        assert_eq!(judge.meet(PEER, node.own(), false), Ok(true));
        assert_eq!(judge.meet(PEER, node.own(), true), Ok(false));

        node.count_up();
        node.begin(7);
        assert_eq!(node.own().start.number, u64::MAX);
        assert_eq!(judge.meet(PEER, node.own(), false), Err(Refusal::OlderCopy { node: PEER }));
    }
}
