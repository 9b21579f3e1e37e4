//! Takes a backup: locks the store, makes a [cut](kv_core::backup), copies the files that the store lacks, and writes
//! the manifest. If a node fails meanwhile, another cut follows, which finds the files that were copied.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::join3, stream};
use kv_client::{
    Client,
    admin::backup_calls::{Nodes, lock},
};
use kv_core::{
    backup::{
        AppliedState, BackupAnswer, BackupStep, CHUNK_BYTES_MAX, Call, Cut, CutId, FileCheck, FileDescription,
        KEEP_MICROS, OfferedFiles, ShardCut,
    },
    error::{Error as CoreError, ErrorKind},
    level::Level,
    types::{META_SHARD, NodeId, ShardId},
};
use kv_proto::{convert::unexpected_answer, limits::BACKUP_READS_MAX, v1};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{
    error::{Error, Result},
    store::{
        Store,
        lock::Lock,
        manifest::{Backup, FORMAT, Hex, Manifest, Shard},
        upload::Uploads,
    },
};

/// The default of [`BackupOptions::bytes_per_second`].
pub const BYTES_PER_SECOND_DEFAULT: u64 = 64 * 1024 * 1024;
/// So many shards are copied at once, each with at most 25 MiB of memory.
const SHARDS_AT_ONCE: usize = 4;
/// A backup fails when nodes have lost the files of so many cuts.
const CUTS_MAX: usize = 8;
/// Time to free the store and the nodes. Both do that by themselves within a minute.
const CLEAN_UP_WAIT: Duration = Duration::from_secs(5);

/// How a backup is taken.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackupOptions {
    /// Afterwards keeps only so many backups of this cluster, and removes the files that no backup needs.
    pub keep: Option<NonZeroUsize>,
    /// Public keys of `age`. With any, the files are encrypted, and the identity of each key can read them.
    pub recipients: Vec<String>,
    /// The rate at which all nodes together are read; 0 for no limit.
    pub bytes_per_second: u64,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self { keep: None, recipients: Vec::new(), bytes_per_second: BYTES_PER_SECOND_DEFAULT }
    }
}

/// A backup that was just taken.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Taken {
    /// The backup.
    pub backup: Backup,
    /// Bytes that were read from the nodes.
    pub sent_bytes: u64,
    /// No cut has held transactions over shards back for longer.
    pub pause: Duration,
    /// The number of older backups that were removed, or why that has failed.
    pub removed: Result<usize>,
    /// Whether the cluster has noted the backup's time. It can't below level 3.
    pub is_noted: bool,
}

/// A backup under way.
struct Run<'a> {
    store: &'a Store,
    nodes: Nodes,
    uploads: Uploads<'a>,
    options: &'a BackupOptions,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The steps that end the last cut.
    releases: Option<(CutId, Vec<Call>)>,
    /// Replicas whose files could not be read. They are the last choice.
    failed: BTreeSet<(ShardId, NodeId)>,
    /// The rate allows the next read from then on.
    next_read: Option<Instant>,
    sent_bytes: u64,
    pause: Duration,
}

/// The replica from which a shard is copied.
struct Source {
    cut: CutId,
    shard: ShardId,
    node: NodeId,
    state: AppliedState,
    offer: OfferedFiles,
}

impl Store {
    /// Takes a backup while the cluster serves. Every shard needs a leader, and the client's user the right to backups.
    ///
    /// # Errors
    /// If no backup was made. Only a store that fails at the very last write may have it all the same.
    pub async fn back_up(&self, client: &Client, options: &BackupOptions) -> Result<Taken> {
        let nodes = Nodes::of(client).await?;
        let uploads = Uploads::new(self, nodes.cluster_id(), &options.recipients)?;
        let (run, store_lock) =
            (Run { store: self, nodes, uploads, options, state: Mutex::default() }, Lock::new(self));
        let (mut written, mut is_noted) = (None, false);
        let work = async {
            self.remove_halves().await?;
            run.uploads.look().await?;
            let manifest = run.copy().await?;
            let backup = written.insert(self.write_manifest(manifest, &store_lock).await?);
            is_noted = timeout(CLEAN_UP_WAIT, run.note(backup)).await.unwrap_or(false);
            match options.keep {
                Some(keep) => self.prune(backup, keep, &store_lock).await,
                None => Ok(0),
            }
        };
        let removed = self.tracker.run(store_lock.hold(Box::pin(work))).await;
        let _or_later =
            timeout(CLEAN_UP_WAIT, join3(run.release(), run.uploads.abort_unfinished(), store_lock.release())).await;
        let State { sent_bytes, pause, .. } = *lock(&run.state);
        match written {
            Some(backup) => Ok(Taken { backup, sent_bytes, pause, removed, is_noted }),
            None => Err(removed.expect_err("the work writes a manifest, or fails")),
        }
    }
}

