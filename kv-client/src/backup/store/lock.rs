//! A lease-based lock that lets only one backup or prune modify a store at a time, so that none deletes files that
//! another needs.
//!
//! To acquire the lock, a process writes its own marker object and then lists the other markers. If two processes start
//! at the same time, at least one finds the other's marker. Marker ages are measured only by the store's clock. A
//! marker that isn't renewed for a minute is stale, and the next holder deletes it.
//!
//! If a holder's marker may have become stale, because of a store outage or a machine suspend, the holder reacquires
//! the lock, which starts a new [`Term`]. Another process may have held the lock in between, so listings from an
//! earlier term are never trusted. Uploads don't need the lock: each has a unique name, and the backup checks that its
//! files still exist before its manifest takes effect.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use kv_client::admin::backup_calls::lock;
use object_store::{ObjectMeta, path::Path};
use tokio::time::{Instant, sleep};

use super::{Store, failure::Cause, is_hex, path};
use crate::backup::error::{Error, Result};

pub(super) const RUNNING: &str = "running";
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
pub(super) const STALE_AFTER: Duration = Duration::from_secs(60);
/// How long the holder relies on the backup store's lock after the start of its last successful renewal. This is well
/// short of the time after which other processes consider the lock stale.
const VALID_FOR: Duration = Duration::from_secs(45);
/// Number of attempts to acquire the lock, with random backoff in between, because two backups that start together may
/// each find the other's marker.
const ATTEMPTS: usize = 3;
/// A backup store's lock is normally an empty object, which is deleted to release the lock. A holder without delete
/// permission releases the lock by writing this text to the object instead.
const RELEASED: &str = "released";

/// Identifies a period during which the store lock was held without interruption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Term(u64);

/// The exclusive lock on a backup store for one backup or prune, implemented as a periodically renewed marker object.
pub(crate) struct StoreLock<'a> {
    store: &'a Store,
    name: String,
    path: Path,
    /// Whether the lock can be acquired even if the backup store is too full to write the lock object. That is safe,
    /// because no other backup can start in such a store.
    frees_space: bool,
    /// Serializes renewals of the lock.
    renewing: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    term: Term,
    /// When the last successful renewal started.
    renewed: Option<DualClockTimestamp>,
    /// Whether this holder's lock object may exist in the backup store, and so must be deleted on release.
    is_written: bool,
    /// Whether the lock is currently held without a lock object in the backup store, because the store was too full to
    /// write one.
    is_unmarked: bool,
}

/// A timestamp on both the monotonic clock and the wall clock. The wall clock includes time during which the machine
/// was suspended, and the monotonic clock never goes backwards.
#[derive(Clone, Copy)]
struct DualClockTimestamp(Instant, SystemTime);

impl DualClockTimestamp {
    fn now() -> Self {
        Self(Instant::now(), SystemTime::now())
    }

    fn is_recent(self) -> bool {
        self.0.elapsed().max(self.1.elapsed().unwrap_or_default()) <= VALID_FOR
    }
}

