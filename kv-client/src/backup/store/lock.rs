//! Lets one backup at a time write to a store, so that none removes files that another needs.
//!
//! A backup writes its own marker, and then looks for others. Of two that begin at once, at least one sees the other.
//! Only the store's clock counts. A marker that is not renewed for a minute is removed, and its backup fails if it
//! wakes up again.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, SystemTime},
};

use kv_client::admin::backup_calls::lock;
use object_store::{ObjectMeta, ObjectStoreExt, path::Path};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Store, if_found, is_hex, path};
use crate::backup::error::{Error, Result};

pub(super) const FOLDER: &str = "running";
const RENEW_EVERY: Duration = Duration::from_secs(10);
pub(super) const STALE_SECONDS: i64 = 60;
/// The work ends so long after the last good renewal began. A write that hangs could otherwise bring back a marker that
/// another backup has removed, and both would go on.
const VALID_FOR: Duration = Duration::from_secs(45);
/// Two backups may see each other, so each tries so many times, after random pauses.
const ATTEMPTS: usize = 3;

/// The marker of one backup.
pub(crate) struct Lock<'a> {
    store: &'a Store,
    name: String,
    path: Path,
    /// When the last good write of the marker began. Unlike timers, the wall clock counts a suspend of the machine.
    written: Mutex<Option<SystemTime>>,
}

impl<'a> Lock<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        let name = format!("{:016x}", fastrand::u64(..));
        Self { store, path: path(FOLDER, &name), name, written: Mutex::default() }
    }

    /// Does the work while no other backup does. The caller must [`release`](Self::release) the lock in any case.
    pub(crate) async fn hold<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut renewed = Instant::now();
        timeout_at(renewed + VALID_FOR, self.acquire()).await.map_err(|_| self.expired())??;
        let renewals = async {
            loop {
                let renewal = async {
                    sleep(RENEW_EVERY).await;
                    let began = Instant::now();
                    self.renew().await.map(|()| began)
                };
                renewed = timeout_at(renewed + VALID_FOR, renewal).await.map_err(|_| self.expired())??;
            }
        };
        tokio::select! {
            biased;
            lost = renewals => lost,
            result = work => result,
        }
    }

    async fn acquire(&self) -> Result<()> {
        for _ in 0..ATTEMPTS {
            self.write().await?;
            let mut others = self.store.objects_in(FOLDER).await?;
            let now = self.take_own(&mut others)?.last_modified;
            others.retain(|name, _| is_hex(name, 16));
            if others.values().all(|other| (now - other.last_modified).num_seconds() >= STALE_SECONDS) {
                for other in others.values() {
                    self.store.remove(&other.location).await?;
                }
                return Ok(());
            }
            self.release().await?;
            sleep(Duration::from_millis(fastrand::u64(..300))).await;
        }
        let url = &self.store.url;
        Err(Error::Store(format!(
            "another backup is writing to {url}; wait for its end, or for a minute if it was killed"
        )))
    }

    /// Checks that the lock is still held, and keeps it for another minute.
    pub(crate) async fn renew(&self) -> Result<()> {
        self.store.ask("read", if_found(self.store.objects.head(&self.path))).await?.ok_or_else(|| self.lost())?;
        self.write().await
    }

    async fn write(&self) -> Result<()> {
        let began = SystemTime::now();
        self.store.put(&self.path, Vec::new()).await?;
        // After a suspend this write may have brought back a marker that another backup had removed.
        self.check_age()?;
        *lock(&self.written) = Some(began);
        Ok(())
    }

    pub(super) fn check_age(&self) -> Result<()> {
        let age = lock(&self.written).and_then(|written| written.elapsed().ok());
        if age > Some(VALID_FOR) { Err(self.expired()) } else { Ok(()) }
    }

    /// Takes this lock's marker out of a listing of its folder.
    pub(super) fn take_own(&self, markers: &mut BTreeMap<String, ObjectMeta>) -> Result<ObjectMeta> {
        markers.remove(&self.name).ok_or_else(|| self.lost())
    }

    /// Removes an object, unless another backup may have taken over while this machine slept.
    pub(super) async fn remove(&self, object: &Path) -> Result<()> {
        self.check_age()?;
        self.store.remove(object).await
    }

    pub(crate) async fn release(&self) -> Result<()> {
        self.store.remove(&self.path).await
    }

    fn expired(&self) -> Error {
        Error::Store(format!(
            "{} was too slow to keep the lock {}, or this machine has slept; run the command again",
            self.store.url, self.path
        ))
    }

    fn lost(&self) -> Error {
        Error::Store(format!("{} no longer has the lock {}: another backup has taken over", self.store.url, self.path))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::{
        memory::InMemory,
        throttle::{ThrottleConfig, ThrottledStore},
    };

    use super::*;

    fn store_of(objects: Arc<dyn object_store::ObjectStore>) -> Store {
        let (directory, url, identities, tracker) = Default::default();
        Store { objects, directory, url, timeout: Duration::from_secs(120), identities, tracker }
    }

    /// Works until others would take an unrenewed marker for stale, while each write of the store takes so long.
    async fn work_with_writes_of(seconds: u64) -> Result<()> {
        let objects = Arc::new(ThrottledStore::new(InMemory::new(), ThrottleConfig::default()));
        let store = store_of(objects.clone());
        let work = async {
            objects.config_mut(|config| config.wait_put_per_call = Duration::from_secs(seconds));
            sleep(Duration::from_secs(STALE_SECONDS as u64)).await;
            Ok(())
        };
        Lock::new(&store).hold(work).await
    }

    #[tokio::test(start_paused = true)]
    async fn work_ends_before_its_marker_is_stale_if_a_renewal_hangs() {
        work_with_writes_of(5).await.unwrap();
        assert!(work_with_writes_of(70).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_suspend_the_lock_is_not_renewed_and_removes_nothing() {
        let (store, file) = (store_of(Arc::new(InMemory::new())), path("files", "needed"));
        let sleeper = Lock::new(&store);
        let work = async {
            store.put(&file, Vec::new()).await?;
            *lock(&sleeper.written) = Some(SystemTime::now() - Duration::from_secs(STALE_SECONDS as u64));
            assert!(sleeper.renew().await.is_err());
            sleeper.remove(&file).await
        };
        assert!(sleeper.hold(work).await.unwrap_err().to_string().contains("has slept"));
        assert_eq!(store.objects_in("files").await.unwrap().len(), 1);
    }
}
