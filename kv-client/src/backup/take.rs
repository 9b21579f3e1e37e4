//! Takes a backup: locks the store, creates a consistent [cut](kv_core::backup) of all shards, copies the files that
//! aren't in the store yet, and writes the manifest. If a node fails along the way, the backup creates a new cut and
//! reuses the files that were already copied.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
    ops::Range,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use futures_util::{
    StreamExt, TryStreamExt,
    future::{join3, try_join_all},
    stream,
};
use kv_core::{
    backup::{
        AppliedState, BackupAnswer, BackupStep, CHUNK_BYTES_MAX, Call, CutId, FileDescription, FileHashVerifier,
        KEEP_MICROS, OfferedFiles, ShardCut,
    },
    error::{Error as CoreError, ErrorKind},
    types::{META_SHARD, NodeId, ShardId},
};
use kv_proto::{convert::unexpected_answer, limits::BACKUP_READS_MAX, v1};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{
    CLEAN_UP_WAIT,
    cut::{CompletedCut, CutDriver},
    error::{Error, Result},
    store::{
        Store,
        failure::Failure,
        files::Search,
        lock::StoreLock,
        manifest::{Backup, FORMAT_NEWEST, Hex, Manifest, Shard},
        predecessor::Predecessor,
        prune::PruneOptions,
        retention::Retention,
        upload::Uploads,
    },
};
use crate::{admin::backup_calls::Nodes, api::client::Client, model::poison::lock};

/// The default for [`BackupOptions::bytes_per_second`].
pub const BYTES_PER_SECOND_DEFAULT: u64 = 64 * 1024 * 1024;
/// Maximum number of shards copied concurrently. Each uses at most 25 MiB of memory.
const CONCURRENT_SHARDS_MAX: usize = 4;
/// Number of attempts without progress after which a backup fails. Each attempt starts from a new checkpoint of the
/// cluster, and makes progress if it finishes copying a shard that no earlier attempt finished.
const CUTS_WITHOUT_PROGRESS_MAX: usize = 8;
/// Number of attempts to read a file from a node. If they all fail, the backup starts over from a new checkpoint of the
/// cluster, and prefers other replicas.
const READ_ATTEMPTS: usize = 3;
/// Maximum number of attempts to upload a file, if the upload times out or its connection fails.
const UPLOAD_ATTEMPTS: usize = 3;
const RENEW_INTERVAL: Duration = Duration::from_micros(KEEP_MICROS / 6);
/// Timeout for the periodic requests that keep the nodes from discarding the checkpoints being backed up. One
/// unresponsive node delays the next renewal on all other nodes by this long.
const RENEW_TIMEOUT: Duration = Duration::from_micros(KEEP_MICROS / 3);

/// Options for taking a backup.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackupOptions {
    /// Number of most recent backups to keep. This is shorthand for setting [`Retention::last`] in [`Self::retention`].
    pub keep: Option<NonZeroUsize>,
    /// Retention rules for this cluster's backups. If any rule is set, the store is [pruned](Store::prune) after the
    /// backup. If the store turns out to be full, it is also pruned, and the backup is retried once.
    pub retention: Retention,
    /// `age` public keys to encrypt the backup to. The identity for any one of these keys can decrypt it. If the list
    /// is empty, the backup is unencrypted.
    pub recipients: Vec<String>,
    /// Whether to fail if the previous backup is encrypted but this one has no recipients. If `false`, that only causes
    /// a warning.
    pub stays_encrypted: bool,
    /// Whether to upload all files again, so that the backup shares no files with earlier backups.
    pub is_full: bool,
    /// Whether to [protect](Store::protect) the new backup from pruning. If the backup completes but can't be
    /// protected, the call still succeeds. [`Backup::is_protected`] is then `false`, and [`Taken::removed`] holds the
    /// error.
    pub is_protected: bool,
    /// Maximum total rate of reads from all nodes, in bytes per second. 0 means unlimited.
    pub bytes_per_second: u64,
    /// Whether to ignore [`Self::bytes_per_second`] until a node serves more than about ten requests per second.
    pub is_unlimited_while_idle: bool,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self {
            keep: None,
            retention: Retention::default(),
            recipients: Vec::new(),
            stays_encrypted: false,
            is_full: false,
            is_protected: false,
            bytes_per_second: BYTES_PER_SECOND_DEFAULT,
            is_unlimited_while_idle: false,
        }
    }
}

