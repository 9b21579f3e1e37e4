//! Interactive transactions ([`Client::transaction`](crate::Client::transaction)): a closure reads and writes keys, and
//! a single request commits the result.
//!
//! Concurrency control is optimistic. Writes are buffered in the client, and the commit requires every key that was
//! read to still be at the revision that the closure read, and every [scanned](super::scan) range to be unchanged. So the transaction takes effect as if it ran at the moment
//! of its commit.
//!
//! Invariant: the closure is only rerun if its commit definitely had no effect, because the commit had a conflict, was
//! aborted, or was never sent.

use std::{
    collections::BTreeMap,
    fmt,
    future::IntoFuture,
    ops::{ControlFlow, RangeBounds},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{TryFutureExt, future::BoxFuture};
use kv_core::{
    command::{self, Increment, Lifetime, Mutation, RangeDigest, RangeRequirement, transaction::TRANSACTION_KEYS_MAX},
    counter::{self, IncrementError},
    range::KeyRange,
    types::{Key, Value},
};
use tokio::time::Instant;

use super::{Committed, Transaction, contender, increment, range_requirement, scan::TxnScan, topic_step::Published};
use crate::{
    api::{
        backend::Backend,
        operations::{
            contention::{Contender, Delay, in_closure},
            get::Get,
            lock::guard::LockGuard,
            scan::Scan,
        },
    },
    model::{
        error::{Error, ErrorKind, Outcome},
        keys::Keys,
        operation::key_of,
        poison::lock,
        prefix::Prefix,
        step::Step,
        types::{Consistency, Entry, Revision},
        value::IntoValue,
    },
};

type Result<T, E = Error> = std::result::Result<T, E>;

/// An interactive transaction whose reads and writes are made by a closure, created by
/// [`Client::transaction`](crate::Client::transaction) or [`Client::try_transaction`](crate::Client::try_transaction).
/// `T` is the result type and `E` is the error type.
#[must_use = "nothing is read or written until it is awaited"]
pub struct Interactive<'a, T, E = Error> {
    backend: Backend,
    body: Body<'a, T, E>,
    deadline: Option<Duration>,
    is_nested: bool,
}

type Body<'a, T, E> = Box<dyn FnMut(Txn) -> BoxFuture<'a, Result<T, E>> + Send + 'a>;

impl<'a, T, E: From<Error>> Interactive<'a, T, E> {
    pub(crate) fn new(backend: Backend, body: Body<'a, T, E>) -> Self {
        Self { backend, body, deadline: None, is_nested: false }
    }

    /// Sets the deadline for all of the transaction's reads and commits, including retries. The deadline does not
    /// interrupt the closure's own code.
    ///
    /// A commit that starts close to the deadline could end with an unknown outcome, so the client keeps a safety
    /// margin. If the transaction isn't ready to commit before that margin, it fails with `Timeout` and nothing is
    /// written. The margin is half a second or an eighth of `deadline`, whichever is less, and grows if earlier commits
    /// were slow.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Declares that this transaction was started by the closure of another one. The client detects that automatically
    /// unless the closure runs outside the transaction's task.
    #[doc(hidden)] // Used by the Python package.
    pub fn nested(mut self, is_nested: bool) -> Self {
        self.is_nested = is_nested;
        self
    }

