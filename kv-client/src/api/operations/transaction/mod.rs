//! Multi-key transactions, which compare, read and write keys atomically.
//!
//! A [`Transaction`] is a single request. Like a put, it carries an idempotency key (a session stamp) and is resent
//! after failures, so it takes effect at most once. If the cluster aborts it, it is retried with a new stamp.
//! [`interactive`] builds these requests from a closure's reads and writes.

pub(crate) mod interactive;
pub(crate) mod scan;
pub(crate) mod topic_step;

use std::{
    fmt,
    future::IntoFuture,
    ops::{Bound, RangeBounds},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kv_core::{
    command::{self, Mutation, RangeDigest, RangeRequirement, Transacted},
    error::Error as CoreError,
    range::KeyRange,
    topic::TopicResult,
    types::Key,
};
use tokio::time::Instant;

use self::topic_step::{Published, TopicStep, published};
use super::{Call, contention::Contender, lock::guard::LockGuard};
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Outcome, Result, shown},
        keys::Keys,
        operation::{Answer, Operation, unexpected_answer},
        prefix::Prefix,
        step::Step,
        types::{Entry, Revision},
        value::IntoValue,
    },
    net::claim::Claim,
};

/// A set of requirements (preconditions), reads and writes that [`Client::transact`](crate::Client::transact) executes
/// atomically.
///
/// A transaction is limited to 128 keys and to 2 MiB of keys and values, including the values that it reads. It can
/// write each key at most once.
///
/// The keys can be in any shards. If they share a hash tag, as `{user7}.name` and `{user7}.mail` do, they are in one
/// shard, and the transaction needs one fsync, like a put. A transaction across shards needs two sequential fsyncs, and
/// locks all keys outside its *primary shard*. Transactions that only read a key, require its revision or use it as a
/// fence share its lock, and so run concurrently.
///
/// The primary shard is the one that decides whether the transaction commits. If the transaction uses a topic
/// partition, that partition's shard is the primary. Otherwise it is the shard of the first increment, write,
/// requirement or read, in that order of preference.
///
/// Transactions that conflict wait in line for their keys, in order of arrival and until their deadline. The order in
/// which a transaction names its keys doesn't matter. Below cluster feature level 7, they abort each other instead, and
/// are retried after a backoff.
///
/// A transaction's locks also affect other requests:
///
/// * A write waits for the lock, in the same line as other transactions.
/// * A get, a scan or a new watch waits only if the transaction is going to write one of the requested keys. Stale
///   reads never wait.
/// * Async writes are as slow as sync writes while a transaction is acquiring locks in their shard, because a pending
///   lock could still block them.
/// * A locked key doesn't expire, and a lock in a topic partition postpones its delayed messages and retries. Overdue
///   ones are processed before the next transaction locks those keys, so they are never postponed indefinitely.
///
/// A commit that is still undecided after holding a lock for one to two seconds is aborted. This releases the locks
/// that remain after the primary shard's leader fails, but also aborts a commit that is merely slow. Only the primary
/// shard can abort a commit, so the locks remain for as long as that shard has no quorum.
#[derive(Clone, Default)]
#[must_use = "nothing happens until it is given to Client::transact"]
pub struct Transaction {
    steps: command::Transaction,
    /// The range requirements, relative to the client's prefix. `within` moves them to `steps`.
    ranges: Vec<(KeyRange, RangeDigest)>,
    /// The positions in `steps.requirements` of the preconditions that `fence` added. Each one checks that a
    /// distributed lock is still held, and has the lock's full key, since the guard may be from a different client.
    fences: Vec<usize>,
    claims: Vec<Arc<Claim>>,
    topic: Option<Arc<dyn TopicStep>>,
    /// The error for the first invalid argument passed to the builder, or for the first write of a closure that was
    /// rejected locally. It is returned when the transaction is executed.
    invalid: Option<Error>,
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("keys", &self.steps.keys().collect::<Vec<_>>()).finish_non_exhaustive()
    }
}

impl Transaction {
    /// Creates an empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires `key` to be at `revision`. Revision 0 requires the key to be absent.
    pub fn require(self, key: impl AsRef<[u8]>, revision: Revision) -> Self {
        self.step(Step::require(key.as_ref(), revision))
    }

    /// Requires `key` to be absent.
    pub fn require_absent(self, key: impl AsRef<[u8]>) -> Self {
        self.require(key, Revision(0))
    }

