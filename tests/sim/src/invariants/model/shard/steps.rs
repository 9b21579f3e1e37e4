//! The two-phase commit steps of cross-shard transactions in the reference model. Limits on locks and commit lists are
//! not modelled, because no run comes close to them.

use std::collections::BTreeSet;

use kv_core::{
    command::{
        CommandOutcome, Increment, RangeRequirement, Transacted, Transaction,
        two_phase::{
            AbortReason, Change, Decide, Decision, GrantedLock, LockId, OnConflict, Prepare, Resolution, Resolve, Step,
            StepAnswer, StepOutcome, TransactionId,
        },
    },
    level::Level,
    state::{
        record::codec::{StoredEntry, commit_list_key},
        transactions::locks::{Intent, KeyLock},
    },
    types::{Entry, Key, Position, Revision},
    watch::{Event, EventKind},
};

use super::{Shard, earlier::Undo, groups::blind_increment};
use crate::invariants::model::{
    Effect,
    sessions::{CommandPosition, SessionLookup},
};

impl Shard {
    pub(super) fn step(&mut self, at: CommandPosition, step: &Step) -> CommandOutcome {
        if !step.positions().into_iter().all(|position| self.has(position)) {
            return CommandOutcome::NotInArc;
        }

        let first_effect = self.effects.len();
        let answer = match step {
            Step::Prepare(prepare) => self.prepare(prepare),
            Step::AwaitTurn(_) => StepAnswer::Done,
            Step::Decide(decide) => {
                let outcome = self.decide(at, decide);
                self.decision_answer(
                    outcome,
                    decide.transaction.position(),
                    decide.granted.iter().map(GrantedLock::id).collect(),
                )
            }
            Step::Resolve(resolve) => {
                let outcome = self.resolve(resolve);
                self.decision_answer(outcome, resolve.owner.primary, resolve.locks.clone())
            }
            Step::Finish(locks) => {
                locks.iter().for_each(|(lock, resolution)| self.finish(*lock, *resolution == Resolution::Commit));
                StepAnswer::Done
            }
            Step::Forget(locks) => {
                locks.iter().for_each(|(primary, lock)| self.set_listed(*primary, *lock, false));
                StepAnswer::Done
            }
        };

        // The checker takes the TTLs from the client's request instead.
        self.effects.extract_if(first_effect.., |effect| matches!(effect, Effect::TtlSet(..))).for_each(drop);

        // The outcome omits changes that the shard computed itself.
        let is_named =
            |key: &Key| step.transaction().is_some_and(|own| own.mutations.iter().any(|one| one.key == *key));
        let changes = self.effects[first_effect..].iter().filter_map(|effect| match effect {
            Effect::Changed(event) if !is_named(&event.key) => None,
            Effect::Changed(event) | Effect::LockReleased(_, Some(event)) => {
                let Event { kind, key, revision, place, value } = event.clone();
                Some(Change { key, value: (kind == EventKind::Put).then_some(value), revision, place })
            }
            _ => None,
        });
        CommandOutcome::Stepped(Box::new(StepOutcome { answer, changes: changes.collect() }))
    }

    /// Describes a transaction lock that is still held on one of this shard's keys, or that the shard still lists as
    /// committed. Returns `None` if there is no such lock.
    pub(in crate::invariants::model) fn leftover_lock(&self) -> Option<String> {
        let lock = self.locks.values().find(|lock| self.owns(&lock.key)).map(|lock| format!("{lock:?} is held"));
        lock.or_else(|| {
            self.commit_list
                .iter()
                .find(|(primary, _)| self.has(*primary))
                .map(|listed| format!("{listed:?} is listed"))
        })
    }

    pub(super) fn is_locked(&self, key: &Key) -> bool {
        self.locks.values().any(|lock| lock.key == *key || is_in_range_of(lock, key))
    }

