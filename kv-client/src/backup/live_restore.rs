//! Restores selected keys into a live cluster, using ordinary client puts.
//!
//! A first pass over the backup builds a [`Plan`]: it finds the topics and blobs that can be restored in full, and
//! compares the other keys with the cluster. A second pass writes the keys.

use std::{
    future::ready,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};

use super::{
    entries::Filter,
    error::{Error, Result},
    verify::Verified,
};
use crate::{
    admin::backup_calls::Nodes,
    api::client::Client,
    import::{self, Catalog, Chosen, Import, ImportOptions, TICKETS, is_ticket, may_have_parts},
    model::{
        keys::Keys,
        poison::lock,
        types::{Consistency, KeyEntry},
    },
};

/// Maximum number of in-flight write batches for each shard that a restore is reading from the backup. A batch has up
/// to 128 puts.
const CONCURRENT_BATCHES_MAX: usize = 2;
/// Maximum number of concurrent gets per shard. Each response can be up to 1 MiB.
const CONCURRENT_GETS_MAX: usize = 32;
/// Maximum number of example keys in a restore preview.
const EXAMPLES_MAX: usize = 10;

const TICKETS_SKIPPED_MESSAGE: &str = "the tickets of WebSockets are left out, since some may have been revoked; \
    to bring them back, restore the prefix tickets/ from the same backup";

/// Selects the keys to restore into a live cluster.
///
/// * A topic is only restored if all its keys are selected, and the cluster has no topic with that name.
/// * Selecting a blob's key, `blobs/BUCKET/o/NAME`, also selects the keys that hold the blob's data.
/// * WebSocket access tickets are only restored if the selected prefix or key starts with `tickets/`.
#[derive(Clone, Debug)]
#[must_use]
pub struct Selection {
    bytes: Bytes,
    is_one_key: bool,
    only_missing: bool,
    added_prefix: Option<String>,
}

impl Selection {
    /// Selects all keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let bytes = Bytes::copy_from_slice(prefix.as_ref());
        Self { bytes, is_one_key: false, only_missing: false, added_prefix: None }
    }

    /// Selects a single key.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self { is_one_key: true, ..Self::prefix(key) }
    }

    /// Restricts the selection to keys that don't exist in the cluster. Each put is conditional on the key being
    /// absent, so applications can keep writing during the restore.
    pub fn only_missing(self) -> Self {
        Self { only_missing: true, ..self }
    }

    /// Restores each selected key under a [validated](import::parse_added_prefix) prefix, if there is one. Topics and
    /// blobs are then skipped.
    #[doc(hidden)] // Only for `kv`.
    pub fn with_added_prefix(self, added_prefix: Option<String>) -> Self {
        Self { added_prefix, ..self }
    }

    /// Returns whether `key` is a WebSocket ticket that wasn't explicitly selected.
    pub(super) fn excludes_ticket(&self, key: &[u8]) -> bool {
        is_ticket(key) && !self.bytes.starts_with(TICKETS)
    }

    /// Returns the prefix or key to which the restore writes.
    #[doc(hidden)] // Only for `kv`.
    #[must_use]
    pub fn target(&self) -> Vec<u8> {
        [self.added_prefix.as_deref().unwrap_or_default().as_bytes(), &self.bytes].concat()
    }

    fn keys(&self) -> Keys {
        if self.is_one_key { Keys::key(&self.bytes) } else { Keys::prefix(&self.bytes) }
    }
}

