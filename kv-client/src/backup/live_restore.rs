//! Restores some keys into a cluster that goes on serving, by the puts of an ordinary client.
//!
//! A first pass over the backup makes a [`Plan`]: it finds the topics and blobs that can be written whole, and compares the
//! other keys with the cluster's. A second pass writes.

use std::{
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use kv_client::{
    Client, Consistency, KeyEntry, Keys,
    admin::backup_calls::{Nodes, lock},
    import::{Catalog, Chosen, Import, ImportOptions, may_have_parts},
};

use super::{
    entries::Filter,
    error::{Error, Result},
    verify::Verified,
};

/// So many batches of up to 128 puts are under way at once, from each shard that is read.
const CONCURRENT_BATCHES_MAX: usize = 2;
/// So many gets are. Each may return 1 MiB.
const CONCURRENT_GETS_MAX: usize = 32;
/// A preview names so many keys.
const EXAMPLES_MAX: usize = 10;

const TICKETS: &[u8] = b"tickets/";
const TICKETS_LEFT_OUT: &str = "the tickets of WebSockets are left out, since some may have been revoked; \
    to bring them back, restore the prefix tickets/ from the same backup";

/// The keys that a restore into a serving cluster writes.
///
/// A topic is restored only if all of it is selected and the cluster lacks it. The key of a blob, `blobs/BUCKET/o/NAME`,
/// selects its pieces too. The tickets of socket servers are selected only by a prefix or key that begins with `tickets/`.
#[derive(Clone, Debug)]
#[must_use]
pub struct Selection {
    bytes: Bytes,
    is_one_key: bool,
    only_missing: bool,
}

impl Selection {
    /// All keys with a prefix.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self { bytes: Bytes::copy_from_slice(prefix.as_ref()), is_one_key: false, only_missing: false }
    }

    /// One key.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self { is_one_key: true, ..Self::prefix(key) }
    }

    /// Only those of them that the cluster lacks. Each put has that as its condition, so applications may go on writing.
    pub fn only_missing(self) -> Self {
        Self { only_missing: true, ..self }
    }

    /// Whether this is the key of a ticket that nobody has asked for. An application's own keys there are no SHA-256.
    pub(super) fn excludes_ticket(&self, key: &[u8]) -> bool {
        let is_hash = |name: &[u8]| name.len() == 64 && name.iter().all(u8::is_ascii_hexdigit);
        key.strip_prefix(TICKETS).is_some_and(is_hash) && !self.bytes.starts_with(TICKETS)
    }

    fn keys(&self) -> Keys {
        if self.is_one_key { Keys::key(&self.bytes) } else { Keys::prefix(&self.bytes) }
    }
}

/// The changes that a restore into a serving cluster would make now.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Preview {
    /// The number of the backup's keys that are selected, and not left out.
    pub keys: u64,
    /// How many of them the cluster lacks.
    pub missing: u64,
    /// How many of them have another value in the cluster, and would lose it.
    pub overwritten: u64,
    /// Up to ten of those.
    pub examples: Vec<Bytes>,
    /// How many others have the same value, but a time to live in the cluster or in the backup. They get the backup's.
    pub other_ttls: u64,
    /// A sentence for each topic and each blob that is selected, but can't be written whole, and one for the tickets.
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

/// A restore into a serving cluster that is ready to write; made by [`Verified::plan`].
#[derive(Debug)]
pub struct Plan {
    verified: Verified,
    selection: Selection,
    chosen: Arc<Chosen>,
    preview: Preview,
}

/// The result of a restore into a serving cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The number of keys that were written.
    pub written: u64,
    /// A sentence for each topic and each blob that the plan had, but that a client has changed meanwhile.
    pub left_out: Vec<String>,
}

impl Verified {
    /// Compares the selected keys of the backup with those of a cluster. Changes nothing.
    ///
    /// # Errors
    /// If the cluster or the store fails.
    pub async fn plan(&self, client: &Client, selection: Selection) -> Result<Plan> {
        self.store.tracker.run(Box::pin(self.make_plan(client, selection, true))).await
    }

