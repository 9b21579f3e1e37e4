//! Finds backups: reads the manifests that the [listing](super::listing) has put in order.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use kv_core::types::ClusterId;

use super::{
    Store,
    listing::{At, ListedManifest, is_in_future, is_up_to},
    manifest::Backup,
};
use crate::backup::error::{Error, Result};

impl Store {
    /// All backups, the oldest first. One whose manifest is damaged or of a later format is an error in its place.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn list(&self) -> Result<Vec<Result<Backup>>> {
        let list = async {
            let mut backups = Vec::new();
            let all = self.manifests().await?;
            let mut reads = stream::iter(&all).zip(self.read_manifests(&all));
            while let Some((listed, read)) = reads.next().await {
                match read {
                    // A prune has removed it since the listing.
                    Err(_) if matches!(self.head(&listed.object.location).await, Ok(None)) => {}
                    read => backups.push(read?),
                }
            }
            Ok(backups)
        };
        self.tracker.run(list).await
    }

    /// One backup. If its manifest is damaged, no other takes its place.
    ///
    /// # Errors
    /// `Invalid` if there is none.
    pub async fn find(&self, at: &At) -> Result<Backup> {
        let all = self.tracker.run(self.manifests()).await?;
        let found = self.find_among(&all, at).await?;
        let At::Time(time) = *at else { return Ok(found) };
        let Some(end) = found.end_time().filter(|end| !is_up_to(*end, time)) else { return Ok(found) };

        let span = humantime::format_duration(end.duration_since(found.time).unwrap_or_default());
        let date = humantime::format_rfc3339_millis(found.time);
        let doubt = format!("backup {} may have writes from up to {span} after {date}", found.id);
        // The time that a listing shows for a backup must choose that backup.
        if found.time >= time {
            self.tracker.warn(format!("{doubt}; name an earlier second to rule them out"));
            return Ok(found);
        }
        self.tracker.warn(format!("{doubt}, so it is passed over"));
        self.find_among(&all, &At::Time(found.time - Duration::from_secs(1))).await
    }

    async fn find_among(&self, all: &[ListedManifest], at: &At) -> Result<Backup> {
        let listed = self.choose(all, at)?;
        if let Some(warning) = listed.future_date_warning() {
            self.tracker.warn(warning);
        }
        self.tracker.run(self.read_manifest(listed)).await?
    }

    /// The backup to restore into a cluster. As [`Self::find`], but only its id chooses the backup of another cluster
    /// where several share the store, and the newest one is not chosen among others if its date is in the future.
    ///
    /// # Errors
    /// `Invalid` if there is none, or the choice is not clear.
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
                "{} has backups of several clusters, or damaged ones; {advice}",
                self.url
            )));
        }
        Ok(found)
    }
}
