//! The client side of a backup [cut](crate::model::backup). Decides which steps to send, and interprets the responses.
//!
//! A cut proceeds in *rounds*. The caller sends all [`Cut::calls`] concurrently, and passes all results to
//! [`Cut::advance`]. After an error, it sends [`Cut::releases`] and retries with [`Cut::next_attempt`], using a fresh
//! shard map and a new id.
//!
//! `Prepare` and `Offer` wait for checkpoints, which a node writes sequentially. These two stages therefore run for as
//! many rounds as necessary, as long as more replicas keep completing them. Each round renews the cut on the shards
//! that have already completed the stage.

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

/// Time limit for a cut's write hold, as a multiple of the measured round-trip time. A hold spans two round trips to
/// the leaders and two commits, and is allowed twice that.
const ROUND_TRIPS_IN_A_HOLD: u64 = 8;

/// A request to one replica to perform a step of a backup cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// The shard that the replica belongs to.
    pub shard: ShardId,
    /// The step that the replica should perform.
    pub step: BackupStep,
}

/// One shard's part of a backup cut.
#[derive(Clone, Debug, Default)]
pub struct ShardCut {
    /// The shard's applied state at the cut's checkpoint mark.
    pub state: AppliedState,
    /// The replicas that hold the checkpoint files for `state`, starting with the leader. A complete cut has at least
    /// one.
    pub offers: Vec<(NodeId, OfferedFiles)>,
    /// The nodes that host the shard's replicas. Once `Prepare` has succeeded, the leader comes first.
    nodes: Vec<NodeId>,
    /// Whether any of the shard's replicas has completed the current stage's step.
    is_answered: bool,
    /// The nodes that reported in the last round that they were still working on the step.
    pending: Vec<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Prepare,
    /// Measures the round-trip time to the leaders with a `Renew`, which takes the same network path as the next three
    /// steps.
    Measure,
    Hold,
    Mark,
    Confirm,
    Offer,
    Complete,
}

/// The client-side state of one attempt to take a consistent cut across all shards for a backup.
#[derive(Debug)]
pub struct Cut {
    stage: Stage,
    shards: BTreeMap<ShardId, ShardCut>,
    is_first_round: bool,
    /// Maximum time for which the leaders are requested to hold back writes, in microseconds.
    hold_micros: u64,
    /// Total duration of the rounds from `Hold` to `Prove`, during which writes are held back, in microseconds.
    held_micros: u64,
    /// Time since any replica last completed a step, in microseconds.
    stalled_micros: u64,
    stall_timeout_micros: u64,
}

impl Cut {
    /// Creates a cut of all shards in `map`. The cut fails if no replica completes a step for `stall_timeout_micros`.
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

    /// Returns a new attempt to follow this failed one, with a longer write hold if the hold expired.
    #[must_use]
    pub fn next_attempt(&self, map: &ShardMap) -> Self {
        // The measured round-trip time doesn't reveal slow commits, but an expired hold does.
        let needed_micros = if self.may_hold_longer() { 2 * self.held_micros } else { self.hold_micros };
        Self { hold_micros: needed_micros.min(HOLD_MICROS_MAX), ..Self::new(map, self.stall_timeout_micros) }
    }

    /// Returns whether this attempt exceeded its write hold, and the next attempt will get a longer one.
    #[must_use]
    pub fn may_hold_longer(&self) -> bool {
        self.held_micros >= self.hold_micros && self.hold_micros < HOLD_MICROS_MAX
    }

    /// Returns an upper bound on how long any leader held back writes during this attempt, in microseconds.
    #[must_use]
    pub fn held_micros(&self) -> u64 {
        self.held_micros.min(HOLD_MICROS_MAX)
    }

    /// Returns each shard's part of the cut, or `None` if the cut is not complete yet.
    #[must_use]
    pub fn complete(&self) -> Option<&BTreeMap<ShardId, ShardCut>> {
        (self.stage == Stage::Complete).then_some(&self.shards)
    }

    /// Returns the calls to send in the next round. Empty once the cut is complete.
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

    /// Returns the timeout for the next round's calls, in microseconds. The caller reports a call that exceeds it as a
    /// `Timeout` error.
    #[must_use]
    pub fn wait_micros(&self) -> u64 {
        match self.stage {
            // The first round also goes to followers. An unresponsive follower must not keep checkpoints paused on all
            // leaders for long.
            Stage::Prepare if self.is_first_round => PREPARE_ANSWER_MICROS + 3_000_000,
            _ => OFFER_ANSWER_MICROS + 5_000_000,
        }
    }

    /// Returns the calls that release everything the nodes hold for this cut. Without them, the nodes release it
    /// automatically after a timeout.
    #[must_use]
    pub fn releases(&self) -> Vec<Call> {
        let calls = self.shards.iter().flat_map(|(&shard, part)| {
            part.nodes.iter().map(move |&node| Call { node, shard, step: BackupStep::Release })
        });
        calls.collect()
    }

