//! Restores a full backup into an empty cluster, which can have any number of nodes and shards.
//!
//! 1. The meta shard records the restore. From then on, the restore can only be continued with the same backup.
//! 2. Every shard starts rejecting writes. Only then can a scan prove that the cluster is empty. If it isn't, the
//!    restore is aborted.
//! 3. Every shard also starts rejecting reads, and bumps its revisions above any that the old cluster could have
//!    issued.
//! 4. Several of the backup's shards are written concurrently. The meta shard records a shard as done once it and all
//!    earlier shards are written. Topics get new ids, which invalidates their subscribers' saved positions.
//! 5. Every shard reopens, and the meta shard records that the restore finished.
//!
//! Each step is idempotent, so an interrupted restore resumes from its last recorded progress.

use std::{
    collections::BTreeMap,
    future::ready,
    ops::Range,
    pin::pin,
    sync::Arc as Shared,
    time::{SystemTime, UNIX_EPOCH},
};

use futures_util::{StreamExt, TryStreamExt, future::join_all, stream};
use kv_common::text::shown;
use kv_core::{
    backup::{Restore, cover_the_ring},
    error::{Error as CoreError, ErrorKind},
    leap::Leap,
    ring,
    shard_map::Arc,
    types::{META_SHARD, ShardId},
};
use kv_proto::{
    convert::{arc_from_wire, restore_from_wire, restore_to_wire},
    v1,
};

use super::{
    entries::Filter,
    error::{Error, Result},
    pacing::Pacing,
    store::manifest::Backup,
    verify::Verified,
};
use crate::{
    admin::backup_calls::Nodes,
    api::client::Client,
    import::with_new_topic_id,
    model::{
        keys::Keys,
        types::{Consistency, KeyEntry},
    },
};

/// Concurrency limit for a full restore. It is used in two places: for the requests that record the restore's progress
/// on each shard, and for the write batches in flight per shard of the backup.
const CONCURRENCY_MAX: usize = 16;
/// The lowest sequence number of a new full restore. A running restore with a lower number was started by release 0.1.7
/// or earlier, and has written topics with their old ids.
const RESTORE_NUMBER_MIN: u64 = 1 << 32;

/// Checks that the cluster would currently accept a full restore of `backup`, without modifying anything. This is
/// faster than verifying the backup.
///
/// # Errors
/// Same as [`Verified::restore`].
pub async fn check_restore(client: &Client, backup: &Backup) -> Result<()> {
    next_restore(client, &Nodes::of(client).await?, backup).await.map(drop)
}

/// Cancels the restore in progress, and reopens the cluster with the keys written so far. Returns `false` if no restore
/// was in progress.
///
/// # Errors
/// Fails if the cluster rejects a request or doesn't respond.
pub async fn cancel_restore(client: &Client) -> Result<bool> {
    let nodes = Nodes::of(client).await?;
    // Cancel the meta shard's restore first, so that the other shards reopen even if one has no leader.
    let last = last_restore(&nodes).await?;
    if last.is_running() {
        cancel(&nodes, last).await?;
    }
    // After a recovery, a shard may still be closed by a restore that the meta shard has no record of.
    let mut running = record_on_all_shards(&nodes, Restore::default(), 0).await?;
    running.retain(Restore::is_running);
    running.sort_by_key(|restore| (restore.number, restore.backup));
    running.dedup_by_key(|restore| (restore.number, restore.backup));
    for restore in &running {
        cancel(&nodes, *restore).await?;
    }
    Ok(last.is_running() || !running.is_empty())
}

impl Verified {
    /// Makes a restore start the cluster's revisions, and therefore its fencing tokens, at `revision` or higher. Choose
    /// a number above every token that was issued, including those after an earlier restore.
    ///
    /// A restore normally derives new revisions from this machine's clock. If the backup's revisions are ahead of the
    /// clock, a full restore and a restore into another cluster fail with `Invalid` unless this minimum is set.
    #[must_use]
    pub fn with_min_revision(self, revision: u64) -> Self {
        Self { min_revision: Some(revision), ..self }
    }

