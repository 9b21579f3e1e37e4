//! The rules by which a shard in the model applies each log entry and serves reads. Every commit and every response is
//! passed to the checker. Rejections due to load or size, and waits in a leader's lock queue, aren't modelled,
//! because they are equivalent to a lost or delayed message, or to a Resolve.
//!
//! Each `self.has(Fault::…)` is an injected fault. To see the correct protocol, read it as `false`.

use super::{
    Fault, Model,
    judge::{self, CheckResult},
    scenario::{A, ABSENT, B, C, KEYS, Map, Transaction, Value},
    state::{Key, ModelLock, Outcome, Reads, Revision, State, Verdict, WaitingRead},
    steps::{LockName, NamedLocks, Step, names},
};

impl Model {
    pub(super) fn apply(&self, before: &State, step: Step) -> CheckResult<State> {
        let mut state = *before;
        match step {
            Step::Prepare { txn, shard, keys } => self.prepare(&mut state, txn, shard, keys),
            Step::Check { lock } => self.check(&mut state, lock),
            Step::Decide { txn, shard, locks } => self.decide(&mut state, txn, shard, locks)?,
            Step::Resolve { txn, shard, lock } => self.resolve(&mut state, txn, shard, lock)?,
            Step::Finish { lock, verdict } => self.finish(&mut state, lock, verdict),
            Step::Forget { lock } => self.forget(&mut state, lock),
            Step::Write { index, key, value } => self.write(&mut state, index, key, value),
            Step::BeginRead { key } => self.begin_read(&mut state, key)?,
            Step::EndRead => self.end_read(&mut state)?,
            Step::DropOutcome { txn } => self.drop_outcome(&mut state, txn),
            Step::Split => self.split(&mut state),
        }
        judge::follow_read(before, &mut state);
        Ok(state)
    }

    /// Applies a transaction's Prepare request in a shard other than its primary shard. The request locks either all of
    /// `keys` or none of them.
    fn prepare(&self, state: &mut State, txn: usize, shard: usize, mut keys: [bool; KEYS]) {
        let uses = &self.scenario.transactions[txn].uses;
        for at in 0..KEYS {
            let key = &state.keys[at];
            let is_writer = uses[at].action.is_some() && !self.has(Fault::PrepareWritesBesideReaders);
            let is_busy = self.is_busy(key, at, is_writer) && (is_writer || !self.has(Fault::ReaderJoinsWriter));
            let is_busy = is_busy
                || (is_writer && self.is_in_range(state, at, Some(txn)) && !self.has(Fault::PrepareIgnoresRanges))
                || (uses[at].starts_range && self.has_writer_in_range(state, txn));
            if !keys[at] {
                continue;
            } else if self.map(state)[at] != shard {
                return;
            } else if key.held().any(|revision| self.is_same_identity(txn, key.lock(revision).owner())) {
                // On a duplicate Prepare, the key keeps its lock and the response is the same.
                keys[at] = false;
            } else if is_busy || !uses[at].accepts(key.value) {
                state.fates[txn].reported_aborted |= self.has(Fault::CoordinatorReportsAbort);
                return;
            } else if key.newest == self.scenario.locks_per_key {
                return;
            }
        }

        for at in (0..KEYS).filter(|&at| keys[at]) {
            let key = &mut state.keys[at];
            key.newest += 1;
            *key.lock_mut(key.newest) = ModelLock {
                transaction: txn as u8,
                is_held: true,
                read: uses[at].read(key.value),
                may_drop: self.has(Fault::CoordinatorDropsLocks),
                ..ModelLock::default()
            };
        }
    }

    /// Compares the next key of a lock's range with the transaction's scan. This is not a log entry, so anything may
    /// happen between two keys. A difference stops the lock from ever being sent in a Decide.
    fn check(&self, state: &mut State, name: LockName) {
        let lock = *state.keys[name.key].lock(name.revision);
        let Some(at) = self.next_to_check(&lock, name.key) else { return };
        if lock.is_held && self.scenario.transactions[lock.owner()].uses[at].scanned == Some(state.keys[at].value) {
            state.keys[name.key].lock_mut(name.revision).checked += 1;
        }
    }

    /// Returns whether a transaction other than `except` has locked a range that contains the key with index `at`.
    fn is_in_range(&self, state: &State, at: usize, except: Option<usize>) -> bool {
        let mut others = self.scenario.transactions.iter().enumerate().filter(|(txn, _)| Some(*txn) != except);
        others.any(|(txn, Transaction { uses, .. })| {
            uses[at].scanned.is_some()
                && (0..KEYS).any(|first| uses[first].starts_range && state.keys[first].held_by(txn).is_some())
        })
    }

