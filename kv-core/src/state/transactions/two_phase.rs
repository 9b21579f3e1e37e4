//! Applies two-phase commit steps to a shard's state. See [`crate::model::command::two_phase`] for the protocol.
//!
//! A shard has two roles, often at the same time. As a participant, it holds locks on its own keys (`Prepare`,
//! `Finish`). As a transaction's primary shard, it stores the decision in a session and maintains the commit list
//! (`Decide`, `Resolve`, `Forget`). Steps can be lost, duplicated and reordered, so every function here checks the
//! current state before changing anything.
//!
//! Invariant: a shard only responds to steps for a transaction or lock whose ring position is in its arc. After giving
//! a position away in a split, the shard has no information about it, and responding "unknown transaction" would abort
//! a lock that the split child has committed.

use std::{borrow::Cow, collections::BTreeSet};

use super::{
    groups::CounterGroup,
    locks::{COMMIT_LIST_LOCKS_MAX, Intent, KeyLock, LOCK_BYTES, Locks},
};
use crate::{
    model::{
        command::{
            CommandOutcome, Lifetime, Transaction, counter,
            transaction::{Access, Addition},
            two_phase::{
                AbortReason, Change, Decide, Decision, GrantedLock, LockId, OnConflict, Prepare, Resolution, Resolve,
                Step, StepAnswer, StepOutcome, TransactionId,
            },
        },
        level::Level,
        types::{Key, Position, Revision},
    },
    state::{
        entries::writer::{Writer, find_granted},
        sessions::{LastApplied, Sessions},
    },
    storage::disk::StoreError,
};

/// The parts of a shard's state that a two-phase commit step modifies, borrowed for the duration of one command.
pub(crate) struct Participant<'a> {
    pub(crate) writer: Writer<'a>,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) locks: &'a mut Locks,
}

