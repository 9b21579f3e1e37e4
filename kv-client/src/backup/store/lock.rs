//! Lets one backup at a time write to a store, so that none removes files that another needs.
//!
//! A backup writes its own marker, and then looks for others. Of two that begin at once, at least one sees the other.
//! Only the store's clock counts. A marker that is not renewed for a minute is removed, and its backup fails if it
//! wakes up again.

use std::time::Duration;

use object_store::{ObjectStoreExt, path::Path};
use tokio::time::sleep;

use super::{Store, if_found, is_hex, path};
use crate::backup::error::{Error, Result};

const FOLDER: &str = "running";
const RENEW_EVERY: Duration = Duration::from_secs(10);
const STALE_SECONDS: i64 = 60;
/// Two backups may see each other, so each tries so many times, after random pauses.
const ATTEMPTS: usize = 3;

/// The marker of one backup.
pub(crate) struct Lock<'a> {
    store: &'a Store,
    name: String,
    path: Path,
}

impl<'a> Lock<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        let name = format!("{:016x}", fastrand::u64(..));
        Self { store, path: path(FOLDER, &name), name }
    }

    /// Does the work while no other backup does. The caller must [`release`](Self::release) the lock in any case.
    pub(crate) async fn hold<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.acquire().await?;
        let renewals = async {
            loop {
                sleep(RENEW_EVERY).await;
                self.renew().await?;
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
            self.store.put(&self.path, Vec::new()).await?;
            let mut others = self.store.objects_in(FOLDER).await?;
            let now = others.remove(&self.name).ok_or_else(|| self.lost())?.last_modified;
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
        self.store.put(&self.path, Vec::new()).await
    }

    pub(crate) async fn release(&self) -> Result<()> {
        self.store.remove(&self.path).await
    }

    fn lost(&self) -> Error {
        Error::Store(format!("{} no longer has the lock {}: another backup has taken over", self.store.url, self.path))
    }
}
