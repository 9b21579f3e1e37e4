//! Distributed locks and leader elections, built from a put with a time to live, renewals and a watch.
//!
//! A lock is a key. A contender acquires it with a sync put that requires the key to be absent, and that put's revision
//! is the lock's fencing token. Contenders that lose wait by watching the key. [`guard`] keeps the lock alive.
//!
//! A put with an unknown outcome may have acquired the lock. If the contender's value is unique, a read reveals whether
//! it did, and the contender can continue as the holder. Otherwise it waits for the time to live to expire, like every
//! other contender.

pub(crate) mod election;
pub(crate) mod guard;

use std::{fmt, future::IntoFuture, pin::pin, slice, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use ring::rand;
use tokio::time::{Instant, sleep, timeout};

use self::guard::LockGuard;
use super::{
    Call,
    expiry::{GetTtl, Renew},
    get::Get,
    watch::{Event, Watch, Watching},
    write::Put,
};
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Outcome, Result, shown},
        keys::Keys,
        types::{Consistency, Durability, Revision},
        value::IntoValue,
    },
    net::{
        claim::{Claim, Moment},
        spawned_future::runtime_ended,
    },
};

/// The default time to live of a lock.
pub const LOCK_TTL_DEFAULT: Duration = Duration::from_secs(15);

/// Maximum backoff before a lock contender retries after an error, in milliseconds.
const BACKOFF_MILLIS_MAX: u64 = 400;
/// Timeout for reading the time to live of a lock that could not be acquired. The result only improves the error.
const TTL_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Generates a random id that is unique to one lock contender. Returns `None` if the operating system can't provide
/// random numbers.
///
/// Each id comes directly from the operating system, because an in-process generator would produce the same sequence in
/// forked children.
fn unique_id() -> Option<u128> {
    let random = rand::generate(&rand::SystemRandom::new()).ok()?;
    Some(u128::from_le_bytes(random.expose()))
}

/// An operation that acquires a lock, created by [`Client::lock`](crate::Client::lock) or
/// [`Election::campaign`](crate::Election::campaign).
#[must_use = "nothing is locked until it is awaited"]
pub struct Lock {
    backend: Backend,
    name: Bytes,
    value: Bytes,
    /// Whether `value` is guaranteed to differ from the value of every other client that competes for the lock.
    is_unique: bool,
    ttl: Duration,
    wait: Duration,
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock")
            .field("name", &self.name)
            .field("ttl", &self.ttl)
            .field("wait", &self.wait)
            .finish_non_exhaustive()
    }
}

impl Lock {
    pub(crate) fn new(backend: Backend, name: &[u8]) -> Self {
        let unique = unique_id();
        Self {
            backend,
            name: Bytes::copy_from_slice(name),
            value: format!("{:032x}", unique.unwrap_or_default()).into(),
            is_unique: unique.is_some(),
            ttl: LOCK_TTL_DEFAULT,
            wait: Duration::MAX,
        }
    }

    /// Sets the lock's time to live: how long it stays held after its holder dies or is partitioned from the cluster.
    /// Defaults to [`LOCK_TTL_DEFAULT`]. A holder keeps its lock through outages of up to about two thirds of this
    /// time.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long to wait for the lock. By default, the wait is unlimited. With a zero duration, exactly one attempt
    /// is made. An attempt that is in flight when the wait expires is allowed to finish, within the client's deadline.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Sets the value stored at the lock's key, such as the holder's name.
    ///
    /// The default is a unique random string. If an attempt to acquire the lock has an unknown outcome, the client
    /// reads the key and compares the value to find out whether it holds the lock. A custom value may not be unique, so
    /// the client skips this check. If such an attempt did succeed, the client then has to wait for its own lock to
    /// expire.
    pub fn value(mut self, value: impl IntoValue) -> Self {
        self.value = value.into();
        self.is_unique = false;
        self
    }

    /// Waits for the lock, or returns `None` if `stop` completes first. In that case, an in-flight attempt is allowed
    /// to finish, and any lock that it acquires is released before this method returns.
    ///
    /// If the future is dropped, the same cleanup runs in the background. [`Client::close`](crate::Client::close) waits
    /// for that cleanup.
    ///
    /// # Errors
    /// Same as [`Client::lock`](crate::Client::lock) and [`LockGuard::release`].
    pub async fn unless(self, stop: impl Future<Output = ()>) -> Result<Option<LockGuard>> {
        let stop = stop.shared();
        let acquired = self.acquire(stop.clone()).await;
        match (acquired, stop.now_or_never()) {
            (acquired, None) => acquired.map(Some),
            (Ok(guard), Some(())) => guard.release().await.map(|()| None),
            (Err(error), Some(())) if error.outcome() == Outcome::Unknown => Err(error),
            (Err(_), Some(())) => Ok(None),
        }
    }

