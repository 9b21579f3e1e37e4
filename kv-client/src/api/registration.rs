//! Registrations: keys that exist for as long as their process is alive, for service discovery.
//!
//! A background task renews the key after each third of its time to live. If the renewal finds that the key has
//! changed, the task reads it. It then recreates a missing key, adopts the revision of a key that has its own value,
//! and leaves any other value alone. Unlike a lock, a registration is never lost permanently, so it has no fencing
//! token.
//!
//! Invariant: only the first put is unconditional. Every later write requires the key to be absent, or to be at a
//! revision that had this registration's value. A successor's value is therefore never overwritten or deleted.
//!
//! Invariant: a put is never cancelled, and the final delete waits for it. Otherwise the put could overtake the delete,
//! and the key would return for one time to live.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    runtime::Handle,
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, timeout_at},
};

use super::{
    client::Client,
    operations::{Call, update::Next, write::Put},
};
use crate::{
    model::{
        error::{ErrorKind, Outcome, Result},
        types::{Consistency, Durability, Revision},
        value::IntoValue,
    },
    net::{claim::Moment, spawned_future::runtime_ended},
};

/// The default time to live of a registration.
pub const REGISTRATION_TTL_DEFAULT: Duration = Duration::from_secs(15);

/// Maximum backoff after a failed renewal.
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// Minimum delay between two renewals. With no delay, the task would never yield on an in-memory store.
const DELAY_MIN: Duration = Duration::from_millis(1);

impl Client {
    /// Writes a key that exists for as long as the returned [`Registration`] is alive, for example to announce a
    /// service's address. If the process dies, the key expires after its [time to live](Register::ttl).
    ///
    /// A background task renews the key, which causes no watch events. If the key expires during an outage, or someone
    /// deletes it, the task writes it again.
    ///
    /// This call overwrites any existing value, so a restarted process takes over its key immediately. The earlier
    /// registration then leaves the key alone for as long as it has a different value. Two registrations with the same
    /// key and value can't be told apart: ending one may remove the key until the other's next renewal. To avoid that,
    /// include an id of the process in the key. To change the value, register the key again, and then end the old
    /// registration.
    ///
    /// A full disk allows renewals but rejects puts, so a key that has expired can't return until space is freed.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let client = kv_client::testing::MemoryKv::new().client();
    /// use std::time::Duration;
    ///
    /// let me = client.register("services/{api}/7f3a", "10.0.0.7:8080").ttl(Duration::from_secs(10)).await?;
    /// let api = client.watched_map("services/{api}/").await?;
    /// assert_eq!(api.snapshot().len(), 1);
    /// me.end().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`Client::put`]. After an error, nothing is renewed. If the outcome is unknown, the key may exist until
    /// its time to live expires.
    pub fn register(&self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Register {
        let key = Bytes::copy_from_slice(key.as_ref());
        let record = Record { client: self.clone(), key, value: value.into(), ttl: REGISTRATION_TTL_DEFAULT };
        Register { record, deadline: None }
    }
}

/// A builder for a [`Registration`], created by [`Client::register`].
#[derive(Debug)]
#[must_use = "nothing is registered until it is awaited"]
pub struct Register {
    record: Record,
    deadline: Option<Duration>,
}

impl Register {
    /// Sets how long the key outlives a process that dies or is partitioned from the cluster. Defaults to
    /// [`REGISTRATION_TTL_DEFAULT`]. The key is renewed after each third of this time, and each renewal costs about as
    /// much as a sync put.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.record.ttl = ttl;
        self
    }

    /// Sets the deadline for the first write of the key. Renewals use the client's default deadline.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn start(self) -> Result<Registration> {
        let Self { record, deadline } = self;
        let sent = Moment::now();
        let put = record.put().deadline(deadline.unwrap_or(record.client.backend.deadline()));
        let revision = put.await?.revision;

        let record = Arc::new(record);
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(keep_alive(record.clone(), revision, sent, stopped));
        Ok(Registration { record, runtime: Handle::current(), renewals: Some(Renewals { stop, task }) })
    }
}

impl IntoFuture for Register {
    type Output = Result<Registration>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            // If the caller is cancelled, the put still finishes. The registration is then dropped and deletes the key.
            let releases = self.record.client.backend.releases().clone();
            releases.shield(self.start()).await.map_err(|_| runtime_ended().with_outcome(Outcome::Unknown))?
        })
    }
}

/// A handle that keeps a key alive, returned by [`Client::register`]. Dropping the handle deletes the key in the
/// background. A process that exits right afterwards should call [`Registration::end`] or [`Client::close`], or the key
/// remains until its time to live expires.
///
/// The key is renewed for as long as the Tokio runtime is running, even if the rest of the application hangs. Use a
/// health check to end the registration in that case. Failed renewals are retried indefinitely, with one `tracing`
/// warning per outage.
#[must_use = "the key is deleted when the registration is dropped"]
pub struct Registration {
    record: Arc<Record>,
    runtime: Handle,
    /// The background task, or `None` once the registration is ending.
    renewals: Option<Renewals>,
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Registration").field(&self.record).finish()
    }
}