    /// Restores all keys into an empty cluster, or resumes an interrupted restore of this backup. Returns the number of
    /// keys written by this call. The client's user must be an administrator with write permission for all keys.
    ///
    /// For a [salvaged](super::Store::salvage) backup, topics and blobs with missing parts are skipped, each with a
    /// [warning](super::Tracker::take_warnings).
    ///
    /// # Errors
    /// Fails with `Invalid` if the cluster isn't empty or is restoring a different backup, or if the restore needs a
    /// [minimum revision](Self::with_min_revision). Once a restore has started, the cluster doesn't serve clients until
    /// this call or [`cancel_restore`] succeeds.
    pub async fn restore(&self, client: &Client) -> Result<u64> {
        let mut verified = self.clone();
        verified.leave_out_torn_parts().await?;
        verified.left_out[self.left_out.len()..].iter().for_each(|sentence| self.store.tracker.warn(sentence));
        self.store.tracker.run(Box::pin(verified.restore_all(client))).await
    }

    async fn restore_all(&self, client: &Client) -> Result<u64> {
        let wants: Filter = match self.complete_parts.clone() {
            Some(whole) => Shared::new(move |key, value| whole.has(key, value).unwrap_or(true)),
            None => Shared::new(|_, _| true),
        };
        let nodes = Nodes::of(client).await?;
        let restore = self.close(client, &nodes).await?;
        advance(&nodes, restore).await?;
        record_on_all_shards(&nodes, restore, self.revision_floor()?).await?;

        let shards = &self.backup.manifest.shards;
        let first = (restore.progress - Restore::WRITING) as usize;
        self.store.tracker.begin("restoring", shards.iter().skip(first).map(|shard| shard.stored_bytes()).sum());
        let pacing = Pacing::default();
        let write = |at| self.restore_shard(&nodes, &pacing, restore, at, &wants);
        let record_written = |count| self.record_written(&nodes, restore, count);
        let written = write_shards(first..shards.len(), self.store.jobs, write, record_written).await?;

        advance(&nodes, restore).await?;
        end(&nodes, restore).await.map(|()| written)
    }

    /// Records in the cluster's metadata that the backup's first `count` shards have been restored, so that an
    /// interrupted restore can resume from there.
    async fn record_written(&self, nodes: &Nodes, restore: Restore, count: usize) -> Result<()> {
        // Don't record progress for a salvaged backup. Someone may repair the files and resume with the full backup,
        // and that run must not skip any shard.
        if !self.corrupt_shards.is_empty() {
            return Ok(());
        }
        advance(nodes, Restore { progress: Restore::WRITING + count as u64, ..restore }).await
    }

    /// Finds the topics and blobs that are incomplete because some of their keys were in a corrupt shard, and lists
    /// them in [`Self::left_out`]. [`Self::restore`] skips such topics and blobs. If any shard is corrupt, this reads
    /// the whole backup again.
    ///
    /// # Errors
    /// Fails if the backup store can't be read.
    pub async fn leave_out_torn_parts(&mut self) -> Result<()> {
        if self.corrupt_shards.is_empty() || self.complete_parts.is_some() {
            return Ok(());
        }
        self.store.tracker.begin("looking for topics and blobs", self.backup.stored_bytes);
        let mut chosen = self.catalog(self.all_shards(), Keys::all(), false, |_| ready(Ok(()))).await?;
        self.left_out.append(&mut chosen.left_out);
        self.complete_parts = Some(Shared::new(chosen));
        Ok(())
    }

    /// Writes the entries of the backup shard at manifest index `at` to the cluster. Returns the number of keys
    /// written.
    async fn restore_shard(
        &self,
        nodes: &Nodes,
        pacing: &Pacing,
        restore: Restore,
        at: usize,
        wants: &Filter,
    ) -> Result<u64> {
        let salt = topic_salt(nodes, restore);
        let write = |mut batch: Vec<KeyEntry>| async move {
            batch.iter_mut().for_each(|entry| entry.value = with_new_topic_id(&entry.key, entry.value.clone(), salt));
            let keys = batch.len() as u64;
            put(nodes, pacing, restore, batch).await.map(|()| keys)
        };
        let writes = self.batches(at, wants).map_ok(write).try_buffer_unordered(CONCURRENCY_MAX);
        writes.try_fold(0, |all, keys| ready(Ok(all + keys))).await
    }

    /// Prepares the cluster for [`Self::restore`], by blocking client writes and verifying that the cluster is empty.
    /// Call this before [`Self::restore_users`], so that users aren't added to a cluster whose restore would then be
    /// rejected.
    ///
    /// # Errors
    /// Same as [`Self::restore`].
    pub async fn begin_restore(&self, client: &Client) -> Result<()> {
        self.store.tracker.run(Box::pin(async { self.close(client, &Nodes::of(client).await?).await.map(drop) })).await
    }

