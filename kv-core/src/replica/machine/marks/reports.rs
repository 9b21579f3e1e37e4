//! The checkpoint digest reports of a shard's replicas, and the conclusions drawn from them.
//!
//! The conclusions are pure functions of the reports, so they are the same on every replica. [`super`] describes how a
//! replica acts on them.
//!
//! # Why this is correct
//!
//! - A report states a fact about the past: that replica had this digest at this index. Delayed, duplicated or lost
//!   reports can postpone a conclusion, but can't change it. A replica whose state was replaced reports its new digests
//!   under a higher report number, and an older report that arrives later is dropped.
//! - A checkpoint only contains applied entries, which are committed. A mark that is overwritten by another leader
//!   never produced a checkpoint.
//! - A state that a replica copied from another was already confirmed, so counting the copy can't confirm a wrong
//!   state. A leader with a wrong state can only send correct checkpoints and the log after them. A follower that
//!   receives those ends up with the correct state, and outvotes the leader.
//! - Two marks may be in flight, and a replica that is busy with the first skips the second. The leader delays the next
//!   mark until all responsive replicas have reported, so that slow replicas don't alternate between different marks
//!   without any reaching a quorum.
//!
//! # Caveats
//!
//! If a majority of the replicas is wrong, no replica can determine which state is right.
//!
//! A dispute never ends if it is at an index that no correct replica has reached. That takes two malicious voters that
//! each report a different digest under their own identity (a single one contradicts nobody at an index where no
//! correct replica has a checkpoint). They can then halt a five-replica shard that the three correct replicas could
//! otherwise run. A replica can't use its own log to distinguish this from a real dispute, because a lagging replica
//! has fewer entries than the others checkpointed, as does a leader that committed in its term and was since deposed
//! without knowing. Only an index that a leader confirms with its own ReadIndex round after the reports arrived is
//! guaranteed to be above every real mark. That confirmation would also have to reach the followers, which each decide
//! independently, and it would only guard against voters that can already do far worse, such as voting twice.
//! Restarting the correct replicas once the malicious ones are gone ends such a dispute.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{
    model::{
        configuration::Configuration,
        types::{Digest, LogIndex, ReplicaId, Time},
    },
    storage::log::record::Boundary,
    turn::message::{MarkDigest, REPORTED_MARKS_MAX},
};

/// How long a voter must keep requesting a copy of the shard's state before it is considered to have lost its own, in
/// microseconds. A single request isn't enough, because it could be an old, delayed message.
const STATELESS_MICROS: u64 = 5_000_000;

/// The checkpoint digests of a shard's replicas, as known to one replica.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// This replica's own checkpoints, oldest first. Holds at most [`REPORTED_MARKS_MAX`].
    pub(super) own: VecDeque<OwnCheckpoint>,
    /// The latest digest report from each other replica.
    pub(super) others: BTreeMap<ReplicaId, Report>,
    /// The replicas that requested a copy of the shard's state after losing their own, and haven't reported a
    /// checkpoint since.
    pub(super) state_requests: BTreeMap<ReplicaId, StateRequestTimes>,
}

#[derive(Debug)]
pub(super) struct OwnCheckpoint {
    pub(super) boundary: Boundary,
    pub(super) digest: Digest,
}

/// When a replica that lost its state first requested a copy from this replica, and when it last did so.
#[derive(Clone, Copy, Debug)]
pub(super) struct StateRequestTimes {
    pub(super) first: Time,
    pub(super) last: Time,
}

#[derive(Debug)]
pub(super) struct Report {
    pub(super) number: u64,
    pub(super) checkpoints: Vec<MarkDigest>,
    pub(super) skipped: LogIndex,
}

impl Report {
    pub(super) fn digest_at(&self, index: LogIndex) -> Option<Digest> {
        self.checkpoints.iter().find(|mark| mark.index == index).map(|mark| mark.digest)
    }

    /// Returns whether the report's sender has taken or skipped a checkpoint at log index `index` or later.
    pub(super) fn has_answered(&self, index: LogIndex) -> bool {
        self.skipped >= index || self.checkpoints.last().is_some_and(|mark| mark.index >= index)
    }
}

/// The result of comparing one of this replica's checkpoints with the other voters' digests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Agreement {
    /// No voter contradicts the digest, but those that agree don't form a quorum yet.
    Undecided,
    /// A quorum of the voters has the same digest, or all voters that have a state do.
    Confirmed,
    /// A voter has a different digest, and there is no quorum either way.
    Split,
    /// A quorum of the voters, not counting this replica, agrees on a digest that differs from this replica's. Contains
    /// the quorum's digest.
    Outvoted(Digest),
}

impl Reports {
    /// Returns the log index of this replica's newest checkpoint.
    pub(super) fn newest(&self) -> Option<LogIndex> {
        self.own.back().map(|own| own.boundary.index)
    }