impl Registration {
    /// Returns the registered key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.record.key
    }

    /// Stops the renewals and deletes the key. If the key is already gone, or has a different value, the call succeeds
    /// without changing anything.
    ///
    /// If an earlier attempt to recreate the key had an unknown outcome, that write may still arrive afterwards. The
    /// key then expires after its time to live.
    ///
    /// # Errors
    /// Same as [`Client::update`]. Renewals stop even if the call fails, so the key expires after its time to live.
    pub async fn end(mut self) -> Result<()> {
        let Some(renewals) = self.renewals.take() else { return Ok(()) };
        let ending = self.record.client.backend.releases().shield(renewals.end(self.record.clone()));
        ending.await.map_err(|_| runtime_ended().with_outcome(Outcome::Unknown))?
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let Some(renewals) = self.renewals.take() else { return };

        // The task only finishes on its own if its runtime has shut down, so prefer the current runtime in that case.
        let here = Handle::try_current().ok().filter(|_| renewals.task.is_finished());
        let releases = self.record.client.backend.releases();
        releases.spawn(here.as_ref().unwrap_or(&self.runtime), renewals.end(self.record.clone()));
    }
}

/// The background task that runs [`keep_alive`].
struct Renewals {
    /// Dropping this sender stops the task.
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Renewals {
    /// Stops the task immediately, and returns a future that waits for it to finish and then deletes the key.
    fn end(self, record: Arc<Record>) -> impl Future<Output = Result<()>> {
        let Self { stop, task } = self;
        drop(stop);
        async move {
            // The wait is bounded because the task's runtime may no longer be running.
            let deadline = record.client.backend.call_deadline(None);
            let _finished_or_due = timeout_at(deadline, task).await;
            record.delete(deadline).await
        }
    }
}

/// The key and value that a registration maintains.
struct Record {
    client: Client,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record").field("key", &self.key).field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

/// The state in which a renewal found the registered key.
enum KeyState {
    Renewed,
    Absent,
    /// The key has another writer's value.
    Superseded,
}

impl Record {
    fn put(&self) -> Put {
        self.client.put(&self.key, self.value.clone()).ttl(self.ttl).durability(Durability::Sync)
    }

    /// Renews the key if it has this registration's value. `revision` is the last revision known to have that value, if
    /// any, and is kept up to date. This method is cancel safe.
    async fn renew(&self, revision: &mut Option<Revision>) -> Result<KeyState> {
        let renew_at = |revision| self.client.renew(&self.key, self.ttl).if_revision(revision);
        if let Some(known) = *revision {
            match renew_at(known).await {
                Err(error) if error.kind() == ErrorKind::Conflict => *revision = None,
                renewed => return renewed.map(|_| KeyState::Renewed),
            }
        }

        match self.client.get(&self.key).consistency(Consistency::Linearizable).await? {
            None => Ok(KeyState::Absent),
            // The value was written by a put with an unknown outcome, or by a restore.
            Some(entry) if entry.value == self.value => {
                *revision = Some(entry.revision);
                renew_at(entry.revision).await.map(|_| KeyState::Renewed)
            }
            Some(_) => Ok(KeyState::Superseded),
        }
    }

    /// Deletes the key if it has this registration's value, whoever wrote that value.
    async fn delete(&self, deadline: Instant) -> Result<()> {
        let update = self.client.update(&self.key, |entry| match entry {
            Some(entry) if entry.value == self.value => Next::Delete,
            _ => Next::Keep,
        });
        update.deadline(deadline.saturating_duration_since(Instant::now())).await.map(drop)
    }
}

/// Keeps the key alive until `stopped` completes. `sent` is the send time of the put that wrote `revision`.
async fn keep_alive(
    record: Arc<Record>,
    mut revision: Option<Revision>,
    sent: Moment,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut since = sent;
    let mut delay = record.ttl / 3;
    let mut is_failing = false;
    let mut is_superseded = false;

    loop {
        let renewal = async {
            since.until(delay.max(DELAY_MIN)).await;
            since = Moment::now();
            record.renew(&mut revision).await
        };
        let mut result = tokio::select! {
            biased;
            _ = &mut stopped => return,
            result = renewal => result,
        };
        if let Ok(KeyState::Absent) = result {
            result = record.put().if_absent().await.map(|receipt| {
                tracing::info!("a registered key was missing, and has been written again");
                revision = receipt.revision;
                KeyState::Renewed
            });
        }

        match result {
            Ok(state) => {
                let was_superseded = std::mem::replace(&mut is_superseded, matches!(state, KeyState::Superseded));
                if is_superseded && !was_superseded {
                    tracing::warn!("another writer has replaced a registered key; its value is left in place");
                }
                is_failing = false;
                delay = record.ttl / 3;
            }
            Err(error) => {
                // A conflict is not an outage: the key changed after it was read, and the retry reads it again.
                if error.kind() != ErrorKind::Conflict && !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(%error, "a registration could not be renewed; retrying until it succeeds");
                }
                since = Moment::now();
                delay = (record.ttl / 20).min(BACKOFF_MAX);
            }
        }
    }
}
