//! Read-modify-write for a single key ([`Client::update`](crate::Client::update)): reads the entry, passes it to the
//! application's closure, and writes the result unless another writer changed the key in between.
//!
//! Each write is conditional on the revision that the closure was given, so concurrent changes are never lost. The
//! update is only retried after a conflict, because a conflict proves that the write had no effect. A write with an
//! unknown outcome fails the update, just as it fails a put.

use std::{
    fmt,
    future::{Future, IntoFuture},
    pin::Pin,
    slice,
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;

use super::{
    contention::Contender,
    get::Get,
    write::{Change, Delete, Put},
};
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Outcome},
        types::{Consistency, Durability, Entry, Receipt, Revision},
    },
};

/// The action that an update's closure returns for the key. Any value accepted by [`Client::put`](crate::Client::put)
/// converts into `Next::Put`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Next {
    /// Write this value to the key.
    Put(Bytes),
    /// Delete the key.
    Delete,
    /// Leave the key unchanged, without writing anything.
    Keep,
}

impl<T: Into<Bytes>> From<T> for Next {
    fn from(value: T) -> Self {
        Self::Put(value.into())
    }
}

/// A read-modify-write request for one key, created by [`Client::update`](crate::Client::update) or
/// [`Client::try_update`](crate::Client::try_update). `E` is the error type.
///
/// The new value is written like a put, so the key never expires unless [`ttl`](Self::ttl) or
/// [`keep_ttl`](Self::keep_ttl) is set.
///
/// The update stops retrying shortly before its deadline, so that it rarely fails with an unknown outcome.
#[must_use = "nothing is read or written until it is awaited"]
pub struct Update<'a, E = Error> {
    backend: Backend,
    key: Bytes,
    decide: Decide<'a, E>,
    deadline: Option<Duration>,
    expiry: Expiry,
}

/// The time-to-live options for the value that an update writes.
#[derive(Clone, Copy, Default)]
struct Expiry {
    ttl: Option<Duration>,
    keep_ttl: bool,
}

type Result<T, E = Error> = std::result::Result<T, E>;

type Decide<'a, E> = Box<dyn FnMut(Option<&Entry>) -> Result<Next, E> + Send + 'a>;

impl<'a, E: From<Error>> Update<'a, E> {
    pub(crate) fn new(backend: Backend, key: &[u8], decide: Decide<'a, E>) -> Self {
        Self { backend, key: Bytes::copy_from_slice(key), decide, deadline: None, expiry: Expiry::default() }
    }

    /// Sets the time to live for the new value, like [`Put::ttl`](crate::Put::ttl). If [`keep_ttl`](Self::keep_ttl) is
    /// also set, `ttl` only applies when the key doesn't exist yet.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.expiry.ttl = Some(ttl);
        self
    }

    /// Preserves the expiry time of an existing key, like [`Put::keep_ttl`](crate::Put::keep_ttl). If the key expires
    /// during the update, the closure is rerun with the key absent.
    ///
    /// Unlike that put, the update creates an absent key if the closure returns a value for it. The new key never
    /// expires unless [`ttl`](Self::ttl) is also set. To leave the key absent, return [`Next::Keep`].
    pub fn keep_ttl(mut self) -> Self {
        self.expiry.keep_ttl = true;
        self
    }

    /// Sets the deadline for the whole update, including retries.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn run(self) -> Result<Option<Entry>, E> {
        let Self { backend, key, mut decide, deadline, expiry } = self;
        let mut contender = Contender::new(backend.key_queues(), deadline.unwrap_or(backend.deadline()), "the key");
        let full_key = backend.prefix.add(&key);
        let keys = slice::from_ref(&full_key);
        let mut entry_from_conflict = None;

        loop {
            // Always read linearizably, regardless of the client's default. If the closure leaves the entry unchanged,
            // there is no conditional write to detect a stale read.
            let held = match entry_from_conflict.take() {
                Some(entry) => Some(entry),
                None => {
                    let read = Get::new(backend.clone(), &key).consistency(Consistency::Linearizable);
                    read.deadline(contender.budget.time_left()).await?
                }
            };
            let value = match decide(held.as_ref())? {
                Next::Keep => return Ok(held),
                Next::Delete if held.is_none() => return Ok(None),
                Next::Delete => None,
                Next::Put(value) => Some(value),
            };

            let revision = held.map_or(Revision(0), |entry| entry.revision);
            if let Some(delay) = contender.before_write(keys) {
                drop(value);
                contender.wait_to_rerun(delay).await?;
                continue;
            }

            let returns_previous = contender.wants_conflicting_entry();
            let began = Instant::now();
            let deadline = contender.budget.time_left();
            let written = write(&backend, &key, value, expiry, revision, returns_previous, deadline).await;
            contender.after_write(began, written.is_ok());
            entry_from_conflict = match written {
                Err(error) if error.kind() == ErrorKind::Conflict => contender.retry_update(keys, error).await?,
                written => return Ok(written?),
            };
        }
    }
}

