//! Applies the steps of two-phase commit to a shard's state. [`crate::model::command::two_phase`] explains the
//! protocol.
//!
//! A shard has two roles, often at once. For its own keys it keeps locks (`Prepare`, `Finish`). As the primary shard of
//! a transaction it keeps the decision in a session, and the commit list (`Decide`, `Resolve`, `Forget`). Steps are
//! lost, repeated and overtaken, so each function here looks at what the state has before it changes anything.
//!
//! Invariant: a shard answers for a transaction or a lock only while its arc has that position. A shard that has given
//! the position away knows nothing any more, and "never heard of it" would abort a lock that the split child has
//! committed.

use std::collections::BTreeSet;

use super::locks::{COMMIT_LIST_LOCKS_MAX, Intent, KeyLock, LOCK_BYTES, Locks};
use crate::{
    model::{
        command::{
            CommandOutcome, Lifetime, counter,
            two_phase::{
                AbortReason, Change, Decide, Decision, GrantedLock, LockId, Prepare, Resolution, Resolve, Step,
                StepAnswer, StepOutcome, TransactionId,
            },
        },
        types::{Key, Position, Revision},
    },
    state::{
        entries::writer::Writer,
        sessions::{LastApplied, Sessions},
    },
    storage::disk::StoreError,
};

/// The parts of a state that a step changes, for the time of one command.
pub(crate) struct Participant<'a> {
    pub(crate) writer: Writer<'a>,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) locks: &'a mut Locks,
}