/// The result of successfully taking a backup.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Taken {
    /// The newly created backup.
    pub backup: Backup,
    /// Number of bytes that were read from the nodes.
    pub sent_bytes: u64,
    /// The longest time for which the backup paused writes.
    pub pause: Duration,
    /// Number of older backups that were pruned, or the error that prevented pruning.
    pub removed: Result<usize>,
    /// Whether the cluster recorded the time of this backup, for display in `kv status`.  
    pub is_noted: bool,
}

/// The state of a backup that is in progress.
struct BackupRun<'a> {
    store: &'a Store,
    nodes: Nodes,
    cuts: CutDriver,
    uploads: Uploads<'a>,
    options: &'a BackupOptions,
    search: Search,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Replicas whose files couldn't be copied. Later attempts of this backup only use them as a last resort.
    failed: BTreeSet<(ShardId, NodeId)>,
    /// Shards that were completely copied in any attempt of this backup.
    copied: BTreeSet<ShardId>,
    /// The earliest time at which the backup's rate limit allows the next read from a node.
    next_read: Option<Instant>,
    sent_bytes: u64,
}

/// The replica from which a backup copies a shard. Includes a summary of the shard's state at the backed-up log index,
/// and the replica's list of checkpoint files.
struct Source {
    cut: CutId,
    shard: ShardId,
    node: NodeId,
    state: AppliedState,
    offer: OfferedFiles,
}

impl Store {
    /// Takes a backup while the cluster keeps serving requests. Every shard must have a leader, and the client's user
    /// needs the backup permission.
    ///
    /// The backup continues as long as it makes progress. It fails if the nodes make no progress for a minute, or for
    /// the client's deadline if that is longer.
    ///
    /// Writes are paused briefly while the shards are checkpointed. The nodes resume writes automatically, and the
    /// backup reflects a single point in time.
    ///
    /// Files are copied as the nodes store them, so compressed files stay compressed. Up to eight 8 MiB parts are
    /// uploaded concurrently, with the checksums that S3 Object Lock requires. Without delete permission on the store,
    /// the backup succeeds with a warning.
    ///
    /// # Errors
    /// An error means that no backup was created, unless the store failed on the very last write, in which case the
    /// backup may exist. Fails with `Invalid` if the previous backup shows that the client is connected to nodes that
    /// were left out when the cluster was recovered.
    pub async fn back_up(&self, client: &Client, options: &BackupOptions) -> Result<Taken> {
        self.take(client, options, Search::WholeStore).await
    }

    /// Takes a backup like [`Self::back_up`], but in a time that barely depends on the number of backups in the store,
    /// which suits frequent backups. It only reuses files from the previous backup, and only prunes if the store is
    /// full. Call [`Self::back_up`] every few minutes as well, and after any failure.
    ///
    /// # Errors
    /// Same as [`Self::back_up`].
    pub async fn back_up_quickly(&self, client: &Client, options: &BackupOptions) -> Result<Taken> {
        self.take(client, options, Search::Predecessor).await
    }

    /// Waits until the cluster can be backed up, without locking the backup store. As a side effect, every shard writes
    /// a checkpoint.
    ///
    /// Call this before retrying a backup that failed because of the cluster. An immediate retry would hold the store's
    /// lock for as long as it waits for a quorum.
    ///
    /// # Errors
    /// Fails if the nodes reject the request, or make no progress for as long as [`Self::back_up`] would wait.
    pub async fn wait_for_cluster(&self, client: &Client) -> Result<()> {
        self.tracker.begin("waiting for the cluster", 0);
        let nodes = Nodes::of(client).await?;
        let cuts = CutDriver::default();
        let completed_cut = self.tracker.run(Box::pin(cuts.make(&nodes, &|_, _, _| Duration::ZERO))).await;
        cuts.release(&nodes).await;
        completed_cut.map(drop)
    }