    /// Returns whether another transaction has a write lock in the range of `txn`.
    fn has_writer_in_range(&self, state: &State, txn: usize) -> bool {
        let is_written = |at: usize| {
            let key = &state.keys[at];
            self.write_lock(key, at).is_some_and(|revision| key.lock(revision).owner() != txn)
        };
        !self.has(Fault::RangeIgnoresWriteLocks)
            && (0..KEYS).any(|at| self.scenario.transactions[txn].uses[at].scanned.is_some() && is_written(at))
    }

    /// Applies a Decide request in the transaction's primary shard, committing or aborting the transaction if it is
    /// still undecided. The response has the outcome, and says for each lock whether to commit or discard it.
    fn decide(&self, state: &mut State, txn: usize, shard: usize, locks: NamedLocks) -> CheckResult {
        if self.primary(state, txn) != shard {
            return Ok(());
        }

        let transaction = &self.scenario.transactions[txn];
        let own_keys = || (0..KEYS).filter(|&key| transaction.uses[key].is_used() && locks[key].is_none());
        let has_moved_key = own_keys().any(|key| self.map(state)[key] != shard);
        let mut outcome = state.sessions[shard][transaction.number];
        let is_undecided = match outcome {
            Outcome::Undecided => true,
            Outcome::Committed(_) => has_moved_key && self.has(Fault::MovedKeyUndoesOutcome),
            Outcome::Aborted => self.has(Fault::DecideIgnoresAbort),
            Outcome::Forgotten => self.has(Fault::ForgottenIsUndecided),
        };

        if is_undecided {
            if self.has(Fault::FinishBeforeCommit) {
                names(locks).for_each(|lock| self.give_verdict(state, lock, Verdict::Commit));
                return Ok(());
            }
            let is_moved = has_moved_key && !self.has(Fault::DecideSkipsMovedKey);
            let writes = |key: usize| transaction.uses[key].action.is_some() && !self.has(Fault::DecideIgnoresReaders);
            let is_busy = own_keys().any(|key| self.is_busy(&state.keys[key], key, writes(key)))
                && !self.has(Fault::DecideIgnoresLocks);
            let is_in_range = |key| writes(key) && self.is_in_range(state, key, None);
            let is_busy = is_busy || (own_keys().any(is_in_range) && !self.has(Fault::DecideIgnoresRanges));
            let is_conflict = own_keys().any(|key| !transaction.uses[key].accepts(state.keys[key].value));
            outcome = if is_moved || is_busy || is_conflict {
                Outcome::Aborted
            } else {
                Outcome::Committed(self.commit(state, txn, locks)?)
            };
            if !(is_busy && self.has(Fault::BusyIsNotRemembered)) {
                state.sessions[shard][transaction.number] = outcome;
            }
        }

        for lock in names(locks) {
            let verdict = match outcome {
                Outcome::Committed(_) if self.has(Fault::CommittedMeansCommit) => Verdict::Commit,
                Outcome::Forgotten if self.has(Fault::ForgottenMeansDrop) => Verdict::Drop,
                _ => verdict_of_list(state, lock),
            };
            self.give_verdict(state, lock, verdict);
        }

        if self.has(Fault::CoordinatorReportsOwnReads)
            && let Outcome::Committed(reads) = &mut outcome
        {
            names(locks).for_each(|lock| reads[lock.key] = state.keys[lock.key].lock(lock.revision).read);
        }
        self.judge_answer(state, txn, outcome)
    }

    /// Commits a transaction in its primary shard: updates the keys in that shard, and lists the write locks in other
    /// shards as committed. Returns the values that the transaction read. For keys in other shards, these are the
    /// values read when the keys were locked.
    fn commit(&self, state: &mut State, txn: usize, locks: NamedLocks) -> CheckResult<Reads> {
        self.judge_commit(state, txn)?;
        let map = self.map(state);
        let primary = self.primary(state, txn);
        Ok([A, B, C].map(|at| {
            let key = &mut state.keys[at];
            let uses = self.scenario.transactions[txn].uses[at];
            if let Some(revision) = locks[at] {
                key.lock_mut(revision).is_listed = uses.action.is_some();
                return key.lock(revision).read;
            }
            let read = uses.read(key.value);
            // A shard can't modify a key that it doesn't own.
            key.value = uses.action.filter(|_| map[at] == primary).unwrap_or(key.value);
            read
        }))
    }

