//! The reports of a shard's replicas on their checkpoints, and the verdicts that follow from them.
//!
//! Verdicts are pure functions of the reports, the same at every replica. The actions that a replica takes on them are
//! told in [`super`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{
    model::{
        configuration::Configuration,
        types::{Digest, LogIndex, ReplicaId, Time},
    },
    storage::log::record::Boundary,
    turn::message::{MARKS_TOLD_MAX, MarkDigest, MarkReport},
};

/// A voter that asks for a state for so many microseconds has none. One late question proves nothing.
const STATELESS_MICROS: u64 = 5_000_000;

/// The checkpoints of this replica, the reports of the others, and the counters by which marks are asked for.
#[derive(Debug, Default)]
pub(in crate::replica::machine) struct Consistency {
    /// This replica's checkpoints, the newest last; at most [`MARKS_TOLD_MAX`].
    pub(super) own: VecDeque<OwnCheckpoint>,
    /// The last report of each other replica.
    pub(super) reports: BTreeMap<ReplicaId, Report>,
    /// Replicas that have asked for a state, and reported no checkpoint since.
    pub(super) asking: BTreeMap<ReplicaId, Asking>,
    /// The last mark that this replica was too busy for.
    pub(super) skipped: LogIndex,
    /// The newest checkpoint that is being noted on the disk as confirmed.
    pub(super) noting: Option<LogIndex>,
    /// The newest mark at which digests contradict each other, while no majority confirms it or a newer one.
    pub(super) disputed: Option<LogIndex>,
    /// Marks asked for in this dispute.
    pub(super) dispute_marks: u32,
    /// Ticks since a mark was proposed that is not applied yet.
    pub(super) outstanding_ticks: Option<u64>,
    /// Ticks since the last mark was applied.
    pub(super) since_mark_ticks: u64,
    /// Ticks since this replica last reported to the others.
    pub(super) since_told_ticks: u64,
    /// Ticks since it last asked the leader for a mark.
    pub(super) since_asked_ticks: u64,
    /// Ticks until another replica may have a mark made again.
    pub(super) until_heeding_ticks: u64,
    /// Ticks in a row at its bounds.
    pub(super) full_ticks: u64,
}

#[derive(Debug)]
pub(super) struct OwnCheckpoint {
    pub(super) place: Boundary,
    pub(super) digest: Digest,
}

/// When a replica asked for a state first, and when last.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asking {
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
pub(super) enum Verdict {
    /// No voter contradicts, but those that agree are no majority yet.
    Open,
    /// A majority of the voters agrees.
    Confirmed,
    /// A voter contradicts, and there is no majority either way.
    Split,
    /// A majority of the voters, this replica not counted, agrees on another digest.
    Against(Digest),
}

impl Consistency {
    /// The state is lost, and its checkpoints are forgotten. The reports of others stay true.
    pub(in crate::replica::machine) fn lose_state(&mut self) {
        self.own.clear();
        self.noting = None;
        self.disputed = None;
        self.outstanding_ticks = None;
    }

    /// In a joint configuration a majority of each half of the voters is needed.
    pub(super) fn verdict(&self, own: &OwnCheckpoint, me: ReplicaId, configuration: &Configuration) -> Verdict {
        let said = |voter: ReplicaId| self.reports.get(&voter).and_then(|report| report.digest_at(own.place.index));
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
            return Verdict::Against(*digest);
        }
        let agrees = |voter: ReplicaId| voter == me || said(voter) == Some(own.digest);
        let is_undisputed =
            others.is_empty() && configuration.all_voters().all(|voter| agrees(voter) || self.has_no_state(voter));
        if configuration.is_majority(agrees) || is_undisputed {
            Verdict::Confirmed
        } else if others.is_empty() {
            Verdict::Open
        } else {
            Verdict::Split
        }
    }

    /// Whether a replica has asked for a state for so long that it has none.
    fn has_no_state(&self, other: ReplicaId) -> bool {
        self.asking.get(&other).is_some_and(|asking| asking.last.micros_since(asking.first) >= STATELESS_MICROS)
    }

    /// Whether another replica has reported another digest for the newest checkpoint that both hold.
    pub(super) fn is_contradicted_by(&self, other: ReplicaId) -> bool {
        let Some(report) = self.reports.get(&other) else { return false };
        self.own.iter().rev().find_map(|own| Some(report.digest_at(own.place.index)? != own.digest)) == Some(true)
    }

    /// The voters that are known to hold a checkpoint at an index, with its digest.
    pub(super) fn held_at(
        &self,
        index: LogIndex,
        me: ReplicaId,
        configuration: &Configuration,
    ) -> Vec<(ReplicaId, Digest)> {
        let own = self.own.iter().find(|own| own.place.index == index).map(|own| own.digest);
        let said = |voter: &ReplicaId| self.reports.get(voter).and_then(|report| report.digest_at(index));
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
        let told = self.reports.values().flat_map(|report| &report.checkpoints).map(|mark| mark.index);
        let is_news = |index: &LogIndex| Some(*index) > above;
        let is_contested = |index: &LogIndex| {
            let held = self.held_at(*index, me, configuration);
            let is_agreed = |digest: Digest| configuration.is_majority(|voter| held.contains(&(voter, digest)));
            !held.iter().any(|(_, digest)| is_agreed(*digest))
                && held.iter().any(|(_, digest)| held.iter().any(|(_, other)| other != digest))
        };
        told.filter(is_news).filter(is_contested).max()
    }

    /// Keeps the newest checkpoints, and those that something still depends on.
    pub(super) fn forget_oldest(&mut self, confirmed: Option<LogIndex>) {
        let kept = [confirmed, self.noting, self.disputed];
        while self.own.len() > MARKS_TOLD_MAX {
            let oldest = self.own.iter().position(|own| !kept.contains(&Some(own.place.index)));
            self.own.remove(oldest.unwrap_or(0));
        }
    }

    pub(super) fn report(&self, number: u64, wants_mark: bool, wants_answer: bool) -> MarkReport {
        let told = self.own.iter().map(|own| MarkDigest { index: own.place.index, digest: own.digest });
        MarkReport { number, checkpoints: told.collect(), skipped: self.skipped, wants_mark, wants_answer }
    }
}
