//! Reverts the keys that changed between two backups, using conditional writes from an ordinary client.
//!
//! A first pass verifies both backups and finds the [changes](change), which are kept in memory up to a budget. Shards
//! whose changes don't fit are read again for the preview, and once more for the writes.
//!
//! An undo does not persist its progress. A second run finds that the keys written by the first are already reverted,
//! and skips them.

mod change;
mod comparison;

use std::{
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kv_core::backup::BackupDiff;
use tokio_stream::wrappers::ReceiverStream;

pub use self::change::{ChangeKind, Verdict};
use self::{
    change::Change,
    comparison::{Comparison, Pair},
};
use super::{
    error::{Error, Result},
    live_restore::Selection,
    store::{Store, window::Window},
};
use crate::{api::client::Client, model::poison::lock};

/// Maximum total size of the changes that an undo keeps in memory, in bytes.
const BUFFERED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of keys per shard that an undo reads or writes concurrently. Each value can be up to 1 MiB.
const CONCURRENT_KEYS_MAX: usize = 16;
/// Maximum number of example keys listed in an undo report.
const EXAMPLES_MAX: usize = 10;

/// The changes between two verified backups, ready to be previewed or reverted. Created by [`Store::compare`].
pub struct Undo {
    comparison: Comparison,
    /// The pairs of shards (one from each backup) that the undo processes, each with its changed keys. A pair's changes
    /// are `None` if they did not fit in memory, and must then be read from the backups again.
    pairs: Vec<(Pair, Option<Vec<Change>>)>,
}

/// Key counts from an undo or its preview.
///
/// Keys are counted both by what the undo does with them ([`Verdict`]) and by how they changed between the two backups
/// ([`ChangeKind`]). The second set of counts leaves out the keys that an undo never reverts: those with a time to
/// live, and those that store topics, blobs or WebSocket tickets.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct UndoReport {
    /// Number of keys that were deleted between the two backups.
    pub deleted: u64,
    /// Number of keys that were overwritten between the two backups.
    pub overwritten: u64,
    /// Number of keys that were created between the two backups.
    pub created: u64,
    /// Number of keys that this run reverted or, in a preview, would revert.
    pub undone: u64,
    /// Number of keys that already matched the earlier backup.
    pub already_undone: u64,
    /// Number of keys skipped because they were modified again after the later backup.
    pub changed: u64,
    /// Up to ten of the keys that were modified again after the later backup: the first ten in byte order.
    pub changed_examples: Vec<Bytes>,
    /// Number of keys skipped because they had a time to live.
    pub expiring: u64,
    /// Number of keys skipped because they belong to topics or blobs.
    pub parts: u64,
    /// Number of keys skipped because they store WebSocket access tickets.
    pub tickets: u64,
}

impl Store {
    /// Verifies the two backups of `window`, and finds the keys under `prefix` that differ between them. If other
    /// backups may run concurrently, [pin](Self::pin) both first.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::verify`].
    pub async fn compare(&self, window: &Window, prefix: &[u8]) -> Result<Undo> {
        let without_locks = || BackupDiff::new(Bytes::copy_from_slice(prefix)).with_deadlines();
        let mut comparison = Comparison {
            store: self.clone(),
            window: window.clone(),
            selection: Selection::prefix(prefix),
            diff: Arc::new(without_locks()),
        };
        let budget_bytes = AtomicUsize::new(BUFFERED_BYTES_MAX);

        let mut diff = without_locks();
        let mut pairs = find_changes(&comparison, window.pairs()?, &budget_bytes, |met| diff.absorb(met)).await?;

        // Which locks belong to committed transactions is known only after all shards are read. Shards with such locks
        // were compared without those writes, so compare them again.
        let is_outdated = |pair: Pair| diff.has_committed_locks(&comparison.shards(pair)[1].to_backup_shard());
        let mut outdated = Vec::new();
        for (pair, kept) in pairs.extract_if(.., |(pair, kept)| kept.is_some() && is_outdated(*pair)) {
            budget_bytes.fetch_add(bytes_of(&kept.unwrap_or_default()), Ordering::Relaxed);
            outdated.push(pair);
        }
        comparison.diff = Arc::new(diff);
        pairs.extend(find_changes(&comparison, outdated, &budget_bytes, drop).await?);
        Ok(Undo { comparison, pairs })
    }
}

/// Finds the keys that changed between two backups, comparing several pairs of shards concurrently. Returns each pair
/// with its changes, or with `None` if they don't fit in the memory budget.
///
/// Calls `take_locks` once per pair, with the key locks that in-flight transactions held in those shards.
async fn find_changes(
    comparison: &Comparison,
    pairs: Vec<Pair>,
    budget_bytes: &AtomicUsize,
    mut take_locks: impl FnMut(BackupDiff),
) -> Result<Vec<(Pair, Option<Vec<Change>>)>> {
    let store = &comparison.store;
    let total_bytes = pairs.iter().map(|pair| comparison.stored_bytes(*pair)).fold(0, u64::saturating_add);
    store.tracker.begin("verifying and comparing", total_bytes);

    let read = |pair| {
        comparison.read(pair, move |changes| async move { Ok((pair, buffer_changes(changes, budget_bytes).await)) })
    };
    let found = stream::iter(pairs).map(read).buffer_unordered(store.jobs).map_ok(|(met, found)| {
        take_locks(met);
        found
    });
    comparison.diagnose_failure(store.tracker.run(found.try_collect()).await).await
}

