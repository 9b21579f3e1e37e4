//! The state machine of a single two-phase commit attempt, which runs under one session sequence number. This module
//! produces steps but does not send them.
//!
//! An attempt prepares the keys on all non-primary shards concurrently, and collects the responses. If every key was
//! locked, the next step is `Decide`. Otherwise it is `Resolve`.
//!
//! An attempt with hot keys first visits their shards and its primary shard, one at a time and in ring order. It waits in
//! each shard's lock queue: for its turn in the primary shard, and for its locks elsewhere. It then prepares the
//! remaining shards as usual, without waiting. It moves on from a counter as soon as the leader has admitted the
//! increment, so the syncs of its `Prepare` steps overlap.
//!
//! If the primary shard has one of the transaction's ranges, it is prepared like any other shard. Its keys are locked in
//! the same step as the range. Otherwise two transactions could lock the same range, and each would block the other's
//! `Decide`.
//!
//! Invariant: a waiting attempt holds only locks and turns at lower ring positions, so attempts can't deadlock.

use std::collections::{BTreeMap, BTreeSet};

use super::contention::HotKeys;
use crate::{
    model::{
        command::{
            Lifetime, SessionStamp, Transaction,
            transaction::{Access, TRANSACTION_BYTES_MAX},
            two_phase::{
                AbortReason, AwaitTurn, Decide, GrantedLock, LockId, OnConflict, Prepare, Resolve, Step, StepAnswer,
                TransactionId,
            },
        },
        error::{Error, ErrorKind, Outcome, RETRY_MUCH_LATER_MS, RETRY_SOON_MS},
        ring,
        shard_map::CheckedMap,
        types::{Key, Position, Revision, Value},
    },
    state::ShardState,
};

/// A single attempt to commit a transaction with two-phase commit, under one session sequence number.
pub(super) struct CommitAttempt {
    stamp: SessionStamp,
    owner: TransactionId,
    granted: Vec<GrantedLock>,
    /// The steps of the first phase that were not sent yet, in reverse order.
    upcoming: Vec<Step>,
    /// Number of keys whose lock request (the `Prepare` step) is still in flight. This counts keys rather than
    /// requests, because a shard split may divide one request into several. A request for a turn counts as one.
    unanswered: usize,
    /// The keys whose `Prepare` is still in flight, but no longer waits in a lock queue.
    admitted: BTreeSet<Key>,
    /// Total size of the values returned by the `Prepare` steps, in bytes.
    read_bytes: usize,
    /// The reason why the attempt must abort, if there is one.
    abort_reason: Option<AbortReason>,
    /// The error that caused the abort, if it is more informative for the client than the abort itself.
    cause: Option<Error>,
    /// Whether the commit request (the `Decide` step) was sent, in which case the transaction may have committed.
    may_commit: bool,
}

impl CommitAttempt {
    /// Starts a two-phase commit attempt, and returns it along with the first protocol step to send. `primary` is the
    /// state of the primary shard, which decides the commit. The attempt waits for its keys if `hot` is given.
    pub(super) fn begin(
        transaction: &Transaction,
        stamp: SessionStamp,
        primary: Option<&ShardState>,
        hot: Option<&HotKeys>,
        map: &CheckedMap,
    ) -> (Self, Step) {
        let owner = TransactionId::of(transaction, stamp);

        // A transaction that is already decided takes no locks, and a `Resolve` fetches its outcome. The same applies
        // if the primary shard does not know the transaction's session. The shard might later open a session with that
        // id, which would make the transaction undecided again after its locks were released.
        let arc = primary.filter(|state| state.is_undecided(&owner)).and_then(ShardState::arc);
        // Keys in the primary shard need no locks, because `Decide` checks and writes them in a single Raft entry.
        // A range does need one. A topic command can't run if its partition has locks, not even its own.
        let has_range = |position| transaction.ranges.iter().any(|range| position_of(&range.from) == position);
        let locks_primary =
            arc.is_some_and(|arc| transaction.ranges.iter().any(|range| arc.contains(position_of(&range.from))));
        let is_partition = |position| transaction.topic.is_some() && position == owner.primary && !has_range(position);
        let needs_lock =
            |position| arc.is_some_and(|arc| !arc.contains(position) || (locks_primary && !is_partition(position)));
        let read_bytes_max = TRANSACTION_BYTES_MAX.saturating_sub(transaction.bytes());
        let prepare = |part, on_conflict| Step::Prepare(Prepare { owner, part, read_bytes_max, on_conflict });

        let shard_at = |position| map.row_at(position).map(|row| row.shard);
        let mut hot_shards = BTreeSet::new();
        let mut waits = BTreeMap::new();
        if let Some(hot) = hot {
            let is_awaited = |key: &&Key| hot.contains(key) || arc.is_some_and(|arc| arc.contains(position_of(key)));
            for position in transaction.keys().filter(is_awaited).map(position_of) {
                let shard = shard_at(position);
                if needs_lock(position) && hot_shards.insert(shard) {
                    let part = transaction.part(|other| needs_lock(other) && shard_at(other) == shard);
                    waits.insert(position, prepare(part, OnConflict::Wait));
                }
            }

            let mut keys = BTreeMap::new();
            for (key, access) in transaction.shared_accesses().filter(|(key, _)| !needs_lock(position_of(key))) {
                let strongest: &mut Access = keys.entry(key.clone()).or_insert(access);
                *strongest = access.and(*strongest);
            }
            if !locks_primary {
                waits.insert(owner.primary, Step::AwaitTurn(AwaitTurn { owner, keys: keys.into_iter().collect() }));
            }
        }

        let is_cold = |position| hot_shards.is_empty() || !hot_shards.contains(&shard_at(position));
        let cold = transaction.part(|position| needs_lock(position) && is_cold(position));
        let has_cold_keys = cold.keys().next().is_some();
        let last = has_cold_keys.then(|| prepare(cold, OnConflict::Refuse));

        let mut attempt = Self {
            stamp,
            owner,
            granted: Vec::new(),
            upcoming: last.into_iter().chain(waits.into_values().rev()).collect(),
            unanswered: 0,
            admitted: BTreeSet::new(),
            read_bytes: 0,
            abort_reason: arc.is_none().then_some(AbortReason::Aborted),
            cause: None,
            may_commit: false,
        };
        let step = attempt.next_step(transaction).expect("a new attempt has no step in flight");
        (attempt, step)
    }

