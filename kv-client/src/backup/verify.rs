//! Proves a backup whole, or finds out which of its shards are. Nothing is read from a shard that was not proven first.

use std::{collections::BTreeSet, fmt, pin::pin, sync::Arc};

use futures_util::{StreamExt, stream};
use kv_client::{
    Client,
    admin::{backup_calls::restore_user, format::size},
    import::Chosen,
    text::shown,
};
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

/// A sentence names so many keys.
const EXAMPLES_MAX: usize = 10;

/// A backup whose hashes and digests are proven. After [`Store::salvage`], the part of one.
#[derive(Clone)]
pub struct Verified {
    pub(super) store: Store,
    pub(super) backup: Backup,
    pub(super) reader: Arc<BackupReader>,
    /// The places in the manifest of the shards that are left out.
    pub(super) corrupt_shards: BTreeSet<usize>,
    /// The topics and blobs that those shards leave whole, once they are known.
    pub(super) whole_parts: Option<Arc<Chosen>>,
    pub(super) left_out: Vec<String>,
}

impl fmt::Debug for Verified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verified").field("store", &self.store).field("backup", &self.backup.id).finish_non_exhaustive()
    }
}

/// The place of each damaged shard in the manifest, with a line for each of its damaged files.
type CorruptShards = Vec<(usize, String)>;

impl Store {
    /// Reads all of a backup, and proves the SHA-256 of each file and the digest of each shard. It notes damage in the
    /// store, so that the next backup sends those files again.
    ///
    /// # Errors
    /// `Damaged` names all damaged files. `Invalid` if the backup is encrypted and no identity fits.
    pub async fn verify(&self, backup: &Backup) -> Result<Verified> {
        let (reader, damage) = self.verify_shards(backup).await?;
        check_no_corruption(backup, &damage)?;
        Ok(Verified::new(self, backup, reader, &damage))
    }

    /// The same, but it leaves the damaged shards out. [`Verified::left_out`] says which.
    ///
    /// # Errors
    /// `Damaged` if no shard with keys is whole. `Invalid` if the backup is encrypted and no identity fits.
    pub async fn salvage(&self, backup: &Backup) -> Result<Verified> {
        let (reader, damage) = self.verify_shards(backup).await?;
        if reader.keys == 0 {
            check_no_corruption(backup, &damage)?;
        }
        Ok(Verified::new(self, backup, reader, &damage))
    }

    /// Proves only the SHA-256 of each file, which needs no identity.
    ///
    /// # Errors
    /// `Damaged` names all damaged files.
    pub async fn verify_hashes(&self, backup: &Backup) -> Result<()> {
        let damage = self.run_verification(backup, |download, _| download.check_hashes(), drop).await?;
        check_no_corruption(backup, &damage)
    }

    async fn verify_shards(&self, backup: &Backup) -> Result<(BackupReader, CorruptShards)> {
        let is_encrypted = backup.is_encrypted;
        let verify = move |download: &Download<'_>, shard: &Shard| {
            let mut reader = BackupReader::default();
            download.read(is_encrypted, |files| reader.verify_shard(files, &shard.to_read())).map(|()| reader)
        };

        let mut all = BackupReader::default();
        let damage = self.run_verification(backup, verify, |reader| all.absorb(reader)).await?;
        Ok((all, damage))
    }

    /// Runs a proof on several shards at once, and gives the results of the whole ones to `take`.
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

        let mut damage = Vec::new();
        while let Some((at, proof)) = verifications.next().await {
            match proof {
                Ok(proven) => take(proven),
                Err(Error::Damaged(lines)) => damage.push((at, lines)),
                Err(error) => return Err(error),
            }
        }
        damage.sort();
        Ok(damage)
    }

    /// Works on the files of one shard, on another thread. That ends soon after this future is dropped.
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
                let advice = "name the file with its secret key by --identity";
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

fn check_no_corruption(backup: &Backup, damage: &CorruptShards) -> Result<()> {
    let lines: Vec<_> = damage.iter().flat_map(|(_, lines)| lines.lines()).collect();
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
    fn new(store: &Store, backup: &Backup, reader: BackupReader, damage: &CorruptShards) -> Self {
        let left_out = damage.iter().flat_map(|(at, lines)| losses(&backup.manifest.shards[*at], lines, &reader));
        Self {
            store: store.clone(),
            backup: backup.clone(),
            corrupt_shards: damage.iter().map(|(at, _)| *at).collect(),
            whole_parts: None,
            left_out: left_out.collect(),
            reader: Arc::new(reader),
        }
    }

    /// The number of its keys, without those that transactions were just creating or deleting.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.reader.keys
    }

    /// A sentence for each part of the backup that is damaged. Only [`Store::salvage`] leaves any out.
    #[must_use]
    pub fn left_out(&self) -> &[String] {
        &self.left_out
    }

    /// The names of its users, each with its rights in words.
    #[must_use]
    pub fn users(&self) -> Vec<(String, String)> {
        self.reader.users.iter().map(|user| (user.name.clone(), user.rights.to_string())).collect()
    }

    /// Adds the backup's users that the cluster lacks, with their tokens of that time, also those that were revoked
    /// since. Returns their names. It does not switch authentication on.
    ///
    /// # Errors
    /// If the cluster does not require TLS, or the client's user is no administrator.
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

/// Says what is lost with a shard: its keys, and the outcome of the transactions that it has decided.
fn losses(shard: &Shard, lines: &str, reader: &BackupReader) -> Vec<String> {
    let causes = lines.replace('\n', "; ");
    let Some([first, last]) = shard.arc else { return vec![format!("the users are left out: {causes}")] };
    let percent = 100.0 * (last - first) as f64 / u64::MAX as f64;
    let share = format!("{} and about {percent:.2} % of the keys", size(shard.data_bytes));
    let mut losses = vec![format!("shard {} is left out, with {share}: {causes}", shard.shard)];

    let primary = shard.to_read();
    let undecided: Vec<_> = reader.keys_decided_by(&primary).collect();
    if !undecided.is_empty() {
        let examples: Vec<_> = undecided.iter().take(EXAMPLES_MAX).map(|key| shown(key.as_bytes())).collect();
        losses.push(format!(
            "writes of transactions that shard {} was deciding are left out; their keys ({}) have the values of before: {}",
            shard.shard,
            undecided.len(),
            examples.join(", ")
        ));
    }
    losses
}
