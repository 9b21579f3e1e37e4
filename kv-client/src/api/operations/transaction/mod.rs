//! Transactions: several keys, compared, read and written at one moment or not at all.
//!
//! A [`Transaction`] is one request. It takes a stamp and is sent again like a put, so it happens at most once. If the
//! cluster aborts it, it goes on under a new stamp.
//! [`interactive`] builds such requests from what a closure reads and writes.

pub(crate) mod interactive;
pub(crate) mod topic_step;

use std::{fmt, future::IntoFuture, sync::Arc, time::Duration};

use bytes::Bytes;
use kv_core::{
    command::{self, Lifetime, Mutation, Transacted},
    topic::TopicResult,
    types::{Key, Value},
};
use tokio::time::Instant;

use self::topic_step::{Published, TopicStep, published};
use super::{Call, lock::guard::LockGuard, retry_budget::RetryBudget};
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Outcome, Result, shown},
        operation::{Answer, Operation, key_of, ttl_of, unexpected_answer},
        types::{Entry, Revision},
        value::IntoValue,
    },
    net::claim::Claim,
};

/// Requirements, reads and writes for [`Client::transact`](crate::Client::transact).
///
/// A transaction has at most 128 keys, and 2 MiB of keys and values, those that it reads included. It writes each key at most
/// once.
///
/// The keys may lie in any shards. With one hash tag, as in `{user7}.name` and `{user7}.mail`, it needs one sync, like a put.
/// Otherwise it locks the keys outside its *primary shard*, also those that it only reads, and needs two in a row. The primary
/// shard is that of its topic's partition, or else of its first increment, write, requirement or read, in this order.
///
/// While a write waits for a lock, later transactions of other primary shards yield to that write. A read-only
/// transaction waits for a second if it has held up a key's writers twice, 50 to 500 ms apart. Freeing an abandoned
/// lock takes two syncs.
#[derive(Clone, Default)]
#[must_use = "nothing happens until it is given to Client::transact"]
pub struct Transaction {
    steps: command::Transaction,
    /// The positions of the requirements that stand for locks.
    fences: Vec<usize>,
    claims: Vec<Arc<Claim>>,
    topic: Option<Arc<dyn TopicStep>>,
    /// The first argument that was out of bounds.
    invalid: Option<Error>,
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("keys", &self.steps.keys().collect::<Vec<_>>()).finish_non_exhaustive()
    }
}

impl Transaction {
    /// An empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires that the key is at this revision; 0 stands for an absent key.
    pub fn require(self, key: impl AsRef<[u8]>, revision: Revision) -> Self {
        self.with(key_of(key.as_ref()), |steps, key| steps.requirements.push((key, revision)))
    }

    /// Requires that the key is absent.
    pub fn require_absent(self, key: impl AsRef<[u8]>) -> Self {
        self.require(key, Revision(0))
    }

    /// Requires that this guard still holds its lock. The store itself checks it, so a former holder can't write.
    ///
    /// The lock's key is a key of the transaction. It costs least if the lock's name has the hash tag of the data, as
    /// `{jobs}.lock` has for `{jobs}/17`.
    pub fn fence(mut self, guard: &LockGuard) -> Self {
        self.fences.push(self.steps.requirements.len());
        self.claims.push(guard.claim());
        self.require(guard.name(), guard.token())
    }

    /// Reads the key, as it is before the transaction's writes. The result is in [`Committed::reads`].
    pub fn get(self, key: impl AsRef<[u8]>) -> Self {
        self.with(key_of(key.as_ref()), |steps, key| steps.reads.push(key))
    }