    /// Runs the transaction, and returns the closure's result together with the revisions of its writes. The closure
    /// can't know them, because they are only assigned by the commit. Call this last, after any options.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let save = client.transaction(async |txn| {
    ///     let is_new = txn.get("doc/7").await?.is_none();
    ///     txn.put("doc/7", "text");
    ///     Ok(is_new)
    /// });
    /// let (is_new, commit) = save.with_commit().await?;
    /// assert!(is_new);
    /// // The revision can serve as an ETag, or as the condition of a later write.
    /// client.delete("doc/7").if_revision(commit.revision("doc/7").expect("it was written")).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`Client::transaction`](crate::Client::transaction).
    pub async fn with_commit(self) -> Result<(T, Commit), E> {
        let Self { backend: reader, mut body, deadline, is_nested } = self;
        let (backend, prefix) = reader.clone().unprefixed()?;
        let mut contender = contender(&backend, deadline);
        if is_nested {
            contender.bypass_queues();
        }

        loop {
            let state = Arc::new(Mutex::new(TxnState::default()));
            let txn = Txn { backend: reader.clone(), deadline: contender.budget.deadline, state: state.clone() };
            let result = in_closure(async { body(txn).await }).await;
            let commit = std::mem::take(&mut *lock(&state)).into_commit(result.is_ok());
            let Some(commit) = commit.map(|commit| commit.within(&prefix)) else {
                return Ok((result?, Commit::default()));
            };

            if !commit.is_read_only() && !contender.budget.has_time_to_write_after(Duration::ZERO) {
                let message = "too little time was left to commit the transaction; set a longer deadline";
                return Err(Error::not_applied(ErrorKind::Timeout, message).into());
            }
            let keys = commit.read_modify_write_keys();
            let delay = match try_commit(&commit, &keys, &backend, &mut contender).await {
                Ok(ControlFlow::Break(committed)) => return Ok((result?, Commit::of(&commit, committed, &prefix))),
                Ok(ControlFlow::Continue(delay)) => delay,
                Err(error) if is_write_conflict(&error, &commit) => contender.after_conflict(&keys, error.key()),
                // Don't return the closure's own error either: its reads weren't validated, so they may be
                // inconsistent.
                Err(error) => return Err(prefix.strip_error(error).into()),
            };

            // The result may own a resource, such as a lock guard, that the calls ahead need.
            drop((result, commit));
            contender.wait_to_rerun(delay).await?;
        }
    }
}

/// What the last run of a transaction's closure wrote, returned by [`Interactive::with_commit`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// The revision of each key that was put, deleted or incremented. Deleting an absent key yields revision 0. A
    /// counter that was incremented concurrently may be stored at a later revision.
    pub revisions: BTreeMap<Bytes, Revision>,
    /// The partition and offset of the first message that the transaction published, if any.
    pub published: Option<Published>,
}

impl Commit {
    fn of(transaction: &Transaction, Committed { revisions, published, .. }: Committed, prefix: &Prefix) -> Self {
        let written = transaction.steps.mutations.iter().map(|mutation| &mutation.key);
        let keys = written.chain(transaction.steps.increments.iter().map(|increment| &increment.key));
        Self { revisions: keys.map(|key| prefix.strip(key.as_bytes().clone())).zip(revisions).collect(), published }
    }

    /// Returns the revision at which the transaction wrote `key`, or `None` if it didn't write that key.
    #[must_use]
    pub fn revision(&self, key: impl AsRef<[u8]>) -> Option<Revision> {
        self.revisions.get(key.as_ref()).copied()
    }
}

/// Commits one run of a closure that both read and wrote `keys`. Returns the commit's result, or otherwise the delay
/// after which the closure must run again.
async fn try_commit(
    commit: &Transaction,
    keys: &[Bytes],
    backend: &Backend,
    contender: &mut Contender<'_>,
) -> Result<ControlFlow<Committed, Delay>> {
    // Without keys, this leaves the queues of earlier attempts, so that the calls behind this one don't wait for its commit.
    if let Some(delay) = contender.before_write(keys) {
        return Ok(ControlFlow::Continue(delay));
    }
    if keys.is_empty() {
        return commit.run(backend, contender).await.map(ControlFlow::Break);
    }

    loop {
        if let Some(committed) = commit.attempt(backend, contender).await? {
            return Ok(ControlFlow::Break(committed));
        }
        match contender.after_abort(keys) {
            delay if contender.should_rerun(delay) => return Ok(ControlFlow::Continue(delay)),
            backoff => contender.wait(backoff).await?,
        }
    }
}