/// Consumes the whole stream of changes, and returns them if they fit in the memory budget. Returns `None` otherwise.
async fn buffer_changes(mut changes: ReceiverStream<Change>, budget_bytes: &AtomicUsize) -> Option<Vec<Change>> {
    let mut kept = Vec::new();
    while let Some(change) = changes.next().await {
        // All calls of this function are polled by the same task, so nothing can change the budget between the load and
        // the store.
        let Some(left_bytes) = budget_bytes.load(Ordering::Relaxed).checked_sub(change.bytes()) else {
            budget_bytes.fetch_add(bytes_of(&kept), Ordering::Relaxed);
            drop(kept);
            // Drain the stream, since the rest of the shard must still be verified.
            changes.count().await;
            return None;
        };
        budget_bytes.store(left_bytes, Ordering::Relaxed);
        kept.push(change);
    }
    Some(kept)
}

fn bytes_of(changes: &[Change]) -> usize {
    changes.iter().map(Change::bytes).sum()
}

impl Undo {
    /// Returns whether either backup contains a key with the requested prefix. If neither does, the prefix is probably
    /// mistyped.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        self.comparison.diff.has_keys()
    }

    /// Reports what [`Self::apply`] would do now, without writing anything. Calls `list` for each changed key, in no
    /// particular order.
    ///
    /// # Errors
    /// Fails if a request to the cluster or the store fails. Returns `Invalid` if the backups come from a different
    /// cluster.
    pub async fn preview(&self, client: &Client, list: impl Fn(&[u8], ChangeKind, Verdict)) -> Result<UndoReport> {
        let list = &list;
        let check = |change: Change| async move {
            change.check(client).await.inspect(|verdict| list(&change.key, change.kind, *verdict))
        };
        self.each_change(client, "checking", check).await
    }

    /// Reverts the changed keys to their state in the earlier backup, with a separate write for each key. Keys that
    /// were modified again after the later backup are skipped and counted.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::preview`]. Some keys may already be reverted by then; running an undo with
    /// the same two backups reverts the rest.
    pub async fn apply(&self, client: &Client) -> Result<UndoReport> {
        self.each_change(client, "undoing", |change| async move { change.undo(client).await }).await
    }

    async fn each_change<F: Future<Output = Result<Verdict>>>(
        &self,
        client: &Client,
        doing: &'static str,
        work: impl Fn(Change) -> F,
    ) -> Result<UndoReport> {
        let Comparison { store, window, .. } = &self.comparison;
        if client.cluster_id().await? != window.later.cluster {
            return Err(Error::Invalid("the backups belong to another cluster; check the endpoints".to_owned()));
        }
        let bytes = self.pairs.iter().map(|(pair, kept)| match kept {
            Some(kept) => bytes_of(kept) as u64,
            None => self.comparison.stored_bytes(*pair),
        });
        store.tracker.begin(doing, bytes.sum());

        let report = &Mutex::new(UndoReport::default());
        let work_and_record = |change: Change| {
            let working = work(change.clone());
            async move { working.await.map(|verdict| lock(report).record(change, verdict)) }
        };
        let pairs = stream::iter(0..self.pairs.len()).map(Ok);
        let all = pairs.try_for_each_concurrent(store.jobs, |at| self.each_of_pair(at, &work_and_record));
        self.comparison.diagnose_failure(store.tracker.run(all).await).await?;
        Ok(std::mem::take(&mut *lock(report)))
    }

    async fn each_of_pair<F: Future<Output = Result<()>>>(&self, at: usize, work: impl Fn(Change) -> F) -> Result<()> {
        let (pair, kept) = &self.pairs[at];
        let Some(kept) = kept else {
            let work_on =
                |changes: ReceiverStream<Change>| changes.map(Ok).try_for_each_concurrent(CONCURRENT_KEYS_MAX, work);
            return self.comparison.read(*pair, work_on).await.map(drop);
        };

        let tracked = |change: Change| {
            self.comparison.store.tracker.add(change.bytes());
            work(change)
        };
        stream::iter(kept.iter().cloned()).map(Ok).try_for_each_concurrent(CONCURRENT_KEYS_MAX, tracked).await
    }
}

impl fmt::Debug for Undo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Window { earlier, later } = &self.comparison.window;
        f.debug_struct("Undo").field("from", &earlier.id).field("to", &later.id).finish_non_exhaustive()
    }
}

impl UndoReport {
    fn record(&mut self, change: Change, verdict: Verdict) {
        match verdict {
            Verdict::Undo => self.undone += 1,
            Verdict::AlreadyUndone => self.already_undone += 1,
            Verdict::Changed => {
                self.changed += 1;
                self.changed_examples.push(change.key);
                self.changed_examples.sort();
                self.changed_examples.truncate(EXAMPLES_MAX);
            }
            Verdict::Expiring => self.expiring += 1,
            Verdict::Part => self.parts += 1,
            Verdict::Ticket => self.tickets += 1,
        }

        if matches!(verdict, Verdict::Undo | Verdict::AlreadyUndone | Verdict::Changed) {
            match change.kind {
                ChangeKind::Deleted => self.deleted += 1,
                ChangeKind::Overwritten => self.overwritten += 1,
                ChangeKind::Created => self.created += 1,
            }
        }
    }
}
