//! Applies the steps of transactions over shards. [`crate::model::command::two_phase`] has the protocol.
//!
//! Invariant: a shard answers for a primary shard or a lock only while its arc has that position. A shard that has given it away knows
//! nothing any more, and "never heard of it" would free a lock that the new owner has committed.

use std::collections::BTreeSet;

use super::locks::{Intent, LISTED_MAX, LOCK_BYTES, LOCK_BYTES_MAX, Lock};
use crate::{
    model::{
        command::{
            CommandOutcome, Lifetime, Transacted,
            two_phase::{
                Change, Decide, Decision, Granted, LockId, NotDone, Owner, Prepare, Resolve, Step, StepAnswer, Stepped,
            },
        },
        types::{Key, Position, Revision},
    },
    state::{
        ShardState, Tree,
        sessions::{LastApplied, Remembered},
    },
    storage::disk::{StateStore, StoreError},
};

impl ShardState {
    /// Whether a transaction with its primary shard here may still commit.
    #[must_use]
    pub fn is_undecided(&self, owner: &Owner) -> bool {
        self.decision_on(owner).is_none()
    }

    pub(in crate::state) fn step<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        at: LastApplied,
        step: &Step,
    ) -> Result<CommandOutcome, StoreError> {
        if self.header.arc.is_none() {
            return Ok(CommandOutcome::Misplaced);
        }
        // After a split this shard knows nothing of the positions that it gave away, and must not answer for them.
        if !step.positions().into_iter().all(|position| self.has_position(position)) {
            return Ok(CommandOutcome::NotInArc);
        }
        let mut changes = Vec::new();
        let answer = match step {
            Step::Prepare(prepare) => self.prepare(tree, prepare)?,
            Step::Decide(decide) => {
                let decision = self.decide(tree, at, decide, &mut changes)?;
                self.ruled(decision, decide.transaction.position(), decide.granted.iter().map(Granted::id))
            }
            Step::Resolve(resolve) => {
                let decision = self.resolve(resolve);
                self.ruled(decision, resolve.owner.primary, resolve.locks.iter().copied())
            }
            Step::Finish(locks) => {
                for (lock, commits) in locks {
                    if let Some(lock) = self.unlock(*lock).filter(|_| *commits) {
                        changes.extend(self.carry_out(tree, lock)?);
                    }
                }
                StepAnswer::Done
            }
            Step::Forget(locks) => {
                locks.iter().for_each(|(primary, lock)| self.set_listed(*primary, *lock, false));
                StepAnswer::Done
            }
        };
        Ok(CommandOutcome::Stepped(Box::new(Stepped { answer, changes })))
    }

    /// Locks all keys or none. A key that the same transaction has locked keeps its lock.
    fn prepare<S: StateStore>(&mut self, tree: &Tree<'_, S>, prepare: &Prepare) -> Result<StepAnswer, StoreError> {
        let Prepare { owner, part, read_bytes_max, .. } = prepare;
        let keys: BTreeSet<&Key> = part.keys().collect();
        let is_taken = keys.iter().any(|key| self.lock_of(key).is_some_and(|lock| lock.owner != *owner));
        if is_taken || self.locks.bytes + LOCK_BYTES * keys.len() + part.bytes() > LOCK_BYTES_MAX {
            point!(PrepareMetALock);
            return Ok(StepAnswer::NotGranted(NotDone::Aborted));
        }
        if let Some((requirement, current)) = self.first_unmet(tree, part, &[])? {
            return Ok(StepAnswer::NotGranted(NotDone::Unmet { requirement, current }));
        }
        let (mut wanted, mut read_bytes) = (Vec::with_capacity(keys.len()), 0);
        for key in keys {
            let put = part.mutations.iter().find(|mutation| mutation.key == *key).map(|mutation| &mutation.put);
            let is_read = part.reads.contains(key);
            let old = if is_read || put == Some(&None) { self.read(tree, key)? } else { None };
            let intent = match put {
                Some(Some((value, lifetime))) => Intent::Put(value.clone(), *lifetime),
                Some(None) if old.is_some() => Intent::Delete,
                _ => Intent::Keep,
            };
            let entry = old.map(|old| old.entry).filter(|_| is_read);
            read_bytes += entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
            if read_bytes > *read_bytes_max {
                return Ok(StepAnswer::NotGranted(NotDone::TooLarge));
            }
            wanted.push((key.clone(), intent, entry));
        }
        let granted = wanted.into_iter().map(|(key, intent, entry)| {
            let is_written = intent != Intent::Keep;
            let held = self.lock_of(&key).map(|lock| lock.revision);
            point!(PreparedTwice if held.is_some());
            let revision = held.unwrap_or_else(|| {
                let revision = self.next_revision();
                self.lock(&Lock { key: key.clone(), owner: *owner, revision, intent });
                revision
            });
            Granted { key, revision, is_written, entry }
        });
        Ok(StepAnswer::Granted(granted.collect()))
    }

    fn decide<S: StateStore>(
        &mut self,
        tree: &Tree<'_, S>,
        at: LastApplied,
        decide: &Decide,
        changes: &mut Vec<Change>,
    ) -> Result<Decision, StoreError> {
        let Decide { stamp, transaction, bytes, granted } = decide;
        let is_full = match self.sessions.answer(*stamp, at) {
            None => self.locks.list.len() >= LISTED_MAX,
            Some(CommandOutcome::SessionFull) => true,
            Some(outcome) => return Ok(decision_of(outcome)),
        };
        let is_own = |key: &Key| granted.binary_search_by(|granted| granted.key.cmp(key)).is_err();
        // A split may have taken one of the primary shard's own keys away since the transaction began.
        let is_free = |key: &Key| self.owns(key) && self.lock_of(key).is_none();
        let done = if is_full || !transaction.keys().filter(|key| is_own(key)).all(is_free) {
            point!(DecideMetALock);
            NotDone::Aborted.into()
        } else {
            self.run_transaction(tree, transaction, granted, *bytes)?
        };
        self.sessions.remember_in_any_case(*stamp, done.clone());
        let decision = decision_of(done.into());
        if let Decision::Committed { revisions, .. } = &decision {
            for lock in granted.iter().filter(|granted| granted.is_written) {
                self.set_listed(transaction.position(), lock.id(), true);
            }
            let own = transaction.mutations.iter().zip(revisions.iter().copied());
            let own = own.filter(|(mutation, revision)| is_own(&mutation.key) && *revision > Revision(0));
            changes.extend(own.map(|(mutation, revision)| {
                let value = mutation.put.as_ref().map(|(value, _)| value.clone());
                Change { key: mutation.key.clone(), value, revision, place: revision }
            }));
        }
        Ok(decision)
    }

    /// It looks at no lock of the primary shard, and does not count as a use of the session.
    fn resolve(&mut self, resolve: &Resolve) -> Decision {
        self.decision_on(&resolve.owner).unwrap_or_else(|| {
            // The session remembers the abort, so that a `Decide` that comes later finds it and does not commit.
            self.sessions.remember_in_any_case(resolve.stamp(), resolve.reason.into());
            Decision::NotDone(resolve.reason)
        })
    }

    /// `None` while the transaction is undecided.
    fn decision_on(&self, owner: &Owner) -> Option<Decision> {
        let session = self.session(owner.session);
        match session.filter(|session| session.owner() == owner.user && owner.sequence >= session.floor()) {
            Some(session) => session.outcome(owner.sequence).map(|outcome| decision_of(outcome.clone().into())),
            None => Some(Decision::Forgotten),
        }
    }

    fn ruled(&self, decision: Decision, primary: Position, locks: impl Iterator<Item = LockId>) -> StepAnswer {
        let listed: Vec<_> = locks.filter(|lock| self.locks.list.contains(&(primary, *lock))).collect();
        point!(ListOutlivedItsOutcome if decision == Decision::Forgotten && !listed.is_empty());
        StepAnswer::Decided(decision, listed)
    }

    /// Does the write of a lock that was just freed.
    fn carry_out<S: StateStore>(&mut self, tree: &Tree<'_, S>, lock: Lock) -> Result<Option<Change>, StoreError> {
        let Lock { key, revision, intent, .. } = lock;
        let old = match intent {
            Intent::Keep => return Ok(None),
            Intent::Put(_, Lifetime::Forever) => None,
            Intent::Put(..) | Intent::Delete => self.read(tree, &key)?,
        };
        let Intent::Put(value, lifetime) = intent else {
            let place = self.delete(&key, old.as_ref());
            return Ok(old.map(|_| Change { key, value: None, revision, place }));
        };
        let held = old.and_then(|old| old.deadline);
        let deadline = self.deadline_of(lifetime, held);
        self.hold(&key, revision, &value, deadline);
        self.move_row(&key, held, deadline);
        self.read_bytes += value.as_bytes().len();
        Ok(Some(Change { key, value: Some(value), revision, place: self.next_revision() }))
    }
}

/// The outcome of another kind of write under the same number also keeps the transaction from committing.
fn decision_of(outcome: CommandOutcome) -> Decision {
    match outcome {
        CommandOutcome::Transacted(transacted) => (*transacted).into(),
        CommandOutcome::TooLarge => Decision::NotDone(NotDone::TooLarge),
        _ => Decision::Forgotten,
    }
}

impl From<NotDone> for Remembered {
    fn from(reason: NotDone) -> Self {
        match reason {
            NotDone::Unmet { requirement, current } => {
                Self::Transacted(Box::new(Transacted::Unmet { requirement, current }))
            }
            NotDone::TooLarge => Self::TooLarge,
            NotDone::Aborted => Self::Transacted(Box::new(Transacted::Aborted)),
        }
    }
}
