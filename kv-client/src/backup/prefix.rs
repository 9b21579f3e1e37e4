//! Restores the keys with a prefix into a cluster that goes on serving, by the puts of an ordinary client.

use std::{sync::Mutex, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use kv_client::{
    Client, Consistency, Durability,
    admin::backup_calls::{Nodes, lock},
};
use kv_core::backup::BackupEntry;

use super::{error::Result, verify::Verified};

/// So many batches of up to 128 puts are under way at once.
const BATCHES_AT_ONCE: usize = 4;
/// So many gets are. Each may return 1 MiB.
const GETS_AT_ONCE: usize = 64;
/// A preview names so many keys.
const EXAMPLES_MAX: usize = 10;

/// The changes that the restore of a prefix would make now.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Preview {
    /// The number of the backup's keys with the prefix.
    pub keys: u64,
    /// How many of them have another value in the cluster.
    pub overwritten: u64,
    /// Up to ten of those.
    pub examples: Vec<Bytes>,
    /// How many others have the same value, but a time to live in the cluster or in the backup. They get the backup's.
    pub other_ttls: u64,
}

impl Verified {
    /// Compares the backup's keys with a prefix to those of a cluster. Changes nothing.
    ///
    /// # Errors
    /// If the cluster or the store fails.
    pub async fn preview(&self, client: &Client, prefix: &[u8]) -> Result<Preview> {
        let preview = &Mutex::new(Preview::default());
        let compare = |BackupEntry { key, entry, ttl }| async move {
            let present = client.get(key.as_bytes()).consistency(Consistency::Linearizable).await?;
            let Some(present) = present else { return Ok(()) };
            if present.value != entry.value.as_bytes() {
                let mut preview = lock(preview);
                preview.overwritten += 1;
                preview.examples.push(key.as_bytes().clone());
                preview.examples.sort();
                preview.examples.truncate(EXAMPLES_MAX);
            } else if ttl.is_some() || client.ttl(key.as_bytes()).await?.is_some_and(|present| present.ttl.is_some()) {
                lock(preview).other_ttls += 1;
            }
            Ok(())
        };
        let work = |batch| stream::iter(batch).map(compare).buffer_unordered(GETS_AT_ONCE).try_collect();
        let keys = self.each_shard("comparing", prefix, 1, work).await?;
        Ok(Preview { keys, ..lock(preview).clone() })
    }

    /// Writes the backup's keys with a prefix over those of a cluster, and returns their number. Keys that the backup
    /// lacks stay. Clients see the keys come one by one.
    ///
    /// The client's user must be able to write the prefix. For a backup of another cluster it must be an administrator
    /// too, since revisions first leap above those of that cluster.
    ///
    /// # Errors
    /// If the cluster or the store fails. Some keys may be written then.
    pub async fn restore_prefix(&self, client: &Client, prefix: &[u8]) -> Result<u64> {
        let nodes = Nodes::of(client).await?;
        if nodes.cluster_id() != self.backup.cluster {
            self.store.tracker.run(self.leap(&nodes)).await?;
        }
        let put = |BackupEntry { key, entry, ttl }| {
            let put = client.put(key.as_bytes(), entry.value.as_bytes().clone());
            let put = put.durability(Durability::Sync).deadline(nodes.patience);
            if let Some(ttl) = ttl { put.ttl(Duration::from_millis(ttl.millis())) } else { put }.into_future()
        };
        let work = |batch: Vec<_>| async { Ok(try_join_all(batch.into_iter().map(put)).await.map(drop)?) };
        self.each_shard("restoring", prefix, BATCHES_AT_ONCE, work).await
    }

    async fn each_shard<F: Future<Output = Result<()>>>(
        &self,
        doing: &'static str,
        prefix: &[u8],
        at_once: usize,
        work: impl Fn(Vec<BackupEntry>) -> F,
    ) -> Result<u64> {
        self.store.tracker.begin(doing, self.backup.stored_bytes);
        let mut count = 0;
        for at in 0..self.backup.manifest.shards.len() {
            count += self.each_batch(at, prefix, at_once, &work).await?;
        }
        Ok(count)
    }
}