    async fn close(&self, client: &Client, nodes: &Nodes) -> Result<Restore> {
        self.revision_floor()?;
        let mut restore = next_restore(client, nodes, &self.backup).await?;
        if restore.progress == Restore::CHECKING {
            close_if_empty(client, nodes, restore, &self.backup).await?;
            restore.progress = Restore::WRITING;
        }
        Ok(restore)
    }

    /// Raises a live cluster's revisions above those of the cluster that was backed up. This keeps the two clusters'
    /// revisions, and their tokens for async writes, from colliding.
    ///
    /// A shard raises its revisions whenever it records a restore, so this records an already finished dummy restore on
    /// every shard.
    pub(super) async fn bump_revisions(&self, nodes: &Nodes) -> Result<()> {
        let floor = self.revision_floor()?;
        let mut restores = record_on_all_shards(nodes, Restore::default(), 0).await?;
        restores.push(last_restore(nodes).await?);
        if let Some(running) = restores.iter().find(|restore| restore.is_running()) {
            return Err(conflicting_restore_error(*running));
        }
        let number = restores.iter().map(|restore| restore.number).max().unwrap_or(0).saturating_add(1);
        let ended = Restore { number, backup: 0, progress: Restore::ENDED };
        // The meta shard serializes this with a full restore that starts at the same time.
        match record_on_shard(nodes, META_SHARD, ended, 0).await?.1 {
            other if other.is_running() => Err(conflicting_restore_error(other)),
            _ => record_on_all_shards(nodes, ended, floor).await.map(drop),
        }
    }

    /// Returns a revision higher than any that the backed-up cluster could have issued, even if that cluster kept
    /// running after the backup. Fails if neither the clock nor the operator provides such a bound.
    #[doc(hidden)] // Only for `kv`.
    pub fn revision_floor(&self) -> Result<u64> {
        let highest = self.backup.manifest.shards.iter().map(|shard| shard.revision).max().unwrap_or(0);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let revision_bump = Leap::new(now.as_micros() as u64, fastrand::u64(..));
        Ok(revision_bump.checked(highest, self.min_revision).map_err(Error::Invalid)?.floor)
    }
}

/// Returns the salt that [gives restored topics their new ids](with_new_topic_id). It differs between restores, but
/// stays the same when a restore is resumed.
fn topic_salt(nodes: &Nodes, restore: Restore) -> u32 {
    let hash = ring::position(format!("{} {}", nodes.cluster_id(), restore.number).as_bytes()).0;
    if restore.number < RESTORE_NUMBER_MIN { 0 } else { hash as u32 | 1 }
}

/// Writes `shards` with up to `jobs` running concurrently, and returns the total number of keys written. Whenever a
/// shard and all earlier ones are complete, calls `record_written` with the number of completed shards.
async fn write_shards<W: Future<Output = Result<u64>>, N: Future<Output = Result<()>>>(
    shards: Range<usize>,
    jobs: usize,
    write: impl FnMut(usize) -> W,
    mut record_written: impl FnMut(usize) -> N,
) -> Result<u64> {
    let mut count = shards.start;
    let mut all_keys = 0;

    // Results arrive in shard order, so the recorded progress never passes a shard that is still being written.
    let mut writes = pin!(stream::iter(shards).map(write).buffered(jobs));
    while let Some(keys) = writes.try_next().await? {
        all_keys += keys;
        count += 1;
        record_written(count).await?;
    }
    Ok(all_keys)
}

/// Returns the state of the restore to run: the unfinished restore of `backup` if there is one, or else a new restore.
/// Fails if the cluster isn't empty or a conflicting restore is in progress.
async fn next_restore(client: &Client, nodes: &Nodes, backup: &Backup) -> Result<Restore> {
    let id = u64::from_str_radix(&backup.id, 16).unwrap_or_default();
    let mut highest = 0;
    if !last_restore(nodes).await?.is_running() {
        // Check first, so that a cluster that is obviously in use is never closed, even briefly.
        check_empty(client, nodes, backup).await?;
        // After a recovery, a shard may have a record of a later restore than the meta shard has.
        let restores = record_on_all_shards(nodes, Restore::default(), 0).await?;
        highest = restores.iter().map(|restore| restore.number).max().unwrap_or(0);
    }
    // Read again, so that a restore that started in the meantime isn't superseded by a higher restore number.
    match last_restore(nodes).await? {
        last if !last.is_running() => {
            let number = highest.max(last.number).saturating_add(1).max(RESTORE_NUMBER_MIN);
            Ok(Restore { number, backup: id, progress: Restore::CHECKING })
        }
        last if last.backup == id && last.progress < Restore::CANCELLED => Ok(last),
        last => Err(conflicting_restore_error(last)),
    }
}

