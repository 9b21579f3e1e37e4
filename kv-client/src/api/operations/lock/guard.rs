//! The guard for a held lock, which handles renewal, loss detection and release.

use std::{fmt, future::Future, slice, sync::Arc, time::Duration};

use tokio::{runtime::Handle, task::AbortHandle, time::sleep};

use crate::{
    api::{
        backend::Backend,
        operations::{expiry::Renew, write::Delete},
    },
    model::{
        error::{Error, ErrorKind, Result, shown},
        types::{Durability, Revision},
    },
    net::claim::{Claim, Moment},
};

/// Maximum backoff after a failed lock renewal.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// A guard for a held lock, returned by [`Client::lock`](crate::Client::lock). Dropping the guard releases the lock in
/// the background. A process that exits right afterwards should call [`LockGuard::release`] or
/// [`Client::close`](crate::Client::close), or the lock stays held until its time to live expires.
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    /// The backend that renews and releases the lock. Its operations fail if a cluster restore invalidates the lock's
    /// fencing token.
    backend: Backend,
    claim: Arc<Claim>,
    runtime: Handle,
    renewals: AbortHandle,
    is_released: bool,
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("name", &self.claim.name)
            .field("token", &self.claim.token)
            .finish_non_exhaustive()
    }
}

impl LockGuard {
    /// Creates a guard and starts renewing the lock. `sent` is the send time of the most recent write that set the
    /// lock's time to live.
    pub(super) fn new(backend: &Backend, claim: Arc<Claim>, sent: Moment) -> Self {
        let backend = backend.with_claims(slice::from_ref(&claim));
        let runtime = Handle::current();
        let renewals = runtime.spawn(keep_alive(backend.clone(), claim.clone(), sent)).abort_handle();
        Self { backend, claim, runtime, renewals, is_released: false }
    }

    pub(crate) fn claim(&self) -> Arc<Claim> {
        self.claim.clone()
    }

    /// Returns the lock's name, which is also its key. It doesn't include the prefix of a
    /// [prefixed](crate::Client::prefixed) client.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.claim.name[self.backend.prefix.as_bytes().len()..]
    }

    /// Returns the fencing token, which is the revision of the put that acquired the lock. Every later holder of the
    /// lock gets a greater token.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.claim.token
    }

    /// Returns whether the lock has been lost. See [`LockGuard::lost`].
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.claim.time_left().is_none()
    }

    /// Returns a future that completes when the lock is lost or released. The future doesn't borrow the guard.
    ///
    /// The client considers the lock lost once a full time to live passes without a successful renewal. This happens
    /// before the cluster expires the lock. Time that the machine spends suspended counts as elapsed, and so do forward
    /// jumps of its clock.
    ///
    /// The lock is also lost if another client deletes or overwrites its key, or if the cluster is restored from a copy
    /// that doesn't contain the lock. The next renewal detects these cases, within a third of the time to live.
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
        self.claim().ended()
    }

    /// Releases the lock and waits for the store to confirm the release. This never affects a later holder's lock.
    ///
    /// # Errors
    /// Fails with `Conflict` if this guard no longer held the lock. Otherwise, same as
    /// [`Client::delete`](crate::Client::delete). Renewals stop even if the call fails, so the lock becomes free when
    /// its time to live expires.
    pub async fn release(mut self) -> Result<()> {
        let deleted = self.begin_release().await;
        self.is_released = true;
        deleted.map(drop).map_err(|error| match error.kind() {
            ErrorKind::Conflict => {
                let message = format!("the lock {} was lost before its release", shown(self.name()));
                Error::not_applied(ErrorKind::Conflict, message).with_current(error.current()).with_key(self.name())
            }
            _ => error,
        })
    }

    /// Stops renewing the lock, and returns the delete operation that releases it.
    fn begin_release(&self) -> Delete {
        self.renewals.abort();
        self.claim.end();
        Delete::new(self.backend.clone(), self.name()).if_revision(self.token()).durability(Durability::Sync)
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        if !self.is_released {
            // If the renewal task has finished, its runtime may have shut down, so prefer the current runtime.
            let here = Handle::try_current().ok().filter(|_| self.renewals.is_finished());
            let delete = self.begin_release();
            self.backend.releases().spawn(here.as_ref().unwrap_or(&self.runtime), async { delete.await.map(drop) });
        }
    }
}

/// Periodically renews a lock until it is lost.
async fn keep_alive(backend: Backend, claim: Arc<Claim>, mut sent: Moment) {
    let name = backend.prefix.strip(claim.name.clone());
    loop {
        sent.until(claim.ttl / 3).await;
        let Some(left) = claim.time_left() else { break };
        let now = Moment::now();
        match Renew::new(backend.clone(), &name, Some(claim.ttl)).if_revision(claim.token).deadline(left).await {
            Ok(_) => {
                sent = now;
                claim.renew(sent);
            }
            Err(error) if error.kind() == ErrorKind::Conflict => break,
            Err(error) => {
                tracing::warn!(token = claim.token.0, %error, "a lock could not be renewed");
                sleep((claim.ttl / 20).min(BACKOFF_MAX)).await;
            }
        }
    }
    tracing::warn!(token = claim.token.0, "a lock is lost, and another client may hold it now");
    claim.end();
}