/// Returns whether a commit failed because of a concurrent write, so that a retry could succeed. Conflicts caused by a
/// lost lock or a lost message delivery don't count, because they are permanent. Nor does a rejected write, which is
/// only reported if the closure's reads are still valid.
fn is_write_conflict(error: &Error, commit: &Transaction) -> bool {
    let is_its_key = |(lock, _): &(Key, Revision)| !error.is_of_range() && error.key() == Some(lock.as_bytes());
    (error.kind(), error.outcome()) == (ErrorKind::Conflict, Outcome::NotApplied)
        && !error.is_rejected_write()
        && !commit.locks().any(is_its_key)
        && !commit.topic.iter().any(|part| part.has_caused(error))
}

/// Applies `increment` to a counter whose value the attempt already knows.
pub(super) fn sum(value: Option<&Bytes>, increment: &Increment) -> Result<Bytes> {
    match counter::add(value.map(|value| &value[..]), increment.by, increment.bounds) {
        Ok(sum) => Ok(sum.to_string().into()),
        Err(reason) => Err(Error::of_increment(increment.key.as_bytes(), reason)),
    }
}

/// Returns the net amount of two increments of one key. Fails if their bounds or TTLs differ, since one would be
/// ignored.
fn net_amount(earlier: &Increment, later: &Increment) -> Result<i64> {
    let key = later.key.as_bytes();
    if (earlier.bounds, earlier.ttl) != (later.bounds, later.ttl) {
        let message = "the transaction increments it twice with different bounds or TTLs; use the same for both";
        return Err(Error::not_applied(ErrorKind::Invalid, message).for_rejected_write(key));
    }
    earlier.by.checked_add(later.by).ok_or_else(|| Error::of_increment(key, IncrementError::Overflow))
}

fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

impl<'a, T: Send + 'a, E: From<Error> + Send + 'a> IntoFuture for Interactive<'a, T, E> {
    type Output = Result<T, E>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.with_commit().map_ok(|(result, _)| result))
    }
}

impl<T, E> fmt::Debug for Interactive<'_, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Interactive").field("deadline", &self.deadline).finish_non_exhaustive()
    }
}

/// The handle through which one attempt of a transaction's closure reads and writes keys. Writes only take effect if
/// they are made before the closure returns `Ok`. A key, value or time to live that exceeds its limits makes the commit
/// fail with `Invalid`.
pub struct Txn {
    backend: Backend,
    deadline: Instant,
    state: Arc<Mutex<TxnState>>,
}

impl fmt::Debug for Txn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Txn").field("deadline", &self.deadline).finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct TxnState {
    /// The read set: every key that this attempt fetched from the store, with its entry or `None` if it was absent.
    reads: BTreeMap<Key, Option<Entry>>,
    /// The ranges that this attempt scanned, each with the entries that were stored in it. They have full keys.
    ranges: Vec<RangeRequirement>,
    /// The transaction that will be sent when the closure returns. It contains the latest buffered write for each key,
    /// and any conditions that a distributed lock must still be held.
    commit: Transaction,
}

