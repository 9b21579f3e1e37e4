//! The reports of a shard's replicas on their checkpoints, and the verdicts that follow from them.
//!
//! Verdicts are pure functions of the reports, the same at every replica. The actions that a replica takes on them are
//! told in [`super`].
//!
//! # Why it holds
//!
//! - A report is a fact about the past: at this index that replica held this digest. Reports that are late, doubled or
//!   lost can delay a verdict, not turn it. A replica whose state was replaced reports what it holds now, under a
//!   higher number; an older report that comes later is dropped.
//! - A checkpoint is made of applied entries, which are committed: a mark that another leader overwrites froze nothing.
//! - A state that a replica took over from another was confirmed before, so that counting the copy confirms no wrong
//!   state. A wrong leader has only right checkpoints to give, and the log above them: a follower that takes them
//!   becomes right, and outvotes it.
//! - Two marks may be in flight; a replica busy with the first skips the second. The leader waits with the next until
//!   the replicas that answer have answered, so that slow replicas don't take turns at different marks, none with a
//!   majority.
//!
//! # Caveats
//!
//! Where a majority is wrong, no replica can know which state is right.
//!
//! A dispute does not end if it stands at an index that no honest replica has reached. Two voters must lie for that,
//! each in its own name and not the same (a single one contradicts nobody where no honest one holds a checkpoint), and
//! stop a shard of five that their three honest peers could otherwise run. A replica can't tell it from an honest
//! dispute by its own log: a replica that lags has less than others froze, and so has a leader that has committed in
//! its term and was deposed since without knowing. Only an index that a leader has proven after the reports came, by a
//! round of its own, lies above every honest mark. That proof would have to reach the followers too, each of which
//! judges by itself, and it would guard against voters that can do far worse, as vote twice. Restarting the honest
//! replicas, with the liars gone, ends such a dispute.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{
    model::{
        configuration::Configuration,
        types::{Digest, LogIndex, ReplicaId, Time},
    },
    storage::log::record::Boundary,
    turn::message::{MarkDigest, REPORTED_MARKS_MAX},
};

/// A voter that requests a state for so many microseconds has none. One late request proves nothing.
const STATELESS_MICROS: u64 = 5_000_000;

/// The digests of a shard's checkpoints, as far as one replica knows them.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// This replica's checkpoints, the newest last; at most [`REPORTED_MARKS_MAX`].
    pub(super) own: VecDeque<OwnCheckpoint>,
    /// The last report of each other replica.
    pub(super) others: BTreeMap<ReplicaId, Report>,
    /// Replicas that have requested a state, and reported no checkpoint since.
    pub(super) state_requests: BTreeMap<ReplicaId, StateRequestTimes>,
}

#[derive(Debug)]
pub(super) struct OwnCheckpoint {
    pub(super) boundary: Boundary,
    pub(super) digest: Digest,
}

/// When a replica requested a state first, and when last.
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

    /// Whether its replica has reported on this mark, or skipped it.
    pub(super) fn has_answered(&self, index: LogIndex) -> bool {
        self.skipped >= index || self.checkpoints.last().is_some_and(|mark| mark.index >= index)
    }
}

/// The verdict of the reports on one checkpoint of this replica's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Agreement {
    /// No voter contradicts, but those that agree are no majority yet.
    Undecided,
    /// A majority of the voters agrees.
    Confirmed,
    /// A voter contradicts, and there is no majority either way.
    Split,
    /// A majority of the voters, this replica not counted, agrees on another digest.
    Outvoted(Digest),
}

impl Reports {
    /// The index of this replica's newest checkpoint.
    pub(super) fn newest(&self) -> Option<LogIndex> {
        self.own.back().map(|own| own.boundary.index)
    }

    /// This replica's checkpoint at an index.
    pub(super) fn own_at(&self, index: LogIndex) -> Option<&OwnCheckpoint> {
        self.own.iter().find(|own| own.boundary.index == index)
    }

