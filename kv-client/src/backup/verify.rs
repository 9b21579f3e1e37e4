//! Proves a backup whole, and then reads its entries. Nothing is restored from a backup that was not proven first.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::try_join};
use kv_client::{Client, admin::backup_calls::restore_user};
use kv_core::{
    backup::{BackupEntry, BackupReader},
    command::transaction::TRANSACTION_KEYS_MAX,
    types::{Key, Value},
};
use tokio::{sync::mpsc, task::spawn_blocking};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    error::{Error, Result},
    store::{
        Store,
        download::Download,
        manifest::{Backup, Shard},
    },
};

/// A batch of entries ends once it has so many bytes. With one more entry it still fits into a transaction.
const BATCH_BYTES: usize = 256 * 1024;

/// A backup whose hashes and digests are proven.
#[derive(Clone, Debug)]
pub struct Verified {
    pub(super) store: Store,
    pub(super) backup: Backup,
    reader: Arc<BackupReader>,
}

impl Store {
    /// Reads all of a backup, and proves the SHA-256 of each file and the digest of each shard.
    ///
    /// # Errors
    /// `Damaged` names the first damaged file. `Invalid` if the backup is encrypted and no identity fits.
    pub async fn verify(&self, backup: &Backup) -> Result<Verified> {
        self.tracker.begin("verifying", backup.stored_bytes);
        let (mut reader, is_encrypted) = (BackupReader::default(), backup.is_encrypted);
        for at in 0..backup.manifest.shards.len() {
            let surveyed = self.download(backup, at, move |download, shard| {
                download.read(is_encrypted, |files| reader.survey(files, &shard.to_read())).map(|()| reader)
            });
            reader = surveyed.await?;
        }
        Ok(Verified { store: self.clone(), backup: backup.clone(), reader: Arc::new(reader) })
    }

    /// Proves only the SHA-256 of each file, which needs no identity.
    ///
    /// # Errors
    /// `Damaged` names the first damaged file.
    pub async fn verify_hashes(&self, backup: &Backup) -> Result<()> {
        self.tracker.begin("verifying", backup.stored_bytes);
        for at in 0..backup.manifest.shards.len() {
            self.download(backup, at, |download, _| download.check_hashes()).await?;
        }
        Ok(())
    }

    /// Works on the files of one shard, on another thread. That ends soon after this future is dropped.
    async fn download<T: Send + 'static>(
        &self,
        backup: &Backup,
        at: usize,
        work: impl FnOnce(&Download<'_>, &Shard) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (store, manifest, waiting) = (self.clone(), Arc::clone(&backup.manifest), Arc::new(()));
        let waiter = Arc::downgrade(&waiting);
        let working = spawn_blocking(move || {
            let (shard, is_wanted) = (&manifest.shards[at], || waiter.strong_count() > 0);
            work(&Download::new(&store, shard, &is_wanted)?, shard)
        });
        let worked = async { working.await.unwrap_or_else(|error| Err(Error::Store(format!("can't read: {error}")))) };
        self.tracker.run(worked).await.map_err(|error| match error {
            Error::Damaged(what) => Error::Damaged(format!("backup {} is damaged: {what}", backup.id)),
            Error::Invalid(what) => {
                let recipients: Vec<_> =
                    backup.manifest.recipients.iter().map(|key| key.escape_debug().to_string()).collect();
                let advice = "name the file with its secret key by --identity";
                Error::Invalid(format!(
                    "backup {} is encrypted to {}, and {what}; {advice}",
                    backup.id,
                    recipients.join(" or ")
                ))
            }
            other => other,
        })
    }
}

impl Verified {
    /// The number of its keys, without those that transactions were just creating or deleting.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.reader.keys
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
        let (present, mut added) = (client.admin().users().await?.users, Vec::new());
        for user in self.reader.users.iter().collect::<Vec<_>>() {
            if present.iter().all(|other| other.name != user.name) {
                self.store.tracker.run(async { Ok(restore_user(client, user).await?) }).await?;
                added.push(user.name.clone());
            }
        }
        Ok(added)
    }

    /// Works on a shard's entries with a prefix, on so many batches at once. Returns the number of entries.
    pub(super) async fn each_batch<F: Future<Output = Result<()>>>(
        &self,
        at: usize,
        prefix: &[u8],
        at_once: usize,
        mut work: impl FnMut(Vec<BackupEntry>) -> F,
    ) -> Result<u64> {
        let (sender, batches) = mpsc::channel(2);
        let (reader, prefix, is_encrypted) = (Arc::clone(&self.reader), prefix.to_vec(), self.backup.is_encrypted);
        let reading = self.store.download(&self.backup, at, move |download, shard| {
            let (mut batch, mut bytes, mut count) = (Vec::new(), 0, 0);
            // If the work has failed, the download ends with its next range.
            let send = |batch| drop(sender.blocking_send(batch));
            let give = |found: BackupEntry| {
                if found.key.as_bytes().starts_with(&prefix) {
                    bytes += found.key.as_bytes().len() + found.entry.value.as_bytes().len();
                    count += 1;
                    batch.push(copied(found));
                }
                if batch.len() == TRANSACTION_KEYS_MAX || bytes >= BATCH_BYTES {
                    bytes = 0;
                    send(std::mem::take(&mut batch));
                }
            };
            download.read(is_encrypted, |files| reader.entries(files, &shard.to_read(), give))?;
            send(batch);
            Ok(count)
        });
        let working = ReceiverStream::new(batches).map(&mut work).buffer_unordered(at_once).try_collect::<()>();
        Ok(try_join(reading, self.store.tracker.run(working)).await?.0)
    }
}

/// The entry with bytes of its own. Otherwise each small one could keep a whole buffer of the reader alive.
fn copied(mut found: BackupEntry) -> BackupEntry {
    found.key = Key::new(Bytes::copy_from_slice(found.key.as_bytes())).expect("it was a key");
    found.entry.value = Value::new(Bytes::copy_from_slice(found.entry.value.as_bytes())).expect("it was a value");
    found
}