    /// Applies a Resolve request in the transaction's primary shard. If the transaction is still undecided, this aborts
    /// it, even if its keys in that shard are locked. The response has the same form as for a Decide request.
    pub(super) fn resolve(&self, state: &mut State, txn: usize, shard: usize, lock: Option<LockName>) -> CheckResult {
        let is_primary = self.primary(state, txn) == shard;
        if !is_primary && !self.has(Fault::FormerPrimaryAnswers) {
            return Ok(());
        }
        let outcome = &mut state.sessions[shard][self.scenario.transactions[txn].number];
        if *outcome == Outcome::Undecided {
            if self.has(Fault::ResolveWaitsForDecide) {
                return Ok(());
            }
            if !self.has(Fault::ResolveRemembersNothing) {
                *outcome = Outcome::Aborted;
            }
        }
        let outcome = *outcome;
        if let Some(lock) = lock {
            let knows_list = is_primary && !self.has(Fault::ResolveFromMemory);
            self.give_verdict(state, lock, if knows_list { verdict_of_list(state, lock) } else { Verdict::Drop });
        }
        self.judge_answer(state, txn, outcome)
    }

    fn give_verdict(&self, state: &mut State, lock: LockName, verdict: Verdict) {
        let key = &mut state.keys[lock.key];
        if self.needs_verdicts(key, lock.revision) {
            key.lock_mut(lock.revision).send_finish(verdict);
        }
    }

    /// Applies the `Finish` step of two-phase commit in the locked key's shard. If the key still has exactly this lock,
    /// releases the lock. If the transaction committed, also writes the key's new value.
    pub(super) fn finish(&self, state: &mut State, name: LockName, verdict: Verdict) {
        let key = &mut state.keys[name.key];
        let txn = key.lock(name.revision).owner();
        let is_named = |revision: &Revision| *revision == name.revision || self.has(Fault::FinishIgnoresRevision);
        if let Some(revision) = key.held_by(txn).filter(is_named) {
            key.lock_mut(revision).is_held = false;
            if self.has(Fault::FinishFreesAllHolders) {
                key.locks.iter_mut().for_each(|lock| lock.is_held = false);
            }
            if verdict == Verdict::Commit {
                key.value = self.action(txn, name.key).unwrap_or(key.value);
            }
        }
        if !self.needs_verdicts(key, name.revision) {
            let lock = key.lock_mut(name.revision);
            lock.may_commit = false;
            lock.may_drop = false;
        }
    }

    /// Applies the `Forget` step of two-phase commit, which removes a released lock from the primary shard's list of
    /// committed locks.
    pub(super) fn forget(&self, state: &mut State, name: LockName) {
        let lock = state.keys[name.key].lock_mut(name.revision);
        lock.is_listed = false;
        let txn = lock.owner();
        if self.has(Fault::ForgetIgnoresRevision) {
            unlist(state, |key, owner| key == name.key && self.primary_key(owner) == self.primary_key(txn));
        }
        if self.has(Fault::ListNamesShards) {
            let first = &self.scenario.maps[0];
            let now = self.map(state);
            if (0..KEYS).all(|key| now[key] != now[name.key] || state.keys[key].held_by(txn).is_none()) {
                unlist(state, |key, owner| owner == txn && first[key] == first[name.key]);
            }
        }
    }

    /// Applies a single-key write or an expiry. If the key is locked, the write has no effect and is retried later.
    fn write(&self, state: &mut State, index: usize, at: usize, value: Value) {
        let is_in_range = self.is_in_range(state, at, None) && !self.has(Fault::WriteIgnoresRanges);
        let key = &mut state.keys[at];
        let is_busy = if self.has(Fault::WritePassesSecondHolder) { key.holds(1) } else { self.is_busy(key, at, true) };
        let is_applied = !(is_busy || is_in_range) || self.has(Fault::WriteIgnoresLock);
        if is_applied {
            key.value = value;
        }
        if is_applied || self.has(Fault::EarlyAcknowledgement) {
            key.truth = value;
            state.writes_done[index] = true;
        }
    }

    /// Starts a read, which consults only the key's shard and never the primary shard. The read completes immediately
    /// unless the key has a write lock.
    fn begin_read(&self, state: &mut State, at: usize) -> CheckResult {
        let key = &state.keys[at];
        let value_was_true = key.value == key.truth;
        if let Some(revision) = self.write_lock(key, at).filter(|_| !self.has(Fault::ReadDoesNotWait)) {
            state.read = Some(WaitingRead { key: at as u8, revision, value_was_true });
            return Ok(());
        }
        judge::judge_read(value_was_true)
    }

