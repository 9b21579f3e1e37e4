//! Enumerates the steps that can occur next in a state, which models the senders and the network. This file contains no
//! checks. Timers and sensible sender behaviour aren't modelled, so a coordinator may give up or restart at any time.

use std::fmt;

use super::{
    Fault, Model,
    scenario::{A, B, C, KEYS, SHARDS_MAX, Value},
    state::{KEY_NAMES, Key, ModelLock, Revision, State, Verdict},
};

/// Identifies a lock by its key and revision. Traces print the second lock on key b as `b2`.
#[derive(Clone, Copy)]
pub(super) struct LockName {
    pub(super) key: usize,
    pub(super) revision: Revision,
}

/// The locks that a coordinator sends to the primary shard when it asks for a commit decision. Holds the lock's
/// revision for each key that was locked in another shard. The transaction's other keys are assumed to be in the
/// primary shard.
pub(super) type NamedLocks = [Option<Revision>; KEYS];

/// A state transition of the transaction model, in which a shard applies a log entry or serves a read. The sender chose
/// `shard` using a shard map that may be stale.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Prepare { txn: usize, shard: usize, keys: [bool; KEYS] },
    Check { lock: LockName },
    Decide { txn: usize, shard: usize, locks: NamedLocks },
    Resolve { txn: usize, shard: usize, lock: Option<LockName> },
    Finish { lock: LockName, verdict: Verdict },
    Forget { lock: LockName },
    Write { index: usize, key: usize, value: Value },
    BeginRead { key: usize },
    EndRead,
    DropOutcome { txn: usize },
    Split,
}

impl Model {
    /// Replaces the contents of `steps` with all steps that can occur next in `state`. Many of them have no effect.
    pub(super) fn list_steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.clear();
        for txn in 0..self.scenario.transactions.len() {
            for map in 0..=usize::from(state.splits_done) {
                self.coordinator_steps(state, txn, map, steps);
            }
            steps.push(Step::DropOutcome { txn });
        }

        for key in 0..KEYS {
            for revision in 1..=state.keys[key].newest {
                self.lock_steps(state, LockName { key, revision }, steps);
            }
        }

        match state.read {
            None => steps.extend([A, B, C].map(|key| Step::BeginRead { key })),
            Some(_) => steps.push(Step::EndRead),
        }
        for (index, &(key, value)) in self.scenario.writes.iter().enumerate() {
            if !state.writes_done[index] {
                steps.push(Step::Write { index, key, value });
            }
        }

