//! Keeps the files of backups whose manifests are away, as during a copy of the store or after a wrong `mv`.
//!
//! In a store without any manifest all files look unneeded, so a prune refuses to work there. A backup must go on, and its
//! manifest would hide the loss from later prunes. So it first writes a list of the files that it has found, the *orphans*.
//!
//! A first backup that fails also leaves files without a manifest. Its marker tells the two cases apart.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use kv_core::backup::BACKUP_DIRECTORY;
use object_store::path::Path;

use super::{
    Store,
    files::{Files, is_file_name},
    is_hex,
    listing::MANIFESTS,
    lock::age,
    path, sha256,
};
use crate::backup::error::{Error, Result};

pub(super) const ORPHANS: &str = "orphans";
/// The marker of a store whose first backup is not complete yet.
pub(super) const NO_ORPHANS: &str = "none";
/// The days for which a list holds. Without an end, manifests that were deleted on purpose would cost their space for good.
pub(super) const ORPHAN_DAYS: u64 = 30;
const LIST_NAME_DIGITS: usize = 16;

/// The content of the lists.
#[derive(Default)]
pub(super) struct Orphans {
    /// The files that stay.
    pub(super) files: BTreeSet<String>,
    /// The lists that hold no longer.
    pub(super) ended_lists: Vec<Path>,
}

impl Store {
    /// Prepares a store without manifests for a backup.
    pub(crate) async fn record_orphans(&self) -> Result<()> {
        if !self.manifests().await?.is_empty() || self.awaits_first_backup().await? {
            return Ok(());
        }
        let files = self.objects_in(BACKUP_DIRECTORY).await?;
        let list = Vec::from_iter(files.into_keys().filter(|name| is_file_name(name))).join("\n");
        if list.is_empty() {
            return Ok(self.put(ORPHANS, NO_ORPHANS, "").await?);
        }

        self.tracker.warn(self.manifests_are_missing());
        Ok(self.put(ORPHANS, &sha256(list.as_bytes())[..LIST_NAME_DIGITS], list).await?)
    }

    /// Ends the marker. That comes before a manifest is written, so that no crash leaves both.
    pub(super) async fn expect_manifest(&self) -> Result<()> {
        if !self.awaits_first_backup().await? {
            return Ok(());
        }
        match self.delete(&path(ORPHANS, NO_ORPHANS)).await {
            // Only an empty marker counts, since a timer may lack the right to delete.
            Err(failure) if failure.is_refusal() => Ok(self.put(ORPHANS, NO_ORPHANS, "ended").await?),
            deleted => Ok(deleted?),
        }
    }

    /// Checks that a store without manifests may be pruned.
    pub(super) async fn check_no_orphans(&self, files: &Files) -> Result<()> {
        if !files.files.keys().any(|name| is_file_name(name)) || self.awaits_first_backup().await? {
            return Ok(());
        }
        Err(Error::Store(format!("nothing was removed: {}", self.manifests_are_missing())))
    }

    /// Reads the lists. `now` is the store's time.
    pub(super) async fn orphans(&self, now: SystemTime, ends_all: bool) -> Result<Orphans> {
        let mut orphans = Orphans::default();
        for (name, list) in self.objects_in(ORPHANS).await? {
            if !is_hex(&name, LIST_NAME_DIGITS) {
                continue;
            }
            if ends_all || age(&list, now) >= Duration::from_secs(ORPHAN_DAYS * 24 * 3_600) {
                orphans.ended_lists.push(list.location);
            } else if let Some(bytes) = self.read(&list.location, None).await? {
                orphans.files.extend(String::from_utf8_lossy(&bytes).lines().map(str::to_owned));
            }
        }
        Ok(orphans)
    }

    pub(super) fn advice_on_orphans(&self) -> String {
        format!("put the manifests back, or give the files up with `kv backup prune {} --orphans`", self.url)
    }

    fn manifests_are_missing(&self) -> String {
        format!("the store has files of backups, but no manifest in {MANIFESTS}/; {}", self.advice_on_orphans())
    }

    async fn awaits_first_backup(&self) -> Result<bool> {
        Ok(self.objects_in(ORPHANS).await?.get(NO_ORPHANS).is_some_and(|marker| marker.size == 0))
    }
}
