//! The invariants that must hold in every simulated run. Each has its own file, with a checker and tests that the
//! checker rejects incorrect facts or histories. The source "kv" means that the property is specific to kv.
//!
//! | Property | Source | File | Checked on |
//! |---|---|---|---|
//! | Each shard has at most one leader per term | Raft 5.2 | [`raft::election_safety`] | each fact |
//! | Logs that match at an entry match before it | Raft 5.3 | [`raft::log_matching`] | each fact |
//! | A leader has all previously committed entries | Raft 5.4.3 | [`raft::leader_completeness`] | each fact |
//! | Replicas apply the same entries, with the same outcomes | Raft 5.4.3 | [`raft::state_machine_safety`] | each fact |
//! | Term, commit index and applied index never decrease | Raft 5.1 | [`raft::monotonic`] | each fact |
//! | Sent votes and acknowledgements survive a crash | Raft fig. 2 (persistent state) | [`raft::kept_promises`] | each fact |
//! | Nothing is acknowledged or committed before it is synced | Raft fig. 2; thesis 10.2.1 | [`raft::synced`] | each fact |
//! | Each arc has one owning shard per epoch | kv | [`shards::one_owner`] | each fact |
//! | A write takes effect only once | Raft thesis 6.3 | [`requests::exactly_once`] | each fact, and the history |
//! | Only a bounded suffix of async writes can be lost | kv | [`requests::async_suffix`] | each fact |
//! | Outcomes and states match a reference model | kv | [`model`] | each fact |
//! | A replica's deletion rows above the horizon are the true deletes | kv | [`model`] | each reported digest |
//! | A divergent state is detected and does not spread | kv | [`raft::same_state_at_mark`] | each fact |
//! | `wait_durable` results are correct | kv | [`requests::durable_truth`] | each fact, and the history |
//! | A read returns an applied entry, which is never lost | kv | [`requests::nothing_read_vanishes`] | each fact, and the history |
//! | A read is no staler than reported or requested | kv | [`requests::bounded_age`] | each fact |
//! | Acknowledged writes are present at the end of the run | kv | [`requests::acknowledged_present`] | the history |
//! | Revisions increase in real-time order | kv | [`revisions`] | the history |
//! | Each key's operations are linearizable | Herlihy and Wing 1990 | [`linearizability`] | the history |
//! | A scan returns each key that existed throughout, once and in order | kv | [`data::scan`] | each scan |
//! | A watch delivers each change once and in order, except in a catch-up, or reports lost history for a reason | kv | [`data::watch`] | each event, and after faults stop |
//! | A transaction executes once, during its request, and the client gets that outcome | kv | [`data::atomic`] | each response |
//! | No key expires early | kv | [`data::expiry`] | each expiry |
//! | A backup has every earlier write and no partial transaction | kv | [`data::backup`] | each backup |
//! | A snapshot or backup matches the model's state at its cut | kv | [`data::snapshot`] | each read, and each backup |
//! | A cut is a single point in the real-time order of requests | kv | [`data::moment`] | each cut, and again at the end |
//! | A topic stores each message once and delivers it to each group | kv | [`data::topics`] | each command and backup, and after faults stop |
//! | Planned replica moves complete | kv | [`shards::moves_end`] | after faults stop |
//! | No learner, joint configuration or data of a removed replica is left over | kv | [`shards::nothing_left_over`] | after faults stop |
//! | The shard map matches the state of the Raft groups | kv | [`shards::map_is_state`] | after faults stop |
//!
//! [`Checkers`] checks all of these except the last twelve. Of those, eight are called by the simulator's clients. The
//! simulator checks file formats by inspecting the disks, and checks the remaining three after faults stop. Checkers
//! don't trust any node, and keep their own records. Each costs only one or two map lookups per fact, so they don't
//! slow down the simulation.

pub mod data;
pub mod facts;
pub mod model;
pub mod raft;
pub mod requests;
pub mod shards;

use kv_core::{shard_map::ShardMap, types::ShardId};
use kv_judge::{
    consistency::{Violation, linearizability, revisions},
    history::{History, Moment, Name},
};

use self::{
    facts::{Bounds, Fact},
    raft::{
        election_safety, kept_promises, leader_completeness, log_matching, monotonic, same_state_at_mark,
        state_machine_safety, synced,
    },
    requests::{acknowledged_present, async_suffix, bounded_age, durable_truth, exactly_once, nothing_read_vanishes},
    shards::one_owner,
};