/// Blocks client writes on all shards, and then checks that the cluster is empty. If it isn't, cancels the restore,
/// which unblocks the shards, and fails.
async fn close_if_empty(client: &Client, nodes: &Nodes, restore: Restore, backup: &Backup) -> Result<()> {
    advance(nodes, restore).await?;
    record_on_all_shards(nodes, restore, 0).await?;
    let checked = check_empty(client, nodes, backup).await;
    if matches!(checked, Err(Error::Invalid(_))) {
        cancel(nodes, restore).await?;
    }
    checked
}

async fn check_empty(client: &Client, nodes: &Nodes, backup: &Backup) -> Result<()> {
    let scan = client.scan_prefix("").consistency(Consistency::Linearizable).keys_only().limit(1);
    let Some(first) = scan.stream().next().await.transpose()? else { return Ok(()) };
    let cluster = nodes.cluster_id();
    let key = shown(&first.key[..first.key.len().min(64)]);
    let origin =
        if cluster == backup.cluster { "this cluster".to_owned() } else { format!("cluster {}", backup.cluster) };
    Err(Error::Invalid(format!(
        "cluster {cluster} is not empty: it has the key \"{key}\". The backup is of {origin}. Check the endpoints. \
         --only-missing adds the keys that are missing from the cluster, and --prefix PREFIX overwrites keys"
    )))
}

fn conflicting_restore_error(Restore { backup, progress, .. }: Restore) -> Error {
    Error::Invalid(match progress {
        Restore::ENDED => "another `kv restore` has finished or cancelled this restore".to_owned(),
        Restore::CANCELLED => {
            "a restore is partly cancelled, by an operator or a recovery; finish that with `kv restore \
             --cancel`"
                .to_owned()
        }
        _ => format!(
            "the cluster is restoring another backup; resume it with --at {backup:016x}, or cancel it with `kv restore \
             --cancel`"
        ),
    })
}

/// Records the restore's progress in the meta shard, and fails if this is no longer the active restore.
async fn advance(nodes: &Nodes, restore: Restore) -> Result<()> {
    let (_, recorded) = record_on_shard(nodes, META_SHARD, restore, 0).await?;
    let is_same = (recorded.number, recorded.backup) == (restore.number, restore.backup);
    if is_same && recorded.progress < Restore::CANCELLED { Ok(()) } else { Err(conflicting_restore_error(recorded)) }
}

async fn last_restore(nodes: &Nodes) -> Result<Restore> {
    Ok(record_on_shard(nodes, META_SHARD, Restore::default(), 0).await?.1)
}

async fn cancel(nodes: &Nodes, restore: Restore) -> Result<()> {
    record_on_shard(nodes, META_SHARD, Restore { progress: Restore::CANCELLED, ..restore }, 0).await?;
    end(nodes, restore).await
}

async fn end(nodes: &Nodes, restore: Restore) -> Result<()> {
    let ended = Restore { progress: Restore::ENDED, ..restore };
    record_on_all_shards(nodes, ended, 0).await?;
    record_on_shard(nodes, META_SHARD, ended, 0).await.map(drop)
}

/// Records the state of `restore` on every data shard, and returns each shard's resulting restore state. Retries until
/// the hash ranges of the responding shards cover the whole hash ring, so that a shard created by a concurrent split
/// isn't missed.
async fn record_on_all_shards(nodes: &Nodes, restore: Restore, floor: u64) -> Result<Vec<Restore>> {
    let mut retries = nodes.retries();
    loop {
        let mut shards: Vec<_> = nodes.with_map(|map| Some(map.map().shards.iter().map(|row| row.shard).collect()))?;
        shards.retain(|shard| *shard != META_SHARD);
        let recordings = stream::iter(shards).map(|shard| record_on_shard(nodes, shard, restore, floor));
        let recorded: Vec<_> = recordings.buffer_unordered(CONCURRENCY_MAX).try_collect().await?;
        if cover_the_ring(recorded.iter().filter_map(|(arc, _)| *arc)) {
            return Ok(recorded.into_iter().map(|(_, restore)| restore).collect());
        }
        retries.after(CoreError::not_applied(ErrorKind::StaleEpoch, "a shard is being split")).await?;
    }
}

