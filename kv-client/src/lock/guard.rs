//! A lock that is held: its renewals, its loss and its release.
//!
//! Invariant: the holder counts the time to live from when it sent a write, and the store from when it took it. So the
//! holder knows of the loss before the store gives the lock to another.
//!
//! Invariant: a lock that was lost stays lost, even if a late renewal succeeds.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use tokio::{
    runtime::Handle,
    sync::watch,
    task::AbortHandle,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    Client,
    error::{Error, ErrorKind, Result, shown},
    requests::Delete,
    types::{Durability, Revision},
};

/// The longest pause after a renewal that failed.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// A lock that is held; made by [`Client::lock`]. Dropping it releases the lock in the background. A process that ends right
/// afterwards should call [`LockGuard::release`], or the lock stays for its time to live.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    held: Held,
    runtime: Handle,
    renewals: AbortHandle,
    is_released: bool,
}

#[derive(Clone, Debug)]
struct Held {
    client: Client,
    name: Bytes,
    token: Revision,
    ttl: Duration,
    /// The time until which the lock is certain; `None` once it is lost or released.
    until: watch::Sender<Option<Instant>>,
}

impl LockGuard {
    /// The guard of a lock whose time to live was set by a write that left at `sent`.
    pub(super) fn new(client: Client, name: Bytes, token: Revision, ttl: Duration, sent: Instant) -> Self {
        let held = Held { client, name, token, ttl, until: watch::Sender::new(Some(certain_until(sent, ttl))) };
        let runtime = Handle::current();
        let renewals = runtime.spawn(held.clone().keep(sent)).abort_handle();
        Self { held, runtime, renewals, is_released: false }
    }

    /// The lock's name, which is its key.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.held.name
    }

    /// The fencing token: the revision of the put that took the lock. Each later holder of this lock has a greater one.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.held.token
    }

    /// Whether the lock is lost: see [`LockGuard::lost`].
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.held.left().is_none()
    }

    /// Completes when the lock is lost or released. The future does not borrow the guard.
    ///
    /// The lock is lost when no renewal has succeeded for its time to live; that is before the store lets it expire. It is
    /// also lost if another client deletes or overwrites its key. The next renewal notices that, within a third of the time
    /// to live.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// # async fn work() {}
    /// let guard = client.lock("backup").await?;
    /// tokio::select! {
    ///     () = work() => guard.release().await?,
    ///     () = guard.lost() => eprintln!("the work was stopped: another may have the lock"),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut changes = self.held.until.subscribe();
        async move {
            loop {
                let Some(until) = changes.borrow_and_update().filter(|until| Instant::now() < *until) else { return };
                if let Ok(Err(_closed)) = tokio::time::timeout_at(until, changes.changed()).await {
                    return;
                }
            }
        }
    }

    /// Releases the lock, and waits until the store has done so. It never touches the lock of a later holder.
    ///
    /// # Errors
    /// `Conflict` if the store no longer had the lock for this guard; otherwise as [`Client::delete`]. In any case the
    /// renewals end, so the lock is free after its time to live.
    pub async fn release(mut self) -> Result<()> {
        let deleted = self.give_up().await;
        self.is_released = true;
        deleted.map(drop).map_err(|error| match error.kind() {
            ErrorKind::Conflict => {
                let message = format!("the lock {} was lost before its release", shown(self.name()));
                Error::not_applied(ErrorKind::Conflict, message).with_current(error.current()).with_key(self.name())
            }
            _ => error,
        })
    }

    /// Ends the renewals, and returns the delete that frees the lock.
    fn give_up(&self) -> Delete {
        self.renewals.abort();
        self.held.until.send_replace(None);
        self.held.client.delete(&self.held.name).if_revision(self.held.token).durability(Durability::Sync)
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        if !self.is_released {
            self.runtime.spawn(self.give_up().into_future());
        }
    }
}

impl Held {
    /// The time for which the lock is still certain.
    fn left(&self) -> Option<Duration> {
        // The clock is read while the value is borrowed, so no renewal comes between.
        self.until
            .borrow()
            .and_then(|until| until.checked_duration_since(Instant::now()))
            .filter(|left| !left.is_zero())
    }

    /// Renews the lock until it is lost.
    async fn keep(self, mut sent: Instant) {
        loop {
            sleep_until(sent + self.ttl / 3).await;
            let Some(left) = self.left() else { break };
            let now = Instant::now();
            match self.client.renew(&self.name, self.ttl).if_revision(self.token).deadline(left).await {
                Ok(_) => {
                    sent = now;
                    let renewed = certain_until(sent, self.ttl);
                    self.until.send_modify(|until| *until = until.filter(|old| Instant::now() < *old).map(|_| renewed));
                }
                Err(error) if error.kind() == ErrorKind::Conflict => break,
                Err(error) => {
                    tracing::warn!(lock = shown(&self.name), %error, "a lock could not be renewed");
                    sleep((self.ttl / 20).min(PAUSE_MAX)).await;
                }
            }
        }
        self.until.send_replace(None);
    }
}

/// The end of a time to live that began at `sent` or later. A hundredth is left for clocks that run at different rates.
fn certain_until(sent: Instant, ttl: Duration) -> Instant {
    sent + (ttl - ttl / 100)
}