impl Txn {
    /// Reads a key linearizably. Reading the same key again returns the same entry. If this attempt already wrote the
    /// key, returns the written value with revision 0.
    ///
    /// # Errors
    /// Fails with `Invalid` if the attempt reads more than 128 keys. If the attempt already incremented the key and
    /// that increment can't be applied, fails with the error that the commit would return. Other errors are the same
    /// as for [`Client::get`](crate::Client::get).
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        let key = key_of(key.as_ref())?;
        let entry = self.read(key.clone()).await?;
        let state = lock(&self.state);
        let Some(increment) = state.buffered_increment(key.as_bytes()) else { return Ok(entry) };
        Ok(Some(Entry { value: sum(entry.as_ref().map(|entry| &entry.value), increment)?, revision: Revision(0) }))
    }

    async fn read(&self, key: Key) -> Result<Option<Entry>> {
        if let Some(known) = lock(&self.state).cached_entry(&key) {
            return Ok(known);
        }
        let get = Get::new(self.backend.clone(), key.as_bytes()).consistency(Consistency::Linearizable);
        let entry = get.deadline(time_left(self.deadline)).await?;
        let mut state = lock(&self.state);
        if state.reads.len() >= TRANSACTION_KEYS_MAX && !state.reads.contains_key(&key) {
            let message = format!("the transaction reads more than {TRANSACTION_KEYS_MAX} keys; split it");
            return Err(Error::not_applied(ErrorKind::Invalid, message));
        }
        // If the same key is read concurrently, the first response wins.
        Ok(state.reads.entry(key).or_insert(entry).clone())
    }

    /// Scans a range that lies within one hash tag. If another client creates, writes or deletes a key in the range
    /// before the commit, the closure runs again. The result includes this attempt's own writes, with revision 0.
    ///
    /// The commit takes two fsyncs, even if the closure writes nothing, and the range's writers wait for it. Steady
    /// writers can make the closure rerun until its deadline, so read a busy range from a
    /// [snapshot](crate::Client::snapshot) if no write depends on it. Requires cluster feature level 7.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// let was_removed = client.transaction(async |txn| {
    ///     let is_empty = txn.scan_prefix("dir/{7}/").limit(1).await?.is_empty();
    ///     if is_empty {
    ///         txn.delete("inode/7");
    ///     }
    ///     Ok(is_empty)
    /// });
    /// assert!(was_removed.await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The scan fails with `Invalid` if the range is not within one hash tag, or if the attempt scans more than 16 ranges
    /// or 1,000 stored entries. Other errors are the same as for [`Client::scan`](crate::Client::scan).
    pub fn scan(&self, keys: impl Into<Keys>) -> TxnScan {
        let txn = Self { backend: self.backend.clone(), deadline: self.deadline, state: self.state.clone() };
        TxnScan::new(txn, keys.into())
    }

    /// Scans the keys that start with `prefix`, which must contain a hash tag. See [`scan`](Self::scan).
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> TxnScan {
        self.scan(Keys::prefix(prefix))
    }

    /// Counts the keys in a range, with the guarantees and limits of [`scan`](Self::scan).
    ///
    /// # Errors
    /// Same as [`scan`](Self::scan).
    pub fn count<K: Into<Keys>>(&self, keys: K) -> impl Future<Output = Result<u64>> + Send + use<K> {
        self.scan(keys).keys_only().into_future().map_ok(|entries| entries.len() as u64)
    }

    /// Starts a scan of the stored entries, without this attempt's writes.
    pub(super) fn scan_store(&self, keys: Keys) -> Scan {
        Scan::new(self.backend.clone(), keys).consistency(Consistency::Linearizable).deadline(time_left(self.deadline))
    }

    /// Returns the puts, deletes and increments that this attempt has buffered for keys in `range`.
    pub(super) fn writes_within(&self, range: &KeyRange) -> command::Transaction {
        let steps = &lock(&self.state).commit.steps;
        command::Transaction {
            mutations: steps.mutations.iter().filter(|it| range.contains(it.key.as_bytes())).cloned().collect(),
            increments: steps.increments.iter().filter(|it| range.contains(it.key.as_bytes())).cloned().collect(),
            ..Default::default()
        }
    }

    /// Builds the requirement that `range` has the entries of `digest`. Fails if a transaction can't use that range.
    pub(super) fn requirement(&self, range: KeyRange, digest: RangeDigest) -> Result<RangeRequirement> {
        range_requirement(&self.backend.prefix, range, digest)
    }

    /// Makes the commit require that `range` has the entries of `digest`. Repeating a scan doesn't count towards the
    /// limits.
    pub(super) fn require_range(&self, range: KeyRange, digest: RangeDigest) -> Result<()> {
        let required = self.requirement(range, digest)?;
        let ranges = &mut lock(&self.state).ranges;
        if !ranges.contains(&required) {
            ranges.push(required);
        }
        Ok(RangeRequirement::check_limits(ranges).inspect_err(|_| drop(ranges.pop()))?)
    }

    /// Writes a key without a time to live, so the key never expires.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl IntoValue) {
        self.step(Step::put(key.as_ref(), value, None, false));
    }

    /// Writes a key with a time to live, which starts at the commit or slightly later.
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl IntoValue, ttl: Duration) {
        self.step(Step::put(key.as_ref(), value, Some(ttl), false));
    }

    /// Writes a key without changing its expiry time, like [`Put::keep_ttl`](crate::Put::keep_ttl). If this attempt
    /// already wrote the key, the expiry set by that earlier write is kept.
    ///
    /// If the key is absent, or this attempt deleted it, the transaction fails with `Conflict`. An earlier increment
    /// only counts as creating the key if the attempt has also read the key.
    pub fn put_keeping_ttl(&self, key: impl AsRef<[u8]>, value: impl IntoValue) {
        self.step(Step::put(key.as_ref(), value, None, true));
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.step(Step::delete(key.as_ref()));
    }

    /// Adds `by` to a counter without reading it, so concurrent writes to the counter never cause the closure to be
    /// rerun. See [`Transaction::increment`].
    pub fn increment(&self, key: impl AsRef<[u8]>, by: i64) {
        self.increment_within(key, by, ..);
    }

    /// Adds `by` to a counter without reading it, unless the result would be outside `bounds`. See
    /// [`Transaction::increment_within`]. A violated bound fails the transaction with `Conflict`. The closure is only
    /// rerun if a key that it read has changed.
    ///
    /// If the attempt writes the key more than once:
    ///
    /// * Several increments must have the same bounds, which apply to their net amount. Otherwise the transaction fails
    ///   with `Invalid`.
    /// * An increment after a put or delete is checked against the value that was written.
    /// * Before a put or delete replaces a bounded increment, the attempt must [`get`](Self::get) the key, so that the
    ///   bounds can still be checked. Otherwise the transaction fails with `Invalid`.
    pub fn increment_within(&self, key: impl AsRef<[u8]>, by: i64, bounds: impl RangeBounds<i64>) {
        self.step(increment(key.as_ref(), by, bounds, None));
    }

    /// Adds `by` to a counter like [`increment_within`](Self::increment_within), and gives the counter a time to live if
    /// the increment creates it. See [`Transaction::increment_with_ttl`]. Several increments of one key must have the
    /// same time to live, or the transaction fails with `Invalid`.
    pub fn increment_with_ttl(&self, key: impl AsRef<[u8]>, by: i64, bounds: impl RangeBounds<i64>, ttl: Duration) {
        self.step(increment(key.as_ref(), by, bounds, Some(ttl)));
    }

    /// Makes the commit conditional on `guard` still holding its lock. See [`Transaction::fence`].
    pub fn fence(&self, guard: &LockGuard) {
        self.change(|commit| commit.fence(guard));
    }

    /// Adds a step, and combines it with the attempt's earlier write of the same key. If the step is invalid, the
    /// commit fails with its error.
    #[doc(hidden)] // Only for the front ends in this repository.
    pub fn step(&self, step: Result<Step>) {
        let mut state = lock(&self.state);
        let added = step.and_then(|step| match step {
            Step::Write(mutation) => state.add_write(mutation),
            Step::Increment(increment) => state.add_increment(increment),
            Step::Require(..) | Step::RequireRange(..) | Step::Get(_) => {
                Err(Error::not_applied(ErrorKind::Invalid, "a transaction function must read its keys with `get`"))
            }
        });
        state.commit.invalid = state.commit.invalid.take().or(added.err());
    }

    pub(crate) fn change(&self, change: impl FnOnce(Transaction) -> Transaction) {
        let commit = &mut lock(&self.state).commit;
        *commit = change(std::mem::take(commit));
    }
}

