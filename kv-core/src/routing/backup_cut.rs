//! The caller's side of a [cut](crate::model::backup): which steps to send, and what their answers mean.
//!
//! A cut goes in *rounds*. The caller sends all [`Cut::calls`] at once, and brings all results to [`Cut::advance`]. After an
//! error it sends [`Cut::releases`], and goes on with [`Cut::next_attempt`], a fresh map and a new id.
//!
//! `Prepare` and `Offer` wait for checkpoints, which a node writes one after the other. These two stages therefore take as
//! many rounds as they need, as long as further replicas answer. Each round renews the shards that have answered already.

use std::collections::BTreeMap;

use crate::model::{
    backup::{
        AppliedState, BackupAnswer, BackupStep, HOLD_MICROS_MAX, HOLD_MICROS_MIN, OFFER_ANSWER_MICROS, OfferedFiles,
        PREPARE_ANSWER_MICROS, cover_the_ring,
    },
    error::{Error, ErrorKind},
    shard_map::ShardMap,
    types::{NodeId, ShardId},
};

/// A hold spans two round trips to the leaders and two commits. It is allowed twice that.
const ROUND_TRIPS_IN_A_HOLD: u64 = 8;

/// A step for one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The replica's node.
    pub node: NodeId,
    /// Its shard.
    pub shard: ShardId,
    /// The step.
    pub step: BackupStep,
}

/// A shard's part of a cut.
#[derive(Clone, Debug, Default)]
pub struct ShardCut {
    /// Its state at the mark.
    pub state: AppliedState,
    /// The replicas that keep files of that state, the leader first; at least one.
    pub offers: Vec<(NodeId, OfferedFiles)>,
    /// The nodes of its replicas. Once `Prepare` is answered, the leader is the first.
    nodes: Vec<NodeId>,
    /// Whether a replica has done the step of this stage.
    is_answered: bool,
    /// The nodes that were still working on the step in the last round.
    pending: Vec<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Prepare,
    /// A `Renew` to each leader takes the way of the next three steps, and so measures it.
    Measure,
    Hold,
    Mark,
    Confirm,
    Offer,
    Complete,
}

/// One attempt at a cut.
#[derive(Debug)]
pub struct Cut {
    stage: Stage,
    shards: BTreeMap<ShardId, ShardCut>,
    is_first_round: bool,
    /// The longest hold that the leaders are asked for.
    hold_micros: u64,
    /// The time that the rounds from `Hold` to `Prove` have taken.
    held_micros: u64,
    /// The time since a replica has last done a step.
    stalled_micros: u64,
    stall_timeout_micros: u64,
}

impl Cut {
    /// A cut of all shards of a map. It fails when no replica has done a step for `stall_timeout_micros`.
    #[must_use]
    pub fn new(map: &ShardMap, stall_timeout_micros: u64) -> Self {
        let shards = map.shards.iter().map(|row| (row.shard, ShardCut { nodes: row.nodes(), ..ShardCut::default() }));
        Self {
            stage: Stage::Prepare,
            shards: shards.collect(),
            is_first_round: true,
            hold_micros: HOLD_MICROS_MIN,
            held_micros: 0,
            stalled_micros: 0,
            stall_timeout_micros,
        }
    }

    /// The next attempt after this one has failed.
    #[must_use]
    pub fn next_attempt(&self, map: &ShardMap) -> Self {
        // A round trip tells nothing about slow commits, but a hold that has run out does.
        let needed_micros = if self.may_hold_longer() { 2 * self.held_micros } else { self.hold_micros };
        Self { hold_micros: needed_micros.min(HOLD_MICROS_MAX), ..Self::new(map, self.stall_timeout_micros) }
    }

    /// Whether this attempt has outlasted its hold, and the next one gets a longer one.
    #[must_use]
    pub fn may_hold_longer(&self) -> bool {
        self.held_micros >= self.hold_micros && self.hold_micros < HOLD_MICROS_MAX
    }

    /// No leader has held writes back for longer in this attempt.
    #[must_use]
    pub fn held_micros(&self) -> u64 {
        self.held_micros.min(HOLD_MICROS_MAX)
    }

