//! A lease-based lock that lets only one backup or prune modify a store at a time, so that none deletes files that
//! another needs.
//!
//! To acquire the lock, a process writes an empty marker object and then lists the other markers. If two processes
//! start at the same time, at least one finds the other's marker. Marker ages are measured only by the store's clock. A
//! marker is stale after a minute, and the next holder deletes it.
//!
//! A marker is never overwritten, because some stores forbid that, or limit the rate of writes to one name. Its name is
//! the holder's random id followed by a sequence number, and only a holder's last marker counts:
//!
//! - To renew the lock, the holder writes its next marker. The earlier ones stay, because listings aren't atomic: a
//!   concurrent listing could miss both a new marker and a deleted one.
//! - To release the lock, the holder deletes its markers. If it isn't permitted to, it writes a non-empty marker.
//!
//! Releases up to 0.1.7 take every recent, empty object with a name of 16 hex digits for a lock, so they respect these
//! markers. Their own marker looks like the only marker of a holder.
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

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::{ObjectMeta, path::Path};
use tokio::time::{Instant, sleep};

use super::{Store, failure::Cause, is_hex, path, prune::CONCURRENT_DELETES_MAX, requests::RequestResult};
use crate::{
    backup::error::{Error, Result},
    model::poison::lock,
};

pub(super) const RUNNING: &str = "running";
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two markers of one lock term. A renewal that comes sooner only checks that the lock is held.
const WRITE_INTERVAL_MIN: Duration = Duration::from_secs(5);
pub(super) const STALE_AFTER: Duration = Duration::from_mins(1);
/// How long the holder relies on the backup store's lock after the start of its last successful renewal. This is well
/// short of the time after which other processes consider the lock stale.
const VALID_FOR: Duration = Duration::from_secs(45);
/// Number of attempts to acquire the lock, with random backoff in between, because two backups that start together may
/// each find the other's marker.
const ATTEMPTS: usize = 3;
/// The contents of the marker with which a holder without delete permission releases the lock.
const RELEASED: &str = "released";
/// Length of a marker's name, in hex digits.
const NAME_DIGITS: usize = 16;
/// Number of leading digits of a marker's name that identify its holder. The rest is the sequence number.
const HOLDER_DIGITS: usize = 12;

/// Identifies a period during which the store lock was held without interruption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Term(u64);

/// The exclusive lock on a backup store for one backup or prune, implemented as a series of marker objects.
pub(crate) struct StoreLock<'a> {
    store: &'a Store,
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
    /// The marker that the last successful renewal wrote, or `None` if the store was too full to write one.
    marker: Option<Path>,
    /// The name of the last marker that this holder tried to write, as a number.
    last_name: u64,
    /// This holder's markers that may exist in the store, oldest first. They are deleted on release.
    written: Vec<Path>,
}

/// A timestamp on both the monotonic clock and the wall clock. The wall clock includes time during which the machine
/// was suspended, and the monotonic clock never goes backwards.
#[derive(Clone, Copy)]
struct DualClockTimestamp(Instant, SystemTime);

impl DualClockTimestamp {
    fn now() -> Self {
        Self(Instant::now(), SystemTime::now())
    }

    fn elapsed(self) -> Duration {
        self.0.elapsed().max(self.1.elapsed().unwrap_or_default())
    }

    fn is_recent(self) -> bool {
        self.elapsed() <= VALID_FOR
    }
}

impl State {
    /// Returns the name for this holder's next marker. If the sequence number overflows, which takes days, it carries
    /// into the holder's id. That is safe: the earlier markers then look like those of a holder that was killed.
    fn next_name(&mut self) -> String {
        self.last_name = self.last_name.wrapping_add(1);
        format!("{:016x}", self.last_name)
    }
}