    /// Returns whether another transaction's `lock` keeps `transaction` from using the locked key.
    pub(super) fn conflicts(&self, lock: &KeyLock, transaction: &Transaction) -> bool {
        let is_shared = lock.intent == Intent::Keep && self.level() >= Level(6);
        let is_locked_key = |key: &Key| *key == lock.key;
        let is_in_own_range =
            |range: &RangeRequirement| (range.from.as_bytes()..&range.to).contains(&lock.key.as_bytes());
        if transaction.written_keys().any(|key| is_in_range_of(lock, key)) {
            return true;
        }
        if is_shared {
            transaction.written_keys().any(is_locked_key)
        } else {
            transaction.keys().any(is_locked_key) || transaction.ranges.iter().any(is_in_own_range)
        }
    }

    fn prepare(&mut self, Prepare { owner, part, on_conflict, .. }: &Prepare) -> StepAnswer {
        let shares = *on_conflict == OnConflict::Wait && self.level() >= Level(7);
        let shared = |key: &Key| blind_increment(part, key).filter(|_| shares);
        let is_compatible = |lock: &KeyLock| match self.group(&lock.key) {
            Some((_, group)) => {
                self.members(&lock.key).any(|(member, _)| member == *owner)
                    || shared(&lock.key).is_some_and(|increment| !group.is_closed && self.fits_group(increment))
            }
            None => lock.owner == *owner,
        };
        // One lock of each counter group is enough to judge it.
        let mut locks = self
            .locks
            .values()
            .filter(|lock| !matches!(lock.intent, Intent::Add(_)) || self.group(&lock.key).is_none());
        if locks.any(|lock| self.conflicts(lock, part) && !is_compatible(lock)) {
            return StepAnswer::NotGranted(AbortReason::Aborted);
        }
        for (requirement, (key, required)) in part.requirements.iter().enumerate() {
            if self.revision_of(key) != *required {
                return StepAnswer::NotGranted(AbortReason::Unmet { requirement, current: self.revision_of(key) });
            }
        }

        let mut increments: Vec<_> = part.increments.iter().enumerate().collect();
        increments.sort_by_key(|(_, increment)| &increment.key);
        let sums = match self.check_kept_deadlines(part).and_then(|()| self.sums(increments)) {
            Ok(sums) => sums,
            Err(reason) => return StepAnswer::NotGranted(reason),
        };

        let granted = part.keys().collect::<BTreeSet<_>>().into_iter().map(|key| {
            let is_own =
                |lock: &&KeyLock| lock.key == *key && lock.owner == *owner && !matches!(lock.intent, Intent::Group(_));
            let is_held = self.locks.values().any(|lock| is_own(&lock));
            if !is_held && let Some(increment) = shared(key) {
                self.join_group(*owner, increment);
            } else if !is_held {
                let intent = match part.mutations.iter().find(|mutation| mutation.key == *key).map(|one| &one.put) {
                    Some(Some((value, lifetime))) => Intent::Put(value.clone(), *lifetime),
                    Some(None) if self.entries.contains_key(key) => Intent::Delete,
                    _ => match sums.iter().find(|(counter, _)| counter == key) {
                        Some((_, sum)) => Intent::Put(sum.clone(), self.counter_lifetime(part, key)),
                        None => Intent::Keep,
                    },
                };
                let range_end =
                    part.ranges.iter().filter(|range| range.from == *key).map(|range| range.to.clone()).max();
                self.take_lock(key, *owner, intent, range_end);
            }
            let entry = self.entries.get(key).filter(|_| part.reads.contains(key)).map(|held| held.entry.clone());
            let lock = self.locks.values().find(is_own).expect("the key was just locked");
            GrantedLock { key: key.clone(), revision: lock.revision, is_written: lock.intent != Intent::Keep, entry }
        });
        StepAnswer::Granted(granted.collect())
    }

    pub(super) fn take_lock(
        &mut self,
        key: &Key,
        owner: TransactionId,
        intent: Intent,
        range_end: Option<bytes::Bytes>,
    ) {
        self.header.revision = self.header.revision.next();
        let is_additional = self.locks.values().any(|lock| lock.key == *key && !lock.is_additional);
        let lock =
            KeyLock { key: key.clone(), owner, revision: self.header.revision, intent, is_additional, range_end };
        self.set_lock(lock.id(), Some(lock));
    }