    /// Requires that no key in the range `keys` exists. The range must lie within one hash tag, and has the same cost
    /// and limits as a [`Txn::scan`](crate::Txn::scan).
    pub fn require_empty(self, keys: impl Into<Keys>) -> Self {
        self.step(Step::require_range(keys.into(), None))
    }

    /// Makes the transaction conditional on `guard` still holding its lock. The cluster performs the check, so a client
    /// that has lost the lock can't write.
    ///
    /// The lock's key counts as one of the transaction's keys. Fencing is cheapest if the lock is in the same shard as
    /// the data, so give both the same hash tag, for example `{jobs}.lock` and `{jobs}/17`.
    ///
    /// **Never put the lock's own key.** The holder would lose the lock, and a put without a time to live makes the key
    /// permanent, which blocks every later contender until someone deletes the key.
    pub fn fence(mut self, guard: &LockGuard) -> Self {
        self.fences.push(self.steps.requirements.len());
        self.claims.push(guard.claim());
        self.require(&guard.claim().name, guard.token())
    }

    /// Reads `key` as it was before the transaction's writes. The result is returned in [`Committed::reads`].
    pub fn get(self, key: impl AsRef<[u8]>) -> Self {
        self.step(Step::get(key.as_ref()))
    }

    /// Writes `key` without a time to live, so the key never expires.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Self {
        self.step(Step::put(key.as_ref(), value, None, false))
    }

    /// Writes `key` with a time to live, like [`Put::ttl`](crate::Put::ttl).
    pub fn put_with_ttl(self, key: impl AsRef<[u8]>, value: impl IntoValue, ttl: Duration) -> Self {
        self.step(Step::put(key.as_ref(), value, Some(ttl), false))
    }

    /// Writes `key` without changing its expiry time, like [`Put::keep_ttl`](crate::Put::keep_ttl). If the key is
    /// absent, the whole transaction fails with `Conflict`.
    pub fn put_keeping_ttl(self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Self {
        self.step(Step::put(key.as_ref(), value, None, true))
    }

    /// Deletes `key` as part of the transaction.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.step(Step::delete(key.as_ref()))
    }

    /// Adds `by` to a counter, like [`Client::increment`](crate::Client::increment). If the stored value is not a
    /// number or the sum overflows, the whole transaction fails with `Invalid`. To obtain the previous value, also
    /// [`get`](Self::get) the key.
    ///
    /// From cluster feature level 7, any number of transactions can increment a counter concurrently, if they don't read
    /// it and use the same sign, bounds and time to live. Other increments take turns with them, in batches. Concurrent
    /// increments may be stored as one change, with one watch event.
    pub fn increment(self, key: impl AsRef<[u8]>, by: i64) -> Self {
        self.increment_within(key, by, ..)
    }

    /// Adds `by` to a counter like [`increment`](Self::increment), unless the result would be outside `bounds`. In that
    /// case the whole transaction fails with `Conflict`, and [`Error::key`] and [`Error::counter`] return the counter's
    /// key and value. An unmet requirement or a lost fence is reported in preference to a violated bound.
    ///
    /// The ends of the range work like [`at_least`](crate::Increment::at_least) and
    /// [`at_most`](crate::Increment::at_most), so only the end that the counter moves towards is checked. An empty
    /// range fails with `Invalid`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use kv_client::Transaction;
    ///
    /// let buy = |order: &str| Transaction::new().increment_within("stock", -1, 0..).put(order, "paid");
    /// client.put("stock", "1").await?;
    /// client.transact(buy("order/1")).await?;
    /// assert_eq!(client.transact(buy("order/2")).await.unwrap_err().counter(), Some(0));
    /// assert_eq!(client.get("order/2").await?, None);
    /// # Ok(()) }
    /// ```
    pub fn increment_within(self, key: impl AsRef<[u8]>, by: i64, bounds: impl RangeBounds<i64>) -> Self {
        self.step(increment(key.as_ref(), by, bounds, None))
    }

    /// Adds `by` to a counter like [`increment_within`](Self::increment_within), and gives the counter a time to live if
    /// the increment creates it. An existing counter keeps its expiry time, or stays permanent. Pass `..` for no bounds.
    ///
    /// Use this for a quota per period. The other increments recreate an expired counter as a permanent one. Requires
    /// cluster feature level 7.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use std::time::Duration;
    ///
    /// // Allow 100 orders in the 24 hours after the first one.
    /// let order = kv_client::Transaction::new()
    ///     .increment_with_ttl("{ada}/orders", 1, ..=100, Duration::from_hours(24))
    ///     .put("{ada}/order/1", "tea");
    /// client.transact(order).await?;
    /// assert!(client.ttl("{ada}/orders").await?.expect("it was created").ttl.is_some());
    /// # Ok(()) }
    /// ```
    pub fn increment_with_ttl(
        self,
        key: impl AsRef<[u8]>,
        by: i64,
        bounds: impl RangeBounds<i64>,
        ttl: Duration,
    ) -> Self {
        self.step(increment(key.as_ref(), by, bounds, Some(ttl)))
    }

    /// Adds a step. If it is invalid, the transaction fails with its error.
    #[doc(hidden)] // Only for the front ends in this repository.
    pub fn step(mut self, step: Result<Step>) -> Self {
        match step {
            Ok(Step::Require(key, revision)) => self.steps.requirements.push((key, revision)),
            Ok(Step::RequireRange(range, digest)) => self.ranges.push((range, digest)),
            Ok(Step::Get(key)) => self.steps.reads.push(key),
            Ok(Step::Write(mutation)) => self.steps.mutations.push(mutation),
            Ok(Step::Increment(increment)) => self.steps.increments.push(increment),
            Err(error) => self.invalid = self.invalid.or(Some(error)),
        }
        self
    }

    pub(crate) fn on_topic(mut self, step: Result<impl TopicStep>) -> Self {
        let step = step.and_then(|step| match self.topic.take() {
            Some(earlier) => step.combine_after(earlier),
            None => Ok(step),
        });
        match step {
            Ok(step) => self.topic = Some(Arc::new(step)),
            Err(error) => self.invalid = self.invalid.or(Some(error)),
        }
        self
    }

    /// Converts the transaction's relative keys and ranges to full ones.
    fn within(mut self, prefix: &Prefix) -> Self {
        for (range, digest) in std::mem::take(&mut self.ranges) {
            match range_requirement(prefix, range, digest) {
                Ok(required) => self.steps.ranges.push(required),
                Err(error) => self.invalid = self.invalid.or(Some(error)),
            }
        }
        if !prefix.is_set() {
            return self;
        }

        let command::Transaction { requirements, reads, mutations, increments, ranges: _, topic: _, session: _ } =
            &mut self.steps;
        let required = requirements.iter_mut().enumerate().filter(|(at, _)| !self.fences.contains(at));
        let converted = required
            .map(|(_, (key, _))| key)
            .chain(reads)
            .chain(mutations.iter_mut().map(|mutation| &mut mutation.key))
            .chain(increments.iter_mut().map(|increment| &mut increment.key))
            .try_for_each(|key| prefix.full_key(key).map(|full| *key = full));
        self.invalid = self.invalid.map(|error| error.map_key(|key| prefix.add(key))).or(converted.err());
        self
    }

    fn is_read_only(&self) -> bool {
        self.steps.is_read_only() && self.topic.is_none()
    }

    fn locks(&self) -> impl Iterator<Item = &(Key, Revision)> {
        self.fences.iter().filter_map(|at| self.steps.requirements.get(*at))
    }

    /// Builds the `Conflict` error for the failed requirement at index `requirement`, whose key is now at revision
    /// `current`.
    fn unmet_requirement_error(&self, requirement: usize, current: Revision) -> Error {
        if let Some(range) =
            requirement.checked_sub(self.steps.requirements.len()).and_then(|at| self.steps.ranges.get(at))
        {
            let problem = if range.digest.count() == 0 { "is not empty" } else { "has changed since it was scanned" };
            let from = range.from.as_bytes();
            let message = format!("a requirement did not hold: the range from {} {problem}", shown(from));
            return Error::not_applied(ErrorKind::Conflict, message).for_range(from);
        }
        let Some((key, required)) = self.steps.requirements.get(requirement) else {
            return Error::not_applied(
                ErrorKind::Internal,
                "the node reported a requirement that is not in the transaction",
            );
        };
        let state = |revision: Revision| match revision {
            Revision(0) => "absent".to_owned(),
            revision => format!("at revision {revision}"),
        };
        let name = shown(key.as_bytes());
        let message = if self.fences.contains(&requirement) {
            format!("the lock {name} is no longer held under the token {required}; nothing was written")
        } else {
            format!("a requirement did not hold: the key {name} is {}, not {}", state(current), state(*required))
        };
        Error::not_applied(ErrorKind::Conflict, message).with_current(Some(current)).with_key(key.as_bytes())
    }

    /// Returns the keys whose revision the transaction both requires and changes. Of several concurrent transactions
    /// with such a key, only one can commit. A range that the transaction writes to counts as its lower bound.
    fn read_modify_write_keys(&self) -> Vec<Bytes> {
        let steps = &self.steps;
        let is_changed = |(key, revision): &&(Key, Revision)| {
            // Deleting an absent key doesn't change its revision.
            let changes_it = |write: &Mutation| write.key == *key && (write.put.is_some() || *revision != Revision(0));
            steps.mutations.iter().any(changes_it) || steps.increments.iter().any(|increment| increment.key == *key)
        };
        let mut keys: Vec<_> =
            steps.requirements.iter().filter(is_changed).map(|(key, _)| key.as_bytes().clone()).collect();
        for range in steps.ranges.iter().filter(|range| steps.written_keys().any(|key| range.contains(key))) {
            if !keys.contains(range.from.as_bytes()) {
                keys.push(range.from.as_bytes().clone());
            }
        }
        keys
    }

    /// Commits the transaction, and resends it unchanged whenever the cluster aborts it.
    async fn run(&self, backend: &Backend, contender: &mut Contender<'_>) -> Result<Committed> {
        loop {
            match self.attempt(backend, contender).await? {
                // The shard no longer has the read results. A read-only transaction has no effect, so just run it
                // again.
                Some(Committed { reads: None, .. }) if self.is_read_only() => {}
                Some(committed) => return Ok(committed),
                None => {
                    let delay = contender.after_abort(&[]);
                    contender.wait(delay).await?;
                }
            }
        }
    }

    /// Makes one attempt to commit the transaction, and records it in `contender`. Returns `None` if the cluster
    /// aborted the transaction.
    async fn attempt(&self, backend: &Backend, contender: &mut Contender<'_>) -> Result<Option<Committed>> {
        let began = Instant::now();
        let deadline = contender.budget.deadline;
        let mut sent = self.send(backend, deadline).await;

        // An unmet requirement takes precedence over a rejected write, which a closure may have based on stale reads.
        if let Some(check) = sent.as_ref().err().and_then(|error| self.unchecked_requirements(error)) {
            sent = match check.send(backend, deadline).await {
                Ok(Some(_met)) => sent,
                failed => failed,
            };
        }
        contender.after_write(began, matches!(sent, Ok(Some(_))));
        sent
    }

    /// If `error` rejected one of the writes before all requirements were checked, returns a transaction that only
    /// checks the requirements. Each shard checks its own requirements before its writes, and the primary shard goes
    /// last. With ranges, the order can be any.
    fn unchecked_requirements(&self, error: &Error) -> Option<Self> {
        let command::Transaction { requirements, ranges, .. } = &self.steps;
        if !error.is_rejected_write() || (requirements.is_empty() && ranges.is_empty()) {
            return None;
        }

        let first_key = self.steps.keys().next().map(|key| &key.as_bytes()[..]);
        let is_from_primary = self.topic.is_none() && ranges.is_empty() && first_key == error.key();
        let were_checked = self.invalid.is_none() && (is_from_primary || !self.steps.is_spread());
        (!were_checked).then(|| Self {
            steps: command::Transaction {
                requirements: requirements.clone(),
                ranges: ranges.clone(),
                ..Default::default()
            },
            fences: self.fences.clone(),
            claims: self.claims.clone(),
            ..Self::default()
        })
    }

    /// Sends the transaction to the cluster. Returns `None` if the cluster aborted it.
    pub(super) async fn send(&self, backend: &Backend, deadline: Instant) -> Result<Option<Committed>> {
        if let Some(error) = &self.invalid {
            return Err(error.clone());
        }

        let backend = backend.with_claims(&self.claims);
        let mut full = Vec::new();
        loop {
            let on_topic =
                if let Some(part) = &self.topic { Some((part, part.command(&full, deadline).await?)) } else { None };
            let command = on_topic.as_ref().map(|(_, command)| command);
            let steps = Box::new(command::Transaction { topic: command.cloned().map(Box::new), ..self.steps.clone() });
            steps.check()?;

            let left = deadline.saturating_duration_since(Instant::now());
            let answer = backend.run(Operation::Transact(steps), Some(left)).await;
            let answer = answer
                .map_err(|error| if self.is_read_only() { error.with_outcome(Outcome::NotApplied) } else { error })?;
            return match answer {
                Answer::Transacted(Transacted::Committed { revisions, reads, topic }) => {
                    let reads = reads.map(|reads| reads.into_iter().map(|read| read.map(Entry::of)).collect());
                    let published =
                        command.zip(topic.as_ref()).and_then(|(command, result)| published(command, result));
                    Ok(Some(Committed { revisions, reads, published, topic }))
                }
                Answer::Transacted(Transacted::Refused(refusal)) => {
                    let (part, command) = on_topic.ok_or_else(|| Error::of_refusal(refusal, ""))?;
                    part.handle_rejection(&command, refusal, &mut full, deadline).await?;
                    continue;
                }
                Answer::Transacted(Transacted::Unmet { requirement, current }) => {
                    Err(self.unmet_requirement_error(requirement, current))
                }
                Answer::Transacted(Transacted::Rejected(write)) => {
                    let key = write.key(&self.steps).ok_or_else(|| unexpected_answer(&answer))?;
                    Err(Error::from(CoreError::from(write)).for_rejected_write(key.as_bytes()))
                }
                Answer::Transacted(Transacted::Aborted) => Ok(None),
                other => Err(unexpected_answer(&other)),
            };
        }
    }
}