    /// The parts, once the cut is complete.
    #[must_use]
    pub fn complete(&self) -> Option<&BTreeMap<ShardId, ShardCut>> {
        (self.stage == Stage::Complete).then_some(&self.shards)
    }

    /// The steps of the next round; none if the cut is complete.
    #[must_use]
    pub fn calls(&self) -> Vec<Call> {
        let mut calls = Vec::new();
        for (&shard, part) in &self.shards {
            let steps = part.nodes.iter().filter_map(|&node| Some((node, self.step_for(part, node)?)));
            calls.extend(steps.map(|(node, step)| Call { node, shard, step }));
        }
        calls
    }

    fn step_for(&self, part: &ShardCut, node: NodeId) -> Option<BackupStep> {
        let is_leader = part.nodes.first() == Some(&node);
        let has_offered = part.offers.iter().any(|(other, _)| *other == node);
        match self.stage {
            Stage::Prepare if !part.is_answered => Some(BackupStep::Prepare),
            Stage::Prepare | Stage::Measure => is_leader.then_some(BackupStep::Renew),
            Stage::Hold => is_leader.then_some(BackupStep::Hold { micros: self.hold_micros }),
            Stage::Mark => is_leader.then_some(BackupStep::Mark),
            Stage::Confirm => is_leader.then_some(BackupStep::Prove),
            Stage::Offer if !part.is_answered || part.pending.contains(&node) => {
                Some(BackupStep::Offer(part.state.index))
            }
            Stage::Offer => has_offered.then_some(BackupStep::Renew),
            Stage::Complete => None,
        }
    }

    /// The time after which a call of the next round counts as unanswered. Its result is then a `Timeout`.
    #[must_use]
    pub fn wait_micros(&self) -> u64 {
        match self.stage {
            // The first round also goes to followers. A silent one must not keep all leaders from their checkpoints for long.
            Stage::Prepare if self.is_first_round => PREPARE_ANSWER_MICROS + 3_000_000,
            _ => OFFER_ANSWER_MICROS + 5_000_000,
        }
    }

    /// The steps that free all that the nodes hold for this cut. They do so by themselves after a while.
    #[must_use]
    pub fn releases(&self) -> Vec<Call> {
        let calls = self.shards.iter().flat_map(|(&shard, part)| {
            part.nodes.iter().map(move |&node| Call { node, shard, step: BackupStep::Release })
        });
        calls.collect()
    }

    /// Takes the results of [`Self::calls`], in any order, and the time that the round has taken.
    ///
    /// # Errors
    /// If the cut has failed.
    pub fn advance(
        &mut self,
        results: Vec<(Call, Result<BackupAnswer, Error>)>,
        round_micros: u64,
    ) -> Result<(), Error> {
        if matches!(self.stage, Stage::Hold | Stage::Mark | Stage::Confirm) {
            self.held_micros += round_micros;
        }
        let has_progressed = self.take(results)?;
        self.is_first_round = false;
        self.stalled_micros = if has_progressed { 0 } else { self.stalled_micros + round_micros };

        // The stage repeats until every shard has answered. The patience counts from the last progress of any shard,
        // because a node writes its checkpoints one after the other.
        if let Some((shard, _)) = self.shards.iter().find(|(_, part)| !part.is_answered) {
            if self.stalled_micros < self.stall_timeout_micros {
                return Ok(());
            }
            let seconds = self.stalled_micros / 1_000_000;
            let what =
                format!("shard {shard} is waiting for a checkpoint, and the nodes have finished none for {seconds} s");
            return Err(Error::not_applied(ErrorKind::NoQuorum, what));
        }
        // One offer is enough. But a slower replica may be the one whose files the store has already.
        let has_stragglers = self.shards.values().any(|part| !part.pending.is_empty());
        if self.stage == Stage::Offer && has_stragglers && has_progressed {
            return Ok(());
        }

        // The leaders report their own arcs. A gap means that a shard has split off a child that this cut does not
        // include.
        if !cover_the_ring(self.shards.values().filter_map(|part| part.state.arc)) {
            return Err(Error::not_applied(ErrorKind::StaleEpoch, "a shard is being split"));
        }
        if self.stage == Stage::Measure {
            self.hold_micros = (ROUND_TRIPS_IN_A_HOLD * round_micros).clamp(self.hold_micros, HOLD_MICROS_MAX);
        }
        self.begin_next_stage();
        Ok(())
    }