impl Participant<'_> {
    /// Applies one two-phase commit step and returns its outcome.
    pub(crate) fn step(&mut self, at: LastApplied, step: &Step) -> Result<CommandOutcome, StoreError> {
        if self.writer.header.arc.is_none() {
            return Ok(CommandOutcome::WrongShardKind);
        }
        // After a split, this shard has no information about the positions that it gave away, so it must not respond
        // for them.
        if !step.positions().into_iter().all(|position| self.writer.header.has_position(position)) {
            return Ok(CommandOutcome::NotInArc);
        }

        // During a restore, transactions can neither lock nor commit. The other steps only abort transactions or finish
        // decided ones, so they are still allowed.
        if self.writer.header.is_closed() && matches!(step, Step::Prepare(_) | Step::Decide(_)) {
            return Ok(CommandOutcome::Closed);
        }

        let mut changes = Vec::new();
        let answer = match step {
            Step::Prepare(prepare) => self.prepare(prepare)?,
            // No leader proposes this step.
            Step::AwaitTurn(_) => StepAnswer::Done,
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

    /// Applies a `Prepare` step, which locks either all of its keys or none. A key that the same transaction already
    /// locked keeps its existing lock.
    fn prepare(&mut self, prepare: &Prepare) -> Result<StepAnswer, StoreError> {
        let Prepare { owner, part, read_bytes_max, on_conflict } = prepare;
        let keys: BTreeSet<&Key> = part.keys().collect();

        // A `Prepare` that waits does so at the leader, before it is proposed. Here it can only fail.
        let level = self.writer.header.level;
        let shares_counters = *on_conflict == OnConflict::Wait && level >= Level::COUNTER_GROUPS;
        let addition_to = |key: &Key| shares_counters.then(|| part.addition(key)).flatten();
        let is_taken = part.accesses().any(|(key, access)| match self.locks.group(key) {
            Some(_) if self.locks.held_by(key.as_bytes(), owner).next().is_some() => false,
            Some(group) => group.is_closed || !addition_to(key).is_some_and(|addition| group.admits(addition)),
            None => self.locks.conflicting(key, access.is_exclusive(level)).any(|lock| lock.owner != *owner),
        });
        if is_taken
            || !self.locks.may_lock_ranges(&part.ranges, owner)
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

        if let Some(reason) = self.writer.first_absent(part, &[])? {
            return Ok(StepAnswer::NotGranted(reason));
        }

        // Do all reads before taking any lock, because a transaction that exceeds the read limit must not leave locks
        // behind.
        let mut wanted = Vec::with_capacity(keys.len());
        let mut read_bytes = 0;
        for key in keys {
            let put = part.mutations.iter().find(|mutation| mutation.key == *key).map(|mutation| &mutation.put);
            let is_read = part.reads.contains(key);
            let increment = part.increments.iter().enumerate().find(|(_, increment)| increment.key == *key);

            // A put doesn't need the old record. A delete does, because deleting an absent key writes nothing.
            let old = if is_read || increment.is_some() || put == Some(&None) { self.writer.read(key)? } else { None };
            let added = increment.map(|(index, increment)| self.writer.sum(index, increment, old.as_ref()));
            let sum = match added.transpose() {
                Ok(sum) => sum,
                Err(reason) => return Ok(StepAnswer::NotGranted(reason)),
            };

            // A locked key can't be created or expire, so whether the counter is new is already final.
            let lifetime = increment.map_or(Lifetime::Kept, |(_, increment)| increment.lifetime(old.is_some()));
            let group = addition_to(key).map(|addition| {
                CounterGroup::new(addition, old.as_ref().and_then(|old| counter::parse(old.entry.value.as_bytes())))
            });
            let intent = match put {
                _ if let Some(group) = group => Intent::Group(Box::new(group)),
                Some(Some((value, lifetime))) => Intent::Put(value.clone(), *lifetime),
                Some(None) if old.is_some() => Intent::Delete,
                _ => sum.map_or(Intent::Keep, |sum| Intent::Put(sum, lifetime)),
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
            // A retried `Prepare` must return the same locks, because the `Decide` may list the locks from the first
            // response.
            let held = self.locks.held_by(key.as_bytes(), owner).next().map(|lock| lock.revision);
            point!(PreparedTwice if held.is_some());
            let revision = held.unwrap_or_else(|| {
                if let Intent::Group(group) = intent {
                    return self.join_group(&key, *owner, group);
                }
                point!(ReadLockShared if self.locks.of(&key).is_some());
                let revision = self.writer.header.next_revision();
                let range_end = part.ranges.iter().filter(|range| range.from == key).map(|range| &range.to).max();
                point!(RangeLocked if range_end.is_some());
                self.locks.lock(&mut self.writer.memtables.active, &key, *owner, revision, intent, range_end.cloned());
                revision
            });
            GrantedLock { key, revision, is_written, entry }
        });

        let granted: Vec<_> = granted.collect();
        assert!(granted.is_sorted_by(|a, b| a.key < b.key), "a `Decide` finds granted keys by binary search");
        Ok(StepAnswer::Granted(granted))
    }

    /// Makes `owner` a member of the counter group on `key`, and returns the member's revision. `alone` is the group that
    /// the transaction begins if there is none.
    fn join_group(&mut self, key: &Key, owner: TransactionId, alone: Box<CounterGroup>) -> Revision {
        let (header, records) = (&mut *self.writer.header, &mut self.writer.memtables.active);
        let by = alone.terms.by;
        point!(CounterGroupJoined if self.locks.group(key).is_some());
        if self.locks.group(key).is_none() {
            self.locks.lock(records, key, owner, header.next_revision(), Intent::Group(alone), None);
        }
        self.locks.update_group(records, key, |group| group.reserve(by));
        let revision = header.next_revision();
        self.locks.lock(records, key, owner, revision, Intent::Add(by), None);
        revision
    }

    /// Finds the transaction's increments in this shard that a counter group admits. Gives each a revision, and returns
    /// it as if a `Prepare` had granted it.
    fn grouped_increments(
        &mut self,
        transaction: &Transaction,
        granted: &[GrantedLock],
    ) -> Vec<(GrantedLock, Addition)> {
        let grouped = transaction.increments.iter().map(|increment| &increment.key).filter_map(|key| {
            let group = self.locks.group(key).filter(|_| self.writer.header.owns(key))?;
            let addition =
                transaction.addition(key).filter(|it| group.admits(*it) && find_granted(granted, key).is_none())?;
            let revision = self.writer.header.next_revision();
            Some((GrantedLock { key: key.clone(), revision, is_written: true, entry: None }, addition))
        });
        grouped.collect()
    }

    /// Applies the `Decide` step of two-phase commit, which commits or aborts the transaction unless it is already
    /// decided. Runs on the transaction's primary shard, after the other shards have granted their locks.
    fn decide(&mut self, at: LastApplied, decide: &Decide, changes: &mut Vec<Change>) -> Result<Decision, StoreError> {
        let Decide { stamp, transaction, bytes, granted } = decide;
        // An outcome that is already in the session is final, whether it came from an earlier `Decide` or from a
        // `Resolve`.
        let is_full = match self.sessions.answer(*stamp, at) {
            None if transaction.topic.is_some() && !self.writer.may_read_head() => true,
            None => self.locks.commit_list().len() >= COMMIT_LIST_LOCKS_MAX,
            // An ordinary write would be rejected, but other shards hold locks that are waiting for a decision, so
            // abort the transaction instead.
            Some(CommandOutcome::SessionFull) => true,
            Some(outcome) => return Ok(decision_of(outcome)),
        };

        let grouped = self.grouped_increments(transaction, granted);
        let mut held = Cow::from(granted);
        if !grouped.is_empty() {
            held.to_mut().extend(grouped.iter().map(|(lock, _)| lock.clone()));
            held.to_mut().sort_by(|one, other| one.key.cmp(&other.key));
        }

        // Keys without a granted lock belong to the primary shard. They were never locked for this transaction, so it
        // can only commit if no other transaction holds a conflicting lock on them.
        let is_own = |key: &Key| find_granted(&held, key).is_none();
        // A split may have moved one of the primary shard's keys to another shard since the transaction started.
        let level = self.writer.header.level;
        let is_free = |(key, access): (&Key, Access)| {
            self.writer.header.owns(key) && self.locks.conflicting(key, access.is_exclusive(level)).next().is_none()
        };
        let is_blocked = is_full || self.locks.in_partition_of(transaction).is_some();
        let done = if is_blocked || !transaction.accesses().filter(|(key, _)| is_own(key)).all(is_free) {
            point!(DecideMetALock);
            AbortReason::Aborted.into()
        } else {
            self.writer.run_transaction(transaction, &held, *bytes)?
        };

        // This is the commit point. The outcome, the primary's own writes and the commit list entries are all applied
        // by this one log entry.
        self.sessions.force_cache_outcome(*stamp, done.clone());
        let decision = decision_of(done.into());
        if let Decision::Committed { revisions, .. } = &decision {
            // The session may discard the outcome before the locks are released. The commit list keeps them until a
            // `Forget` step.
            for lock in granted.iter().filter(|granted| granted.is_written) {
                self.locks.add_to_commit_list(&mut self.writer.memtables.active, transaction.position(), lock.id());
            }

            for (lock, Addition { by, .. }) in grouped {
                point!(DecideJoinedAGroup);
                self.locks.update_group(&mut self.writer.memtables.active, &lock.key, |group| {
                    group.reserve(by);
                    group.commit(by, lock.revision);
                });
            }

            // Only the primary's own keys change here. The other keys change in their own shards, when a `Finish` step
            // releases their locks.
            let own = transaction.mutations.iter().zip(revisions.iter().copied());
            let own = own.filter(|(mutation, revision)| is_own(&mutation.key) && *revision > Revision(0));
            changes.extend(own.map(|(mutation, revision)| {
                let value = mutation.put.as_ref().map(|(value, _)| value.clone());
                Change { key: mutation.key.clone(), value, revision, place: revision }
            }));
        }
        Ok(decision)
    }

    /// Applies the `Resolve` step of two-phase commit: aborts the transaction if it is still undecided, and returns its
    /// final decision.
    ///
    /// Locks in the primary shard don't block this step. The step doesn't count as a use of the session for LRU
    /// eviction.
    fn resolve(&mut self, resolve: &Resolve) -> Decision {
        decision_on(self.sessions, &resolve.owner).unwrap_or_else(|| {
            // Record the abort in the session, so that a late `Decide` finds it and does not commit.
            self.sessions.force_cache_outcome(resolve.stamp(), resolve.reason.into());
            Decision::NotDone(resolve.reason)
        })
    }

    /// Builds the primary shard's response to a `Decide` or `Resolve` step of two-phase commit. The response contains
    /// the transaction's decision, and the subset of `locks` that this shard has recorded as committed.
    fn answer(&self, decision: Decision, primary: Position, locks: impl Iterator<Item = LockId>) -> StepAnswer {
        // Even if the session has discarded the outcome, the commit list still shows which locks were committed.
        let listed: Vec<_> = locks.filter(|lock| self.locks.commit_list().contains(&(primary, *lock))).collect();
        point!(ListOutlivedItsOutcome if decision == Decision::Forgotten && !listed.is_empty());
        StepAnswer::Decided(decision, listed)
    }

    /// Releases a lock, and applies its pending write if the transaction committed.
    fn finish(&mut self, id: LockId, resolution: Resolution) -> Result<Option<Change>, StoreError> {
        // The lock no longer exists if another node finished it first.
        let Some(KeyLock { key, revision, intent, .. }) = self.locks.get(id).cloned() else { return Ok(None) };
        let records = &mut self.writer.memtables.active;
        // Lock recovery also names a group's own lock. Only its members decide when it ends.
        if !matches!(intent, Intent::Group(_)) {
            self.locks.unlock(records, id);
        }
        match intent {
            Intent::Add(by) => {
                self.locks.update_group(records, &key, |group| {
                    group.is_closed = true;
                    if resolution == Resolution::Commit { group.commit(by, revision) } else { group.cancel(by) }
                });
                self.end_group(key)
            }
            Intent::Group(_) => self.end_group(key),
            _ if resolution == Resolution::Abort => Ok(None),
            Intent::Keep => Ok(None),
            Intent::Delete => self.writer.write_locked(key, revision, None),
            Intent::Put(value, lifetime) => self.writer.write_locked(key, revision, Some((value, lifetime))),
        }
    }

    /// Ends the counter group on `key` if its last member has finished, and writes the sum if any of them committed.
    fn end_group(&mut self, key: Key) -> Result<Option<Change>, StoreError> {
        let Some(group) = self.locks.unlock_empty_group(&mut self.writer.memtables.active, &key) else {
            return Ok(None);
        };
        let Some(put) = group.put() else { return Ok(None) };
        let revision = if group.commits == 1 { group.revision } else { self.writer.header.revision.next() };
        self.writer.write_locked(key, revision, Some(put))
    }
}

/// Looks up a transaction's decision in the sessions of its primary shard. Returns `None` if the transaction is
/// undecided and may still commit.
pub(crate) fn decision_on(sessions: &Sessions, owner: &TransactionId) -> Option<Decision> {
    let session = sessions.get(owner.session);
    match session.filter(|session| session.owner() == owner.user && owner.sequence >= session.floor()) {
        Some(session) => session.outcome(owner.sequence).map(|outcome| decision_of(outcome.clone().into())),
        // A `Decide` needs the session to exist and the sequence number to be at or above the floor. Neither can become
        // true again, so this result is final too.
        None => Some(Decision::Forgotten),
    }
}

/// Converts the outcome that a session reports for a sequence number into a transaction decision.
///
/// Returns `Decision::Forgotten` if the outcome isn't that of a transaction, for example because another kind of write
/// used the same sequence number, or because the session expired. The transaction can then no longer commit.
fn decision_of(outcome: CommandOutcome) -> Decision {
    match outcome {
        CommandOutcome::Transacted(transacted) => (*transacted).into(),
        CommandOutcome::TooLarge => Decision::NotDone(AbortReason::TooLarge),
        _ => Decision::Forgotten,
    }
}