    /// Writes the key, without a time to live: it becomes permanent.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Self {
        self.write(mutation(key.as_ref(), Some((value.into(), Ok(Lifetime::Forever)))))
    }

    /// Writes the key with a time to live, as [`Put::ttl`](crate::Put::ttl) does.
    pub fn put_with_ttl(self, key: impl AsRef<[u8]>, value: impl IntoValue, ttl: Duration) -> Self {
        self.write(mutation(key.as_ref(), Some((value.into(), ttl_of(ttl).map(Lifetime::For)))))
    }

    /// Writes the key and keeps its deadline, as [`Put::keep_ttl`](crate::Put::keep_ttl) does.
    pub fn put_keeping_ttl(self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Self {
        self.write(mutation(key.as_ref(), Some((value.into(), Ok(Lifetime::Kept)))))
    }

    /// Deletes the key.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.write(mutation(key.as_ref(), None))
    }

    /// Adds to a counter, as [`Client::increment`](crate::Client::increment) does. A value that is no number, or an
    /// overflow, fails the whole transaction as `Invalid`. To learn the number before it, [`get`](Self::get) the key too.
    ///
    /// The first counter takes no lock unless the transaction uses a topic, so any number of transactions can add to it at once.
    pub fn increment(self, key: impl AsRef<[u8]>, by: i64) -> Self {
        self.with(key_of(key.as_ref()), |steps, key| steps.increments.push((key, by)))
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

    fn is_read_only(&self) -> bool {
        self.steps.is_read_only() && self.topic.is_none()
    }

    fn write(self, mutation: Result<Mutation>) -> Self {
        self.with(mutation, |steps, mutation| steps.mutations.push(mutation))
    }

    fn with<T>(mut self, step: Result<T>, add: impl FnOnce(&mut command::Transaction, T)) -> Self {
        match step {
            Ok(step) => add(&mut self.steps, step),
            Err(error) => self.invalid = self.invalid.or(Some(error)),
        }
        self
    }

    fn locks(&self) -> impl Iterator<Item = &(Key, Revision)> {
        self.fences.iter().filter_map(|at| self.steps.requirements.get(*at))
    }

    /// The error for a requirement that did not hold.
    fn unmet_requirement_error(&self, requirement: usize, current: Revision) -> Error {
        let Some((key, required)) = self.steps.requirements.get(requirement) else {
            return Error::not_applied(ErrorKind::Internal, "the node names a requirement that the transaction lacks");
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

    async fn run(&self, backend: &Backend, budget: &mut RetryBudget) -> Result<Committed> {
        if let Some(error) = &self.invalid {
            return Err(error.clone());
        }

        let is_read_only = self.is_read_only();
        let mut aborts = 0;
        loop {
            let began = Instant::now();
            let sent = self.send(backend, budget.deadline).await;
            budget.record_write(began);

            match sent {
                // Without writes it has no effect, so it can run anew if the shard has forgotten its reads.
                Ok(Some(Committed { reads: None, .. })) if is_read_only => {}
                Ok(Some(committed)) => return Ok(committed),
                Ok(None) => {
                    aborts += 1;
                    let backoff = abort_backoff(began.elapsed(), aborts);
                    if !budget.has_time_after(backoff) {
                        let message = format!(
                            "the transaction was aborted {aborts} times before the deadline: other transactions held its \
                             keys, or one of its shards did not answer"
                        );
                        return Err(Error::not_applied(ErrorKind::Timeout, message));
                    }
                    tokio::time::sleep(backoff).await;
                }
                Err(error) if is_read_only => return Err(error.with_outcome(Outcome::NotApplied)),
                Err(error) => return Err(error),
            }
        }
    }

    /// `None` if the cluster has aborted it.
    async fn send(&self, backend: &Backend, deadline: Instant) -> Result<Option<Committed>> {
        let backend = backend.with_claims(&self.claims);
        let mut full = Vec::new();
        loop {
            let on_topic =
                if let Some(part) = &self.topic { Some((part, part.command(&full, deadline).await?)) } else { None };
            let command = on_topic.as_ref().map(|(_, command)| command);
            let steps = Box::new(command::Transaction { topic: command.cloned().map(Box::new), ..self.steps.clone() });
            steps.check()?;

            let left = deadline.saturating_duration_since(Instant::now());
            return match backend.run(Operation::Transact(steps), Some(left)).await? {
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
                Answer::Transacted(Transacted::Aborted) => Ok(None),
                other => Err(unexpected_answer(&other)),
            };
        }
    }
}

/// Longest pause after an abort.
const ABORT_BACKOFF_MAX: Duration = Duration::from_millis(250);

/// A random pause, because transactions that have aborted each other would meet again. An aborted try takes two syncs. The
/// pause is up to one sync at first, and doubles up to sixteen.
fn abort_backoff(try_took: Duration, aborts: u32) -> Duration {
    (try_took / 2 * (1 << (aborts - 1).min(4))).min(ABORT_BACKOFF_MAX).mul_f64(fastrand::f64())
}

fn mutation(key: &[u8], put: Option<(Bytes, Result<Lifetime>)>) -> Result<Mutation> {
    let key = key_of(key)?;
    let Some((value, lifetime)) = put else { return Ok(Mutation { key, put: None }) };
    Ok(Mutation { key, put: Some((Value::new(value)?, lifetime?)) })
}

/// The result of a transaction that was done.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed {
    /// The revision of each put and delete, in their order; 0 for the delete of an absent key. Those of increments follow.
    pub revisions: Vec<Revision>,
    /// The result of each get, in their order. `None` if a transaction with writes was sent again, and its results have
    /// more than the 4 KiB that the shard remembers. The transaction was done all the same.
    pub reads: Option<Vec<Option<Entry>>>,
    /// The place of the first message that it has published.
    pub published: Option<Published>,
    pub(crate) topic: Option<TopicResult>,
}

/// The run of a [`Transaction`]; made by [`Client::transact`](crate::Client::transact).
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

    /// Sets the deadline of the call.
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
            let mut budget = RetryBudget::within(self.deadline.unwrap_or(self.backend.deadline()));
            self.transaction.run(&self.backend, &mut budget).await
        })
    }
}
