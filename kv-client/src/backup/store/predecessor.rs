//! Finds the backup that a new one follows, and refuses a successor from an abandoned history.
//!
//! The nodes that a recovery has left behind keep the cluster's id, and may still reach the store. Their backups would
//! count as the newest, and push out those of the recovered cluster. Only their revisions, which have not leapt, tell
//! them apart.

use std::time::SystemTime;

use kv_core::{leap::LEAP_MIN, types::ClusterId};

use super::{
    Store,
    listing::ListedManifest,
    lock::{StoreLock, Term},
    manifest::Backup,
};
use crate::backup::error::{Error, Result};

/// The end of a store's list of backups.
pub(crate) struct Predecessor {
    /// The last backup of the cluster, or else of any.
    pub(crate) backup: Option<Backup>,
    /// The highest rank of any manifest.
    pub(super) rank: Option<SystemTime>,
    /// Both hold while this term of the lock lasts.
    pub(super) term: Term,
}

impl Store {
    /// Finds the predecessor of a cluster's next backup. It warns of what is odd about the store.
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
}

impl Predecessor {
    /// Checks that a backup of this cluster, with this highest revision, may follow.
    pub(crate) fn check_successor(&self, cluster: ClusterId, revision_max: u64) -> Result<()> {
        let Some(last) = self.backup.as_ref().filter(|last| last.cluster == cluster) else { return Ok(()) };
        let reached = last.manifest.revision_max();
        if reached.saturating_sub(revision_max) < LEAP_MIN / 2 {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "these nodes are at revision {revision_max}, but backup {} of their cluster is at {reached}, so the cluster \
             seems to have been recovered without them. If so, stop them and their backups. If these nodes are the ones \
             in use, back them up to another path. If they run on copies of older disks, first run `kv-server recover` on \
             those",
            last.id
        )))
    }
}