/// A summary of the changes that a restore into a live cluster would currently make.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Preview {
    /// Number of selected keys in the backup, excluding those that the restore would skip (see `left_out`).
    pub keys: u64,
    /// Number of selected keys that don't exist in the cluster.
    pub missing: u64,
    /// Number of selected keys that have a different value in the cluster, which would be overwritten.
    pub overwritten: u64,
    /// Up to ten of the keys that would be overwritten.
    pub examples: Vec<Bytes>,
    /// Number of selected keys whose value already matches the backup, but whose time to live the restore may change.
    /// These keys have a time to live in the cluster, in the backup or in both. The restore applies the backup's.
    pub other_ttls: u64,
    /// Number of keys under the restored prefix that are in the cluster but not in the backup. The restore leaves them
    /// in place, although they may contradict the restored keys, as a newer index entry does. Topics, blobs and tickets
    /// are not counted. The number is 0 when restoring a single key, or only missing keys.
    pub extra: u64,
    /// Messages that explain what the restore would skip: one for each selected topic or blob that can't be restored in
    /// full, and one for any WebSocket access tickets.
    pub left_out: Vec<String>,
}

impl Preview {
    fn record_overwritten(&mut self, key: Bytes) {
        self.overwritten += 1;
        self.examples.push(key);
        self.examples.sort();
        self.examples.truncate(EXAMPLES_MAX);
    }
}

/// A planned restore into a live cluster that is ready to run, created by [`Verified::plan`].
#[derive(Debug)]
pub struct Plan {
    verified: Verified,
    selection: Selection,
    chosen: Arc<Chosen>,
    preview: Preview,
}

/// The result of a restore into a live cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// Number of keys that the restore wrote.
    pub written: u64,
    /// One explanatory message for each topic or blob that was in the plan, but was skipped because a client changed it
    /// in the meantime.
    pub left_out: Vec<String>,
}

impl Verified {
    /// Plans a restore by comparing the selected keys in the backup with the cluster. Nothing is modified.
    ///
    /// # Errors
    /// Fails if the cluster or the store fails.
    pub async fn plan(&self, client: &Client, selection: Selection) -> Result<Plan> {
        self.store.tracker.run(Box::pin(self.make_plan(client, selection, true))).await
    }

    /// Returns the [`Plan::preview`] for restoring the keys under `prefix`.
    ///
    /// # Errors
    /// Fails if the cluster or the store fails.
    pub async fn preview(&self, client: &Client, prefix: &[u8]) -> Result<Preview> {
        Ok(self.plan(client, Selection::prefix(prefix)).await?.preview)
    }

    /// [Restores](Plan::restore) the keys under `prefix` without a preview, and returns the number of keys written.
    /// Each topic or blob that is skipped produces a [warning](super::Tracker::take_warnings).
    ///
    /// # Errors
    /// Same as [`Plan::restore`]. Also fails with `Invalid` if everything under the prefix is skipped.
    pub async fn restore_prefix(&self, client: &Client, prefix: &[u8]) -> Result<u64> {
        let plan = self.store.tracker.run(Box::pin(self.make_plan(client, Selection::prefix(prefix), false))).await?;
        let Restored { written, left_out } = plan.restore(client).await?;

        let left_out = [plan.preview.left_out, left_out].concat();
        if written == 0 && !left_out.is_empty() {
            return Err(Error::Invalid(left_out.join("\n")));
        }
        left_out.into_iter().for_each(|sentence| self.store.tracker.warn(sentence));
        Ok(written)
    }