impl Participant<'_> {
    /// Applies a step.
    pub(crate) fn step(&mut self, at: LastApplied, step: &Step) -> Result<CommandOutcome, StoreError> {
        if self.writer.header.arc.is_none() {
            return Ok(CommandOutcome::WrongShardKind);
        }
        // After a split this shard knows nothing of the positions that it gave away, and must not answer for them.
        if !step.positions().into_iter().all(|position| self.writer.header.has_position(position)) {
            return Ok(CommandOutcome::NotInArc);
        }

        // A restore keeps transactions from locking or committing. The other steps only abort transactions or end
        // decided ones, so they go on.
        if self.writer.header.is_closed() && matches!(step, Step::Prepare(_) | Step::Decide(_)) {
            return Ok(CommandOutcome::Closed);
        }

        let mut changes = Vec::new();
        let answer = match step {
            Step::Prepare(prepare) => self.prepare(prepare)?,
            Step::Decide(decide) => {
                let decision = self.decide(at, decide, &mut changes)?;
                self.answer(decision, decide.transaction.position(), decide.granted.iter().map(GrantedLock::id))
            }
            Step::Resolve(resolve) => {
                let decision = self.resolve(resolve);
                self.answer(decision, resolve.owner.primary, resolve.locks.iter().copied())
            }
            Step::Finish(locks) => {
                for (lock, resolution) in locks {
                    changes.extend(self.finish(*lock, *resolution)?);
                }
                StepAnswer::Done
            }
            Step::Forget(locks) => {
                for (primary, lock) in locks {
                    self.locks.remove_from_commit_list(&mut self.writer.memtables.active, *primary, *lock);
                }
                StepAnswer::Done
            }
        };

        Ok(CommandOutcome::Stepped(Box::new(StepOutcome { answer, changes })))
    }

    /// Locks all keys or none. A key that the same transaction has locked keeps its lock.
    fn prepare(&mut self, prepare: &Prepare) -> Result<StepAnswer, StoreError> {
        let Prepare { owner, part, read_bytes_max, .. } = prepare;
        let keys: BTreeSet<&Key> = part.keys().collect();

        // A `Prepare` never waits for a lock, so two transactions can not deadlock: the later one aborts.
        let is_taken = keys.iter().any(|key| self.locks.of(key).is_some_and(|lock| lock.owner != *owner));
        if is_taken
            || !self
                .locks
                .has_capacity(LOCK_BYTES * keys.len() + part.bytes() + counter::BYTES_MAX * part.increments.len())
        {
            point!(PrepareMetALock);
            return Ok(StepAnswer::NotGranted(AbortReason::Aborted));
        }

        if let Some((requirement, current)) = self.writer.first_unmet(part, &[])? {
            return Ok(StepAnswer::NotGranted(AbortReason::Unmet { requirement, current }));
        }

        // All reads come before the first lock, because a transaction that reads too much must leave none behind.
        let mut wanted = Vec::with_capacity(keys.len());
        let mut read_bytes = 0;
        for key in keys {
            let put = part.mutations.iter().find(|mutation| mutation.key == *key).map(|mutation| &mutation.put);
            let is_read = part.reads.contains(key);
            let by = part.increments.iter().find(|(counter, _)| counter == key).map(|(_, by)| *by);

            // A put needs no old record. A delete does, because deleting an absent key writes nothing.
            let old = if is_read || by.is_some() || put == Some(&None) { self.writer.read(key)? } else { None };
            let added = by.map(|by| counter::add(old.as_ref().map(|old| &old.entry.value.as_bytes()[..]), by));
            let sum = match added.transpose() {
                Ok(sum) => sum,
                Err(reason) => return Ok(StepAnswer::NotGranted(AbortReason::Refused(reason.into()))),
            };

            let intent = match put {
                Some(Some((value, lifetime))) => Intent::Put(value.clone(), *lifetime),
                Some(None) if old.is_some() => Intent::Delete,
                _ => sum.map_or(Intent::Keep, |sum| Intent::Put(counter::value_of(sum), Lifetime::Kept)),
            };

            let entry = old.map(|old| old.entry).filter(|_| is_read);
            read_bytes += entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
            if read_bytes > *read_bytes_max {
                return Ok(StepAnswer::NotGranted(AbortReason::TooLarge));
            }
            wanted.push((key.clone(), intent, entry));
        }

        let granted = wanted.into_iter().map(|(key, intent, entry)| {
            let is_written = intent != Intent::Keep;
            // A `Prepare` that is sent again must name the same locks: the `Decide` may list those of the first answer.
            let held = self.locks.of(&key).map(|lock| lock.revision);
            point!(PreparedTwice if held.is_some());
            let revision = held.unwrap_or_else(|| {
                let revision = self.writer.header.next_revision();
                self.locks.lock(
                    &mut self.writer.memtables.active,
                    &KeyLock { key: key.clone(), owner: *owner, revision, intent },
                );
                revision
            });
            GrantedLock { key, revision, is_written, entry }
        });

        let granted: Vec<_> = granted.collect();
        assert!(granted.is_sorted_by(|a, b| a.key < b.key), "a `Decide` finds granted keys by binary search");
        Ok(StepAnswer::Granted(granted))
    }

    /// Commits a transaction or aborts it, unless it is decided already. The other shards have granted their locks.
    fn decide(&mut self, at: LastApplied, decide: &Decide, changes: &mut Vec<Change>) -> Result<Decision, StoreError> {
        let Decide { stamp, transaction, bytes, granted } = decide;
        // An outcome in the session stands, whether an earlier `Decide` or a `Resolve` has left it.
        let is_full = match self.sessions.answer(*stamp, at) {
            None if transaction.topic.is_some() && !self.writer.may_read_head() => true,
            None => self.locks.commit_list().len() >= COMMIT_LIST_LOCKS_MAX,
            // A write would be refused, but other shards hold locks that wait for a decision. So the transaction is
            // aborted.
            Some(CommandOutcome::SessionFull) => true,
            Some(outcome) => return Ok(decision_of(outcome)),
        };

        // Keys without a granted lock are the primary shard's own. They were never locked for this transaction, so they
        // must be free now.
        let is_own = |key: &Key| granted.binary_search_by(|granted| granted.key.cmp(key)).is_err();
        // A split may have taken one of the primary shard's own keys away since the transaction began.
        let is_free = |key: &Key| self.writer.header.owns(key) && self.locks.of(key).is_none();
        let is_blocked = is_full || self.locks.in_partition_of(transaction).is_some();
        let done = if is_blocked || !transaction.keys().filter(|key| is_own(key)).all(is_free) {
            point!(DecideMetALock);
            AbortReason::Aborted.into()
        } else {
            self.writer.run_transaction(transaction, granted, *bytes)?
        };

        // This is the commit point. The outcome, the own writes and the list all come from this one entry.
        self.sessions.force_remember(*stamp, done.clone());
        let decision = decision_of(done.into());
        if let Decision::Committed { revisions, .. } = &decision {
            // The session may forget the outcome before the locks are finished. The list stays until a `Forget`.
            for lock in granted.iter().filter(|granted| granted.is_written) {
                self.locks.add_to_commit_list(&mut self.writer.memtables.active, transaction.position(), lock.id());
            }

            // Only the own keys change here. The others change in their shards, with the `Finish` of their locks.
            let own = transaction.mutations.iter().zip(revisions.iter().copied());
            let own = own.filter(|(mutation, revision)| is_own(&mutation.key) && *revision > Revision(0));
            changes.extend(own.map(|(mutation, revision)| {
                let value = mutation.put.as_ref().map(|(value, _)| value.clone());
                Change { key: mutation.key.clone(), value, revision, place: revision }
            }));
        }
        Ok(decision)
    }

    /// Aborts a transaction unless it is decided. It looks at no lock of the primary shard, and does not count as a use
    /// of the session.
    fn resolve(&mut self, resolve: &Resolve) -> Decision {
        decision_on(self.sessions, &resolve.owner).unwrap_or_else(|| {
            // The session remembers the abort, so that a `Decide` that comes later finds it and does not commit.
            self.sessions.force_remember(resolve.stamp(), resolve.reason.into());
            Decision::NotDone(resolve.reason)
        })
    }

    /// The decision, with those of these locks that are on the commit list.
    fn answer(&self, decision: Decision, primary: Position, locks: impl Iterator<Item = LockId>) -> StepAnswer {
        // The session may have forgotten the outcome. The list then still tells which locks have committed.
        let listed: Vec<_> = locks.filter(|lock| self.locks.commit_list().contains(&(primary, *lock))).collect();
        point!(ListOutlivedItsOutcome if decision == Decision::Forgotten && !listed.is_empty());
        StepAnswer::Decided(decision, listed)
    }

    /// Frees a lock, and does its write if it commits.
    fn finish(&mut self, id: LockId, resolution: Resolution) -> Result<Option<Change>, StoreError> {
        // The lock is gone if another node has finished it first.
        let lock =
            self.locks.unlock(&mut self.writer.memtables.active, id).filter(|_| resolution == Resolution::Commit);
        let Some(KeyLock { key, revision, intent, .. }) = lock else { return Ok(None) };
        match intent {
            Intent::Keep => Ok(None),
            Intent::Delete => self.writer.write_locked(key, revision, None),
            Intent::Put(value, lifetime) => self.writer.write_locked(key, revision, Some((value, lifetime))),
        }
    }
}

/// The decision on a transaction whose primary shard has these sessions; `None` while it may still commit.
pub(crate) fn decision_on(sessions: &Sessions, owner: &TransactionId) -> Option<Decision> {
    let session = sessions.get(owner.session);
    match session.filter(|session| session.owner() == owner.user && owner.sequence >= session.floor()) {
        Some(session) => session.outcome(owner.sequence).map(|outcome| decision_of(outcome.clone().into())),
        // A `Decide` needs the session, and a sequence from its floor on. Neither comes back, so this is final too.
        None => Some(Decision::Forgotten),
    }
}

/// The outcome of another kind of write under the same number also keeps the transaction from committing.
fn decision_of(outcome: CommandOutcome) -> Decision {
    match outcome {
        CommandOutcome::Transacted(transacted) => (*transacted).into(),
        CommandOutcome::TooLarge => Decision::NotDone(AbortReason::TooLarge),
        _ => Decision::Forgotten,
    }
}