/// Builds the requirement that a `range` relative to `prefix` has the entries of `digest`.
fn range_requirement(prefix: &Prefix, range: KeyRange, digest: RangeDigest) -> Result<RangeRequirement> {
    Ok(RangeRequirement::new(prefix.full_range(range)?, digest)?)
}

/// Creates the retry state for a transaction that starts now. Uses the client's default if `deadline` is `None`.
fn contender(backend: &Backend, deadline: Option<Duration>) -> Contender<'_> {
    Contender::new(backend.key_queues(), deadline.unwrap_or(backend.deadline()), "the transaction's keys")
}

/// Builds an increment, and converts `range` to inclusive bounds.
fn increment(key: &[u8], by: i64, range: impl RangeBounds<i64>, ttl: Option<Duration>) -> Result<Step> {
    let inclusive = |bound: Bound<&i64>, inwards: i64| match bound {
        Bound::Unbounded => Ok(None),
        Bound::Included(limit) => Ok(Some(*limit)),
        Bound::Excluded(limit) => limit.checked_add(inwards).map(Some).ok_or_else(|| {
            Error::not_applied(ErrorKind::Invalid, "the counter's range is empty; allow at least one value")
        }),
    };
    Step::increment(key, by, inclusive(range.start_bound(), 1)?, inclusive(range.end_bound(), -1)?, ttl)
}

