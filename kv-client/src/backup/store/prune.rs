//! Removes old backups and their files, but none that a restore has *pinned*.
//!
//! A restore writes its pin, and then looks for the manifest. A prune removes manifests, and then looks for pins again
//! before it removes files. So either the restore fails before it has begun, or its files stay.

use std::{collections::BTreeSet, num::NonZeroUsize};

use super::{
    Store,
    lock::{FOLDER, Lock},
    manifest::{At, Backup},
    path,
};
use crate::backup::error::Result;

const PIN: &str = "pin-";
/// A pin holds for so long, by the store's clock. It outlives its process, since an interrupted restore goes on later.
const PIN_HOURS: i64 = 48;

impl Store {
    /// Keeps a backup for two days, whatever [`BackupOptions::keep`](crate::backup::BackupOptions::keep) says. Call it
    /// before a restore, while backups may run.
    ///
    /// # Errors
    /// `Store` if the store may only be read; a restore works all the same. `Invalid` if the backup is gone.
    pub async fn pin(&self, backup: &Backup) -> Result<()> {
        // A name of its own, since a prune may just be removing an old pin of this backup.
        let name = format!("{PIN}{}-{:016x}", backup.id, fastrand::u64(..));
        self.tracker.run(self.put(&path(FOLDER, &name), Vec::new())).await?;
        self.find(&At::Id(backup.id.clone())).await.map(drop)
    }

    /// Keeps so many backups of the cluster that was just backed up, and returns the number of those removed. Those of
    /// other clusters stay: an empty successor must not push out the backups of a lost cluster.
    pub(crate) async fn prune(&self, newest: &Backup, keep: NonZeroUsize, lock: &Lock<'_>) -> Result<usize> {
        let (mut left, mut old, mut kept, mut needed) = (keep.get() - 1, Vec::new(), BTreeSet::new(), BTreeSet::new());
        let pinned = self.pinned(lock).await?;
        for listed in self.manifests().await?.into_iter().rev() {
            let backup = self.read_manifest(&listed).await??;
            let is_earlier = backup.cluster == newest.cluster && backup.id != newest.id;
            if is_earlier && left == 0 && !pinned.contains(&backup.id) {
                old.push(listed.object.location);
            } else {
                left = left.saturating_sub(usize::from(is_earlier));
                needed.extend(backup.manifest.files().map(|file| file.name.clone()));
                kept.insert(backup.id);
            }
        }
        // Manifests go first, so that none outlives its files.
        for manifest in &old {
            lock.remove(manifest).await?;
        }
        // Nothing tells any more which files a pinned backup without a manifest has.
        if self.pinned(lock).await?.is_subset(&kept) {
            self.remove_files_but(&needed, lock).await?;
        }
        Ok(old.len())
    }

    /// The ids of the pinned backups. It removes the pins that have run out.
    async fn pinned(&self, lock: &Lock<'_>) -> Result<BTreeSet<String>> {
        let (mut markers, mut pinned) = (self.objects_in(FOLDER).await?, BTreeSet::new());
        let now = lock.take_own(&mut markers)?.last_modified;
        for (name, marker) in markers {
            match name.strip_prefix(PIN).and_then(|rest| rest.split_once('-')) {
                Some((id, _)) if (now - marker.last_modified).num_hours() < PIN_HOURS => {
                    _ = pinned.insert(id.to_owned())
                }
                Some(_) => lock.remove(&marker.location).await?,
                None => {}
            }
        }
        Ok(pinned)
    }
}
