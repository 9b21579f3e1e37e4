//! Restores a whole backup into an empty cluster, whatever its nodes and shards.
//!
//! 1. The meta shard notes the restore. From then on only the same backup goes on with it.
//! 2. Every shard closes to writes. Only now a scan can prove that the cluster is empty; otherwise the restore ends.
//! 3. Every shard closes to reads too, and its revisions leap above all that the old cluster can have given.
//! 4. The backup's shards are written one after the other, and the meta shard notes each.
//! 5. Every shard opens, and the meta shard notes the end.
//!
//! Each step may be repeated, so a restore that was interrupted goes on from the last note.

use std::{
    collections::BTreeMap,
    time::{SystemTime, UNIX_EPOCH},
};

use futures_util::{StreamExt, TryStreamExt, future::join_all, stream};
use kv_client::{Client, Consistency, admin::backup_calls::Nodes, text::shown};
use kv_core::{
    backup::{BackupEntry, Restore, cover_the_ring},
    error::{Error as CoreError, ErrorKind},
    leap::Leap,
    ring,
    shard_map::Arc,
    types::{META_SHARD, ShardId, Ttl},
};
use kv_proto::{
    convert::{arc_from_wire, restore_from_wire, restore_to_wire},
    v1,
};

use super::{
    error::{Error, Result},
    store::manifest::Backup,
    verify::Verified,
};

/// So many batches of entries, or notes, are under way at once.
const AT_ONCE: usize = 16;

/// Checks that a cluster would take a whole backup now, which is quicker than to verify that. Changes nothing.
///
/// # Errors
/// As [`Verified::restore`].
pub async fn check_restore(client: &Client, backup: &Backup) -> Result<()> {
    next_restore(client, &Nodes::of(client).await?, backup).await.map(drop)
}

/// Gives up the restore that is under way, and opens the cluster with the keys that were written so far. Returns false
/// if none was under way.
///
/// # Errors
/// If the cluster refuses, or does not answer.
pub async fn cancel_restore(client: &Client) -> Result<bool> {
    let nodes = Nodes::of(client).await?;
    // First, so that the other shards open even if one has no leader.
    let last = last_restore(&nodes).await?;
    if last.is_running() {
        cancel(&nodes, last).await?;
    }
    // After a recovery the meta shard may not know of a restore that still closes a shard.
    let mut running = note_everywhere(&nodes, Restore::default(), 0).await?;
    running.retain(Restore::is_running);
    running.sort_by_key(|restore| (restore.number, restore.backup));
    running.dedup_by_key(|restore| (restore.number, restore.backup));
    for restore in &running {
        cancel(&nodes, *restore).await?;
    }
    Ok(last.is_running() || !running.is_empty())
}

impl Verified {
    /// Restores all keys into a cluster that has none, or goes on with that. Returns the number of keys that this call
    /// has written. The client's user must be an administrator who may write all keys.
    ///
    /// # Errors
    /// `Invalid` if the cluster has keys, or restores another backup. Once a restore has begun, the cluster serves no
    /// client until this call succeeds, or [`cancel_restore`] does.
    pub async fn restore(&self, client: &Client) -> Result<u64> {
        let restoring = async {
            let (nodes, shards) = (Nodes::of(client).await?, &self.backup.manifest.shards);
            let restore = self.close(client, &nodes).await?;
            advance(&nodes, restore).await?;
            note_everywhere(&nodes, restore, self.floor()).await?;
            let (first, mut written) = ((restore.progress - Restore::WRITING) as usize, 0);
            self.store.tracker.begin("restoring", shards.iter().skip(first).map(|shard| shard.stored_bytes()).sum());
            for at in first..shards.len() {
                written += self.each_batch(at, b"", AT_ONCE, |batch| put(&nodes, restore, batch)).await?;
                advance(&nodes, Restore { progress: Restore::WRITING + at as u64 + 1, ..restore }).await?;
            }
            end(&nodes, restore).await.map(|()| written)
        };
        self.store.tracker.run(Box::pin(restoring)).await
    }

    /// Begins [`Self::restore`]: closes the cluster to writes, and proves it empty. Call it before [`Self::restore_users`], so that
    /// a cluster which refuses the keys gets no users.
    ///
    /// # Errors
    /// As [`Self::restore`].
    pub async fn begin_restore(&self, client: &Client) -> Result<()> {
        self.store.tracker.run(Box::pin(async { self.close(client, &Nodes::of(client).await?).await.map(drop) })).await
    }

