//! The invariants: properties that must hold in every simulated run. Each has a file of its own, with a check and with
//! tests in which the check must refuse wrong facts or histories.
//!
//! | Property | Where it is from | File | Judged |
//! |---|---|---|---|
//! | At most one leader per term and shard | Raft 5.2 | [`raft::election_safety`] | each fact |
//! | Logs that agree at an entry agree before it | Raft 5.3 | [`raft::log_matching`] | each fact |
//! | A leader holds all entries that were committed before | Raft 5.4.3 | [`raft::leader_completeness`] | each fact |
//! | Replicas apply the same, with the same outcome | Raft 5.4.3 | [`raft::state_machine_safety`] | each fact |
//! | Term, commit and applied never go back | Raft 5.1 | [`raft::monotonic`] | each fact |
//! | Promises that a replica has sent survive a crash | Raft fig. 2 (persistent state) | [`raft::kept_promises`] | each fact |
//! | Nothing counts before it is synced | Raft fig. 2; thesis 10.2.1 | [`raft::synced`] | each fact |
//! | One shard owns an arc at an epoch | ours | [`shards::one_owner`] | each fact |
//! | A write takes effect once | Raft thesis 6.3 | [`requests::exactly_once`] | each fact, and the history |
//! | Only a suffix of async writes is lost, within a bound | ours | [`requests::async_suffix`] | each fact |
//! | Outcomes and states are those of a model | ours | [`model`] | each fact |
//! | A state that differs is found, and does not spread | ours | [`raft::same_state_at_mark`] | each fact |
//! | `wait_durable` tells the truth | ours | [`requests::durable_truth`] | each fact, and the history |
//! | A read returns an applied entry, which stays | ours | [`requests::nothing_read_vanishes`] | each fact, and the history |
//! | A read is no older than it says, and no older than was asked for | ours | [`requests::bounded_age`] | each fact |
//! | Acknowledged writes are there in the end | ours | [`requests::acknowledged_present`] | the history |
//! | Revisions grow in real time | ours | [`revisions`] | the history |
//! | One order explains each key's answers | Herlihy and Wing 1990 | [`linearizability`] | the history |
//! | A scan gives each key that was there all the time, once, in order | ours | [`data::scan`] | each scan |
//! | A watch tells each change once, in order, or says that it can't | ours | [`data::watch`] | each event, and in quiet |
//! | A transaction runs once, within its call, and its caller hears that outcome | ours | [`data::atomic`] | each answer |
//! | No key goes early | ours | [`data::expiry`] | each expiry |
//! | A backup has every write from before it, and tears no transaction | ours | [`data::backup`] | each backup |
//! | A snapshot or a backup has the model's state at its cut | ours | [`data::snapshot`] | each read, and each backup |
//! | A cut is one moment among all calls | ours | [`data::moment`] | each cut, and again at the end |
//! | A topic stores each message once, and delivers it to each group | ours | [`data::topics`] | each command and backup, and in quiet |
//! | No checkpoint file has format 2 below level 4 | ours | [`shards::format_follows_level`] | each start, and each second |
//! | Plans for replicas are carried out | ours | [`shards::moves_end`] | in quiet |
//! | No learner, joint group, or part of a removed replica remains | ours | [`shards::nothing_left_over`] | in quiet |
//! | The map's rows are what the groups have | ours | [`shards::map_is_state`] | in quiet |
//!
//! [`Checkers`] checks them all but for the last twelve. The simulator's clients call eight of them. It looks at the disks for
//! the formats, and judges the other three once faults have ended. A check does not trust any node and keeps its own
//! records. Each costs a map lookup or two per fact, so that the checks do not slow a simulation down.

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

/// All properties that are checked during a run, and with [`Checkers::finish`] also those of the history.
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
    /// Only the model judges: entries that were committed have been lost.
    is_after_loss: bool,
}

impl Checkers {
    /// The checks for a cluster that is founded with this layout.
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

    /// From now on only this model judges. The cluster has lost committed entries, and goes on without them.
    pub fn judge_after_loss(&mut self, model: model::Model) {
        self.model = model;
        self.is_after_loss = true;
    }

    /// The model of the state.
    #[must_use]
    pub fn model(&self) -> &model::Model {
        &self.model
    }

    /// Takes the effects of the commands that were committed since the last call.
    pub fn take_effects(&mut self) -> Vec<(Moment, model::Effect)> {
        self.model.take_effects()
    }

    /// Checks a fact, at the time when it happens.
    ///
    /// # Errors
    /// The first property that does not hold. After an error, further results mean nothing.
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

    /// Checks the whole run at its end. The operations from the event `final_reads_from` on must include a linearizable
    /// get of every key that was written; `shard_of` returns the shard of a key.
    ///
    /// # Errors
    /// The first property that does not hold.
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
