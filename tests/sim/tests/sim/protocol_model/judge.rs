//! The judge models a perfect store, in which each transaction happens at one moment. It judges every commit, answer, read and
//! state by that store. It leaves out fairness: it demands that recovery can end, and not that a transaction commits.

use super::{
    Fault, Model,
    scenario::{A, B, C, KEYS},
    state::{Outcome, State, Verdict},
    steps::LockName,
};

pub(super) type CheckResult<T = ()> = Result<T, Violation>;

/// Each violation has a planted fault that causes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Violation {
    /// A key has lost a committed write, or shows a write that is not committed.
    WrongValue,
    /// A transaction committed while one of its compares was false.
    FalseCompare,
    CommittedTwice,
    /// A transaction committed, and its client may hear that it did not.
    CommittedAndAborted,
    /// The client hears "committed" without a commit, or with values of another moment.
    WrongAnswer,
    /// A read answers with a value that was not the truth at any moment of the read.
    StaleRead,
    /// Recovery can't free a lock.
    LockStays,
    /// Recovery can't empty a list.
    ListStays,
}

impl Model {
    /// The transaction happens in the perfect store.
    pub(super) fn judge_commit(&self, state: &mut State, txn: usize) -> CheckResult {
        let uses = &self.scenario.transactions[txn].uses;
        let reads = [A, B, C].map(|key| uses[key].read(state.keys[key].truth));
        if state.fates[txn].committed.replace(reads).is_some() {
            return Err(Violation::CommittedTwice);
        }
        for (key, uses) in state.keys.iter_mut().zip(uses) {
            ensure(uses.accepts(key.truth), Violation::FalseCompare)?;
            key.truth = uses.action.unwrap_or(key.truth);
        }
        Ok(())
    }

    /// The client hears the primary shard's outcome. The outcome of a commit may be that of another request under the same number.
    pub(super) fn judge_answer(&self, state: &mut State, txn: usize, outcome: Outcome) -> CheckResult {
        state.fates[txn].reported_aborted |= outcome == Outcome::Aborted;
        let Outcome::Committed(reads) = outcome else { return Ok(()) };
        let transactions = self.scenario.transactions;
        let is_true = (transactions.iter().zip(&state.fates))
            .any(|(other, fate)| other.number == transactions[txn].number && fate.committed == Some(reads));
        ensure(is_true, Violation::WrongAnswer)
    }

    /// Judges the state as it is, and then as recovery would leave it.
    pub(super) fn judge_state(&self, state: &State) -> CheckResult {
        for fate in &state.fates {
            ensure(!(fate.committed.is_some() && fate.reported_aborted), Violation::CommittedAndAborted)?;
        }
        self.judge_values(state)?;
        self.judge_recovery(state)
    }

    /// Each key holds its truth, or has a listed lock that will write it.
    fn judge_values(&self, state: &State) -> CheckResult {
        for (at, key) in state.keys.iter().enumerate() {
            let committer = key.holder().filter(|_| key.lock(key.newest).is_listed);
            let pending = committer.and_then(|txn| self.scenario.transactions[txn].uses[at].action);
            ensure(pending.unwrap_or(key.value) == key.truth, Violation::WrongValue)?;
        }
        Ok(())
    }

    /// All coordinators die now. Recovery must free each lock while the others stay, so no deadlock exists and every read ends.
    /// It must also free all locks in a row, and leave true values and empty lists.
    fn judge_recovery(&self, state: &State) -> CheckResult {
        let mut end = *state;
        for key in 0..KEYS {
            self.recover_lock(&mut state.clone(), key)?;
            self.recover_lock(&mut end, key)?;
            if !self.has(Fault::RecoverySkipsLists) {
                (1..=end.keys[key].newest).for_each(|revision| self.forget(&mut end, LockName { key, revision }));
            }
            ensure(end.keys[key].locks.iter().all(|lock| !lock.is_listed), Violation::ListStays)?;
        }
        self.judge_values(&end)
    }

    /// Recovery frees the key with one Resolve and one Finish.
    fn recover_lock(&self, state: &mut State, key: usize) -> CheckResult {
        let Some(txn) = state.keys[key].holder() else { return Ok(()) };
        let name = LockName { key, revision: state.keys[key].newest };
        // The Finishes of the dead coordinators are lost.
        let lock = state.keys[key].lock_mut(name.revision);
        lock.may_commit = false;
        lock.may_drop = false;
        self.resolve(state, txn, self.primary(state, txn), Some(name))?;
        let lock = *state.keys[key].lock(name.revision);
        if lock.may_commit || lock.may_drop {
            self.finish(state, name, if lock.may_commit { Verdict::Commit } else { Verdict::Drop });
        }
        ensure(!state.keys[key].is_locked, Violation::LockStays)
    }
}

/// Updates the note of a waiting read after a step.
pub(super) fn follow_read(before: &State, after: &mut State) {
    if let Some(read) = &mut after.read {
        let (old, new) = (&before.keys[usize::from(read.key)], &after.keys[usize::from(read.key)]);
        read.value_was_true = new.value == new.truth || (read.value_was_true && new.value == old.value);
    }
}

/// A read answers with the key's present value.
pub(super) fn judge_read(value_was_true: bool) -> CheckResult {
    ensure(value_was_true, Violation::StaleRead)
}

fn ensure(holds: bool, otherwise: Violation) -> CheckResult {
    if holds { Ok(()) } else { Err(otherwise) }
}