impl<'a> StoreLock<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        let state = State { last_name: fastrand::u64(..) << (4 * (NAME_DIGITS - HOLDER_DIGITS)), ..State::default() };
        Self { store, frees_space: false, renewing: Default::default(), state: Mutex::new(state) }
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

    /// Renews the backup store's lock, or reacquires it if it may have lapsed. Returns a `Term` that identifies the
    /// current period of uninterrupted ownership.
    pub(crate) async fn renew(&self) -> Result<Term> {
        let _alone = self.renewing.lock().await;
        let began = DualClockTimestamp::now();
        let term = self.term();
        let marker = lock(&self.state).marker.clone();

        if let Some(marker) = marker
            && self.is_in(term)
            && self.store.head(&marker).await?.is_some()
        {
            if lock(&self.state).renewed.is_some_and(|renewed| renewed.elapsed() < WRITE_INTERVAL_MIN) {
                return Ok(term);
            }
            let marker = self.write_marker().await?;
            // Check the term again, because the previous marker may have become stale during a slow write.
            if self.is_in(term) {
                return Ok(self.record_renewal(term, began, marker));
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
            let marker = self.write_marker().await?;
            let mut others = self.store.objects_in(RUNNING).await?;
            let now = self.now(&others);
            others.retain(|name, _| is_hex(name, NAME_DIGITS) && !self.is_own(name));

            // The listing is sorted by name, so this keeps each holder's last marker.
            let mut last_markers = BTreeMap::new();
            last_markers.extend(others.iter().map(|(name, other)| (&name[..HOLDER_DIGITS], other)));
            // A marker dated far in the future is stale too: its holder was killed while the store's clock was fast.
            let is_fresh = |other: &ObjectMeta| age(other, now) < STALE_AFTER && written_at(other) < now + STALE_AFTER;
            if last_markers.values().any(|other| other.size == 0 && is_fresh(other)) {
                refusal = format!(
                    "another backup is writing to {url}; wait for it to finish, or for a minute if it was killed"
                );
                lock(&self.state).renewed = None;
                self.release().await;
                sleep(Duration::from_millis(fastrand::u64(..300))).await;
            } else if began.is_recent() {
                match self.delete_markers(others.into_values().map(|other| other.location).collect()).await {
                    Err(failure) if !failure.is_refusal() => return Err(failure.into()),
                    // Nobody relies on these markers any more, so it is safe to leave them.
                    _ => return Ok(self.begin_term(began, marker)),
                }
            } else {
                refusal = format!("{url} is too slow to keep a lock: a write and a listing take over {VALID_FOR:?}");
            }
        }
        Err(Error::Store(refusal))
    }

    /// Writes this holder's next marker, and returns its path. Returns `None` if the store is full and this lock may be
    /// held without a marker.
    async fn write_marker(&self) -> Result<Option<Path>> {
        let name = lock(&self.state).next_name();
        let marker = path(RUNNING, &name);
        lock(&self.state).written.push(marker.clone());

        let Err(failure) = self.store.put(RUNNING, &name, "").await else { return Ok(Some(marker)) };
        if failure.is_refusal() {
            lock(&self.state).written.pop();
        }
        if self.frees_space && failure.cause == Cause::Full { Ok(None) } else { Err(failure.into()) }
    }

    /// Deletes `markers`, starting from the end of the list. Stops at the first failure.
    async fn delete_markers(&self, markers: Vec<Path>) -> RequestResult<()> {
        let delete = |marker: Path| async move { self.store.delete(&marker).await };
        stream::iter(markers.into_iter().rev()).map(delete).buffer_unordered(CONCURRENT_DELETES_MAX).try_collect().await
    }

    fn begin_term(&self, began: DualClockTimestamp, marker: Option<Path>) -> Term {
        // Consecutive unmarked acquisitions continue the same term, or a prune could never finish in a store that stays
        // full. The prune checks for new manifests before it deletes files.
        let term = self.term();
        let continues_term = marker.is_none() && self.is_in(term) && lock(&self.state).marker.is_none();
        self.record_renewal(Term(term.0 + u64::from(!continues_term)), began, marker)
    }

    /// Records that the lock is held in `term` as of `began`, and returns that term.
    fn record_renewal(&self, term: Term, began: DualClockTimestamp, marker: Option<Path>) -> Term {
        let mut state = lock(&self.state);
        state.term = term;
        state.renewed = Some(began);
        state.marker = marker;
        term
    }

    /// Returns whether the object `name` in the folder of the markers was written by this holder.
    fn is_own(&self, name: &str) -> bool {
        name.starts_with(&format!("{:016x}", lock(&self.state).last_name)[..HOLDER_DIGITS])
    }

    /// Returns the current time on the backup store's clock, taken from the modification time of this holder's last
    /// marker in `markers`. It lags by the time since that marker was written. Falls back to the local time if there is
    /// no such marker.
    pub(super) fn now(&self, markers: &BTreeMap<String, ObjectMeta>) -> SystemTime {
        let last = markers.iter().rfind(|(name, _)| self.is_own(name));
        last.map_or_else(SystemTime::now, |(_, marker)| written_at(marker))
    }

    /// Releases the lock. If the store fails, the lock expires automatically within a minute.
    pub(crate) async fn release(&self) {
        let written = std::mem::take(&mut lock(&self.state).written);
        if let Err(failure) = self.delete_markers(written).await
            && failure.is_refusal()
        {
            let consequence =
                "so the store will fill unless you run `kv backup prune` with credentials that may delete";
            self.store.tracker.warn(format!("{}\n    Nothing can be deleted, {consequence}.", failure.text));
            let name = lock(&self.state).next_name();
            let _or_stale_soon = self.store.put(RUNNING, &name, RELEASED).await;
        }
    }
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

    fn last_marker(holder: &StoreLock<'_>) -> Path {
        lock(&holder.state).marker.clone().unwrap()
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

        store.delete(&last_marker(&sleeper)).await.unwrap();
        let other = StoreLock::new(&store);
        other.renew().await.unwrap();
        assert!(sleeper.renew().await.unwrap_err().to_string().contains("another backup is writing"));

        other.release().await;
        assert_ne!(sleeper.renew().await.unwrap(), term);
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_write_new_markers_that_every_release_respects() {
        let store = store_of(Arc::new(InMemory::new()));
        let holder = StoreLock::new(&store);
        let work = async {
            let term = holder.term();
            for _ in 0..10 {
                assert_eq!(holder.renew().await?, term);
            }
            assert_eq!(store.objects_in(RUNNING).await?.len(), 1);

            sleep(20 * RENEW_INTERVAL + WRITE_INTERVAL_MIN).await;
            assert!(holder.is_in(term));
            assert!(StoreLock::new(&store).renew().await.is_err());
            Ok(store.objects_in(RUNNING).await?)
        };
        let markers = holder.hold(work).await.unwrap();
        assert_eq!(markers.len(), 21);
        // Release 0.1.7 ignores any other object.
        assert!(markers.iter().all(|(name, marker)| is_hex(name, 16) && marker.size == 0));

        holder.release().await;
        assert!(store.objects_in(RUNNING).await.unwrap().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_marker_of_each_holder_decides_whether_it_holds_the_lock() {
        let first = ("aaaaaaaaaaaa0001", "");
        let release = ("aaaaaaaaaaaa0002", RELEASED);
        let of_0_1_7 = "5d1c0e7a9b3f2c44";
        for (markers, is_free) in [
            (vec![first], false),
            (vec![first, release], true),
            (vec![first, release, ("aaaaaaaaaaaa0003", "")], false),
            (vec![first, ("aaaaaaaaaaab0002", RELEASED)], false),
            (vec![(of_0_1_7, ""), first, release], false),
            (vec![(of_0_1_7, RELEASED)], true),
        ] {
            let store = store_of(Arc::new(InMemory::new()));
            for (name, contents) in &markers {
                store.put(RUNNING, name, *contents).await.unwrap();
            }
            assert_eq!(StoreLock::new(&store).renew().await.is_ok(), is_free, "{markers:?}");
            let left = store.objects_in(RUNNING).await.unwrap().len();
            assert_eq!(left, if is_free { 1 } else { markers.len() }, "{markers:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_marker_ends_the_term_even_right_after_a_renewal() {
        let store = store_of(Arc::new(InMemory::new()));
        let holder = StoreLock::new(&store);
        let term = holder.renew().await.unwrap();
        store.delete(&last_marker(&holder)).await.unwrap();
        assert_ne!(holder.renew().await.unwrap(), term);
    }
}