/// Writes `value` to the key, or deletes the key if `value` is `None`, and returns the key's resulting entry. The write
/// only succeeds if the key is still at `revision`, where 0 means that it is absent.
async fn write(
    backend: &Backend,
    key: &[u8],
    value: Option<Bytes>,
    expiry: Expiry,
    revision: Revision,
    returns_previous: bool,
    deadline: Duration,
) -> Result<Option<Entry>> {
    let Some(value) = value else {
        return write_if_revision(Delete::new(backend.clone(), key), revision, returns_previous, deadline)
            .await
            .map(|_receipt| None);
    };
    let put = match (Put::new(backend.clone(), key, value.clone()), expiry.ttl) {
        (put, _) if expiry.keep_ttl && revision != Revision(0) => put.keep_ttl(),
        (put, Some(ttl)) => put.ttl(ttl),
        (put, None) => put,
    };

    let receipt = write_if_revision(put, revision, returns_previous, deadline).await?;
    let revision = receipt.revision.ok_or_else(|| {
        Error::not_applied(ErrorKind::Internal, "a sync write was answered before it was committed")
            .with_outcome(Outcome::Unknown)
    })?;
    Ok(Some(Entry { value, revision }))
}

async fn write_if_revision<What>(
    change: Change<What>,
    revision: Revision,
    returns_previous: bool,
    deadline: Duration,
) -> Result<Receipt> {
    let change = change.if_revision(revision).durability(Durability::Sync).deadline(deadline);
    if returns_previous { change.return_previous().await } else { change.await }
}

impl<E> fmt::Debug for Update<'_, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Update").field("key", &self.key).field("deadline", &self.deadline).finish_non_exhaustive()
    }
}

impl<'a, E: From<Error> + 'a> IntoFuture for Update<'a, E> {
    type Output = Result<Option<Entry>, E>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::testing::{Failure, Fault, MemoryKv};

    fn number(entry: Option<&Entry>) -> u64 {
        entry.map_or(0, |entry| std::str::from_utf8(&entry.value).unwrap().parse().unwrap())
    }

    #[tokio::test]
    async fn concurrent_updates_are_all_applied() {
        let client = MemoryKv::new().client();
        let one_more = |old: Option<&Entry>| (number(old) + 1).to_string();
        let updates = (0..50).map(|_| client.update("counter", one_more).into_future());
        let mut results: Vec<_> = futures_util::future::join_all(updates)
            .await
            .into_iter()
            .map(|entry| number(entry.unwrap().as_ref()))
            .collect();
        results.sort_unstable();
        assert_eq!(results, (1..=50).collect::<Vec<_>>(), "each returned the entry that it had written");
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_reads_the_key_after_its_backoff() {
        let client = MemoryKv::new().client();
        let mut seen = Vec::new();
        let update = client.update("a", |old| {
            seen.push(number(old));
            if seen.len() < 6 {
                client.put("a", "100").into_future().now_or_never().unwrap().unwrap();
            }
            "0"
        });
        let mut update = update.deadline(Duration::from_mins(1)).into_future();

        for round in 1..=3 {
            assert!((&mut update).now_or_never().is_none(), "the update backs off");
            client.put("a", round.to_string()).await.unwrap();
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        update.await.unwrap();
        assert_eq!(seen, [0, 100, 100, 1, 2, 3], "two retries are immediate, and the others see the latest write");
    }

    #[tokio::test]
    async fn a_key_can_be_kept_deleted_or_the_closure_can_fail() {
        let kv = MemoryKv::new();
        let client = kv.client();
        assert_eq!(client.update("a", |_| Next::Keep).await.unwrap(), None);
        assert_eq!(client.update("a", |_| Next::Delete).await.unwrap(), None);
        let updated = client.update("a", |old| if old.is_none() { "1" } else { "2" }).await.unwrap().unwrap();
        assert_eq!(updated.value, "1");
        assert_eq!(client.update("a", |_| Next::Keep).await.unwrap(), Some(updated));

        #[derive(Debug, PartialEq)]
        enum Failed {
            Full,
            Kv(ErrorKind),
        }
        impl From<Error> for Failed {
            fn from(error: Error) -> Self {
                Self::Kv(error.kind())
            }
        }

        let full = client.try_update("a", |_| Err::<Next, _>(Failed::Full)).await;
        assert_eq!(full, Err(Failed::Full));
        kv.fail(Failure::new(ErrorKind::DiskFull));
        assert_eq!(client.try_update("a", |_| Ok("3")).await, Err::<_, Failed>(Failed::Kv(ErrorKind::DiskFull)));
        assert_eq!(client.get("a").await.unwrap().unwrap().value, "1");

        assert_eq!(client.update("a", |_| Next::Delete).await.unwrap(), None);
        assert_eq!(client.get("a").await.unwrap(), None);
    }

    #[tokio::test]
    async fn only_conflicts_are_retried_and_only_until_the_deadline() {
        let kv = MemoryKv::new();
        let client = kv.client();
        let mut asked = 0;
        kv.fail(Failure::new(ErrorKind::Conflict).writes().times(2));
        let updated = client.update("a", |_| {
            asked += 1;
            "1"
        });
        assert!(updated.await.unwrap().is_some());
        assert_eq!(asked, 3);

        kv.fail(Failure::new(ErrorKind::Timeout).writes().after_the_fact());
        let error = client.update("a", |_| "2").await.unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::Unknown));
        kv.fail_next(Fault::LoseRequest);
        assert_eq!(client.update("a", |_| "3").await.unwrap_err().outcome(), Outcome::NotApplied, "it was the read");

        kv.fail(Failure::new(ErrorKind::Conflict).writes().always());
        let error = client.update("a", |_| "4").deadline(Duration::from_millis(20)).await.unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::NotApplied), "{error}");
    }
}
