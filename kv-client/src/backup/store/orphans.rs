//! Protects backup files whose manifests are missing, for example while the store is being copied or after a mistaken
//! `mv`.
//!
//! In a store without any manifests, every file looks unreferenced, so a prune refuses to run. A backup must still
//! succeed there, but its manifest would hide the loss from later prunes. So the backup first writes a list of the
//! files that it found, the *orphans*.
//!
//! A failed first backup also leaves files without a manifest. It writes a marker to distinguish the two cases.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use kv_core::backup::BACKUP_DIRECTORY;
use object_store::path::Path;

use super::{
    Store,
    failure::Failure,
    files::{Files, is_file_name},
    is_hex,
    listing::MANIFESTS,
    lock::age,
    path, sha256,
};
use crate::backup::error::{Error, Result};

pub(super) const ORPHANS: &str = "orphans";
/// Name of the marker object that exists until the first backup to a store completes.
pub(super) const FIRST_BACKUP_MARKER: &str = "none";
/// Name of the object that cancels [`FIRST_BACKUP_MARKER`] if that marker can be neither deleted nor overwritten.
const FIRST_BACKUP_ENDED: &str = "ended";
/// Number of days for which orphaned files (backup files whose manifests went missing) are protected from pruning.
/// Without a limit, deliberately deleting manifests would leak the space of their files permanently.
pub(super) const ORPHAN_DAYS: u64 = 30;
const LIST_NAME_DIGITS: usize = 16;

/// The combined contents of a store's lists of orphaned files (files whose manifests went missing).
#[derive(Default)]
pub(super) struct Orphans {
    /// The names of the orphaned files that a prune must keep.
    pub(super) files: BTreeSet<String>,
    /// The paths of the expired lists of orphaned files. These lists no longer protect their files from pruning, and
    /// can be deleted.
    pub(super) expired_lists: Vec<Path>,
}

impl Store {
    /// Prepares for a backup to a store that has no manifests. Any existing backup files are recorded as orphans, which
    /// protects them from pruning. If there are no files, writes a marker to show that the store's first backup is in
    /// progress.
    pub(crate) async fn record_orphans(&self) -> Result<()> {
        if !self.manifests().await?.is_empty() || self.awaits_first_backup().await? {
            return Ok(());
        }
        let files = self.objects_in(BACKUP_DIRECTORY).await?;
        let list = Vec::from_iter(files.into_keys().filter(|name| is_file_name(name))).join("\n");
        if list.is_empty() {
            return Ok(self.put(ORPHANS, FIRST_BACKUP_MARKER, "").await?);
        }

        self.tracker.warn(self.missing_manifests_message());
        Ok(self.put(ORPHANS, &sha256(list.as_bytes())[..LIST_NAME_DIGITS], list).await?)
    }

    /// Clears the marker which shows that the store's first backup is in progress. Call this before writing a manifest,
    /// so that a crash can't leave the store with both the marker and a manifest.
    pub(super) async fn clear_first_backup_marker(&self) -> Result<()> {
        if !self.awaits_first_backup().await? {
            return Ok(());
        }
        // A scheduled backup may not have delete permission. Only an empty marker counts, so overwriting it works too,
        // but on Google Cloud Storage that requires the same permission.
        let mut cleared = self.delete(&path(ORPHANS, FIRST_BACKUP_MARKER)).await;
        for (name, contents) in [(FIRST_BACKUP_MARKER, "ended"), (FIRST_BACKUP_ENDED, "")] {
            if cleared.as_ref().is_err_and(Failure::is_refusal) {
                cleared = self.put(ORPHANS, name, contents).await;
            }
        }
        Ok(cleared?)
    }

    /// Checks that it is safe to prune a store that has no manifests. Fails if the store contains backup files, because
    /// their manifests may have gone missing. Files left by an unfinished first backup are allowed.
    pub(super) async fn check_no_orphans(&self, files: &Files) -> Result<()> {
        if !files.files.keys().any(|name| is_file_name(name)) || self.awaits_first_backup().await? {
            return Ok(());
        }
        Err(Error::Store(format!("nothing was removed: {}", self.missing_manifests_message())))
    }

    /// Reads the store's lists of orphaned files (backup files whose manifests went missing). `now` is the time on the
    /// store's clock, and determines which lists have expired. If `expires_all` is set, all lists are treated as
    /// expired.
    pub(super) async fn orphans(&self, now: SystemTime, expires_all: bool) -> Result<Orphans> {
        let mut orphans = Orphans::default();
        for (name, list) in self.objects_in(ORPHANS).await? {
            if !is_hex(&name, LIST_NAME_DIGITS) {
                continue;
            }
            if expires_all || age(&list, now) >= Duration::from_secs(ORPHAN_DAYS * 24 * 3_600) {
                orphans.expired_lists.push(list.location);
            } else if let Some(bytes) = self.read(&list.location, None).await? {
                orphans.files.extend(String::from_utf8_lossy(&bytes).lines().map(str::to_owned));
            }
        }
        Ok(orphans)
    }

    pub(super) fn advice_on_orphans(&self) -> String {
        format!("put the manifests back, or delete the files with `kv backup prune {} --orphans`", self.url)
    }

    fn missing_manifests_message(&self) -> String {
        format!("the store has backup files, but no manifest in {MANIFESTS}/; {}", self.advice_on_orphans())
    }

    async fn awaits_first_backup(&self) -> Result<bool> {
        let objects = self.objects_in(ORPHANS).await?;
        let is_marked = objects.get(FIRST_BACKUP_MARKER).is_some_and(|marker| marker.size == 0);
        Ok(is_marked && !objects.contains_key(FIRST_BACKUP_ENDED))
    }
}