/// The result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed {
    /// The revision of each put and delete in the order they were added, followed by the revisions of the increments.
    /// Deleting an absent key yields revision 0. A counter that was incremented concurrently may be stored at a later
    /// revision than all of those increments.
    pub revisions: Vec<Revision>,
    /// The result of each get, in the order in which the gets were added.
    ///
    /// This is `None` if the transaction committed but the results were lost. That happens when a transaction with
    /// writes has to be resent and its read results exceed 4 KiB, which is all that a shard caches for retries.
    pub reads: Option<Vec<Option<Entry>>>,
    /// The partition and offset of the first message that the transaction published, if any.
    pub published: Option<Published>,
    pub(crate) topic: Option<TopicResult>,
}

/// A request to execute a [`Transaction`], created by [`Client::transact`](crate::Client::transact).
#[derive(Debug)]
#[must_use = "nothing is read or written until it is awaited"]
pub struct Transact {
    backend: Backend,
    transaction: Transaction,
    deadline: Option<Duration>,
}

impl Transact {
    pub(crate) fn new(backend: Backend, transaction: Transaction) -> Self {
        Self { backend, transaction, deadline: None }
    }

    /// Sets the deadline for the transaction, including retries.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for Transact {
    type Output = Result<Committed>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (backend, prefix) = self.backend.unprefixed()?;
            let transaction = self.transaction.within(&prefix);
            let committed = transaction.run(&backend, &mut contender(&backend, self.deadline)).await;
            committed.map_err(|error| prefix.strip_error(error))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requirements_are_checked_again_unless_the_primary_shard_rejected_the_write() {
        let topic = crate::testing::MemoryKv::new().client().topic("orders");
        let transaction = Transaction::new().require_absent("order").increment("stock", -1).increment("quota", 1);
        let checks_again = |transaction: &Transaction, key: &[u8]| {
            let error = Error::of_increment(key, kv_core::counter::IncrementError::OutOfBounds { value: 0 });
            transaction.unchecked_requirements(&error).is_some()
        };
        assert!(!checks_again(&transaction, b"stock"));
        assert!(checks_again(&transaction, b"quota"));
        assert!(checks_again(&transaction.publish(&topic, "sold"), b"stock"), "the topic's shard is the primary");
    }
}