    /// Gives each shard its results. Returns whether any replica has done the step of this stage.
    fn take(&mut self, results: Vec<(Call, Result<BackupAnswer, Error>)>) -> Result<bool, Error> {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for (call, result) in results {
            // A renewal that has failed shows in the next step of its shard.
            if call.step != BackupStep::Renew || self.stage == Stage::Measure {
                by_shard.entry(call.shard).or_default().push((call.node, result));
            }
        }

        let mut has_progressed = false;
        for (shard, part) in &mut self.shards {
            let taken = part.take(self.stage, by_shard.remove(shard).unwrap_or_default());
            has_progressed |= taken.map_err(|error| {
                let what = format!("shard {shard}: {}", error.message());
                match error.kind() {
                    ErrorKind::Invalid => error,
                    ErrorKind::Timeout => Error::not_applied(ErrorKind::NoQuorum, what),
                    kind => Error::not_applied(kind, what),
                }
            })?;
        }
        Ok(has_progressed)
    }

    fn begin_next_stage(&mut self) {
        self.stage = match self.stage {
            Stage::Prepare => Stage::Measure,
            Stage::Measure => Stage::Hold,
            Stage::Hold => Stage::Mark,
            Stage::Mark => Stage::Confirm,
            Stage::Confirm => Stage::Offer,
            Stage::Offer | Stage::Complete => Stage::Complete,
        };
        self.is_first_round = true;
        for part in self.shards.values_mut() {
            part.is_answered = false;
            part.pending.clear();
        }
    }
}

impl ShardCut {
    /// Takes the results of a round, and returns whether a replica has done its step.
    ///
    /// # Errors
    /// The error that says most, if no replica has done the step or is working on it.
    fn take(&mut self, stage: Stage, results: Vec<(NodeId, Result<BackupAnswer, Error>)>) -> Result<bool, Error> {
        let mut has_progressed = false;
        let mut is_leader_late = false;
        let mut errors = Vec::new();
        self.pending.clear();

        for (node, result) in results {
            let is_late = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Timeout);
            match (stage, result) {
                // A deposed leader may accept `Prepare` too.
                (Stage::Prepare | Stage::Mark, Ok(BackupAnswer::Applied(state))) if state.term >= self.state.term => {
                    self.state = state;
                    self.nodes.sort_by_key(|other| *other != node);
                }
                // Any answer measures the way. A node of release 0.1.2 refuses the renewal.
                (Stage::Measure, _) if !is_late => {}
                (Stage::Hold | Stage::Confirm, Ok(BackupAnswer::Done)) => {}
                (Stage::Offer, Ok(BackupAnswer::Offered(files))) => self.offers.push((node, files)),
                (Stage::Prepare | Stage::Offer, Ok(BackupAnswer::Pending)) => {
                    self.pending.push(node);
                    continue;
                }
                (_, other) => {
                    // Before `Prepare` is answered, any replica may be the leader.
                    is_leader_late |= is_late && (stage == Stage::Prepare || self.nodes.first() == Some(&node));
                    errors.extend(other.err());
                    continue;
                }
            }
            has_progressed = true;
        }
        self.is_answered |= has_progressed;
        self.offers.sort_by_key(|(node, _)| self.nodes.iter().position(|other| other == node));

        // Only `Prepare` and `Offer` may take another round, so only they get over a leader's timeout.
        let may_repeat = matches!(stage, Stage::Prepare | Stage::Offer);
        if self.is_answered || !self.pending.is_empty() || (may_repeat && is_leader_late) {
            return Ok(has_progressed);
        }

        // `Invalid` says most. `NotLeader` says least, because every follower answers `Prepare` with it.
        let rank = |error: &Error| (error.kind() != ErrorKind::Invalid, error.kind() == ErrorKind::NotLeader);
        Err(errors.into_iter().min_by_key(rank).unwrap_or_else(|| Error::not_applied(ErrorKind::NoQuorum, "no answer")))
    }
}