impl<'a> StoreLock<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        let name = format!("{:016x}", fastrand::u64(..));
        let path = path(RUNNING, &name);
        Self { store, name, path, frees_space: false, renewing: Default::default(), state: Mutex::default() }
    }

    /// Creates a lock that can be acquired even if the backup store is full. Use it for work that only deletes objects.
    pub(super) fn to_free_space(store: &'a Store) -> Self {
        Self { frees_space: true, ..Self::new(store) }
    }

    /// Acquires the lock and runs `work`, renewing the lock periodically. The caller must call
    /// [`release`](Self::release) afterwards, whatever the result.
    pub(crate) async fn hold<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.renew().await?;
        let renewals = async {
            loop {
                sleep(RENEW_INTERVAL).await;
                self.renew().await?;
            }
        };
        tokio::select! {
            biased;
            lost = renewals => lost,
            result = work => result,
        }
    }

    /// Renews the backup store's lock for another minute, or reacquires it if it may have lapsed. Returns a `Term` that
    /// identifies the current period of uninterrupted ownership.
    pub(crate) async fn renew(&self) -> Result<Term> {
        let _alone = self.renewing.lock().await;
        let began = DualClockTimestamp::now();
        let (term, is_unmarked) = {
            let state = lock(&self.state);
            (state.term, state.is_unmarked)
        };

        if self.is_in(term) && !is_unmarked && self.store.head(&self.path).await?.is_some() {
            self.store.put(RUNNING, &self.name, "").await?;
            // Check the term again, because a slow write may have recreated a marker that another holder had deleted.
            if self.is_in(term) {
                lock(&self.state).renewed = Some(began);
                return Ok(term);
            }
        }
        self.acquire().await
    }

    /// Returns the id of the most recent period (term) during which this lock was held without interruption. The lock
    /// may have lapsed since.
    pub(super) fn term(&self) -> Term {
        lock(&self.state).term
    }

    /// Returns whether the lock is still held, and has not lapsed or been reacquired since `term` was obtained.
    pub(super) fn is_in(&self, term: Term) -> bool {
        let state = lock(&self.state);
        state.term == term && state.renewed.is_some_and(DualClockTimestamp::is_recent)
    }

    async fn acquire(&self) -> Result<Term> {
        let url = &self.store.url;
        let mut refusal = String::new();
        for _ in 0..ATTEMPTS {
            let began = DualClockTimestamp::now();
            let is_marked = self.write_marker().await?;
            let mut others = self.store.objects_in(RUNNING).await?;
            let now = now_of(others.remove(&self.name).as_ref());
            others.retain(|name, _| is_hex(name, 16));

            if others.values().any(|other| other.size == 0 && age(other, now) < STALE_AFTER) {
                refusal = format!(
                    "another backup is writing to {url}; wait for it to finish, or for a minute if it was killed"
                );
                lock(&self.state).renewed = None;
                self.release().await;
                sleep(Duration::from_millis(fastrand::u64(..300))).await;
            } else if began.is_recent() {
                self.remove_stale(others).await?;
                return Ok(self.begin_term(began, is_marked));
            } else {
                refusal = format!("{url} is too slow to keep a lock: a write and a listing take over {VALID_FOR:?}");
            }
        }
        Err(Error::Store(refusal))
    }

    /// Writes the object that represents this lock to the backup store. Returns `false` if the store is full and this
    /// lock may be held without its object.
    async fn write_marker(&self) -> Result<bool> {
        let was_written = std::mem::replace(&mut lock(&self.state).is_written, true);
        let Err(failure) = self.store.put(RUNNING, &self.name, "").await else { return Ok(true) };
        if failure.is_refusal() {
            lock(&self.state).is_written = was_written;
        }
        if self.frees_space && failure.cause == Cause::Full { Ok(false) } else { Err(failure.into()) }
    }

    async fn remove_stale(&self, markers: BTreeMap<String, ObjectMeta>) -> Result<()> {
        for marker in markers.values() {
            match self.store.delete(&marker.location).await {
                // The holder of a stale marker no longer relies on it, so it is safe to leave it.
                Err(failure) if failure.is_refusal() => break,
                deleted => deleted?,
            }
        }
        Ok(())
    }

    fn begin_term(&self, began: DualClockTimestamp, is_marked: bool) -> Term {
        let mut state = lock(&self.state);
        // Consecutive unmarked acquisitions continue the same term, or a prune could never finish in a store that stays
        // full. The prune checks for new manifests before it deletes files.
        let continues_term =
            state.is_unmarked && !is_marked && state.renewed.is_some_and(DualClockTimestamp::is_recent);
        state.term.0 += u64::from(!continues_term);
        state.renewed = Some(began);
        state.is_unmarked = !is_marked;
        state.term
    }

    /// Returns the current time on the backup store's clock, taken from the modification time of this lock's object in
    /// `markers`. It lags by up to one lock renewal interval.
    pub(super) fn now(&self, markers: &BTreeMap<String, ObjectMeta>) -> SystemTime {
        now_of(markers.get(&self.name))
    }

    /// Releases the lock. If the store fails, the lock expires automatically within a minute.
    pub(crate) async fn release(&self) {
        if !std::mem::take(&mut lock(&self.state).is_written) {
            return;
        }
        if let Err(failure) = self.store.delete(&self.path).await
            && failure.is_refusal()
        {
            let consequence = "so no old backup can be removed there, and the store will fill";
            self.store.tracker.warn(format!("{}\n    Nothing can be deleted, {consequence}.", failure.text));
            let _or_stale_soon = self.store.put(RUNNING, &self.name, RELEASED).await;
        }
    }
}