impl Run<'_> {
    /// Brings all files of one cut into the store.
    async fn copy(&self) -> Result<Manifest> {
        let (mut retries, mut cuts) = (self.nodes.retries(), 0);
        loop {
            let (cut, began) = (CutId(fastrand::u64(..)), SystemTime::now());
            let parts = match self.cut(cut).await {
                Ok(parts) => parts,
                Err(error) => {
                    self.release().await;
                    retries.after(error).await?;
                    continue;
                }
            };
            let sources = self.choose(cut, parts).await;
            cuts += 1;
            match self.copy_shards(cut, &sources).await {
                Ok(()) => return self.manifest(began, &sources).await,
                Err(Error::Cluster(error)) if cuts < CUTS_MAX => tracing::warn!(%error, "the backup makes another cut"),
                Err(error) => return Err(error),
            }
            self.release().await;
            let _or_later = timeout(CLEAN_UP_WAIT, self.uploads.abort_unfinished()).await;
            retries = self.nodes.retries();
        }
    }

    async fn cut(&self, id: CutId) -> std::result::Result<BTreeMap<ShardId, ShardCut>, CoreError> {
        self.store.tracker.begin("making checkpoints", 0);
        let (mut cut, mut pause) = (self.nodes.with_map(|map| Some(Cut::new(map.map())))?, Duration::ZERO);
        lock(&self.state).releases = Some((id, cut.releases()));
        loop {
            if let Some(parts) = cut.complete() {
                return Ok(parts.clone());
            }
            let (calls, began) = (cut.calls(), Instant::now());
            let holds =
                calls.iter().any(|call| matches!(call.step, BackupStep::Hold | BackupStep::Mark | BackupStep::Prove));
            let results = self.nodes.run(id, calls).await;
            if holds {
                pause += began.elapsed();
                let mut state = lock(&self.state);
                state.pause = state.pause.max(pause);
            }
            cut.advance(results)?;
        }
    }

    /// Chooses for each shard the replica of which the store lacks least, and releases the others.
    async fn choose(&self, cut: CutId, parts: BTreeMap<ShardId, ShardCut>) -> Vec<Source> {
        let (mut sources, mut releases, mut total_bytes) = (Vec::new(), Vec::new(), 0);
        for (shard, ShardCut { state, mut offers, .. }) in parts {
            let lacking_bytes =
                |offer: &OfferedFiles| self.lacking(shard, offer).iter().map(|(_, file)| file.bytes).sum::<u64>();
            offers.sort_by_cached_key(|(node, offer)| {
                (lock(&self.state).failed.contains(&(shard, *node)), lacking_bytes(offer))
            });
            let (node, offer) = offers.remove(0);
            total_bytes += lacking_bytes(&offer);
            sources.push(Source { cut, shard, node, state, offer });
            releases.extend(offers.into_iter().map(|(node, _)| Call { node, shard, step: BackupStep::Release }));
        }
        self.store.tracker.begin("copying", total_bytes);
        self.nodes.run(cut, releases).await;
        sources
    }

    /// The files that the store lacks, with their numbers.
    fn lacking<'o>(&self, shard: ShardId, offer: &'o OfferedFiles) -> Vec<(u32, &'o FileDescription)> {
        (0..).zip(&offer.files).filter(|(_, file)| self.uploads.copy_of(shard, file).is_none()).collect()
    }

    async fn copy_shards(&self, cut: CutId, sources: &[Source]) -> Result<()> {
        let renewals = async {
            loop {
                sleep(Duration::from_micros(KEEP_MICROS / 6)).await;
                self.nodes.run(cut, sources.iter().map(|source| source.call(BackupStep::Renew)).collect()).await;
            }
        };
        let copies = stream::iter(0..sources.len()).map(|at| self.copy_shard(&sources[at]));
        tokio::select! {
            never = renewals => never,
            copied = copies.buffer_unordered(SHARDS_AT_ONCE).try_collect() => copied,
        }
    }

    async fn copy_shard(&self, source: &Source) -> Result<()> {
        for (number, file) in self.lacking(source.shard, &source.offer) {
            let copied = self.copy_file(source, number, file).await;
            copied.inspect_err(|_| _ = lock(&self.state).failed.insert((source.shard, source.node)))?;
        }
        self.nodes.run(source.cut, vec![source.call(BackupStep::Release)]).await;
        Ok(())
    }

    async fn copy_file(&self, source: &Source, number: u32, file: &FileDescription) -> Result<()> {
        const CALL_BYTES: usize = BACKUP_READS_MAX * CHUNK_BYTES_MAX;
        let (mut upload, mut check) = (self.uploads.begin(source.shard, file)?, FileCheck::new(file));
        for start in (0..file.bytes).step_by(CALL_BYTES) {
            let end = file.bytes.min(start + CALL_BYTES as u64);
            let offsets = (start..end).step_by(CHUNK_BYTES_MAX);
            let calls = offsets.map(|offset| source.call(BackupStep::Read { file: number, offset })).collect();
            self.wait_for_rate(end - start).await;
            for piece in self.read(source.cut, calls).await? {
                check.take(&piece);
                self.store.tracker.add(piece.len());
                upload.write(piece).await?;
            }
        }
        if !check.is_whole() {
            let what = format!("the file {} of shard {} is damaged on node {}", file.name, source.shard, source.node);
            return Err(CoreError::not_applied(ErrorKind::Corrupt, what).into());
        }
        upload.finish().await
    }

    async fn read(&self, cut: CutId, calls: Vec<Call>) -> std::result::Result<Vec<Bytes>, CoreError> {
        let mut retries = self.nodes.retries();
        loop {
            let pieces = self.nodes.run(cut, calls.clone()).await.into_iter().map(|(_, result)| match result? {
                BackupAnswer::Piece(piece) => Ok(piece),
                _ => Err(unexpected_answer()),
            });
            match pieces.collect::<std::result::Result<_, CoreError>>() {
                Err(error) if error.kind() == ErrorKind::Overloaded => retries.after(error).await?,
                pieces => return pieces,
            }
        }
    }

    async fn wait_for_rate(&self, bytes: u64) {
        let now = Instant::now();
        let turn = {
            let mut state = lock(&self.state);
            let micros = (bytes * 1_000_000).checked_div(self.options.bytes_per_second).unwrap_or(0);
            let turn = state.next_read.map_or(now, |next| next.max(now));
            (state.next_read, state.sent_bytes) =
                (Some(turn + Duration::from_micros(micros)), state.sent_bytes + bytes);
            turn
        };
        if turn > now {
            sleep_until(turn).await;
        }
    }

    /// The manifest, with the files as the store lists them now.
    async fn manifest(&self, began: SystemTime, sources: &[Source]) -> Result<Manifest> {
        self.uploads.look().await?;
        let shards = sources.iter().map(|Source { shard, state, offer, .. }| {
            Some(Shard {
                shard: shard.0,
                arc: state.arc.map(|arc| [arc.first.0, arc.last.0]),
                revision: state.revision.0,
                time: state.time.0,
                digest: Hex(offer.digest.0),
                data_bytes: offer.data_bytes,
                files: offer.files.iter().map(|file| self.uploads.copy_of(*shard, file)).collect::<Option<_>>()?,
            })
        });
        let lost = || {
            Error::Store("the store has lost files during the backup; see that nothing else deletes there".to_owned())
        };
        Ok(Manifest {
            format: FORMAT,
            cluster: Hex(self.nodes.cluster_id().0),
            millis: began.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
            recipients: self.uploads.recipients.keys().cloned().collect(),
            shards: shards.collect::<Option<_>>().ok_or_else(lost)?,
        })
    }

    /// Has the meta shard note the backup's time. Returns whether it did.
    async fn note(&self, backup: &Backup) -> bool {
        let request = v1::NoteBackupRequest { age_seconds: backup.time.elapsed().unwrap_or_default().as_secs() };
        let mut retries = self.nodes.retries();
        loop {
            let send =
                |mut node: v1::backup_client::BackupClient<_>, request| async move { node.note_backup(request).await };
            let Err(error) = self.nodes.call_leader(META_SHARD, request, send).await else { return true };
            let can_note = self.nodes.with_map(|map| Some(map.map().members.level >= Level::GENERATIONS)) == Ok(true);
            if !can_note || retries.after(error).await.is_err() {
                return false;
            }
        }
    }

    async fn release(&self) {
        let Some((cut, calls)) = lock(&self.state).releases.take() else { return };
        self.nodes.run(cut, calls).await;
    }
}

impl Source {
    fn call(&self, step: BackupStep) -> Call {
        Call { node: self.node, shard: self.shard, step }
    }
}