    async fn make_plan(&self, client: &Client, selection: Selection, compares_keys: bool) -> Result<Plan> {
        let has_parts = may_have_parts(&selection.bytes);
        let only_missing = selection.only_missing;
        let keys = selection.keys();
        // Count all keys first, and let the comparison subtract those that the backup has. In this order, a key that
        // expires meanwhile can't hide an extra key.
        let counts_extra = compares_keys && !selection.is_one_key && !only_missing;
        let extra = if counts_extra { count_ordinary_keys(client, &selection.target()).await? } else { 0 };
        let preview = Mutex::new(Preview { extra, ..Preview::default() });

        let mut chosen = Chosen::default();
        let may_have_tickets = TICKETS.starts_with(&selection.bytes);
        let has_withheld = AtomicBool::new(false);
        if compares_keys || has_parts || may_have_tickets {
            self.store.tracker.begin("comparing", self.backup.stored_bytes);
            let shards =
                if selection.is_one_key && !has_parts { self.only_shard(&selection)? } else { self.all_shards() };
            let compare = |mut batch: Vec<KeyEntry>| {
                has_withheld
                    .fetch_or(batch.iter().any(|entry| selection.excludes_ticket(&entry.key)), Ordering::Relaxed);
                batch.retain(|entry| compares_keys && !selection.excludes_ticket(&entry.key));
                compare_batch(client, batch, &selection, &preview)
            };
            chosen = self.catalog(shards, keys, compares_keys || may_have_tickets, compare).await?;
            if selection.added_prefix.is_some() && (chosen.keys() > 0 || !chosen.left_out.is_empty()) {
                chosen = Chosen::default();
                chosen.left_out.push(import::PARTS_NOT_PREFIXED.to_owned());
            }
            chosen.compare(client, only_missing).await?;
        }

        let mut preview = std::mem::take(&mut *lock(&preview));
        preview.keys += chosen.keys() + chosen.present_keys;
        preview.missing += chosen.missing_keys;
        preview.left_out = std::mem::take(&mut chosen.left_out);
        preview.left_out.extend(has_withheld.into_inner().then(|| TICKETS_SKIPPED_MESSAGE.to_owned()));
        chosen.overwritten.iter().for_each(|manifest| preview.record_overwritten(manifest.clone()));
        Ok(Plan { verified: self.clone(), selection, chosen: Arc::new(chosen), preview })
    }

    /// Scans `shards` of the backup to find the topics and blobs within `keys` that can be restored in full. If
    /// `yields_others` is set, also passes all other entries within `keys` to `work`, in batches.
    pub(super) async fn catalog<F: Future<Output = Result<()>>>(
        &self,
        shards: Range<usize>,
        keys: Keys,
        yields_others: bool,
        work: impl Fn(Vec<KeyEntry>) -> F,
    ) -> Result<Chosen> {
        let catalog = Arc::new(Mutex::new(Catalog::default()));
        let shared = Arc::clone(&catalog);
        let wants: Filter = Arc::new(move |key, value| {
            let is_selected = keys.contains(key);
            let is_part = may_have_parts(key) && lock(&shared).note(key, value, is_selected);
            is_selected && !is_part && yields_others
        });
        self.each_batch(shards, &wants, 1, work).await?;
        Ok(std::mem::take(&mut *lock(&catalog)).choose())
    }

    /// Reads several shards concurrently and calls `work` on each batch of entries, with up to `concurrency` concurrent
    /// calls per shard.
    async fn each_batch<F: Future<Output = Result<()>>>(
        &self,
        shards: Range<usize>,
        wants: &Filter,
        concurrency: usize,
        work: impl Fn(Vec<KeyEntry>) -> F,
    ) -> Result<()> {
        let work_on = |at| self.batches(at, wants).try_for_each_concurrent(concurrency, &work);
        stream::iter(shards).map(work_on).buffer_unordered(self.store.jobs).try_collect().await
    }

    fn only_shard(&self, selection: &Selection) -> Result<Range<usize>> {
        self.shard_of(&selection.bytes).map(|at| at..at + 1)
    }
}

/// Counts the cluster's keys under `prefix`, except for tickets and the parts of topics and blobs.
async fn count_ordinary_keys(client: &Client, prefix: &[u8]) -> Result<u64> {
    // Only its value tells a part from an application's key with a similar name.
    let scan = client.scan_prefix(prefix);
    let entries = if may_have_parts(prefix) { scan } else { scan.keys_only() }.stream();
    let is_ordinary = |entry: KeyEntry| !is_ticket(&entry.key) && !import::is_part(&entry.key, &entry.value);
    Ok(entries.try_fold(0, |count, entry| ready(Ok(count + u64::from(is_ordinary(entry))))).await?)
}