    /// Handles the result of the `AwaitTurn` step.
    pub(super) fn handle_turn_result(&mut self, result: &Result<StepAnswer, ErrorKind>) {
        assert_eq!(self.unanswered, self.admitted.len() + 1, "a turn is awaited alone");
        self.unanswered -= 1;
        if *result != Ok(StepAnswer::Done) {
            self.fail(result.as_ref().err().copied().unwrap_or(ErrorKind::Timeout));
        }
    }

    /// Handles the result of the `Prepare` step for `part`, which is one shard's share of the transaction `whole`.
    /// `budget_bytes` is the node's remaining memory budget for values that transactions read. Returns how many bytes
    /// of that budget were consumed.
    pub(super) fn handle_prepare_result(
        &mut self,
        whole: &Transaction,
        part: &Transaction,
        result: Result<StepAnswer, ErrorKind>,
        budget_bytes: usize,
    ) -> usize {
        let keys: BTreeSet<_> = part.keys().collect();
        assert!(!self.may_commit, "no Prepare is under way once the Decide is sent");
        assert!(keys.len() <= self.unanswered, "the Prepare of each key ends once");
        if result == Ok(StepAnswer::Admitted) {
            self.admitted.extend(keys.into_iter().cloned());
            return 0;
        }
        self.unanswered -= keys.len();
        self.admitted.retain(|key| !keys.contains(key));

        match result {
            // The response must list exactly the keys of this part, because `Decide` relies on each of them being
            // locked.
            Ok(StepAnswer::Granted(granted)) if granted.iter().map(|one| &one.key).eq(keys.iter().copied()) => {
                return self.record_locks(whole, granted, budget_bytes);
            }
            // The shard's index of a requirement or write refers to its part, but the client needs the index in the
            // whole transaction.
            Ok(StepAnswer::NotGranted(AbortReason::Unmet { requirement, current })) => {
                self.mark_aborted(unmet_in_whole(whole, part, requirement, current));
            }
            Ok(StepAnswer::RangeChanged(index, granted)) => {
                self.mark_aborted(unmet_in_whole(whole, part, part.requirements.len() + index, Revision(0)));
                if granted.iter().map(|one| &one.key).eq(keys.iter().copied()) {
                    return self.record_locks(whole, granted, budget_bytes);
                }
            }
            Ok(StepAnswer::NotGranted(AbortReason::Rejected(write))) => {
                self.mark_aborted(write.in_whole(part, whole).map_or(AbortReason::Aborted, AbortReason::Rejected));
            }
            Ok(StepAnswer::NotGranted(reason)) => self.mark_aborted(reason),
            Ok(StepAnswer::Contended(_) | StepAnswer::Queued) => self.mark_aborted(AbortReason::Aborted),
            Ok(_) => self.fail(ErrorKind::Internal),
            // The keys may have been locked despite the error. If so, their shard's leader will find and resolve the
            // locks.
            Err(kind) => self.fail(kind),
        }
        0
    }

    /// Records the locks that a shard granted in the prepare phase, and returns the total size of the values that it
    /// read, in bytes.
    ///
    /// If the values would exceed the transaction size limit or `budget_bytes`, this discards them, aborts the attempt
    /// and returns 0. The locks are recorded in any case, because they must be released later.
    fn record_locks(&mut self, whole: &Transaction, mut granted: Vec<GrantedLock>, budget_bytes: usize) -> usize {
        let mut read = granted.iter().flat_map(|one| &one.entry).map(|entry| entry.value.as_bytes().len()).sum();
        let is_too_large = whole.bytes() + self.read_bytes + read > TRANSACTION_BYTES_MAX;
        if is_too_large || read > budget_bytes {
            self.mark_aborted(if is_too_large { AbortReason::TooLarge } else { AbortReason::Aborted });
            granted.iter_mut().for_each(|one| one.entry = None);
            read = 0;
        }
        self.read_bytes += read;
        self.granted.append(&mut granted);
        read
    }