        if usize::from(state.splits_done) + 1 < self.scenario.maps.len() {
            steps.push(Step::Split);
        }
    }

    /// Appends the steps that any coordinator of transaction `txn` can take if it routes by the shard map with index
    /// `map`.
    fn coordinator_steps(&self, state: &State, txn: usize, map: usize, steps: &mut Vec<Step>) {
        let transaction = &self.scenario.transactions[txn];
        let map = &self.scenario.maps[map];
        let primary = map[transaction.primary_key];
        let locks_primary = (0..KEYS).any(|key| transaction.uses[key].starts_range && map[key] == primary)
            && !self.has(Fault::RangeInPrimaryIsNotLocked);
        let is_prepared = |shard: usize| shard != primary || locks_primary;
        for shard in (0..SHARDS_MAX).filter(|&shard| is_prepared(shard)) {
            let keys = [A, B, C].map(|key| transaction.uses[key].is_used() && map[key] == shard);
            if keys != [false; KEYS] {
                steps.push(Step::Prepare { txn, shard, keys });
            }
        }
        steps.push(Step::Resolve { txn, shard: primary, lock: None });

        // For each foreign key, a coordinator may know of any lock that the transaction ever held on it.
        let mut choices: Vec<NamedLocks> = vec![[None; KEYS]];
        for key in (0..KEYS).filter(|&key| transaction.uses[key].is_used() && is_prepared(map[key])) {
            for mut locks in std::mem::take(&mut choices) {
                for revision in 1..=state.keys[key].newest {
                    let lock = state.keys[key].lock(revision);
                    let is_checked = self.next_to_check(lock, key).is_none() || self.has(Fault::NoCheck);
                    if self.is_same_identity(txn, lock.owner()) && is_checked {
                        locks[key] = Some(revision);
                        choices.push(locks);
                    }
                }
            }
        }
        steps.extend(choices.into_iter().map(|locks| Step::Decide { txn, shard: primary, locks }));
    }

    /// Appends to `steps` the Resolve, Finish and Forget messages that a coordinator or transaction recovery may send
    /// for one lock.
    fn lock_steps(&self, state: &State, name: LockName, steps: &mut Vec<Step>) {
        let lock = state.keys[name.key].lock(name.revision);
        let txn = lock.owner();
        if self.needs_verdicts(&state.keys[name.key], name.revision) {
            for map in &self.scenario.maps[..=usize::from(state.splits_done)] {
                steps.push(Step::Resolve { txn, shard: map[self.primary_key(txn)], lock: Some(name) });
            }
        }
        if self.next_to_check(lock, name.key).is_some() {
            steps.push(Step::Check { lock: name });
        }
        if lock.may_commit {
            steps.push(Step::Finish { lock: name, verdict: Verdict::Commit });
        }
        if lock.may_drop {
            steps.push(Step::Finish { lock: name, verdict: Verdict::Drop });
        }
        // A lock is reported as released only after a Finish was applied.
        let is_said_gone = !state.keys[name.key].holds(name.revision) || self.has(Fault::GoneFromMemory);
        if is_said_gone {
            steps.push(Step::Forget { lock: name });
        }
    }

    /// Returns the next key that Check has to compare for `lock`, which is on the key with index `at`.
    pub(super) fn next_to_check(&self, lock: &ModelLock, at: usize) -> Option<usize> {
        let uses = &self.scenario.transactions[lock.owner()].uses;
        let next = at + usize::from(lock.checked);
        (uses[at].starts_range && uses.get(next)?.scanned.is_some()).then_some(next)
    }

    /// Returns whether the model has to track the `Finish` messages that release this lock. Those messages have no
    /// effect once the lock is released, and omitting them from then on eliminates most of the model's states.
    pub(super) fn needs_verdicts(&self, key: &Key, revision: Revision) -> bool {
        key.holds(revision) || self.has(Fault::FinishIgnoresRevision)
    }
}

impl fmt::Display for LockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", KEY_NAMES[self.key], self.revision)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Prepare { txn, shard, .. } => write!(f, "Prepare T{txn} in shard {shard}"),
            Self::Check { lock } => write!(f, "Check one key for {lock}"),
            Self::Decide { txn, shard, locks } => {
                write!(f, "Decide T{txn} in shard {shard}")?;
                names(locks).try_for_each(|lock| write!(f, ", {lock}"))
            }
            Self::Resolve { txn, shard, lock } => {
                write!(f, "Resolve T{txn} in shard {shard}")?;
                lock.iter().try_for_each(|lock| write!(f, ", {lock}"))
            }
            Self::Finish { lock, verdict } => write!(f, "Finish {lock}, {verdict:?}"),
            Self::Forget { lock } => write!(f, "Forget {lock}"),
            Self::Write { key, value, .. } => write!(f, "A client writes {}={value}", KEY_NAMES[key]),
            Self::BeginRead { key } => write!(f, "A read looks at {}", KEY_NAMES[key]),
            Self::EndRead => write!(f, "The read answers"),
            Self::DropOutcome { txn } => write!(f, "The primary shard drops the outcome of T{txn}"),
            Self::Split => write!(f, "A shard splits"),
        }
    }
}

pub(super) fn names(locks: NamedLocks) -> impl Iterator<Item = LockName> {
    (0..KEYS).filter_map(move |key| Some(LockName { key, revision: locks[key]? }))
}