    async fn close(&self, client: &Client, nodes: &Nodes) -> Result<Restore> {
        let mut restore = next_restore(client, nodes, &self.backup).await?;
        if restore.progress == Restore::CHECKING {
            close_if_empty(client, nodes, restore, &self.backup).await?;
            restore.progress = Restore::WRITING;
        }
        Ok(restore)
    }

    /// Makes the revisions and write tokens of a serving cluster differ from those of the backup's, by a restore that has ended.
    pub(super) async fn leap(&self, nodes: &Nodes) -> Result<()> {
        let mut restores = note_everywhere(nodes, Restore::default(), 0).await?;
        restores.push(last_restore(nodes).await?);
        if let Some(running) = restores.iter().find(|restore| restore.is_running()) {
            return Err(in_the_way(*running));
        }
        let number = restores.iter().map(|restore| restore.number).max().unwrap_or(0).saturating_add(1);
        let ended = Restore { number, backup: 0, progress: Restore::ENDED };
        // The meta shard decides between this and a whole restore that begins now.
        match note(nodes, META_SHARD, ended, 0).await?.1 {
            other if other.is_running() => Err(in_the_way(other)),
            _ => note_everywhere(nodes, ended, self.floor()).await.map(drop),
        }
    }

    /// A revision above all that the backup's cluster can have given, also after the backup.
    fn floor(&self) -> u64 {
        let highest = self.backup.manifest.shards.iter().map(|shard| shard.revision).max().unwrap_or(0);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Leap::new(now.as_micros() as u64, fastrand::u64(..)).from(highest)
    }
}

/// The restore of this backup that is under way, or else a new one.
async fn next_restore(client: &Client, nodes: &Nodes, backup: &Backup) -> Result<Restore> {
    let (id, mut highest) = (u64::from_str_radix(&backup.id, 16).unwrap_or_default(), 0);
    if !last_restore(nodes).await?.is_running() {
        // A cluster that is plainly in use is not closed, not even for a moment.
        check_empty(client, nodes, backup).await?;
        // After a recovery a shard may know a later restore than the meta shard.
        let restores = note_everywhere(nodes, Restore::default(), 0).await?;
        highest = restores.iter().map(|restore| restore.number).max().unwrap_or(0);
    }
    // Read again: a restore that has begun meanwhile must not be replaced by a higher number.
    match last_restore(nodes).await? {
        last if !last.is_running() => {
            Ok(Restore { number: highest.max(last.number).saturating_add(1), backup: id, progress: Restore::CHECKING })
        }
        last if last.backup == id && last.progress < Restore::CANCELLED => Ok(last),
        last => Err(in_the_way(last)),
    }
}

/// Closes all shards to writes. Opens them again if a client has written before that.
async fn close_if_empty(client: &Client, nodes: &Nodes, restore: Restore, backup: &Backup) -> Result<()> {
    advance(nodes, restore).await?;
    note_everywhere(nodes, restore, 0).await?;
    let checked = check_empty(client, nodes, backup).await;
    if matches!(checked, Err(Error::Invalid(_))) {
        cancel(nodes, restore).await?;
    }
    checked
}

async fn check_empty(client: &Client, nodes: &Nodes, backup: &Backup) -> Result<()> {
    let scan = client.scan_prefix("").consistency(Consistency::Linearizable).keys_only().limit(1);
    let Some(first) = scan.stream().next().await.transpose()? else { return Ok(()) };
    let (cluster, key) = (nodes.cluster_id(), shown(&first.key[..first.key.len().min(64)]));
    let origin =
        if cluster == backup.cluster { "this cluster".to_owned() } else { format!("cluster {}", backup.cluster) };
    Err(Error::Invalid(format!(
        "cluster {cluster} is not empty: it has the key \"{key}\". The backup is of {origin}. Check the endpoints; to write over \
         keys, use --prefix PREFIX, or --prefix '' for all"
    )))
}

fn in_the_way(Restore { backup, progress, .. }: Restore) -> Error {
    Error::Invalid(match progress {
        Restore::ENDED => "another `kv restore` has finished or cancelled this restore".to_owned(),
        Restore::CANCELLED => {
            "a restore is half cancelled, by a person or a recovery; finish that with `kv restore --cancel`".to_owned()
        }
        _ => format!(
            "the cluster is restoring another backup; go on with --at {backup:016x}, or give that up with `kv restore --cancel`"
        ),
    })
}