    /// The [`Plan::preview`] for the keys with a prefix.
    ///
    /// # Errors
    /// If the cluster or the store fails.
    pub async fn preview(&self, client: &Client, prefix: &[u8]) -> Result<Preview> {
        Ok(self.plan(client, Selection::prefix(prefix)).await?.preview)
    }

    /// [Restores](Plan::restore) the keys with a prefix without a preview, and returns their number. Each topic or blob
    /// that it leaves out brings a [warning](super::Tracker::take_warnings).
    ///
    /// # Errors
    /// As [`Plan::restore`]. `Invalid` if all that has the prefix is left out.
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
        let preview = Mutex::new(Preview::default());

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
                compare_batch(client, batch, only_missing, &preview)
            };
            chosen = self.catalog(shards, keys, compares_keys || may_have_tickets, compare).await?;
            chosen.compare(client, only_missing).await?;
        }

        let mut preview = std::mem::take(&mut *lock(&preview));
        preview.keys += chosen.keys() + chosen.present_keys;
        preview.missing += chosen.missing_keys;
        preview.left_out = std::mem::take(&mut chosen.left_out);
        preview.left_out.extend(has_withheld.into_inner().then(|| TICKETS_LEFT_OUT.to_owned()));
        chosen.overwritten.iter().for_each(|manifest| preview.record_overwritten(manifest.clone()));
        Ok(Plan { verified: self.clone(), selection, chosen: Arc::new(chosen), preview })
    }

    /// Reads shards, and chooses the whole topics and blobs among some keys. If `gives_others`, the work gets all other
    /// entries of these keys.
    pub(super) async fn catalog<F: Future<Output = Result<()>>>(
        &self,
        shards: Range<usize>,
        keys: Keys,
        gives_others: bool,
        work: impl Fn(Vec<KeyEntry>) -> F,
    ) -> Result<Chosen> {
        let catalog = Arc::new(Mutex::new(Catalog::default()));
        let shared = Arc::clone(&catalog);
        let wants: Filter = Arc::new(move |key, value| {
            let is_selected = keys.contains(key);
            let is_part = may_have_parts(key) && lock(&shared).note(key, value, is_selected);
            is_selected && !is_part && gives_others
        });
        self.each_batch(shards, &wants, 1, work).await?;
        Ok(std::mem::take(&mut *lock(&catalog)).choose())
    }

    /// Reads several shards at once, and works on so many batches of each at once.
    async fn each_batch<F: Future<Output = Result<()>>>(
        &self,
        shards: Range<usize>,
        wants: &Filter,
        at_once: usize,
        work: impl Fn(Vec<KeyEntry>) -> F,
    ) -> Result<()> {
        let work_on = |at| self.batches(at, wants).try_for_each_concurrent(at_once, &work);
        stream::iter(shards).map(work_on).buffer_unordered(self.store.jobs).try_collect().await
    }

    fn only_shard(&self, selection: &Selection) -> Result<Range<usize>> {
        self.shard_of(&selection.bytes).map(|at| at..at + 1)
    }
}

async fn compare_batch(
    client: &Client,
    batch: Vec<KeyEntry>,
    only_missing: bool,
    preview: &Mutex<Preview>,
) -> Result<()> {
    lock(preview).keys += batch.len() as u64;
    let comparisons = stream::iter(batch).map(|entry| compare(client, entry, only_missing, preview));
    comparisons.buffer_unordered(CONCURRENT_GETS_MAX).try_collect().await
}

async fn compare(client: &Client, entry: KeyEntry, only_missing: bool, preview: &Mutex<Preview>) -> Result<()> {
    let present = client.get(&entry.key).consistency(Consistency::Linearizable).await?;
    match present {
        None => lock(preview).missing += 1,
        Some(_) if only_missing => {}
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
    /// The changes that it would have made when it was planned.
    #[must_use]
    pub fn preview(&self) -> &Preview {
        &self.preview
    }

    /// Writes the keys over those of the cluster. Keys that the backup lacks stay. Clients see the keys come one by one,
    /// and each topic and blob at once.
    ///
    /// The client's user must be able to write the keys. For a backup of another cluster it must be an administrator
    /// too, since revisions first leap above those of that cluster.
    ///
    /// # Errors
    /// If the cluster or the store fails. Some keys may be written then, and the same plan may be restored again.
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