impl TxnState {
    fn buffered_increment(&self, key: &[u8]) -> Option<&Increment> {
        self.commit.steps.increments.iter().find(|increment| increment.key.as_bytes() == key)
    }

    /// Buffers a put or delete, which replaces any earlier write of its key.
    fn add_write(&mut self, mut mutation: Mutation) -> Result<()> {
        self.check_replaced_increment(mutation.key.as_bytes())?;
        if let Some((_, lifetime @ Lifetime::Kept)) = &mut mutation.put {
            *lifetime = self.lifetime_to_keep(mutation.key.as_bytes())?;
        }

        let steps = &mut self.commit.steps;
        steps.increments.retain(|earlier| earlier.key != mutation.key);
        // Bound the buffered writes: one write over the limit is enough to get the commit rejected.
        steps.mutations.retain(|earlier| earlier.key != mutation.key);
        steps.mutations.truncate(TRANSACTION_KEYS_MAX);
        steps.mutations.push(mutation);
        Ok(())
    }

    /// Applies an increment to the buffered write of its key, if there is one. Otherwise buffers the increment.
    fn add_increment(&mut self, later: Increment) -> Result<()> {
        let steps = &mut self.commit.steps;
        if let Some(earlier) = steps.mutations.iter_mut().find(|earlier| earlier.key == later.key) {
            let (value, lifetime) = earlier.put.clone().unzip();
            let value = sum(value.as_ref().map(Value::as_bytes), &later)?;
            earlier.put = Some((Value::new(value)?, lifetime.unwrap_or(later.ttl.into())));
        } else if let Some(earlier) = steps.increments.iter_mut().find(|earlier| earlier.key == later.key) {
            earlier.by = net_amount(earlier, &later)?;
        } else {
            steps.increments.push(later);
        }
        Ok(())
    }