/// All the invariant checkers of a simulation run. They check each replica event (`Fact`) as it happens. At the end of
/// the run, [`Checkers::finish`] also checks the client history.
#[derive(Debug)]
pub struct Checkers {
    election_safety: election_safety::ElectionSafety,
    log_matching: log_matching::LogMatching,
    leader_completeness: leader_completeness::LeaderCompleteness,
    state_machine_safety: state_machine_safety::StateMachineSafety,
    monotonic: monotonic::Monotonic,
    kept_promises: kept_promises::KeptPromises,
    synced: synced::SyncChecker,
    one_owner: one_owner::OneOwner,
    exactly_once: exactly_once::ExactlyOnce,
    async_suffix: async_suffix::AsyncSuffix,
    durable_truth: durable_truth::DurableTruth,
    nothing_read_vanishes: nothing_read_vanishes::NothingReadVanishes,
    bounded_age: bounded_age::BoundedAge,
    same_state_at_mark: same_state_at_mark::SameStateAtMark,
    model: model::Model,
    /// Whether the cluster lost committed entries. If so, replica events are only compared with the reference model,
    /// and the other checkers skip them.
    is_after_loss: bool,
}

impl Checkers {
    /// Creates the checkers for a cluster that is bootstrapped with the given shard map.
    #[must_use]
    pub fn new(bounds: Bounds, layout: &ShardMap) -> Self {
        Self {
            election_safety: Default::default(),
            log_matching: Default::default(),
            leader_completeness: Default::default(),
            state_machine_safety: Default::default(),
            monotonic: Default::default(),
            kept_promises: Default::default(),
            synced: synced::SyncChecker::new(layout),
            one_owner: Default::default(),
            exactly_once: Default::default(),
            async_suffix: async_suffix::AsyncSuffix::new(bounds),
            durable_truth: Default::default(),
            nothing_read_vanishes: Default::default(),
            bounded_age: Default::default(),
            same_state_at_mark: same_state_at_mark::SameStateAtMark::new(layout),
            model: model::Model::new(layout, bounds.sessions),
            is_after_loss: false,
        }
    }

    /// Replaces the reference model and disables all other checks of replica events. This is for a cluster that lost
    /// committed entries and continues without them.
    pub fn reset_after_loss(&mut self, model: model::Model) {
        self.model = model;
        self.is_after_loss = true;
    }

    /// Returns whether the cluster lost committed entries, so that the model no longer knows the shards' past.
    #[must_use]
    pub fn is_after_loss(&self) -> bool {
        self.is_after_loss
    }

    /// Returns the reference model of the shards' state machines.
    #[must_use]
    pub fn model(&self) -> &model::Model {
        &self.model
    }

    /// Removes and returns the effects of the commands that were committed since the last call.
    pub fn take_effects(&mut self) -> Vec<(Moment, model::Effect)> {
        self.model.take_effects()
    }

    /// Checks a fact against all invariants, at the time it happens.
    ///
    /// # Errors
    /// Returns the first violated property. After an error, the results of later calls are meaningless.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        if self.is_after_loss {
            return self.model.check(at, fact);
        }
        self.election_safety.check(at, fact)?;
        self.log_matching.check(at, fact)?;
        self.leader_completeness.check(at, fact)?;
        self.state_machine_safety.check(at, fact)?;
        self.monotonic.check(at, fact)?;
        self.kept_promises.check(at, fact)?;
        self.synced.check(at, fact)?;
        self.one_owner.check(at, fact)?;
        self.exactly_once.check(at, fact)?;
        self.async_suffix.check(at, fact)?;
        self.durable_truth.check(at, fact)?;
        self.same_state_at_mark.check(at, fact)?;
        self.nothing_read_vanishes.check(at, fact)?;
        self.bounded_age.check(at, fact)?;
        self.model.check(at, fact)
    }

    /// Checks the client history at the end of the run. The operations from event `final_reads_from` onwards must
    /// include a linearizable get of every key that was written. `shard_of` maps a key to its shard.
    ///
    /// # Errors
    /// Returns the first violated property.
    pub fn finish(
        &self,
        history: &History,
        final_reads_from: u64,
        shard_of: impl Fn(&Name) -> ShardId,
    ) -> Result<(), Violation> {
        acknowledged_present::check(history, final_reads_from)?;
        self.exactly_once.finish(history)?;
        self.durable_truth.finish(history)?;
        self.nothing_read_vanishes.finish(history, &shard_of)?;
        revisions::check(history, shard_of)?;
        linearizability::check(history)
    }
}

#[cfg(test)]
mod tests;