/// Records the state of `restore` on one shard. Returns the shard's hash range and its resulting restore state.
async fn record_on_shard(
    nodes: &Nodes,
    shard: ShardId,
    restore: Restore,
    floor: u64,
) -> Result<(Option<Arc>, Restore)> {
    let request = v1::NoteRestoreRequest { shard: shard.0, restore: Some(restore_to_wire(restore)), floor };
    let mut retries = nodes.retries();
    loop {
        match nodes
            .call_leader(shard, request, |mut node, request| async move { node.note_restore(request).await })
            .await
        {
            Ok(recorded) => {
                return Ok((
                    recorded.arc.map(arc_from_wire),
                    restore_from_wire(recorded.notes.unwrap_or_default().restore),
                ));
            }
            Err(error) => retries.after(error).await?,
        }
    }
}

/// Writes a batch of restored entries to the shards that own them. After a failure, the remaining entries are routed
/// again, since a shard may have split.
async fn put(nodes: &Nodes, pacing: &Pacing, restore: Restore, batch: Vec<KeyEntry>) -> Result<()> {
    // The retry timeout starts at the first failure, so that time spent waiting for the congestion window doesn't
    // count.
    let mut retries = None;
    let mut left: Vec<_> = batch.into_iter().map(put_of).collect();
    while !left.is_empty() {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for put in left.drain(..) {
            // If the shard map has a gap, send the key to the meta shard, which rejects it.
            let shard = nodes.with_map(|map| Some(map.row_at(ring::position(&put.key))?.shard));
            by_shard.entry(shard.unwrap_or(META_SHARD)).or_default().push(put);
        }
        let calls = by_shard.into_iter().map(|(shard, mut puts)| async move {
            let send = |puts| {
                let request = v1::PutRestoredRequest { shard: shard.0, restore: restore.number, puts };
                nodes.call_leader(shard, request, |mut node, request| async move { node.put_restored(request).await })
            };
            let written = pacing.write(shard, &mut puts, nodes.patience, send).await;
            written.err().map(|error| (puts, error))
        });
        let (failed, errors): (Vec<_>, Vec<_>) = join_all(calls).await.into_iter().flatten().unzip();
        left = failed.concat();
        if let Some(error) = errors.into_iter().next() {
            // The pacing already retried this overloaded shard until the timeout.
            if error.kind() == ErrorKind::Overloaded {
                return Err(error.into());
            }
            retries.get_or_insert_with(|| nodes.retries()).after(error).await?;
        }
    }
    Ok(())
}

fn put_of(KeyEntry { key, value, ttl, .. }: KeyEntry) -> v1::Mutation {
    v1::Mutation { key, value, ttl_ms: ttl.map_or(0, |ttl| ttl.as_millis() as u64), ..v1::Mutation::default() }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, time::Duration};

    use super::*;

    /// Simulated time to restore each shard, in seconds. Shard 0 is skipped, as if an interrupted earlier run had
    /// already restored it.
    const SECONDS: [u64; 5] = [0, 9, 1, 5, 2];

    /// Runs `write_shards` with three concurrent jobs, optionally failing one shard. Returns the number of keys written
    /// (`None` on failure) and a log of events.
    async fn write_with_failure_of(failing: Option<usize>) -> (Option<u64>, Vec<String>) {
        let events = &RefCell::new(Vec::new());
        let write = |at: usize| async move {
            tokio::time::sleep(Duration::from_secs(SECONDS[at])).await;
            if failing == Some(at) {
                return Err(Error::Interrupted);
            }
            events.borrow_mut().push(format!("shard {at}"));
            Ok(10)
        };
        let record_written = |count: usize| {
            events.borrow_mut().push(format!("note {count}"));
            ready(Ok(()))
        };
        let keys = write_shards(1..SECONDS.len(), 3, write, record_written).await.ok();
        (keys, events.take())
    }

    #[tokio::test(start_paused = true)]
    async fn a_shard_is_recorded_as_written_only_after_all_earlier_ones() {
        let (keys, events) = write_with_failure_of(None).await;
        assert_eq!(events, ["shard 2", "shard 3", "shard 1", "note 2", "note 3", "note 4", "shard 4", "note 5"]);
        assert_eq!(keys, Some(40));
    }

    #[tokio::test(start_paused = true)]
    async fn recorded_progress_never_passes_a_failed_shard() {
        let (keys, events) = write_with_failure_of(Some(1)).await;
        assert_eq!(events, ["shard 2", "shard 3"]);
        assert_eq!(keys, None);
    }
}