async fn compare_batch(
    client: &Client,
    batch: Vec<KeyEntry>,
    selection: &Selection,
    preview: &Mutex<Preview>,
) -> Result<()> {
    lock(preview).keys += batch.len() as u64;
    let comparisons = stream::iter(batch).map(|entry| compare(client, entry, selection, preview));
    comparisons.buffer_unordered(CONCURRENT_GETS_MAX).try_collect().await
}

async fn compare(client: &Client, mut entry: KeyEntry, selection: &Selection, preview: &Mutex<Preview>) -> Result<()> {
    if let Some(prefix) = &selection.added_prefix {
        entry.key = import::add_prefix(prefix, &entry.key)?;
    }
    let present = client.get(&entry.key).consistency(Consistency::Linearizable).await?;
    if present.is_some() && !is_ticket(&entry.key) {
        let mut preview = lock(preview);
        preview.extra = preview.extra.saturating_sub(1);
    }
    match present {
        None => lock(preview).missing += 1,
        Some(_) if selection.only_missing => {}
        Some(present) if present.value != entry.value => lock(preview).record_overwritten(entry.key),
        Some(_) => {
            let has_ttl =
                entry.ttl.is_some() || client.ttl(&entry.key).await?.is_some_and(|present| present.ttl.is_some());
            lock(preview).other_ttls += u64::from(has_ttl);
        }
    }
    Ok(())
}

impl Plan {
    /// Returns the changes that the restore would have made at the time it was planned.
    #[must_use]
    pub fn preview(&self) -> &Preview {
        &self.preview
    }

    /// Writes the selected keys to the cluster, overwriting existing values. Keys that aren't in the backup are left
    /// alone. Clients see ordinary keys appear one at a time, while each topic and blob appears atomically.
    ///
    /// The client's user needs write permission for the keys. If the backup is from a different cluster, the user must
    /// also be an administrator, because the restore first raises this cluster's revisions above those of the other
    /// cluster. That may need a [minimum revision](Verified::with_min_revision).
    ///
    /// # Errors
    /// Fails if a request to the cluster or the backup store fails. Some keys may have been written by then, and the
    /// same plan can be run again.
    pub async fn restore(&self, client: &Client) -> Result<Restored> {
        self.verified.store.tracker.run(Box::pin(self.write(client))).await
    }

    async fn write(&self, client: &Client) -> Result<Restored> {
        let Self { verified, selection, .. } = self;
        let nodes = Nodes::of(client).await?;
        if nodes.cluster_id() != verified.backup.cluster {
            verified.bump_revisions(&nodes).await?;
        }

        let keys = selection.keys();
        let chosen = Arc::clone(&self.chosen);
        let selected = selection.clone();
        let wants: Filter = Arc::new(move |key, value| {
            chosen.has(key, value).unwrap_or_else(|| keys.contains(key) && !selected.excludes_ticket(key))
        });
        let is_one_shard = selection.is_one_key && !self.chosen.has_blobs();
        let shards = if is_one_shard { verified.only_shard(selection)? } else { verified.all_shards() };

        let options = ImportOptions {
            only_missing: selection.only_missing,
            has_whole_partitions: true,
            deadline: Some(nodes.patience),
            added_prefix: selection.added_prefix.clone(),
        };
        let import = Import::new(client, options);
        verified.store.tracker.begin("restoring", verified.backup.stored_bytes);
        verified.each_batch(shards, &wants, CONCURRENT_BATCHES_MAX, |batch| put_batch(&import, batch)).await?;

        let imported = import.finish().await?;
        Ok(Restored { written: imported.written, left_out: imported.left_out })
    }
}

async fn put_batch(import: &Import, batch: Vec<KeyEntry>) -> Result<()> {
    let puts: Vec<_> = batch.into_iter().map(|entry| import.put(entry.key, entry.value, entry.ttl)).collect();
    Ok(try_join_all(puts).await.map(drop)?)
}