    async fn acquire(self, stop: impl Future<Output = ()>) -> Result<LockGuard> {
        let mut unknown_at = None;
        let ttl = self.ttl;
        let acquired = self.contend(&mut unknown_at, stop).await;
        // A put with an unknown outcome may hold the lock until its time to live expires, regardless of the results of
        // later attempts.
        let may_hold = unknown_at.is_some_and(|at| at.elapsed() < ttl);
        acquired.map_err(|error| if may_hold { error.with_outcome(Outcome::Unknown) } else { error })
    }

    /// Tries to acquire the lock until the configured wait expires or `stop` completes. Whenever an attempt ends with
    /// an unknown outcome, sets `unknown_at` to the current time.
    async fn contend(self, unknown_at: &mut Option<Instant>, stop: impl Future<Output = ()>) -> Result<LockGuard> {
        let began = Instant::now();
        let lock = Arc::new(self);
        let mut stop = pin!(stop);
        let left = || lock.wait.saturating_sub(began.elapsed());
        let mut watching = None;
        let mut is_uncertain = false;

        loop {
            // Run the attempt in its own task. If the caller is cancelled meanwhile, the resulting guard is dropped and
            // releases the lock.
            let contender = lock.clone();
            let attempt = lock.backend.releases().shield(async move { contender.attempt(is_uncertain).await });
            let error = match attempt.await {
                Ok(Ok(guard)) => return Ok(guard),
                Ok(Err(error)) if error.kind() == ErrorKind::Conflict => lock.already_held_error(&error),
                Ok(Err(error)) if error.is_transient() || error.kind() == ErrorKind::SessionExpired => error,
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(runtime_ended().with_outcome(Outcome::Unknown)),
            };

            if error.outcome() == Outcome::Unknown {
                *unknown_at = Some(Instant::now());
            }
            is_uncertain |= error.kind() != ErrorKind::Conflict;

            if left().is_zero() {
                return Err(lock.final_error(error).await);
            }
            let waited = tokio::select! {
                biased;
                () = &mut stop => return Err(error),
                waited = timeout(left(), lock.wait_before_retry(&error, &mut watching)) => waited,
            };
            let Ok(waited) = waited else { return Err(lock.final_error(error).await) };
            waited?;
        }
    }

    /// Makes one attempt to acquire the lock. Set `is_uncertain` if an earlier attempt failed, but may nevertheless
    /// have acquired the lock.
    async fn attempt(&self, is_uncertain: bool) -> Result<LockGuard> {
        let sent = Moment::now();
        let put = Put::new(self.backend.clone(), &self.name, self.value.clone())
            .if_absent()
            .ttl(self.ttl)
            .durability(Durability::Sync);
        let error = match put.await.map(|receipt| receipt.revision) {
            Ok(Some(token)) if sent.elapsed() < self.ttl / 3 => {
                return Ok(LockGuard::new(&self.backend, self.claim(token, sent), sent));
            }
            Ok(Some(token)) => return self.confirm(token).await,
            Ok(None) => Error::not_applied(ErrorKind::Internal, "a sync write was answered before it was committed")
                .with_outcome(Outcome::Unknown),
            Err(error) => error,
        };

        // An attempt that got no response may have acquired the lock. That can only be verified if the value is unique.
        let may_be_ours = error.outcome() == Outcome::Unknown || (is_uncertain && error.kind() == ErrorKind::Conflict);
        if self.is_unique
            && may_be_ours
            && let Ok(Some(entry)) =
                Get::new(self.backend.clone(), &self.name).consistency(Consistency::Linearizable).await
            && entry.value == self.value
        {
            return self.confirm(entry.revision).await;
        }
        Err(error)
    }

