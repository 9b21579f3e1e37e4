//! Finds backups by reading their manifests, in the order determined by the [listing](super::listing).

use std::time::Duration;

use futures_util::{StreamExt, stream};
use kv_common::text::is_in_future;
use kv_core::types::ClusterId;

use super::{
    Store,
    listing::{At, ListedManifest, is_up_to},
    manifest::Backup,
};
use crate::backup::error::{Error, Result};

impl Store {
    /// Lists all backups, oldest first. A backup whose manifest is corrupt or has a newer format appears as an error in
    /// the list.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn list(&self) -> Result<Vec<Result<Backup>>> {
        let list = async {
            let mut backups = Vec::new();
            let all = self.manifests().await?;
            let mut reads = stream::iter(&all).zip(self.read_manifests(&all));
            while let Some((listed, read)) = reads.next().await {
                match read {
                    // A prune removed this manifest after it was listed.
                    Err(_) if matches!(self.head(&listed.object.location).await, Ok(None)) => {}
                    read => backups.push(read?),
                }
            }
            Ok(backups)
        };
        self.tracker.run(list).await
    }

    /// Returns the backup selected by `at`. If its manifest is corrupt, this fails instead of falling back to another
    /// backup.
    ///
    /// # Errors
    /// Fails with `Invalid` if there is no matching backup.
    pub async fn find(&self, at: &At) -> Result<Backup> {
        let all = self.tracker.run(self.manifests()).await?;
        let found = self.find_among(&all, at).await?;
        let At::Time(time) = *at else { return Ok(found) };
        let Some(end) = found.end_time().filter(|end| !is_up_to(*end, time)) else { return Ok(found) };

        let span = humantime::format_duration(end.duration_since(found.time).unwrap_or_default());
        let date = humantime::format_rfc3339_millis(found.time);
        let warning = format!("backup {} may have writes from up to {span} after {date}", found.id);
        // The time that `kv backup list` shows for a backup must select that backup.
        if found.time >= time {
            self.tracker.warn(format!("{warning}; name an earlier second to rule them out"));
            return Ok(found);
        }
        self.tracker.warn(format!("{warning}, so it is passed over"));
        self.find_among(&all, &At::Time(found.time - Duration::from_secs(1))).await
    }

    async fn find_among(&self, all: &[ListedManifest], at: &At) -> Result<Backup> {
        let listed = self.choose(all, at)?;
        if let Some(warning) = listed.future_date_warning() {
            self.tracker.warn(warning);
        }
        self.tracker.run(self.read_manifest(listed)).await?
    }

    /// Selects the backup to restore into `cluster`. This is like [`Self::find`], with two extra safeguards:
    ///
    /// * If several clusters share the store, a backup of a different cluster can only be selected by id.
    /// * If there are several backups and the newest is dated in the future, selecting `At::Newest` fails.
    ///
    /// # Errors
    /// Fails with `Invalid` if there is no matching backup or the selection is ambiguous.
    pub async fn find_for(&self, at: &At, cluster: ClusterId) -> Result<Backup> {
        let found = self.find(at).await?;
        if matches!(at, At::Id(_)) {
            return Ok(found);
        }

        let advice = "choose one of `kv backup list` with --at ID";
        if *at == At::Newest && is_in_future(found.time) && self.tracker.run(self.manifests()).await?.len() > 1 {
            return Err(Error::Invalid(format!(
                "backup {} may not be the newest, as its date is in the future; {advice}",
                found.id
            )));
        }
        let is_of_same_cluster =
            |other: &Result<Backup>| other.as_ref().is_ok_and(|other| other.cluster == found.cluster);
        if found.cluster != cluster && !self.list().await?.iter().all(is_of_same_cluster) {
            return Err(Error::Invalid(format!(
                "{} has backups of several clusters, or corrupt ones; {advice}",
                self.url
            )));
        }
        Ok(found)
    }
}