    /// In a joint configuration a majority of each half of the voters is needed.
    pub(super) fn agreement(&self, own: &OwnCheckpoint, me: ReplicaId, configuration: &Configuration) -> Agreement {
        let said = |voter: ReplicaId| self.others.get(&voter).and_then(|report| report.digest_at(own.boundary.index));
        let others: BTreeSet<Digest> = configuration
            .all_voters()
            .filter(|voter| *voter != me)
            .filter_map(said)
            .filter(|digest| *digest != own.digest)
            .collect();

        let is_against =
            |digest: &&Digest| configuration.is_majority(|voter| voter != me && said(voter) == Some(**digest));
        // One replica that differs shows that a state is wrong, not which. Only a majority of the others does.
        if let Some(digest) = others.iter().find(is_against) {
            return Agreement::Outvoted(*digest);
        }

        let agrees = |voter: ReplicaId| voter == me || said(voter) == Some(own.digest);
        // Voters without a state get none before a checkpoint is confirmed. To wait for them would be to wait for ever.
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

    /// Whether a replica has requested a state for so long that it has none.
    fn has_no_state(&self, other: ReplicaId) -> bool {
        self.state_requests.get(&other).is_some_and(|asking| asking.last.micros_since(asking.first) >= STATELESS_MICROS)
    }

    /// Whether another replica has reported another digest for the newest checkpoint that both hold.
    pub(super) fn is_contradicted_by(&self, other: ReplicaId) -> bool {
        let Some(report) = self.others.get(&other) else { return false };
        self.own.iter().rev().find_map(|own| Some(report.digest_at(own.boundary.index)? != own.digest)) == Some(true)
    }

    /// The voters that are known to hold a checkpoint at an index, with its digest.
    pub(super) fn held_at(
        &self,
        index: LogIndex,
        me: ReplicaId,
        configuration: &Configuration,
    ) -> Vec<(ReplicaId, Digest)> {
        let own = self.own_at(index).map(|own| own.digest);
        let said = |voter: &ReplicaId| self.others.get(voter).and_then(|report| report.digest_at(index));
        let of = |voter: &ReplicaId| if *voter == me { own } else { said(voter) };
        configuration.all_voters().filter_map(|voter| Some((voter, of(&voter)?))).collect()
    }

    /// The newest index above this one at which this replica holds nothing and others contradict each other, none of
    /// them a majority.
    pub(super) fn contested_above(
        &self,
        above: Option<LogIndex>,
        me: ReplicaId,
        configuration: &Configuration,
    ) -> Option<LogIndex> {
        let told = self.others.values().flat_map(|report| &report.checkpoints).map(|mark| mark.index);
        let is_news = |index: &LogIndex| Some(*index) > above;
        let is_contested = |index: &LogIndex| {
            let held = self.held_at(*index, me, configuration);
            let is_agreed = |digest: Digest| configuration.is_majority(|voter| held.contains(&(voter, digest)));
            !held.iter().any(|(_, digest)| is_agreed(*digest))
                && held.iter().any(|(_, digest)| held.iter().any(|(_, other)| other != digest))
        };
        told.filter(is_news).filter(is_contested).max()
    }

    /// Keeps the newest checkpoints, and those at the indexes `kept`.
    pub(super) fn evict_oldest(&mut self, kept: [Option<LogIndex>; 3]) {
        while self.own.len() > REPORTED_MARKS_MAX {
            let oldest = self.own.iter().position(|own| !kept.contains(&Some(own.boundary.index)));
            self.own.remove(oldest.unwrap_or(0));
        }
    }

    /// The digests to report to other replicas.
    pub(super) fn own_digests(&self) -> Vec<MarkDigest> {
        debug_assert!(self.own.len() <= REPORTED_MARKS_MAX, "other replicas refuse a longer report");
        self.own.iter().map(|own| MarkDigest { index: own.boundary.index, digest: own.digest }).collect()
    }
}
