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

/// A request to one replica to perform a step of the backup protocol, which captures all shards at one consistent
/// point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// The shard that the replica belongs to.
    pub shard: ShardId,
    /// The step of the backup protocol that the replica should perform.
    pub step: BackupStep,
}

/// One shard's part of a backup cut, the consistent point in time across all shards that a backup captures.
#[derive(Clone, Debug, Default)]
pub struct ShardCut {
    /// A summary of the shard's state, such as its log index and revision, at the point that the backup captures.
    pub state: AppliedState,
    /// The nodes from which the backup can read the shard's checkpoint, each with its list of files. The leader comes
    /// first. Never empty once the backup has captured all shards.
    pub offers: Vec<(NodeId, OfferedFiles)>,
    /// The nodes that host the shard's replicas. Once the backup's `Prepare` step has succeeded, the leader comes
    /// first.
    nodes: Vec<NodeId>,
    /// Whether any of the shard's replicas has completed the current step of the backup protocol.
    is_answered: bool,
    /// The nodes whose last response said that they were still working on the current step of the backup protocol.
    pending: Vec<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Prepare,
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
    /// The longest time for which this backup attempt asks the shard leaders to hold back writes, in microseconds.
    hold_micros: u64,
    /// Time in microseconds that this backup attempt has spent in the stages that pause writes: `Hold`, `Mark` and
    /// `Confirm`.
    held_micros: u64,
    /// Time since any replica last completed a step of the backup protocol, in microseconds.
    stalled_micros: u64,
    stall_timeout_micros: u64,
}

impl Cut {
    /// Starts an attempt to take a consistent cut of all shards in `map`, for a backup. The attempt fails if no replica
    /// makes progress for `stall_timeout_micros`.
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

    /// Returns a new attempt to capture all shards for the backup, after this one failed. If this attempt exceeded the
    /// time limit for pausing writes, the new one gets a longer limit.
    #[must_use]
    pub fn next_attempt(&self, map: &ShardMap) -> Self {
        // The nodes fit the hold to their round-trip times, which don't reveal slow commits. An expired hold does.
        let needed_micros = if self.may_hold_longer() { 2 * self.held_micros } else { self.hold_micros };
        Self { hold_micros: needed_micros.min(HOLD_MICROS_MAX), ..Self::new(map, self.stall_timeout_micros) }
    }

    /// Returns whether this attempt exceeded the time limit for holding back writes, and the limit can still be raised
    /// for the next attempt.
    #[must_use]
    pub fn may_hold_longer(&self) -> bool {
        self.held_micros >= self.hold_micros && self.hold_micros < HOLD_MICROS_MAX
    }

    /// Returns an upper bound on how long any shard leader held back writes during this backup attempt, in
    /// microseconds.
    #[must_use]
    pub fn held_micros(&self) -> u64 {
        self.held_micros.min(HOLD_MICROS_MAX)
    }

    /// Returns each shard's part of the cut, or `None` if the cut is not complete yet.
    #[must_use]
    pub fn complete(&self) -> Option<&BTreeMap<ShardId, ShardCut>> {
        (self.stage == Stage::Complete).then_some(&self.shards)
    }

    /// Returns the next batch of requests, to be sent to the replicas concurrently. Empty once the backup cut is
    /// complete.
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
            Stage::Prepare => is_leader.then_some(BackupStep::Renew),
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

    /// Returns the timeout for the requests from [`Self::calls`], in microseconds. If a request times out, the caller
    /// must report its result as a `Timeout` error.
    #[must_use]
    pub fn wait_micros(&self) -> u64 {
        match self.stage {
            // The first round also goes to followers. An unresponsive follower must not keep checkpoints paused on all
            // leaders for long.
            Stage::Prepare if self.is_first_round => PREPARE_ANSWER_MICROS + 3_000_000,
            _ => OFFER_ANSWER_MICROS + 5_000_000,
        }
    }

    /// Returns the requests that release everything the nodes hold for this backup cut. If they aren't sent, the nodes
    /// clean up automatically after a timeout.
    #[must_use]
    pub fn releases(&self) -> Vec<Call> {
        let calls = self.shards.iter().flat_map(|(&shard, part)| {
            part.nodes.iter().map(move |&node| Call { node, shard, step: BackupStep::Release })
        });
        calls.collect()
    }

    /// Advances the backup cut with the results of the requests from [`Self::calls`], in any order. `round_micros` is
    /// how long that batch of requests took.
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
        self.begin_next_stage();
        Ok(())
    }

    /// Records each result in the progress of the shard that it came from. Returns whether any replica completed the
    /// current step of the backup protocol.
    fn handle_results(&mut self, results: Vec<(Call, Result<BackupAnswer, Error>)>) -> Result<bool, Error> {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for (call, result) in results {
            // Ignore renewal results. A failed renewal surfaces in the shard's next step.
            if call.step != BackupStep::Renew {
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
            Stage::Prepare => Stage::Hold,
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
    /// Processes this shard's responses to one batch of backup requests, and returns whether any replica completed the
    /// current step.
    ///
    /// # Errors
    /// Fails if none of the replicas has completed the step and none is still working on it. The most informative of
    /// their errors is returned.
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