    /// Completes the waiting read with the key's value, if the lock that blocked it was released. Any later lock on the
    /// key is ignored.
    fn end_read(&self, state: &mut State) -> CheckResult {
        let Some(read) = state.read else { return Ok(()) };
        let key = &state.keys[usize::from(read.key)];
        let ends_early = self.has(Fault::ReadWaitsOnlyForCommit) && key.lock(read.revision).is_listed;
        if key.holds(read.revision) && !ends_early {
            return Ok(());
        }
        state.read = None;
        judge::judge_read(read.value_was_true)
    }

    /// Discards a transaction's recorded outcome, as happens when the primary shard evicts the client's session, or
    /// when the client reports that it no longer needs the outcome. The shard keeps its list of the transaction's
    /// committed locks.
    fn drop_outcome(&self, state: &mut State, txn: usize) {
        state.sessions[self.primary(state, txn)][self.scenario.transactions[txn].number] = Outcome::Forgotten;
        if self.has(Fault::ListGoesWithSession) {
            unlist(state, |_, owner| owner == txn);
        }
    }

    /// Applies the next shard split. Locks move with their keys, and a transaction's list of committed locks moves with
    /// its primary key. Both resulting shards get a full copy of the client's session.
    fn split(&self, state: &mut State) {
        let old = self.map(state);
        state.splits_done += 1;
        let new = self.map(state);
        for key in 0..KEYS {
            state.sessions[new[key]] = state.sessions[old[key]];
        }
        if self.has(Fault::SplitLosesHolder) {
            for at in (0..KEYS).filter(|&at| old[at] != new[at]) {
                let key = &mut state.keys[at];
                key.held().skip(1).for_each(|revision| key.lock_mut(revision).is_held = false);
            }
        }
        if self.has(Fault::ListStaysBehind) {
            unlist(state, |_, owner| old[self.primary_key(owner)] != new[self.primary_key(owner)]);
        }
    }

    /// Returns whether the locks on `key`, whose index is `at`, keep a request from using it. Any lock stops a writer,
    /// but only a write lock stops a reader.
    fn is_busy(&self, key: &Key, at: usize, is_writer: bool) -> bool {
        if is_writer { key.held().next().is_some() } else { self.write_lock(key, at).is_some() }
    }

    /// Returns the revision of the lock that holds a pending change of `key`, whose index is `at`. Deleting an absent
    /// key changes nothing, so such a lock is a read lock.
    fn write_lock(&self, key: &Key, at: usize) -> Option<Revision> {
        let changes = |value: Value| value != ABSENT || key.value != ABSENT;
        key.held().find(|revision| self.action(key.lock(*revision).owner(), at).is_some_and(changes))
    }

    /// Returns whether a lock held by transaction `other` is treated as belonging to transaction `txn`.
    pub(super) fn is_same_identity(&self, txn: usize, other: usize) -> bool {
        let without_digest = |txn: usize| (self.primary_key(txn), self.scenario.transactions[txn].number);
        txn == other || (self.has(Fault::LockHasNoDigest) && without_digest(txn) == without_digest(other))
    }

    /// Returns the value that the transaction's lock on `key` will write, or `None` if the transaction doesn't write
    /// the key.
    fn action(&self, txn: usize, key: usize) -> Option<Value> {
        let action = self.scenario.transactions[txn].uses[key].action;
        action.filter(|&value| value != ABSENT || !self.has(Fault::DeleteIsNoAction))
    }

    fn map(&self, state: &State) -> &'static Map {
        &self.scenario.maps[usize::from(state.splits_done)]
    }

    pub(super) fn primary_key(&self, txn: usize) -> usize {
        self.scenario.transactions[txn].primary_key
    }

    pub(super) fn primary(&self, state: &State, txn: usize) -> usize {
        self.map(state)[self.primary_key(txn)]
    }
}

fn verdict_of_list(state: &State, lock: LockName) -> Verdict {
    if state.keys[lock.key].lock(lock.revision).is_listed { Verdict::Commit } else { Verdict::Drop }
}

/// Removes every lock for which `is_chosen(key, owner)` is true from its primary shard's list of committed locks. Only
/// injected bugs call this.
fn unlist(state: &mut State, is_chosen: impl Fn(usize, usize) -> bool) {
    for (at, key) in state.keys.iter_mut().enumerate() {
        for lock in &mut key.locks {
            lock.is_listed &= !is_chosen(at, lock.owner());
        }
    }
}