    /// Renews a lock that this contender acquired some time ago, so that the returned guard starts with a full time to
    /// live.
    async fn confirm(&self, token: Revision) -> Result<LockGuard> {
        let sent = Moment::now();
        let claim = self.claim(token, sent);
        let renewed = Renew::new(self.backend.with_claims(slice::from_ref(&claim)), &self.name, Some(self.ttl))
            .if_revision(token)
            .await;
        // The put was applied even if the renewal fails, so only a conflict proves that the lock is not held.
        renewed.map_err(|error| {
            if error.kind() == ErrorKind::Conflict { error } else { error.with_outcome(Outcome::Unknown) }
        })?;
        let guard = LockGuard::new(&self.backend, claim, sent);
        if guard.is_lost() {
            let message = "the cluster answers more slowly than the lock's time to live; set a longer one";
            return Err(Error::not_applied(ErrorKind::Timeout, message).with_outcome(Outcome::Unknown));
        }
        Ok(guard)
    }

    fn claim(&self, token: Revision, sent: Moment) -> Arc<Claim> {
        Arc::new(Claim::new(self.backend.prefix.add(&self.name), self.value.clone(), self.ttl, token, sent))
    }

    fn already_held_error(&self, conflict: &Error) -> Error {
        let message = format!("the lock {} is held by another client; try again, or wait longer", shown(&self.name));
        Error::not_applied(ErrorKind::Conflict, message).with_current(conflict.current()).with_key(&self.name)
    }

    /// Returns the error for a contender whose wait has expired after `last`. If the key that blocked it is permanent,
    /// the error says so, because waiting longer would not help.
    async fn final_error(&self, last: Error) -> Error {
        let read = GetTtl::new(self.backend.clone(), &self.name).deadline(TTL_READ_TIMEOUT);
        if last.kind() != ErrorKind::Conflict || !matches!(read.await, Ok(Some(entry)) if entry.ttl.is_none()) {
            return last;
        }
        let name = shown(&self.name);
        let message = format!("the key {name} never expires, so it is not a lock; delete it, or choose another name");
        Error::not_applied(ErrorKind::Conflict, message).with_current(last.current()).with_key(&self.name)
    }

    /// Waits before the next attempt to acquire the lock. If `failure` says that someone else holds the lock, waits
    /// until the lock may be free. After any other failure, sleeps for a random backoff.
    async fn wait_before_retry(&self, failure: &Error, watching: &mut Option<Watching>) -> Result<()> {
        let waited = match (failure.current(), watching.as_mut()) {
            (Some(held), Some(watching)) => wait_for_release(watching, held).await,
            // The lock may be released before the watch starts, so retry as soon as the watch is established.
            (Some(_), None) => Watch::new(self.backend.clone(), Keys::key(&self.name))
                .keys_only()
                .await
                .map(|started| *watching = Some(started)),
            (None, _) => Err(failure.clone()),
        };
        match waited {
            Ok(()) => Ok(()),
            Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Denied | ErrorKind::Unsupported) => {
                Err(error)
            }
            Err(error) => {
                // Log only the kind, because the message of a conflict quotes the lock's key.
                tracing::warn!(error = ?error.kind(), "could not acquire a lock, and will try again");
                sleep(Duration::from_millis(fastrand::u64(BACKOFF_MILLIS_MAX / 4..=BACKOFF_MILLIS_MAX))).await;
                Ok(())
            }
        }
    }
}

/// Waits until the lock key with revision `held` is deleted or expires, or until the watch resynchronizes and may have
/// missed that event.
async fn wait_for_release(watching: &mut Watching, held: Revision) -> Result<()> {
    while let Some(event) = watching.next().await {
        match event? {
            Event::Delete { revision, .. } | Event::Expired { revision, .. } if revision > held => break,
            Event::Synced => break,
            _ => {}
        }
    }
    Ok(())
}

impl IntoFuture for Lock {
    type Output = Result<LockGuard>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire(std::future::pending()))
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::MemoryKv;

    #[tokio::test]
    async fn a_stopped_contender_leaves_no_lock_behind_and_does_not_release_another() {
        let client = MemoryKv::new().client();
        assert!(client.lock("a").unless(async {}).await.unwrap().is_none());
        assert_eq!(client.get("a").await.unwrap(), None, "it had won");
        let guard = client.lock("a").unless(std::future::pending()).await.unwrap().unwrap();
        assert!(client.lock("a").unless(tokio::task::yield_now()).await.unwrap().is_none());
        guard.release().await.unwrap();
    }
}
