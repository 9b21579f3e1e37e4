//! Locks and elections, made of a put with a time to live, renewals and a watch.
//!
//! A lock is a key. A contender takes it with a sync put that requires its absence, and the revision of that put is the
//! lock's token. Contenders that lose wait on a watch of the key. [`guard`] keeps the lock alive.
//!
//! A put with an unknown outcome may have taken the lock. If the value is unique, a read shows that, and the contender goes
//! on as the holder. Otherwise it waits like all others until the time to live has ended.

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
    expiry::Renew,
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

/// The time to live of a lock that sets none.
pub const LOCK_TTL_DEFAULT: Duration = Duration::from_secs(15);

/// The longest pause of a contender after a failure.
const BACKOFF_MILLIS_MAX: u64 = 400;

/// A number that no other contender has; `None` if the system gives no random numbers.
///
/// Each comes from the operating system, since a generator in the process would repeat itself in the children of a fork.
fn unique_id() -> Option<u128> {
    let random = rand::generate(&rand::SystemRandom::new()).ok()?;
    Some(u128::from_le_bytes(random.expose()))
}

/// A contender for a lock; made by [`Client::lock`](crate::Client::lock) and
/// [`Election::campaign`](crate::Election::campaign).
#[must_use = "nothing is locked until it is awaited"]
pub struct Lock {
    backend: Backend,
    name: Bytes,
    value: Bytes,
    /// Whether no other contender can have this value.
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

    /// Sets how long the lock outlives a holder that has died or is cut off; [`LOCK_TTL_DEFAULT`] if it is not set. A holder
    /// keeps its lock through an outage of up to about two thirds of this.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long to wait for the lock; without limit if it is not set. With zero there is one attempt. An attempt that
    /// is under way at the end is completed, within the client's deadline.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Sets the value of the lock's key, such as the holder's name. If it is not set, the value is a random text. Only by
    /// that can a contender recognize its own put after an unknown outcome; with another value it waits until the put's
    /// time to live has ended.
    pub fn value(mut self, value: impl IntoValue) -> Self {
        self.value = value.into();
        self.is_unique = false;
        self
    }

    /// Waits for the lock unless `stop` completes first; then the result is `None`. An attempt that is under way is
    /// completed, and a lock that it has won is released before this returns. Dropping the future does the same in the
    /// background, for which [`Client::close`](crate::Client::close) waits.
    ///
    /// # Errors
    /// As [`Client::lock`](crate::Client::lock) and [`LockGuard::release`].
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
        // A put of unknown outcome may hold the lock for its time to live, whatever later attempts were told.
        let may_hold = unknown_at.is_some_and(|at| at.elapsed() < ttl);
        acquired.map_err(|error| if may_hold { error.with_outcome(Outcome::Unknown) } else { error })
    }

    /// Tries until the wait is over or `stop` completes. Notes when an attempt last ended with an unknown outcome.
    async fn contend(self, unknown_at: &mut Option<Instant>, stop: impl Future<Output = ()>) -> Result<LockGuard> {
        let began = Instant::now();
        let lock = Arc::new(self);
        let mut stop = pin!(stop);
        let left = || lock.wait.saturating_sub(began.elapsed());
        let mut watching = None;
        let mut is_uncertain = false;

        loop {
            // In a task of its own: if the caller gives up meanwhile, the guard is dropped and releases the lock.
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
                return Err(error);
            }
            let waited = tokio::select! {
                biased;
                () = &mut stop => None,
                waited = timeout(left(), lock.wait_before_retry(&error, &mut watching)) => waited.ok(),
            };
            waited.ok_or(error)??;
        }
    }

    /// Tries once. `is_uncertain` says whether an earlier attempt may have taken the lock.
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

        // An attempt without an answer may have taken the lock. Only a unique value can prove that.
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

    /// Renews a lock that this contender took some time ago, so that the guard begins with a whole time to live.
    async fn confirm(&self, token: Revision) -> Result<LockGuard> {
        let sent = Moment::now();
        let claim = self.claim(token, sent);
        let renewed = Renew::new(self.backend.with_claims(slice::from_ref(&claim)), &self.name, Some(self.ttl))
            .if_revision(token)
            .await;
        // The put has happened even if the renewal fails, so only a conflict proves that the lock is not held.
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
        Arc::new(Claim::new(self.name.clone(), self.value.clone(), self.ttl, token, sent))
    }

    fn already_held_error(&self, conflict: &Error) -> Error {
        let message = format!("the lock {} is held by another; try again, or wait longer", shown(&self.name));
        Error::not_applied(ErrorKind::Conflict, message).with_current(conflict.current()).with_key(&self.name)
    }

    /// Waits until the lock may be free after this failure.
    async fn wait_before_retry(&self, failure: &Error, watching: &mut Option<Watching>) -> Result<()> {
        let waited = match (failure.current(), watching.as_mut()) {
            (Some(held), Some(watching)) => wait_for_release(watching, held).await,
            // The lock may be released before the watch has started, so another attempt follows at once.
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
                tracing::warn!(lock = shown(&self.name), %error, "a contender will try again");
                sleep(Duration::from_millis(fastrand::u64(BACKOFF_MILLIS_MAX / 4..=BACKOFF_MILLIS_MAX))).await;
                Ok(())
            }
        }
    }
}

/// Waits until the key that was at revision `held` has gone, or may have.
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
    async fn a_contender_that_is_stopped_leaves_no_lock_and_takes_none_away() {
        let client = MemoryKv::new().client();
        assert!(client.lock("a").unless(async {}).await.unwrap().is_none());
        assert_eq!(client.get("a").await.unwrap(), None, "it had won");
        let guard = client.lock("a").unless(std::future::pending()).await.unwrap().unwrap();
        assert!(client.lock("a").unless(tokio::task::yield_now()).await.unwrap().is_none());
        guard.release().await.unwrap();
    }
}
