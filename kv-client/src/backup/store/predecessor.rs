//! Finds the predecessor of a new backup, and rejects a new backup that comes from an abandoned history of the cluster.
//!
//! Nodes that were left behind by a recovery keep the cluster's id, and may still have access to the store. Their
//! backups would count as the newest, and cause the recovered cluster's backups to be pruned. They can only be
//! recognized by their revisions, which didn't get the recovery's revision bump.

use std::{sync::atomic::Ordering, time::SystemTime};

use kv_core::{leap::LEAP_MIN, types::ClusterId};

use super::{
    Store,
    listing::ListedManifest,
    lock::{StoreLock, Term},
    manifest::Backup,
};
use crate::backup::error::{Error, Result};

/// What a new backup needs to know about the store's existing backups: the previous backup, and where the new one must
/// sort.
pub(crate) struct Predecessor {
    /// The latest backup of the same cluster or, if there is none, the latest backup of any cluster.
    pub(crate) backup: Option<Backup>,
    /// The latest sort time of any backup in the store. A backup's sort time is its timestamp, unless that was
    /// overridden because of clock skew.
    pub(super) rank: Option<SystemTime>,
    /// Identifies the acquisition of the backup store's lock under which `backup` and `rank` were read. If the lock has
    /// lapsed since, both may be out of date.
    pub(super) term: Term,
}

impl Store {
    /// Finds the previous backup, which the next backup of `cluster` will follow. Emits a warning if the store is a
    /// directory without any backups, or if a backup is dated in the future.
    pub(crate) async fn predecessor(&self, cluster: ClusterId, lock: &StoreLock<'_>) -> Result<Predecessor> {
        let term = lock.term();
        let all = self.manifests().await?;
        if let Some(directory) = self.backend.directory.as_ref().filter(|_| all.is_empty()) {
            self.tracker.warn(directory.first_backup_notice());
        }
        all.iter()
            .filter_map(ListedManifest::future_date_warning)
            .take(1)
            .for_each(|warning| self.tracker.warn(warning));

        let mut found = Predecessor { backup: None, rank: all.last().map(|listed| listed.rank), term };
        for listed in all.into_iter().rev() {
            let Ok(backup) = self.read_manifest(&listed).await? else { continue };
            if backup.cluster == cluster {
                return Ok(Predecessor { backup: Some(backup), ..found });
            }
            found.backup.get_or_insert(backup);
        }
        Ok(found)
    }

    /// Returns whether a backup failed because its nodes were left out of a recovery. That is permanent, so a retry
    /// can't help.
    #[doc(hidden)] // Only for `kv`.
    #[must_use]
    pub fn is_source_abandoned(&self) -> bool {
        self.backend.is_source_abandoned.load(Ordering::Relaxed)
    }

    /// Checks that a new backup of `cluster`, whose highest revision is `revision_max`, can follow the previous backup.
    ///
    /// Fails if `revision_max` is far below the previous backup's revision. Recovering a cluster makes its revisions
    /// jump ahead, so this means that the nodes being backed up were left out of a recovery.
    pub(crate) fn check_successor(&self, previous: &Predecessor, cluster: ClusterId, revision_max: u64) -> Result<()> {
        let Some(last) = previous.backup.as_ref().filter(|last| last.cluster == cluster) else { return Ok(()) };
        let reached = last.manifest.revision_max();
        if reached.saturating_sub(revision_max) < LEAP_MIN / 2 {
            return Ok(());
        }
        self.backend.is_source_abandoned.store(true, Ordering::Relaxed);
        Err(Error::Invalid(format!(
            "these nodes are at revision {revision_max}, but backup {} of their cluster is at {reached}, so the cluster \
             seems to have been recovered without them. If so, stop them and their backups. If these nodes are the ones \
             in use, back them up to another path. If they run on copies of older disks, first run `kv-server recover` on \
             those",
            last.id
        )))
    }
}
