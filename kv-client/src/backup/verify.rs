//! Verifies that a backup is intact, or determines which of its shards are. A shard is always verified before any keys
//! are read from it.

use std::{collections::BTreeSet, fmt, pin::pin, sync::Arc};

use futures_util::{StreamExt, stream};
use kv_common::text::shown;
use kv_core::backup::BackupReader;
use tokio::task::spawn_blocking;

use super::{
    error::{Error, Result},
    store::{
        Store,
        download::Download,
        manifest::{Backup, Shard},
    },
};
use crate::{
    admin::{backup_calls::restore_user, format::size},
    api::client::Client,
    import::Chosen,
};

/// Maximum number of example keys listed in a message.
const EXAMPLES_MAX: usize = 10;

/// A backup whose file hashes and shard digests have been verified. If it was returned by [`Store::salvage`], it covers
/// only the intact shards.
#[derive(Clone)]
pub struct Verified {
    pub(super) store: Store,
    pub(super) backup: Backup,
    pub(super) reader: Arc<BackupReader>,
    /// Manifest indexes of the shards that are skipped because they are corrupt.
    pub(super) corrupt_shards: BTreeSet<usize>,
    /// The topics and blobs that have no keys in the backup's corrupt shards, and so can still be restored in full.
    /// `None` until computed.
    pub(super) complete_parts: Option<Arc<Chosen>>,
    pub(super) left_out: Vec<String>,
    pub(super) min_revision: Option<u64>,
}

impl fmt::Debug for Verified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verified").field("store", &self.store).field("backup", &self.backup.id).finish_non_exhaustive()
    }
}

/// The corrupt shards of a backup: each shard's index in the manifest, and a message with one line per corrupt file.
type CorruptShards = Vec<(usize, String)>;

impl Store {
    /// Reads the entire backup, and verifies each file's SHA-256 and each shard's digest. Any corruption is recorded in
    /// the store, so that the next backup uploads the affected files again.
    ///
    /// # Errors
    /// Returns `Damaged` with a list of all corrupt files, or `Invalid` if the backup is encrypted and no configured
    /// identity can decrypt it.
    pub async fn verify(&self, backup: &Backup) -> Result<Verified> {
        let (reader, corrupt) = self.verify_shards(backup).await?;
        check_no_corruption(backup, &corrupt)?;
        Ok(Verified::new(self, backup, reader, &corrupt))
    }

    /// Verifies a backup like [`Self::verify`], but skips corrupt shards instead of failing. [`Verified::left_out`]
    /// describes what was skipped.
    ///
    /// # Errors
    /// Returns `Damaged` if the backup is corrupt and none of its intact shards has any keys, or `Invalid` if the
    /// backup is encrypted and no configured identity can decrypt it.
    pub async fn salvage(&self, backup: &Backup) -> Result<Verified> {
        let (reader, corrupt) = self.verify_shards(backup).await?;
        if reader.keys == 0 {
            check_no_corruption(backup, &corrupt)?;
        }
        Ok(Verified::new(self, backup, reader, &corrupt))
    }

    /// Verifies only the SHA-256 of each file in the backup. This needs no decryption key, even for an encrypted
    /// backup.
    ///
    /// # Errors
    /// Returns `Damaged` with a list of all corrupt files.
    pub async fn verify_hashes(&self, backup: &Backup) -> Result<()> {
        let corrupt = self.run_verification(backup, |download, _| download.check_hashes(), drop).await?;
        check_no_corruption(backup, &corrupt)
    }

    async fn verify_shards(&self, backup: &Backup) -> Result<(BackupReader, CorruptShards)> {
        let is_encrypted = backup.is_encrypted;
        let verify = move |download: &Download<'_>, shard: &Shard| {
            let mut reader = BackupReader::default();
            download.read(is_encrypted, |files| reader.verify_shard(files, &shard.to_backup_shard())).map(|()| reader)
        };