    fn decide(&mut self, at: CommandPosition, decide: &Decide) -> CommandOutcome {
        let outcome = match self.sessions.look_up(decide.stamp, at) {
            SessionLookup::Cached(CommandOutcome::SessionFull) => outcome_of(AbortReason::Aborted),
            SessionLookup::Cached(outcome) => return outcome,
            SessionLookup::Miss => self.run(decide),
        };
        self.sessions.record_cross_shard_outcome(decide.stamp, &outcome);
        outcome
    }

    /// Executes this shard's part of a cross-shard transaction, for which it is the primary (deciding) shard. Returns
    /// the outcome of the whole transaction, including the revisions and reads that the other shards returned when they
    /// locked their keys.
    fn run(&mut self, decide: &Decide) -> CommandOutcome {
        let whole = &decide.transaction;
        let own = whole.part(|position| decide.granted.iter().all(|lock| lock.id().position != position));
        let mut own = Transaction { topic: whole.topic.clone(), ..own };

        // An increment that fits a counter group is a member that finishes immediately.
        let is_grouped = |increment: &mut Increment| {
            self.owns(&increment.key) && blind_increment(whole, &increment.key).is_some() && self.fits_group(increment)
        };
        let grouped: Vec<_> = own.increments.extract_if(.., is_grouped).collect();
        let mut granted = decide.granted.clone();
        for Increment { key, .. } in &grouped {
            self.header.revision = self.header.revision.next();
            granted.push(GrantedLock {
                key: key.clone(),
                revision: self.header.revision,
                is_written: true,
                entry: None,
            });
        }
        let lock_of = |key: &Key| granted.iter().find(|lock| lock.key == *key);
        if own.keys().any(|key| !self.owns(key)) || self.is_blocked_by_lock(&own) {
            return outcome_of(AbortReason::Aborted);
        }

        let first_effect = self.effects.len();
        let CommandOutcome::Transacted(transacted) = self.transact(&own) else { unreachable!("runs read little") };
        let (mut revisions, mut reads, topic) = match *transacted {
            Transacted::Committed { revisions, reads, topic } => {
                (revisions.into_iter(), reads.into_iter().flatten(), topic)
            }
            Transacted::Rejected(write) => {
                return outcome_of(AbortReason::Rejected(write.in_whole(&own, whole).expect("it is a part")));
            }
            Transacted::Refused(refusal) => return outcome_of(AbortReason::Refused(refusal)),
            Transacted::Unmet { requirement, current } => {
                let requirement = whole.requirements.iter().position(|one| *one == own.requirements[requirement]);
                return outcome_of(AbortReason::Unmet { requirement: requirement.expect("it is a part"), current });
            }
            Transacted::Aborted => unreachable!("a transaction in one shard is never aborted"),
        };

        let revision = |key: &Key| match lock_of(key) {
            Some(lock) => Some(if lock.is_written { lock.revision } else { Revision(0) }),
            None => revisions.next(),
        };
        let read = |key: &Key| lock_of(key).map(|lock| lock.entry.clone()).or_else(|| reads.next());
        let counters = whole.increments.iter().map(|increment| &increment.key);
        let revisions =
            whole.mutations.iter().map(|mutation| &mutation.key).chain(counters).filter_map(revision).collect();
        let committed =
            Transacted::Committed { revisions, reads: Some(whole.reads.iter().filter_map(read).collect()), topic };

        for lock in decide.granted.iter().filter(|lock| lock.is_written) {
            self.set_listed(whole.position(), lock.id(), true);
        }
        for (increment, lock) in grouped.iter().zip(&granted[decide.granted.len()..]) {
            self.finish_member(&lock.key, lock.id(), increment.by, true);
        }
        let decide = Box::new(Decide { granted, ..decide.clone() });
        self.effects.insert(first_effect, Effect::Committed(decide, committed.clone()));
        CommandOutcome::Transacted(Box::new(committed))
    }

    fn resolve(&mut self, resolve @ Resolve { owner, reason, .. }: &Resolve) -> CommandOutcome {
        if let SessionLookup::Cached(outcome) = self.sessions.peek(owner.stamp()) {
            return outcome;
        }
        self.sessions.record_cross_shard_outcome(resolve.stamp(), &outcome_of(*reason));
        outcome_of(*reason)
    }

