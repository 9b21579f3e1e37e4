//! A lock that is held: its renewals, its loss and its release.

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

/// The longest pause after a renewal that failed.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// A lock that is held; made by [`Client::lock`](crate::Client::lock). Dropping it releases the lock in the background.
/// A process that ends right afterwards should call [`LockGuard::release`] or [`Client::close`](crate::Client::close), or
/// the lock stays for its time to live.
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    /// It relies on the claim.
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
    /// The guard of a lock whose time to live was set by a write that left at `sent`.
    pub(super) fn new(backend: &Backend, claim: Arc<Claim>, sent: Moment) -> Self {
        let backend = backend.with_claims(slice::from_ref(&claim));
        let runtime = Handle::current();
        let renewals = runtime.spawn(keep_alive(backend.clone(), claim.clone(), sent)).abort_handle();
        Self { backend, claim, runtime, renewals, is_released: false }
    }

    pub(crate) fn claim(&self) -> Arc<Claim> {
        self.claim.clone()
    }

    /// The lock's name, which is its key.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.claim.name
    }

    /// The fencing token: the revision of the put that took the lock. Each later holder of this lock has a greater one.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.claim.token
    }

    /// Whether the lock is lost: see [`LockGuard::lost`].
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.claim.time_left().is_none()
    }

    /// Completes when the lock is lost or released. The future does not borrow the guard.
    ///
    /// The lock is lost when no renewal has succeeded for its time to live; that is before the store lets it expire. A
    /// suspend of the machine counts, and so does a step forward of its clock. The lock is also lost if another client
    /// deletes or overwrites its key, or the cluster is restored from a copy that lacks it. The next renewal notices that,
    /// within a third of the time to live.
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

    /// Releases the lock, and waits until the store has done so. It never touches the lock of a later holder.
    ///
    /// # Errors
    /// `Conflict` if the store no longer had the lock for this guard; otherwise as
    /// [`Client::delete`](crate::Client::delete). In any case the renewals end, so the lock is free after its time to live.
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

    /// Ends the renewals, and returns the delete that frees the lock.
    fn begin_release(&self) -> Delete {
        self.renewals.abort();
        self.claim.end();
        Delete::new(self.backend.clone(), self.name()).if_revision(self.token()).durability(Durability::Sync)
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        if !self.is_released {
            // The renewals may have ended with their runtime.
            let here = Handle::try_current().ok().filter(|_| self.renewals.is_finished());
            let delete = self.begin_release();
            self.backend.releases().spawn(here.as_ref().unwrap_or(&self.runtime), async { delete.await.map(drop) });
        }
    }
}

/// Renews the lock until it is lost.
async fn keep_alive(backend: Backend, claim: Arc<Claim>, mut sent: Moment) {
    loop {
        sent.until(claim.ttl / 3).await;
        let Some(left) = claim.time_left() else { break };
        let now = Moment::now();
        match Renew::new(backend.clone(), &claim.name, Some(claim.ttl)).if_revision(claim.token).deadline(left).await {
            Ok(_) => {
                sent = now;
                claim.renew(sent);
            }
            Err(error) if error.kind() == ErrorKind::Conflict => break,
            Err(error) => {
                tracing::warn!(lock = shown(&claim.name), %error, "a lock could not be renewed");
                sleep((claim.ttl / 20).min(BACKOFF_MAX)).await;
            }
        }
    }
    tracing::warn!(lock = shown(&claim.name), "a lock is lost, and another may hold it now");
    claim.end();
}