    /// Returns the next step to send. After the first phase, that is `Decide` to commit, or `Resolve` to abort. Returns
    /// `None` while the attempt has to wait for a `Prepare` step. Even a failed attempt waits for all responses, because it
    /// needs the lock ids to release the locks.
    pub(super) fn next_step(&mut self, whole: &Transaction) -> Option<Step> {
        if self.unanswered == self.admitted.len()
            && self.abort_reason.is_none()
            && let Some(step) = self.upcoming.pop()
        {
            self.unanswered += step.transaction().map_or(1, |part| part.keys().collect::<BTreeSet<_>>().len());
            return Some(step);
        }
        if self.unanswered > 0 {
            return None;
        }
        assert!(!self.may_commit, "an attempt begins its second phase once");
        if self.abort_reason.is_some() {
            return Some(self.resolve());
        }

        self.may_commit = true;
        self.granted.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        assert!(self.granted.is_sorted_by(|one, other| one.key < other.key), "each key has one lock");

        // The locks already hold the values for their keys, so omit those values from the primary shard's Raft log.
        let mut transaction = Transaction { session: None, ..whole.clone() };
        for mutation in &mut transaction.mutations {
            if self.granted.binary_search_by(|granted| granted.key.cmp(&mutation.key)).is_ok() {
                mutation.put = mutation.put.take().map(|_| (Value::default(), Lifetime::Forever));
            }
        }
        Some(Step::Decide(Decide {
            stamp: self.stamp,
            transaction,
            bytes: whole.bytes(),
            granted: self.granted.clone(),
        }))
    }

    /// Builds the request that aborts this commit attempt (a `Resolve` step). If the transaction is already decided,
    /// the request leaves it unchanged. In both cases, the response holds the final decision.
    pub(super) fn resolve(&self) -> Step {
        assert_eq!(self.unanswered, 0, "a Resolve names all locks that were granted");
        debug_assert!(self.abort_reason.is_some(), "a coordinator resolves only an attempt that it has given up");
        let reason = self.abort_reason.unwrap_or(AbortReason::Aborted);
        Step::Resolve(Resolve { owner: self.owner, floor: self.stamp.floor, reason, locks: self.locks() })
    }

    /// Marks the attempt as aborted, so that it won't send a commit request. If there are several reasons, the most
    /// informative one is kept for the client.
    pub(super) fn mark_aborted(&mut self, reason: AbortReason) {
        self.abort_reason = Some(self.abort_reason.map_or(reason, |known| known.min(reason)));
    }

    /// Abandons the commit attempt because one of its steps failed with `kind`. If a `Decide` step was already sent,
    /// the transaction may still commit. Full-disk and overload errors are saved, so that they can be reported to the
    /// client.
    pub(super) fn fail(&mut self, kind: ErrorKind) {
        self.mark_aborted(AbortReason::Aborted);
        self.cause = self.cause.take().or(match kind {
            ErrorKind::DiskFull => Some(
                Error::not_applied(kind, "the disk of a node that leads one of the transaction's keys is full")
                    .with(|detail| detail.retry_after_ms = Some(RETRY_MUCH_LATER_MS)),
            ),
            ErrorKind::Overloaded => {
                Some(Error::overloaded("a shard of the transaction's keys is overloaded", RETRY_SOON_MS))
            }
            _ => None,
        });
    }

    /// Returns the outcome to report to the client if the transaction's decision can't be fetched. It is `Unknown` if
    /// the commit request was already sent, and otherwise `NotApplied`.
    pub(super) fn outcome(&self) -> Outcome {
        if self.may_commit { Outcome::Unknown } else { Outcome::NotApplied }
    }

    pub(super) fn is_aborted(&self) -> bool {
        self.abort_reason.is_some()
    }

    pub(super) fn is_prepared(&self) -> bool {
        self.unanswered == 0
    }

    /// Returns the ring position of the transaction's primary key.
    pub(super) fn primary(&self) -> Position {
        self.owner.primary
    }

    pub(super) fn locks(&self) -> Vec<LockId> {
        self.granted.iter().map(GrantedLock::id).collect()
    }

    pub(super) fn stamp(&self) -> SessionStamp {
        self.stamp
    }

    pub(super) fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    pub(super) fn take_cause(&mut self) -> Option<Error> {
        self.cause.take()
    }
}

pub(super) fn position_of(key: &Key) -> Position {
    ring::position(key.as_bytes())
}

/// Returns the reason to report if the requirement with the given `index` in `part` didn't hold.
fn unmet_in_whole(whole: &Transaction, part: &Transaction, index: usize, current: Revision) -> AbortReason {
    let requirement = match index.checked_sub(part.requirements.len()) {
        None => whole.requirements.iter().position(|required| *required == part.requirements[index]),
        Some(index) => {
            let at = whole.ranges.iter().position(|range| Some(range) == part.ranges.get(index));
            at.map(|at| whole.requirements.len() + at)
        }
    };
    requirement.map_or(AbortReason::Aborted, |requirement| AbortReason::Unmet { requirement, current })
}