    fn decision_answer(&self, outcome: CommandOutcome, primary: Position, mut locks: Vec<LockId>) -> StepAnswer {
        locks.retain(|lock| self.commit_list.contains(&(primary, *lock)));
        let decision = match outcome {
            CommandOutcome::Transacted(transacted) => (*transacted).into(),
            CommandOutcome::TooLarge => Decision::NotDone(AbortReason::TooLarge),
            _ => Decision::Forgotten,
        };
        StepAnswer::Decided(decision, locks)
    }

    fn finish(&mut self, id: LockId, commits: bool) {
        let Some(lock) = self.locks.get(&id).cloned() else { return };
        match lock.intent {
            Intent::Add(by) => {
                self.set_lock(id, None);
                self.finish_member(&lock.key, id, by, commits);
                self.update_group(&lock.key, |group| group.is_closed = true);
                self.end_group(&lock.key);
            }
            Intent::Group(_) => self.end_group(&lock.key),
            _ => self.release(id, lock, commits),
        }
    }

    /// Removes the lock `id`, and performs the given write if `commits` is set.
    pub(super) fn release(&mut self, id: LockId, KeyLock { key, revision, intent, .. }: KeyLock, commits: bool) {
        self.set_lock(id, None);
        let (kind, value) = match intent {
            Intent::Put(value, lifetime) if commits => {
                let deadline = self.deadline_after_put(&key, lifetime);
                let place = if self.has_deletion_rows() { self.header.revision.next() } else { revision };
                let entry = Entry { revision, value: value.clone() };
                self.set_entry(&key, Some(StoredEntry { entry, deadline, place }));
                (EventKind::Put, value)
            }
            Intent::Delete if commits => {
                self.replace_deadline(&key, None);
                self.set_entry(&key, None);
                (EventKind::Delete, Default::default())
            }
            _ => return self.effects.push(Effect::LockReleased(id, None)),
        };
        self.header.revision = self.header.revision.next();
        if kind == EventKind::Delete {
            self.record_delete(&key, revision, false);
        }
        self.effects
            .push(Effect::LockReleased(id, Some(Event { kind, key, revision, place: self.header.revision, value })));
    }

    /// Sets or removes a transaction lock, and updates the checksum and the undo log.
    pub(super) fn set_lock(&mut self, id: LockId, lock: Option<KeyLock>) {
        self.push_undo(Undo::Lock(id, self.locks.get(&id).cloned().map(Box::new)));
        if let Some((record_key, record)) = self.locks.remove(&id).as_ref().map(KeyLock::record) {
            self.sum.subtract(&record_key, &record);
        }
        if let Some(lock) = lock {
            let (record_key, record) = lock.record();
            self.sum.add(&record_key, &record);
            self.locks.insert(id, lock);
        }
    }

    /// Adds a lock to the shard's commit list if `is_listed` is set, and removes it otherwise. The commit list records
    /// the locks in other shards whose transactions this shard has committed.
    pub(super) fn set_listed(&mut self, primary: Position, lock: LockId, is_listed: bool) {
        self.push_undo(Undo::Listed(primary, lock, self.commit_list.contains(&(primary, lock))));
        if is_listed && self.commit_list.insert((primary, lock)) {
            self.sum.add(&commit_list_key(primary, lock), &[]);
        } else if !is_listed && self.commit_list.remove(&(primary, lock)) {
            self.sum.subtract(&commit_list_key(primary, lock), &[]);
        }
    }
}

fn is_in_range_of(lock: &KeyLock, key: &Key) -> bool {
    lock.range_end.as_ref().is_some_and(|end| (lock.key.as_bytes()..end).contains(&key.as_bytes()))
}

pub(super) fn outcome_of(reason: AbortReason) -> CommandOutcome {
    CommandOutcome::Transacted(Box::new(match reason {
        AbortReason::Unmet { requirement, current } => Transacted::Unmet { requirement, current },
        AbortReason::Rejected(write) => Transacted::Rejected(write),
        AbortReason::Refused(refusal) => Transacted::Refused(refusal),
        AbortReason::Aborted => Transacted::Aborted,
        AbortReason::TooLarge => return CommandOutcome::TooLarge,
    }))
}