    /// Advances the cut, given the results of [`Self::calls`] in any order and the duration of the round.
    ///
    /// # Errors
    /// Fails if this attempt at the cut can't succeed.
    pub fn advance(
        &mut self,
        results: Vec<(Call, Result<BackupAnswer, Error>)>,
        round_micros: u64,
    ) -> Result<(), Error> {
        if matches!(self.stage, Stage::Hold | Stage::Mark | Stage::Confirm) {
            self.held_micros += round_micros;
        }
        let has_progressed = self.handle_results(results)?;
        self.is_first_round = false;
        self.stalled_micros = if has_progressed { 0 } else { self.stalled_micros + round_micros };

        // Repeat the stage until every shard has completed it. The timeout is measured from the last progress of any
        // shard, because a node writes its checkpoints sequentially.
        if let Some((shard, _)) = self.shards.iter().find(|(_, part)| !part.is_answered) {
            if self.stalled_micros < self.stall_timeout_micros {
                return Ok(());
            }
            let seconds = self.stalled_micros / 1_000_000;
            let what =
                format!("shard {shard} is waiting for a checkpoint, and the nodes have finished none for {seconds} s");
            return Err(Error::not_applied(ErrorKind::NoQuorum, what));
        }
        // One offer per shard is enough, but a slower replica may be the one whose files are already in the backup
        // store.
        let has_stragglers = self.shards.values().any(|part| !part.pending.is_empty());
        if self.stage == Stage::Offer && has_stragglers && has_progressed {
            return Ok(());
        }

        // The leaders report their own arcs. A gap means that a shard has split, and the child shard is not part of
        // this cut.
        if !cover_the_ring(self.shards.values().filter_map(|part| part.state.arc)) {
            return Err(Error::not_applied(ErrorKind::StaleEpoch, "a shard is being split"));
        }
        if self.stage == Stage::Measure {
            self.hold_micros = (ROUND_TRIPS_IN_A_HOLD * round_micros).clamp(self.hold_micros, HOLD_MICROS_MAX);
        }
        self.begin_next_stage();
        Ok(())
    }

    /// Passes each result to its shard. Returns whether any replica completed the current stage's step.
    fn handle_results(&mut self, results: Vec<(Call, Result<BackupAnswer, Error>)>) -> Result<bool, Error> {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for (call, result) in results {
            // Ignore renewal results. A failed renewal surfaces in the shard's next step.
            if call.step != BackupStep::Renew || self.stage == Stage::Measure {
                by_shard.entry(call.shard).or_default().push((call.node, result));
            }
        }

        let mut has_progressed = false;
        for (shard, part) in &mut self.shards {
            let taken = part.handle_results(self.stage, by_shard.remove(shard).unwrap_or_default());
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
    /// Processes the shard's results from one round, and returns whether any replica completed its step.
    ///
    /// # Errors
    /// Returns the most informative error if no replica has completed the step or is still working on it.
    fn handle_results(
        &mut self,
        stage: Stage,
        results: Vec<(NodeId, Result<BackupAnswer, Error>)>,
    ) -> Result<bool, Error> {
        let mut has_progressed = false;
        let mut is_leader_late = false;
        let mut errors = Vec::new();
        self.pending.clear();

        for (node, result) in results {
            let is_late = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Timeout);
            match (stage, result) {
                // A deposed leader may also accept `Prepare`, so prefer the highest term.
                (Stage::Prepare | Stage::Mark, Ok(BackupAnswer::Applied(state))) if state.term >= self.state.term => {
                    self.state = state;
                    self.nodes.sort_by_key(|other| *other != node);
                }
                // Any response, even an error, measures the round-trip time. Nodes running release 0.1.2 reject the
                // renewal.
                (Stage::Measure, _) if !is_late => {}
                (Stage::Hold | Stage::Confirm, Ok(BackupAnswer::Done)) => {}
                (Stage::Offer, Ok(BackupAnswer::Offered(files))) => self.offers.push((node, files)),
                (Stage::Prepare | Stage::Offer, Ok(BackupAnswer::Pending)) => {
                    self.pending.push(node);
                    continue;
                }
                (_, other) => {
                    // Until `Prepare` has succeeded, any replica may be the leader.
                    is_leader_late |= is_late && (stage == Stage::Prepare || self.nodes.first() == Some(&node));
                    errors.extend(other.err());
                    continue;
                }
            }
            has_progressed = true;
        }
        self.is_answered |= has_progressed;
        self.offers.sort_by_key(|(node, _)| self.nodes.iter().position(|other| other == node));

        // Only `Prepare` and `Offer` can be repeated, so only they can recover from a leader's timeout.
        let may_repeat = matches!(stage, Stage::Prepare | Stage::Offer);
        if self.is_answered || !self.pending.is_empty() || (may_repeat && is_leader_late) {
            return Ok(has_progressed);
        }

        // `Invalid` is the most informative error. `NotLeader` is the least, because every follower responds to
        // `Prepare` with it.
        let rank = |error: &Error| (error.kind() != ErrorKind::Invalid, error.kind() == ErrorKind::NotLeader);
        Err(errors.into_iter().min_by_key(rank).unwrap_or_else(|| Error::not_applied(ErrorKind::NoQuorum, "no answer")))
    }
}