    /// Returns this replica's checkpoint at `index`, if it is still tracked.
    pub(super) fn own_at(&self, index: LogIndex) -> Option<&OwnCheckpoint> {
        self.own.iter().find(|own| own.boundary.index == index)
    }

    /// Compares one of this replica's checkpoints with the digests that the other voters reported. A joint
    /// configuration requires a quorum of both the old and the new voters.
    pub(super) fn agreement(&self, own: &OwnCheckpoint, me: ReplicaId, configuration: &Configuration) -> Agreement {
        let reported_digest =
            |voter: ReplicaId| self.others.get(&voter).and_then(|report| report.digest_at(own.boundary.index));
        let others: BTreeSet<Digest> = configuration
            .all_voters()
            .filter(|voter| *voter != me)
            .filter_map(reported_digest)
            .filter(|digest| *digest != own.digest)
            .collect();

        let is_against = |digest: &&Digest| {
            configuration.is_majority(|voter| voter != me && reported_digest(voter) == Some(**digest))
        };
        // A single differing replica shows that some state is wrong, but not which. Only a quorum of the others can
        // show that.
        if let Some(digest) = others.iter().find(is_against) {
            return Agreement::Outvoted(*digest);
        }

        let agrees = |voter: ReplicaId| voter == me || reported_digest(voter) == Some(own.digest);
        // Voters without a state don't get one until a checkpoint is confirmed, so waiting for them would deadlock.
        let is_undisputed =
            others.is_empty() && configuration.all_voters().all(|voter| agrees(voter) || self.has_no_state(voter));
        if configuration.is_majority(agrees) || is_undisputed {
            Agreement::Confirmed
        } else if others.is_empty() {
            Agreement::Undecided
        } else {
            Agreement::Split
        }
    }

    /// Returns whether the replica `other` has been requesting a copy of the shard's state for long enough to conclude
    /// that it lost its own.
    fn has_no_state(&self, other: ReplicaId) -> bool {
        self.state_requests.get(&other).is_some_and(|asking| asking.last.micros_since(asking.first) >= STATELESS_MICROS)
    }

    /// Returns whether the replica `other` reported a different digest for the newest checkpoint that both replicas
    /// have.
    pub(super) fn is_contradicted_by(&self, other: ReplicaId) -> bool {
        let Some(report) = self.others.get(&other) else { return false };
        self.own.iter().rev().find_map(|own| Some(report.digest_at(own.boundary.index)? != own.digest)) == Some(true)
    }

    /// Returns the voters that are known to have a checkpoint at `index`, each with its digest.
    pub(super) fn voter_digests_at(
        &self,
        index: LogIndex,
        me: ReplicaId,
        configuration: &Configuration,
    ) -> Vec<(ReplicaId, Digest)> {
        let own = self.own_at(index).map(|own| own.digest);
        let reported_digest = |voter: &ReplicaId| self.others.get(voter).and_then(|report| report.digest_at(index));
        let of = |voter: &ReplicaId| if *voter == me { own } else { reported_digest(voter) };
        configuration.all_voters().filter_map(|voter| Some((voter, of(&voter)?))).collect()
    }

    /// Returns the highest log index after `above` at which the voters reported conflicting checkpoint digests and no
    /// digest has a quorum. This includes indexes at which this replica has no checkpoint.
    pub(super) fn contested_above(
        &self,
        above: Option<LogIndex>,
        me: ReplicaId,
        configuration: &Configuration,
    ) -> Option<LogIndex> {
        let reported_indexes = self.others.values().flat_map(|report| &report.checkpoints).map(|mark| mark.index);
        let is_newer = |index: &LogIndex| Some(*index) > above;
        let is_contested = |index: &LogIndex| {
            let held = self.voter_digests_at(*index, me, configuration);
            let is_agreed = |digest: Digest| configuration.is_majority(|voter| held.contains(&(voter, digest)));
            !held.iter().any(|(_, digest)| is_agreed(*digest))
                && held.iter().any(|(_, digest)| held.iter().any(|(_, other)| other != digest))
        };
        reported_indexes.filter(is_newer).filter(is_contested).max()
    }

    /// Evicts this replica's oldest checkpoints until the rest fit in a report, sparing those at the indexes in `kept`.
    pub(super) fn evict_oldest(&mut self, kept: [Option<LogIndex>; 3]) {
        while self.own.len() > REPORTED_MARKS_MAX {
            let oldest = self.own.iter().position(|own| !kept.contains(&Some(own.boundary.index)));
            self.own.remove(oldest.unwrap_or(0));
        }
    }

    /// Returns this replica's checkpoint digests, for reporting to the other replicas.
    pub(super) fn own_digests(&self) -> Vec<MarkDigest> {
        debug_assert!(self.own.len() <= REPORTED_MARKS_MAX, "other replicas refuse a longer report");
        self.own.iter().map(|own| MarkDigest { index: own.boundary.index, digest: own.digest }).collect()
    }
}
