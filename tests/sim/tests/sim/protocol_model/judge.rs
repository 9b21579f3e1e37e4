//! The checker for the transaction model. It compares every commit, response, read and state with an ideal store, in
//! which each transaction takes effect atomically. It doesn't check fairness: recovery must be able to finish, but no
//! transaction is required to commit.

use super::{
    Fault, Model,
    scenario::{A, B, C, KEYS},
    state::{Outcome, State, Verdict},
    steps::LockName,
};

pub(super) type CheckResult<T = ()> = Result<T, Violation>;

/// A correctness violation in the transaction model. For each kind, there is an injected fault that causes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Violation {
    /// A key lost a committed write, or exposes an uncommitted write.
    WrongValue,
    /// A transaction committed even though one of its comparisons was false.
    FalseCompare,
    /// A transaction committed even though a key in its range differed from what its scan saw.
    Phantom,
    CommittedTwice,
    /// A transaction committed, but its client may receive a response saying that it aborted.
    CommittedAndAborted,
    /// The client receives "committed" for a transaction that didn't commit, or with read values from a different point
    /// in time.
    WrongAnswer,
    /// A read returns a value that the key didn't have at any point during the read.
    StaleRead,
    /// Transaction recovery can't release a lock.
    LockStays,
    /// Transaction recovery can't empty a primary shard's list of committed locks.
    ListStays,
}

impl Model {
    /// Applies a committing transaction to the ideal store. Fails if the transaction already committed or one of its
    /// comparisons is false.
    pub(super) fn judge_commit(&self, state: &mut State, txn: usize) -> CheckResult {
        let uses = &self.scenario.transactions[txn].uses;
        let reads = [A, B, C].map(|key| uses[key].read(state.keys[key].truth));
        if state.fates[txn].committed.replace(reads).is_some() {
            return Err(Violation::CommittedTwice);
        }
        for (key, uses) in state.keys.iter_mut().zip(uses) {
            ensure(uses.accepts(key.truth), Violation::FalseCompare)?;
            ensure(uses.scanned.is_none_or(|scanned| scanned == key.truth), Violation::Phantom)?;
            key.truth = uses.action.unwrap_or(key.truth);
        }
        Ok(())
    }

    /// Checks the transaction outcome that the primary shard returns to the client. A "committed" outcome is valid if
    /// this transaction committed, or if another request with the same sequence number did.
    pub(super) fn judge_answer(&self, state: &mut State, txn: usize, outcome: Outcome) -> CheckResult {
        state.fates[txn].reported_aborted |= outcome == Outcome::Aborted;
        let Outcome::Committed(reads) = outcome else { return Ok(()) };
        let transactions = self.scenario.transactions;
        let is_true = (transactions.iter().zip(&state.fates))
            .any(|(other, fate)| other.number == transactions[txn].number && fate.committed == Some(reads));
        ensure(is_true, Violation::WrongAnswer)
    }

    /// Checks the invariants of a model state, and checks that transaction recovery would succeed from that state.
    pub(super) fn judge_state(&self, state: &State) -> CheckResult {
        for fate in &state.fates {
            ensure(!(fate.committed.is_some() && fate.reported_aborted), Violation::CommittedAndAborted)?;
        }
        self.judge_values(state)?;
        self.judge_recovery(state)
    }

    /// Checks that each key either has the same value as in the reference store, or has a committed lock that will
    /// write that value.
    fn judge_values(&self, state: &State) -> CheckResult {
        for (at, key) in state.keys.iter().enumerate() {
            let committed = key.held().map(|revision| key.lock(revision)).find(|lock| lock.is_listed);
            let pending = committed.and_then(|lock| self.scenario.transactions[lock.owner()].uses[at].action);
            ensure(pending.unwrap_or(key.value) == key.truth, Violation::WrongValue)?;
        }
        Ok(())
    }

    /// Checks that transaction recovery would succeed if all coordinators crashed in this state:
    ///
    /// - Recovery must be able to release any one lock while the others remain. This shows that there is no deadlock
    ///   and that every read terminates.
    /// - After recovery releases all locks, every key must have the correct value, and no lock may still be listed as
    ///   committed.
    fn judge_recovery(&self, state: &State) -> CheckResult {
        let mut end = *state;
        for key in 0..KEYS {
            for revision in state.keys[key].held() {
                self.recover_lock(&mut state.clone(), LockName { key, revision })?;
                self.recover_lock(&mut end, LockName { key, revision })?;
            }
            if !self.has(Fault::RecoverySkipsLists) {
                (1..=end.keys[key].newest).for_each(|revision| self.forget(&mut end, LockName { key, revision }));
            }
            ensure(end.keys[key].locks.iter().all(|lock| !lock.is_listed), Violation::ListStays)?;
        }
        self.judge_values(&end)
    }

    /// Runs transaction recovery for one lock. Checks that a single round releases the lock: a `Resolve` request to
    /// get the primary shard's decision, and a `Finish` request to apply it.
    fn recover_lock(&self, state: &mut State, name: LockName) -> CheckResult {
        let key = name.key;
        let txn = state.keys[key].lock(name.revision).owner();
        // Finish messages from the crashed coordinators are lost.
        let lock = state.keys[key].lock_mut(name.revision);
        lock.may_commit = false;
        lock.may_drop = false;
        self.resolve(state, txn, self.primary(state, txn), Some(name))?;
        let lock = *state.keys[key].lock(name.revision);
        if lock.may_commit || lock.may_drop {
            self.finish(state, name, if lock.may_commit { Verdict::Commit } else { Verdict::Drop });
        }
        ensure(!state.keys[key].holds(name.revision), Violation::LockStays)
    }
}

/// Updates the waiting read, if any, after the model moves from state `before` to state `after`. Sets its
/// `value_was_true` flag to whether the key's current value has been correct at some point since the read began.
pub(super) fn follow_read(before: &State, after: &mut State) {
    if let Some(read) = &mut after.read {
        let (old, new) = (&before.keys[usize::from(read.key)], &after.keys[usize::from(read.key)]);
        read.value_was_true = new.value == new.truth || (read.value_was_true && new.value == old.value);
    }
}

/// Checks a read that returns the key's current value. That value must have been correct at some point during the read.
pub(super) fn judge_read(value_was_true: bool) -> CheckResult {
    ensure(value_was_true, Violation::StaleRead)
}

fn ensure(holds: bool, otherwise: Violation) -> CheckResult {
    if holds { Ok(()) } else { Err(otherwise) }
}