    async fn take(&self, client: &Client, options: &BackupOptions, search: Search) -> Result<Taken> {
        let nodes = Nodes::of(client).await?;
        let uploads = Uploads::new(self, nodes.cluster_id(), &options.recipients)?;
        let mut run = BackupRun {
            store: self,
            nodes,
            cuts: CutDriver::default(),
            uploads,
            options,
            search,
            state: Mutex::default(),
        };

        self.take_was_full();
        let error = match run.under_lock().await {
            Err(error @ Error::Store(_)) if self.take_was_full() && !run.prune_options().retention.keeps_all() => error,
            ended => return ended,
        };

        // Prune now. If only successful backups pruned, a full store would stay full permanently.
        let Ok(pruned) = self.lock_and_prune(&run.prune_options()).await else { return Err(error) };
        if pruned.freed_bytes == 0 {
            return Err(error);
        }
        self.tracker.warn(format!("{} was full, so it was pruned before the backup", self.url));
        // The lock was released in between, so the files from the first attempt must be checked against a full listing.
        run.search = Search::WholeStore;
        let taken = run.under_lock().await?;
        Ok(Taken { removed: taken.removed.clone().map(|count| count + pruned.removed.len()), ..taken })
    }
}

impl BackupRun<'_> {
    async fn under_lock(&self) -> Result<Taken> {
        let store_lock = StoreLock::new(self.store);
        let mut written = None;
        let mut is_noted = false;
        let work = async {
            let predecessor = self.store.predecessor(self.nodes.cluster_id(), &store_lock).await?;
            self.prepare(predecessor.backup.as_ref()).await?;
            let backup = written.insert(self.write_backup(&predecessor, &store_lock).await?);
            if self.options.is_protected {
                self.store.protect_under_lock(backup).await?;
            }
            is_noted = self.record_backup_time(backup).await;
            self.prune(&store_lock).await
        };
        let removed = self.store.tracker.run(store_lock.hold(Box::pin(work))).await;

        let clean_up = join3(self.cuts.release(&self.nodes), self.uploads.abort_unfinished(), store_lock.release());
        let _or_later = timeout(CLEAN_UP_WAIT, clean_up).await;

        let Some(backup) = written else { return Err(removed.expect_err("the work writes a manifest, or fails")) };
        let sent_bytes = lock(&self.state).sent_bytes;
        Ok(Taken { backup, sent_bytes, pause: self.cuts.longest_hold(), removed, is_noted })
    }

    /// Checks and prepares the store, and finds reusable files, before the backup puts any load on the cluster.
    async fn prepare(&self, predecessor: Option<&Backup>) -> Result<()> {
        if let Some(last) = predecessor.filter(|last| last.is_encrypted && self.options.recipients.is_empty()) {
            let what = format!("the last backup in {} is encrypted to {}", self.store.url, last.recipients());
            if self.options.stays_encrypted {
                let advice = "name the key with --encrypt-to, or add --no-encryption";
                return Err(Error::Invalid(format!("{what}; {advice}")));
            }
            self.store.tracker.warn(format!("{what}, but this one is not encrypted"));
        }

        self.uploads.prepare(self.search).await?;
        if predecessor.is_none() {
            self.store.record_orphans().await?;
        }
        if !self.options.is_full {
            self.uploads.find_earlier(predecessor, self.search).await?;
        }
        Ok(())
    }

    /// Creates a consistent checkpoint of all shards, copies its files to the backup store and writes the manifest.
    /// Starts over with a new checkpoint if a node fails or files disappear from the store.
    async fn write_backup(&self, predecessor: &Predecessor, store_lock: &StoreLock<'_>) -> Result<Backup> {
        let mut unproductive_cuts = 0;
        loop {
            self.store.tracker.begin("making checkpoints", 0);
            let CompletedCut { id, span, parts } =
                self.cuts.make(&self.nodes, &|shard, node, offer| self.copy_time(shard, node, offer)).await?;
            let revisions = parts.values().filter(|part| part.state.arc.is_some()).map(|part| part.state.revision.0);
            self.store.check_successor(predecessor, self.nodes.cluster_id(), revisions.max().unwrap_or(0))?;

            let sources = self.choose(id, parts).await;
            let copied_before = lock(&self.state).copied.len();

            let error = match self.copy_shards(id, &sources).await {
                Ok(()) => match self
                    .store
                    .write_manifest(self.manifest(&span, &sources), predecessor, self.search, store_lock)
                    .await?
                {
                    Some(backup) => return Ok(backup),
                    None => Error::Store(
                        "files disappear from the store during the backup; make sure that nothing else deletes \
                         them"
                            .to_owned(),
                    ),
                },
                Err(error @ Error::Cluster(_)) => error,
                Err(error) => return Err(error),
            };
            unproductive_cuts += usize::from(lock(&self.state).copied.len() == copied_before);
            if unproductive_cuts == CUTS_WITHOUT_PROGRESS_MAX {
                return Err(error);
            }

            tracing::warn!(%error, "retrying the backup with a new cut");
            self.cuts.release(&self.nodes).await;
            let _or_later = timeout(CLEAN_UP_WAIT, self.uploads.abort_unfinished()).await;
            self.uploads.forget_lost().await?;
        }
    }

    /// Chooses the replica to copy each shard from, preferring the one that needs the fewest bytes uploaded. The other
    /// replicas are told that they can release their checkpoints.
    async fn choose(&self, cut: CutId, parts: BTreeMap<ShardId, ShardCut>) -> Vec<Source> {
        let mut sources = Vec::new();
        let mut releases = Vec::new();
        let mut total_bytes = 0;
        for (shard, ShardCut { state, mut offers, .. }) in parts {
            // Update the expected leader, so that recording the backup's time doesn't wait on an unresponsive preferred
            // leader.
            self.nodes.expect_leader(shard, offers[0].0);
            offers.sort_by_cached_key(|(node, offer)| {
                (lock(&self.state).failed.contains(&(shard, *node)), self.missing_bytes(shard, offer))
            });
            let (node, offer) = offers.remove(0);
            total_bytes += self.missing_bytes(shard, &offer);
            sources.push(Source { cut, shard, node, state, offer });
            releases.extend(offers.into_iter().map(|(node, _)| Call { node, shard, step: BackupStep::Release }));
        }

        self.store.tracker.begin("copying", total_bytes);
        self.nodes.run(cut, releases, CLEAN_UP_WAIT).await;
        sources
    }

    fn missing_bytes(&self, shard: ShardId, offer: &OfferedFiles) -> u64 {
        offer.files.iter().filter(|file| !self.uploads.may_have(shard, file)).map(|file| file.bytes).sum()
    }

    fn copy_time(&self, shard: ShardId, node: NodeId, offer: &OfferedFiles) -> Duration {
        // A fast replica with a corrupt file must not beat a slower replica in every cut.
        if lock(&self.state).failed.contains(&(shard, node)) {
            return Duration::MAX;
        }
        let rate = match self.options.bytes_per_second {
            0 => BYTES_PER_SECOND_DEFAULT,
            limit => limit.min(BYTES_PER_SECOND_DEFAULT),
        };
        Duration::from_micros(self.missing_bytes(shard, offer).saturating_mul(1_000_000) / rate)
    }

    async fn copy_shards(&self, cut: CutId, sources: &[Source]) -> Result<()> {
        let renewals = async {
            // Renew immediately the first time, because the offers can already be as old as one round of the cut.
            loop {
                let calls = sources.iter().map(|source| source.call(BackupStep::Renew)).collect();
                self.nodes.run(cut, calls, RENEW_TIMEOUT).await;
                sleep(RENEW_INTERVAL).await;
            }
        };
        let copies = stream::iter(0..sources.len()).map(|at| self.copy_shard(&sources[at]));
        tokio::select! {
            never = renewals => never,
            copied = copies.buffer_unordered(CONCURRENT_SHARDS_MAX).try_collect() => copied,
        }
    }

    async fn copy_shard(&self, source: &Source) -> Result<()> {
        let Source { cut, shard, node, offer, .. } = source;
        let expected_bytes = self.missing_bytes(*shard, offer);
        let reuses: Vec<_> = offer.files.iter().map(|file| self.uploads.reuse(*shard, file)).collect();
        try_join_all(reuses).await?;
        self.store.tracker.expect_more(self.missing_bytes(*shard, offer) - expected_bytes);

        for (number, file) in (0..).zip(&offer.files) {
            if self.uploads.copy_of(*shard, file).is_none() {
                let copied = self.copy_file(source, number, file).await;
                copied.inspect_err(|_| _ = lock(&self.state).failed.insert((*shard, *node)))?;
            }
        }

        lock(&self.state).copied.insert(*shard);
        self.nodes.run(*cut, vec![source.call(BackupStep::Release)], CLEAN_UP_WAIT).await;
        Ok(())
    }

    /// Copies one file from a node to the backup store, restarting the upload after a timeout or a broken connection.
    ///
    /// Each attempt gets the store's full timeout, because a stalled upload can't be distinguished from a slow one any
    /// earlier. If the whole store is unresponsive, renewing the store's lock fails and aborts the backup before all
    /// attempts are used up.
    async fn copy_file(&self, source: &Source, number: u32, file: &FileDescription) -> Result<()> {
        for _ in 1..UPLOAD_ATTEMPTS {
            match self.upload(source, number, file).await? {
                Err(failure) if failure.is_lost_in_transit() => self.store.tracker.expect_more(file.bytes),
                uploaded => return Ok(uploaded?),
            }
        }
        Ok(self.upload(source, number, file).await??)
    }

    /// Makes one attempt to stream a file from a node to the store, verifying its hash. The inner error is a store
    /// failure, and the outer error is any other failure.
    async fn upload(
        &self,
        source: &Source,
        number: u32,
        file: &FileDescription,
    ) -> Result<std::result::Result<(), Failure>> {
        const CALL_BYTES: usize = BACKUP_READS_MAX * CHUNK_BYTES_MAX;
        let mut upload = self.uploads.begin(source.shard, file)?;
        let mut check = FileHashVerifier::new(file);

        for start in (0..file.bytes).step_by(CALL_BYTES) {
            let end = file.bytes.min(start + CALL_BYTES as u64);
            let offsets = (start..end).step_by(CHUNK_BYTES_MAX);
            let calls = offsets.map(|offset| source.call(BackupStep::Read { file: number, offset })).collect();
            self.wait_for_rate(end - start).await;
            for piece in self.read(source.cut, calls).await? {
                check.update(&piece);
                self.store.tracker.add(piece.len());
                if let Err(failure) = upload.write(piece).await {
                    return Ok(Err(failure));
                }
            }
        }

        if !check.is_intact() {
            let what = format!("the file {} of shard {} is corrupt on node {}", file.name, source.shard, source.node);
            return Err(CoreError::not_applied(ErrorKind::Corrupt, what).into());
        }
        Ok(upload.finish().await)
    }

    /// Reads chunks of a checkpoint file from a node, retrying after failures. Without retries, one lost response would
    /// make the backup checkpoint the cluster again, which pauses writes and restarts this file's upload.
    async fn read(&self, cut: CutId, calls: Vec<Call>) -> std::result::Result<Vec<Bytes>, CoreError> {
        let mut retries = self.nodes.retries();
        let mut attempts = 0;
        loop {
            let results = self.nodes.run(cut, calls.clone(), self.nodes.patience / 2).await;
            let pieces = results.into_iter().map(|(_, result)| match result? {
                BackupAnswer::Piece(piece) => Ok(piece),
                _ => Err(unexpected_answer()),
            });
            let error = match pieces.collect::<std::result::Result<_, CoreError>>() {
                Ok(pieces) => return Ok(pieces),
                Err(error) => error,
            };

            attempts += usize::from(error.kind() != ErrorKind::Overloaded);
            if attempts == READ_ATTEMPTS {
                return Err(error);
            }
            retries.after(error).await?;
        }
    }

    async fn wait_for_rate(&self, bytes: u64) {
        let now = Instant::now();
        let is_unlimited = self.options.is_unlimited_while_idle && self.nodes.are_idle();
        let rate = if is_unlimited { 0 } else { self.options.bytes_per_second };
        let micros = (bytes * 1_000_000).checked_div(rate).unwrap_or(0);
        let turn = {
            let mut state = lock(&self.state);
            let turn = state.next_read.map_or(now, |next| next.max(now));
            state.next_read = Some(turn + Duration::from_micros(micros));
            state.sent_bytes += bytes;
            turn
        };
        if turn > now {
            sleep_until(turn).await;
        }
    }

    fn manifest(&self, span: &Range<SystemTime>, sources: &[Source]) -> Manifest {
        let copy_of = |shard, file| self.uploads.copy_of(shard, file).expect("all files of the cut are copied");
        let shards = sources.iter().map(|Source { shard, state, offer, .. }| Shard {
            shard: shard.0,
            arc: state.arc.map(|arc| [arc.first.0, arc.last.0]),
            revision: state.revision.0,
            time: state.time.0,
            digest: Hex(offer.digest.0),
            data_bytes: offer.data_bytes,
            files: offer.files.iter().map(|file| copy_of(*shard, file)).collect(),
        });

        let millis = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        Manifest {
            format: FORMAT_NEWEST,
            cluster: Hex(self.nodes.cluster_id().0),
            millis: millis(span.start),
            // Round up, so that this remains an upper bound.
            span_millis: Some(millis(span.end) + 1 - millis(span.start)),
            recipients: self.uploads.recipients(),
            shards: shards.collect(),
        }
    }

    /// Records the backup's time in the meta shard, and returns whether that succeeded.
    async fn record_backup_time(&self, backup: &Backup) -> bool {
        let request = v1::NoteBackupRequest { age_seconds: backup.time.elapsed().unwrap_or_default().as_secs() };
        let mut retries = self.nodes.retries();
        loop {
            let send =
                |mut node: v1::backup_client::BackupClient<_>, request| async move { node.note_backup(request).await };
            let Err(error) = self.nodes.call_leader(META_SHARD, request, send).await else { return true };
            if retries.after(error).await.is_err() {
                return false;
            }
        }
    }

    /// Applies the retention rules after a successful backup, and returns the number of backups removed. Does nothing
    /// for a backup taken with `Store::back_up_quickly`.
    async fn prune(&self, store_lock: &StoreLock<'_>) -> Result<usize> {
        // The manifest now references the backup's files, so the files from its failed cuts can be deleted.
        let pruning = PruneOptions { spared: BTreeSet::new(), ..self.prune_options() };
        if pruning.retention.keeps_all() || self.search == Search::Predecessor {
            return Ok(0);
        }
        Ok(self.store.prune_with(&pruning, store_lock).await?.removed.len())
    }

    fn prune_options(&self) -> PruneOptions {
        let BackupOptions { keep, retention, .. } = *self.options;
        let retention = Retention { last: retention.last.max(keep.map_or(0, NonZeroUsize::get)), ..retention };
        PruneOptions {
            retention,
            cluster: Some(self.nodes.cluster_id()),
            spared: self.uploads.ready(),
            ..PruneOptions::default()
        }
    }
}

impl Source {
    fn call(&self, step: BackupStep) -> Call {
        Call { node: self.node, shard: self.shard, step }
    }
}