        let mut all = BackupReader::default();
        let corrupt = self.run_verification(backup, verify, |reader| all.absorb(reader)).await?;
        Ok((all, corrupt))
    }

    /// Verifies every shard of a backup with the function `prove`, several shards at a time. Passes the result for each
    /// intact shard to `take`, and returns the corrupt shards.
    async fn run_verification<T: Send + 'static>(
        &self,
        backup: &Backup,
        prove: impl Fn(&Download<'_>, &Shard) -> Result<T> + Copy + Send + 'static,
        mut take: impl FnMut(T),
    ) -> Result<CorruptShards> {
        self.tracker.begin("verifying", backup.stored_bytes);
        let verify_one = move |at| async move { (at, self.download(backup, at, prove).await) };
        let mut verifications =
            pin!(stream::iter(0..backup.manifest.shards.len()).map(verify_one).buffer_unordered(self.jobs));

        let mut corrupt = Vec::new();
        while let Some((at, proof)) = verifications.next().await {
            match proof {
                Ok(proven) => take(proven),
                Err(Error::Damaged(lines)) => corrupt.push((at, lines)),
                Err(error) => return Err(error),
            }
        }
        corrupt.sort();
        Ok(corrupt)
    }

    /// Runs `work` on a blocking thread, giving it access to the files of one shard of `backup`. `at` is the shard's
    /// index in the backup's manifest. If this future is dropped, the work stops soon afterwards.
    pub(super) async fn download<T: Send + 'static>(
        &self,
        backup: &Backup,
        at: usize,
        work: impl FnOnce(&Download<'_>, &Shard) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = self.clone();
        let manifest = Arc::clone(&backup.manifest);
        let waiting = Arc::new(());
        let waiter = Arc::downgrade(&waiting);
        let working = spawn_blocking(move || {
            let shard = &manifest.shards[at];
            let is_wanted = || waiter.strong_count() > 0;
            work(&Download::new(&store, shard, &is_wanted)?, shard)
        });

        let worked = async {
            let result = working.await.unwrap_or_else(|error| Err(Error::Store(format!("can't read: {error}"))));
            if matches!(result, Err(Error::Damaged(_))) {
                self.check_not_removed(backup).await?;
            }
            result
        };
        self.tracker.run(worked).await.map_err(|error| match error {
            Error::Invalid(what) => {
                let advice = "pass the file with its secret key to --identity";
                Error::Invalid(format!(
                    "backup {} is encrypted to {}, and {what}; {advice}",
                    backup.id,
                    backup.recipients()
                ))
            }
            other => other,
        })
    }
}

fn check_no_corruption(backup: &Backup, corrupt: &CorruptShards) -> Result<()> {
    let lines: Vec<_> = corrupt.iter().flat_map(|(_, lines)| lines.lines()).collect();
    match lines[..] {
        [] => Ok(()),
        [only] => Err(corruption_error(backup, only)),
        _ => Err(Error::Damaged(format!("backup {} is damaged:\n  {}", backup.id, lines.join("\n  ")))),
    }
}

pub(super) fn corruption_error(backup: &Backup, what: &str) -> Error {
    Error::Damaged(format!("backup {} is damaged: {what}", backup.id))
}

impl Verified {
    fn new(store: &Store, backup: &Backup, reader: BackupReader, corrupt: &CorruptShards) -> Self {
        let left_out =
            corrupt.iter().flat_map(|(at, lines)| describe_losses(&backup.manifest.shards[*at], lines, &reader));
        Self {
            store: store.clone(),
            backup: backup.clone(),
            corrupt_shards: corrupt.iter().map(|(at, _)| *at).collect(),
            complete_parts: None,
            min_revision: None,
            left_out: left_out.collect(),
            reader: Arc::new(reader),
        }
    }

    /// Returns the number of keys in the backup. Keys that a transaction was creating or deleting at the time of the
    /// backup are not counted.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.reader.keys
    }

    /// Returns a human-readable message for each part of the backup that was skipped due to corruption. Always empty
    /// unless the backup was opened with [`Store::salvage`].
    #[must_use]
    pub fn left_out(&self) -> &[String] {
        &self.left_out
    }

    /// Returns the users in the backup, each as a name and a human-readable description of the user's permissions.
    #[must_use]
    pub fn users(&self) -> Vec<(String, String)> {
        self.reader.users.iter().map(|user| (user.name.clone(), user.rights.to_string())).collect()
    }

    /// Adds the backup's users that are missing from the cluster, and returns their names. Each user gets back the
    /// access tokens from the time of the backup, even tokens that were revoked later. This does not enable
    /// authentication.
    ///
    /// # Errors
    /// Fails if the cluster does not require TLS, or if the client's user is not an administrator.
    pub async fn restore_users(&self, client: &Client) -> Result<Vec<String>> {
        let present = client.admin().users().await?.users;
        let mut added = Vec::new();
        for user in self.reader.users.iter().collect::<Vec<_>>() {
            if present.iter().all(|other| other.name != user.name) {
                self.store.tracker.run(async { Ok(restore_user(client, user).await?) }).await?;
                added.push(user.name.clone());
            }
        }
        Ok(added)
    }
}

/// Returns messages that describe what is lost by skipping a corrupt shard of a backup. Besides the shard's keys, this
/// includes the writes of any in-flight transactions whose commit decision was stored in that shard.
fn describe_losses(shard: &Shard, lines: &str, reader: &BackupReader) -> Vec<String> {
    let causes = lines.replace('\n', "; ");
    let Some([first, last]) = shard.arc else { return vec![format!("the users are left out: {causes}")] };
    let percent = 100.0 * (last - first) as f64 / u64::MAX as f64;
    let share = format!("{} and about {percent:.2} % of the keys", size(shard.data_bytes));
    let mut losses = vec![format!("shard {} is left out, with {share}: {causes}", shard.shard)];

    let primary = shard.to_backup_shard();
    let undecided: Vec<_> = reader.keys_decided_by(&primary).collect();
    if !undecided.is_empty() {
        let examples: Vec<_> = undecided.iter().take(EXAMPLES_MAX).map(|key| shown(key.as_bytes())).collect();
        losses.push(format!(
            "writes of transactions that shard {} was deciding are left out; their keys ({}) keep their previous \
             values: {}",
            shard.shard,
            undecided.len(),
            examples.join(", ")
        ));
    }
    losses
}
