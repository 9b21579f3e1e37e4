//! Reads entries from a verified backup.

use std::{future::ready, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use kv_core::{
    backup::BackupEntry,
    command::transaction::TRANSACTION_KEYS_MAX,
    ring,
    types::{Key, Ttl},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    error::{Error, Result},
    verify::{Verified, corruption_error},
};
use crate::{
    admin::backup_calls::key_entry,
    model::{keys::Keys, types::KeyEntry},
};

/// Size in bytes at which a batch of backup entries is flushed. The last entry can take a batch past this size, so the
/// value is small enough that the batch still fits in a transaction.
const BATCH_BYTES: usize = 256 * 1024;

/// A predicate that selects backup entries by key and value.
pub(super) type Filter = Arc<dyn Fn(&[u8], &Bytes) -> bool + Send + Sync>;

impl Verified {
    /// Returns the backup's entries for `keys`, in batches. Entries are returned shard by shard, so they are not in key
    /// order. Their revisions are those of the cluster that was backed up.
    pub fn scan(&self, keys: Keys) -> BoxStream<'_, Result<Vec<KeyEntry>>> {
        self.store.tracker.begin("reading", self.backup.stored_bytes);
        let wants: Filter = Arc::new(move |key, _| keys.contains(key));
        stream::iter(self.all_shards()).flat_map(move |at| self.batches(at, &wants)).boxed()
    }

    /// Returns the backup's entry for `key`, reading only that key's shard.
    ///
    /// # Errors
    /// Fails if the backup store can't be read. Fails with `Damaged` if the result depends on a corrupt shard. That can
    /// be the key's own shard, or the shard that recorded the outcome of a transaction that was writing the key.
    pub async fn get(&self, key: &[u8]) -> Result<Option<KeyEntry>> {
        let at = self.shard_of(key)?;
        let decides = |primary: &usize| {
            let primary = self.backup.manifest.shards[*primary].to_backup_shard();
            self.reader.keys_decided_by(&primary).any(|locked| locked.as_bytes() == key)
        };
        if self.corrupt_shards.contains(&at) || self.corrupt_shards.iter().any(decides) {
            return Err(corruption_error(&self.backup, &self.left_out().join("\n  ")));
        }

        self.store.tracker.begin("reading", self.backup.manifest.shards[at].stored_bytes());
        let wanted = key.to_vec();
        let wants: Filter = Arc::new(move |key, _| key == wanted);
        Ok(self.batches(at, &wants).try_concat().await?.pop())
    }

    pub(super) fn all_shards(&self) -> Range<usize> {
        0..self.backup.manifest.shards.len()
    }

    /// Returns the index in the manifest of the shard that owns `key`.
    pub(super) fn shard_of(&self, key: &[u8]) -> Result<usize> {
        let position = ring::position(Key::new(key.to_vec())?.as_bytes()).0;
        let shards = &self.backup.manifest.shards;
        let at =
            shards.iter().position(|shard| shard.arc.is_some_and(|[first, last]| (first..=last).contains(&position)));
        Ok(at.expect("the arcs of a manifest cover the ring"))
    }

    /// Streams the entries that match `wants` from the shard at manifest index `at`, in batches. The stream is empty
    /// for a shard that was left out as corrupt.
    pub(super) fn batches(&self, at: usize, wants: &Filter) -> BoxStream<'_, Result<Vec<KeyEntry>>> {
        if self.corrupt_shards.contains(&at) || self.backup.manifest.shards[at].arc.is_none() {
            self.store.tracker.add(self.backup.manifest.shards[at].stored_bytes() as usize);
            return stream::empty().boxed();
        }
        let (sender, batches) = mpsc::channel(2);
        let reader = Arc::clone(&self.reader);
        let wants = Arc::clone(wants);
        let is_encrypted = self.backup.is_encrypted;

        let reading = self.store.download(&self.backup, at, move |download, shard| {
            let mut batcher = Batcher { batch: Vec::new(), bytes: 0, sender };
            let emit = |found: BackupEntry| {
                if wants(found.key.as_bytes(), found.entry.value.as_bytes()) {
                    batcher.push(found);
                }
            };
            download.read(is_encrypted, |files| reader.entries(files, &shard.to_backup_shard(), emit))?;
            batcher.flush();
            Ok(())
        });
        let failure = stream::once(reading).filter_map(|read| {
            ready(read.err().map(|error| match error {
                Error::Damaged(what) => Err(corruption_error(&self.backup, &what)),
                other => Err(other),
            }))
        });
        stream::select(ReceiverStream::new(batches).map(Ok), failure).boxed()
    }
}

/// Groups the entries read from a backup into batches, and sends the batches to a channel. It runs on the blocking
/// thread that reads the backup.
struct Batcher {
    batch: Vec<KeyEntry>,
    bytes: usize,
    sender: mpsc::Sender<Vec<KeyEntry>>,
}

impl Batcher {
    fn push(&mut self, BackupEntry { key, entry, ttl }: BackupEntry) {
        // Copy the key and value, or each small entry could keep one of the reader's buffers alive.
        let key = Bytes::copy_from_slice(key.as_bytes());
        let value = Bytes::copy_from_slice(entry.value.as_bytes());
        self.bytes += key.len() + value.len();
        self.batch.push(key_entry(key, value, entry.revision, ttl.map(Ttl::millis).map(Duration::from_millis)));

        if self.batch.len() == TRANSACTION_KEYS_MAX || self.bytes >= BATCH_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.bytes = 0;
        if !self.batch.is_empty() {
            // If the receiver was dropped, the download stops when it fetches its next range.
            let _ignored = self.sender.blocking_send(std::mem::take(&mut self.batch));
        }
    }
}