/// Returns the current time on the backup store's clock, taken from the modification time of `marker`, a lock object
/// that was just written. Falls back to the local time if `marker` is `None`.
fn now_of(marker: Option<&ObjectMeta>) -> SystemTime {
    marker.map_or_else(SystemTime::now, written_at)
}

fn written_at(object: &ObjectMeta) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(object.last_modified.timestamp_millis().try_into().unwrap_or(0))
}

pub(super) fn age(object: &ObjectMeta, now: SystemTime) -> Duration {
    now.duration_since(written_at(object)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::{
        memory::InMemory,
        throttle::{ThrottleConfig, ThrottledStore},
    };

    use super::{super::StoreBackend, *};

    fn store_of(objects: Arc<dyn object_store::ObjectStore>) -> Store {
        let (url, identities, tracker) = Default::default();
        Store {
            backend: Arc::new(StoreBackend::of(objects)),
            url,
            timeout: 2 * STALE_AFTER,
            identities,
            jobs: 1,
            tracker,
        }
    }

    /// Holds the lock while each write to the store is slowed down to take `seconds`. If `heals` is set, the slowdown
    /// ends after 20 s. Returns whether the lock was held without interruption.
    async fn work_with_writes_of(seconds: u64, heals: bool) -> Result<bool> {
        let objects = Arc::new(ThrottledStore::new(InMemory::new(), ThrottleConfig::default()));
        let store = store_of(objects.clone());
        let holder = StoreLock::new(&store);
        let work = async {
            let term = holder.renew().await?;
            objects.config_mut(|config| config.wait_put_per_call = Duration::from_secs(seconds));
            sleep(2 * RENEW_INTERVAL).await;
            if heals {
                objects.config_mut(|config| config.wait_put_per_call = Duration::ZERO);
            }

            sleep(VALID_FOR - RENEW_INTERVAL).await;
            let has_lasted = holder.is_in(term);
            assert_eq!(holder.renew().await? == term, has_lasted);
            Ok(has_lasted)
        };
        holder.hold(work).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_term_expires_before_its_marker_is_stale_and_work_continues_in_a_new_term() {
        assert!(work_with_writes_of(5, false).await.unwrap());
        assert!(!work_with_writes_of(100, true).await.unwrap());
        assert!(work_with_writes_of(70, false).await.unwrap_err().to_string().contains("too slow"));
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_suspend_the_term_is_over_and_another_holder_is_seen() {
        let store = store_of(Arc::new(InMemory::new()));
        let sleeper = StoreLock::new(&store);
        let term = sleeper.renew().await.unwrap();
        lock(&sleeper.state).renewed = Some(DualClockTimestamp(Instant::now(), SystemTime::now() - STALE_AFTER));
        assert!(!sleeper.is_in(term));

        store.delete(&sleeper.path).await.unwrap();
        let other = StoreLock::new(&store);
        other.renew().await.unwrap();
        assert!(sleeper.renew().await.unwrap_err().to_string().contains("another backup is writing"));

        other.release().await;
        assert_ne!(sleeper.renew().await.unwrap(), term);
    }
}