/// Has the meta shard note the progress, and checks that this is still the restore under way.
async fn advance(nodes: &Nodes, restore: Restore) -> Result<()> {
    let (_, noted) = note(nodes, META_SHARD, restore, 0).await?;
    let is_same = (noted.number, noted.backup) == (restore.number, restore.backup);
    if is_same && noted.progress < Restore::CANCELLED { Ok(()) } else { Err(in_the_way(noted)) }
}

async fn last_restore(nodes: &Nodes) -> Result<Restore> {
    Ok(note(nodes, META_SHARD, Restore::default(), 0).await?.1)
}

async fn cancel(nodes: &Nodes, restore: Restore) -> Result<()> {
    note(nodes, META_SHARD, Restore { progress: Restore::CANCELLED, ..restore }, 0).await?;
    end(nodes, restore).await
}

async fn end(nodes: &Nodes, restore: Restore) -> Result<()> {
    let ended = Restore { progress: Restore::ENDED, ..restore };
    note_everywhere(nodes, ended, 0).await?;
    note(nodes, META_SHARD, ended, 0).await.map(drop)
}

/// Has all shards with keys take a note, and returns their restores. Their arcs show that no split child was missed.
async fn note_everywhere(nodes: &Nodes, restore: Restore, floor: u64) -> Result<Vec<Restore>> {
    let mut retries = nodes.retries();
    loop {
        let mut shards: Vec<_> = nodes.with_map(|map| Some(map.map().shards.iter().map(|row| row.shard).collect()))?;
        shards.retain(|shard| *shard != META_SHARD);
        let notes = stream::iter(shards).map(|shard| note(nodes, shard, restore, floor));
        let noted: Vec<_> = notes.buffer_unordered(AT_ONCE).try_collect().await?;
        if cover_the_ring(noted.iter().filter_map(|(arc, _)| *arc)) {
            return Ok(noted.into_iter().map(|(_, restore)| restore).collect());
        }
        retries.after(CoreError::not_applied(ErrorKind::StaleEpoch, "a shard is being split")).await?;
    }
}

/// Returns the shard's arc and its restore after the note.
async fn note(nodes: &Nodes, shard: ShardId, restore: Restore, floor: u64) -> Result<(Option<Arc>, Restore)> {
    let request = v1::NoteRestoreRequest { shard: shard.0, restore: Some(restore_to_wire(restore)), floor };
    let mut retries = nodes.retries();
    loop {
        match nodes
            .call_leader(shard, request, |mut node, request| async move { node.note_restore(request).await })
            .await
        {
            Ok(noted) => {
                return Ok((noted.arc.map(arc_from_wire), restore_from_wire(noted.notes.unwrap_or_default().restore)));
            }
            Err(error) => retries.after(error).await?,
        }
    }
}

/// Writes a batch. After a failure it is divided anew, since a shard may have been split.
async fn put(nodes: &Nodes, restore: Restore, batch: Vec<BackupEntry>) -> Result<()> {
    let mut retries = nodes.retries();
    let mut left: Vec<_> = batch.into_iter().map(put_of).collect();
    while !left.is_empty() {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for put in left.drain(..) {
            // While the map has a gap, the meta shard refuses the key.
            let shard = nodes.with_map(|map| Some(map.row_at(ring::position(&put.key))?.shard));
            by_shard.entry(shard.unwrap_or(META_SHARD)).or_default().push(put);
        }
        let calls = by_shard.into_iter().map(|(shard, puts)| async move {
            let request = v1::PutRestoredRequest { shard: shard.0, restore: restore.number, puts: puts.clone() };
            let put =
                nodes.call_leader(shard, request, |mut node, request| async move { node.put_restored(request).await });
            put.await.err().map(|error| (puts, error))
        });
        let (failed, errors): (Vec<_>, Vec<_>) = join_all(calls).await.into_iter().flatten().unzip();
        left = failed.concat();
        if let Some(error) = errors.into_iter().next() {
            retries.after(error).await?;
        }
    }
    Ok(())
}

fn put_of(BackupEntry { key, entry, ttl }: BackupEntry) -> v1::Mutation {
    let (key, value) = (key.as_bytes().clone(), entry.value.as_bytes().clone());
    v1::Mutation { key, value, ttl_ms: ttl.map_or(0, Ttl::millis), ..v1::Mutation::default() }
}