    /// Checks the bounds of a buffered increment that a put or delete of `key` is about to replace. The shard will
    /// never see that increment.
    fn check_replaced_increment(&self, key: &[u8]) -> Result<()> {
        let Some(increment) = self.buffered_increment(key).filter(|increment| increment.bounds.is_set()) else {
            return Ok(());
        };
        let Some(entry) = self.reads.get(&increment.key) else {
            let message = "the write replaces an increment whose bounds were not checked; get the key first";
            return Err(Error::not_applied(ErrorKind::Invalid, message).for_rejected_write(key));
        };
        sum(entry.as_ref().map(|entry| &entry.value), increment).map(drop)
    }

    /// Returns the lifetime for a put that keeps the expiry time of `key`, given the attempt's earlier writes.
    fn lifetime_to_keep(&self, key: &[u8]) -> Result<Lifetime> {
        if let Some(earlier) = self.commit.steps.mutations.iter().find(|earlier| earlier.key.as_bytes() == key) {
            return earlier.put.as_ref().map(|(_, lifetime)| *lifetime).ok_or_else(|| Error::of_absent_key(key));
        }
        match self.buffered_increment(key) {
            // The increment creates the key.
            Some(increment) if self.reads.get(&increment.key) == Some(&None) => Ok(increment.ttl.into()),
            _ => Ok(Lifetime::Kept),
        }
    }

    fn cached_entry(&self, key: &Key) -> Option<Option<Entry>> {
        let Some(written) = self.commit.steps.mutations.iter().find(|mutation| mutation.key == *key) else {
            return self.reads.get(key).cloned();
        };
        Some(written.put.as_ref().map(|(value, _)| Entry { value: value.as_bytes().clone(), revision: Revision(0) }))
    }

    /// Builds the commit request for one attempt of an interactive transaction. If the application's closure failed,
    /// the request only validates the reads.
    ///
    /// Returns `None` if there are no writes and at most one read. A single read is always consistent, so no request is
    /// needed. That isn't true for a scan, which may see only part of another transaction's writes.
    fn into_commit(self, has_succeeded: bool) -> Option<Transaction> {
        let mut commit = if has_succeeded { self.commit } else { Transaction::new() };
        commit.steps.ranges = self.ranges;
        if self.reads.len() <= 1
            && commit.steps.keys().next().is_none()
            && commit.topic.is_none()
            && commit.invalid.is_none()
        {
            return None;
        }
        Some(self.reads.into_iter().fold(commit, |commit, (key, entry)| {
            commit.require(key.as_bytes(), entry.map_or(Revision(0), |entry| entry.revision))
        }))
    }
}
