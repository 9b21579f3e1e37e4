//! Takes a backup: locks the store, makes a [cut](kv_core::backup), copies the files that the store lacks, and writes
//! the manifest. If a node fails meanwhile, another cut follows, which finds the files that were copied.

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
use kv_client::{
    Client,
    admin::backup_calls::{Nodes, lock},
};
use kv_core::{
    backup::{
        AppliedState, BackupAnswer, BackupStep, CHUNK_BYTES_MAX, Call, CutId, FileDescription, FileHashVerifier,
        KEEP_MICROS, OfferedFiles, ShardCut,
    },
    error::{Error as CoreError, ErrorKind},
    level::Level,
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
        manifest::{Backup, FORMAT_NEWEST, Hex, Manifest, Shard, format_for},
        predecessor::Predecessor,
        prune::PruneOptions,
        retention::Retention,
        upload::Uploads,
    },
};

/// The default of [`BackupOptions::bytes_per_second`].
pub const BYTES_PER_SECOND_DEFAULT: u64 = 64 * 1024 * 1024;
/// So many shards are copied at once, each with at most 25 MiB of memory.
const CONCURRENT_SHARDS_MAX: usize = 4;
/// A backup fails after so many cuts of which none has added a shard to those that were copied whole.
const CUTS_WITHOUT_PROGRESS_MAX: usize = 8;
/// A read is sent so many times before the backup turns to another cut, and to other replicas.
const READ_ATTEMPTS: usize = 3;
/// An upload that is lost is begun so many times.
const UPLOAD_ATTEMPTS: usize = 3;
const RENEW_INTERVAL: Duration = Duration::from_micros(KEEP_MICROS / 6);
/// A silent node delays the next renewal of all others by so long.
const RENEW_TIMEOUT: Duration = Duration::from_micros(KEEP_MICROS / 3);

/// How a backup is taken.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackupOptions {
    /// Short for a [`Self::retention`] with this [`Retention::last`].
    pub keep: Option<NonZeroUsize>,
    /// With any rule, the backup afterwards [prunes](Store::prune) the backups of this cluster. If it finds the store
    /// full, it does so too, and tries once more.
    pub retention: Retention,
    /// Public keys of `age`. With any, the files are encrypted, and the identity of each key can read them.
    pub recipients: Vec<String>,
    /// Refuses a backup without recipients if the last one is encrypted. Otherwise that brings only a warning.
    pub stays_encrypted: bool,
    /// Sends all files anew, so that the backup shares none with earlier ones.
    pub is_full: bool,
    /// [Protects](Store::protect) the backup. If only that fails, [`Backup::is_protected`] is false, and [`Taken::removed`]
    /// has the error.
    pub is_protected: bool,
    /// The rate at which all nodes together are read; 0 for no limit.
    pub bytes_per_second: u64,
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
        }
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
    /// No cut has held writes back for longer.
    pub pause: Duration,
    /// The number of older backups that were removed, or why that has failed.
    pub removed: Result<usize>,
    /// Whether the cluster has noted the backup's time. It can't below level 3.
    pub is_noted: bool,
}

/// A backup under way.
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
    /// Replicas whose files could not be read. They are the last choice.
    failed: BTreeSet<(ShardId, NodeId)>,
    /// The shards that any cut has copied whole.
    copied: BTreeSet<ShardId>,
    /// The rate allows the next read from then on.
    next_read: Option<Instant>,
    sent_bytes: u64,
    /// The highest format of a manifest that any file needs which was read from a node.
    manifest_format: Option<u32>,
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
    /// It goes on as long as it makes progress. It fails when the nodes make none for a minute, or for the client's
    /// deadline if that is longer.
    ///
    /// Writes pause briefly. At level 5 the nodes end the pause by themselves, and the backup is of one moment. Below
    /// that level the caller ends it. If the caller dies meanwhile, the nodes do so after eight round trips, but within
    /// 0.5 to 10 s. An attempt that runs out of this time asks for more in the next attempt.
    ///
    /// Files are copied as the nodes store them, so compressed files stay compressed. Up to eight parts of 8 MiB are
    /// uploaded at once, with the checksums that Object Lock needs. Without the right to delete, a backup succeeds with
    /// a warning.
    ///
    /// # Errors
    /// If no backup was made. Only a store that fails at the very last write may have it all the same. `Invalid` if
    /// the last backup shows that the cluster was recovered without these nodes.
    pub async fn back_up(&self, client: &Client, options: &BackupOptions) -> Result<Taken> {
        self.take(client, options, Search::WholeStore).await
    }

    /// The same for frequent backups, in a time that hardly grows with their number. It reuses only the files of the last
    /// backup, and prunes only a full store. Call [`Self::back_up`] every few minutes, and after a failure.
    ///
    /// # Errors
    /// As [`Self::back_up`].
    pub async fn back_up_quickly(&self, client: &Client, options: &BackupOptions) -> Result<Taken> {
        self.take(client, options, Search::Predecessor).await
    }

    /// Waits until the cluster can be backed up, without locking the store. Call it before you retry a backup that the
    /// cluster failed, since a backup holds the lock while it waits for a quorum. It forces a checkpoint of each shard.
    ///
    /// # Errors
    /// If the nodes refuse, or make no progress for as long as [`Self::back_up`] would wait.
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
            Err(error @ Error::Store(_)) if self.take_was_full() && !run.pruning().retention.keeps_all() => error,
            ended => return ended,
        };

        // If only a backup that succeeds pruned, a full store would stay full for good.
        let Ok(pruned) = self.lock_and_prune(&run.pruning()).await else { return Err(error) };
        if pruned.freed_bytes == 0 {
            return Err(error);
        }
        self.tracker.warn(format!("{} was full, so it was pruned before the backup", self.url()));
        // The lock was free meanwhile, so the files of the first try need a full look.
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

    /// Looks at the store before the cluster is troubled.
    async fn prepare(&self, predecessor: Option<&Backup>) -> Result<()> {
        if let Some(last) = predecessor.filter(|last| last.is_encrypted && self.options.recipients.is_empty()) {
            let what = format!("the last backup in {} is encrypted to {}", self.store.url(), last.recipients());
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

    /// Brings all files of one cut into the store, and then their manifest.
    async fn write_backup(&self, predecessor: &Predecessor, store_lock: &StoreLock<'_>) -> Result<Backup> {
        let mut futile_cuts = 0;
        loop {
            self.store.tracker.begin("making checkpoints", 0);
            let CompletedCut { id, span, parts } =
                self.cuts.make(&self.nodes, &|shard, node, offer| self.copy_time(shard, node, offer)).await?;
            let revisions = parts.values().filter(|part| part.state.arc.is_some()).map(|part| part.state.revision.0);
            predecessor.check_successor(self.nodes.cluster_id(), revisions.max().unwrap_or(0))?;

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
                        "the store loses files during the backup; see that nothing else deletes there".to_owned(),
                    ),
                },
                Err(error @ Error::Cluster(_)) => error,
                Err(error) => return Err(error),
            };
            futile_cuts += usize::from(lock(&self.state).copied.len() == copied_before);
            if futile_cuts == CUTS_WITHOUT_PROGRESS_MAX {
                return Err(error);
            }

            tracing::warn!(%error, "the backup makes another cut");
            self.cuts.release(&self.nodes).await;
            let _or_later = timeout(CLEAN_UP_WAIT, self.uploads.abort_unfinished()).await;
            self.uploads.forget_lost().await?;
        }
    }

    /// Chooses for each shard the replica of which the store lacks least, and releases the others.
    async fn choose(&self, cut: CutId, parts: BTreeMap<ShardId, ShardCut>) -> Vec<Source> {
        let mut sources = Vec::new();
        let mut releases = Vec::new();
        let mut total_bytes = 0;
        for (shard, ShardCut { state, mut offers, .. }) in parts {
            // The note of the backup must not wait for a preferred leader that is silent.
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
        // A quick replica with a damaged file must not win every cut against a slow one.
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
            // The offers are up to a round of the cut old, so the first renewal does not wait.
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

    /// An upload that is lost on its way looks like a slow one, and uses up the store's timeout. So it gets another one. If
    /// the whole store is silent, the renewal of the lock ends the backup before that.
    async fn copy_file(&self, source: &Source, number: u32, file: &FileDescription) -> Result<()> {
        for _ in 1..UPLOAD_ATTEMPTS {
            match self.upload(source, number, file).await? {
                Err(failure) if failure.is_loss() => self.store.tracker.expect_more(file.bytes),
                uploaded => return Ok(uploaded?),
            }
        }
        Ok(self.upload(source, number, file).await??)
    }

    /// The inner error is the store's.
    async fn upload(
        &self,
        source: &Source,
        number: u32,
        file: &FileDescription,
    ) -> Result<std::result::Result<(), Failure>> {
        const CALL_BYTES: usize = BACKUP_READS_MAX * CHUNK_BYTES_MAX;
        let mut upload = self.uploads.begin(source.shard, file)?;
        let mut check = FileHashVerifier::new(file);
        let mut needed_format: Option<u32> = None;

        for start in (0..file.bytes).step_by(CALL_BYTES) {
            let end = file.bytes.min(start + CALL_BYTES as u64);
            let offsets = (start..end).step_by(CHUNK_BYTES_MAX);
            let calls = offsets.map(|offset| source.call(BackupStep::Read { file: number, offset })).collect();
            self.wait_for_rate(end - start).await;
            for piece in self.read(source.cut, calls).await? {
                check.update(&piece);
                needed_format = needed_format.or_else(|| Some(format_for(&piece)));
                self.store.tracker.add(piece.len());
                if let Err(failure) = upload.write(piece).await {
                    return Ok(Err(failure));
                }
            }
        }

        if !check.is_intact() {
            let what = format!("the file {} of shard {} is damaged on node {}", file.name, source.shard, source.node);
            return Err(CoreError::not_applied(ErrorKind::Corrupt, what).into());
        }
        self.raise_manifest_format(needed_format);
        Ok(upload.finish().await)
    }

    fn raise_manifest_format(&self, needed: Option<u32>) {
        let mut state = lock(&self.state);
        state.manifest_format = state.manifest_format.max(needed);
    }

    /// Another cut would hold writes up again, and begin this file anew. So one lost answer does not bring it.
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
        let micros = (bytes * 1_000_000).checked_div(self.options.bytes_per_second).unwrap_or(0);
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

        // The files decide, since the map may be older than a rise of the level. Those that were reused need no look: each
        // shard's last file ends at the mark of this cut, so it was read, and no earlier one has a later format.
        let format = lock(&self.state).manifest_format.unwrap_or(FORMAT_NEWEST);
        let millis = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        Manifest {
            format,
            cluster: Hex(self.nodes.cluster_id().0),
            millis: millis(span.start),
            // Rounded up, so that it stays a bound.
            span_millis: Some(millis(span.end) + 1 - millis(span.start)),
            recipients: self.uploads.recipients(),
            shards: shards.collect(),
        }
    }

    /// Has the meta shard note the backup's time. Returns whether it did.
    async fn record_backup_time(&self, backup: &Backup) -> bool {
        let request = v1::NoteBackupRequest { age_seconds: backup.time.elapsed().unwrap_or_default().as_secs() };
        let mut retries = self.nodes.retries();
        loop {
            let send =
                |mut node: v1::backup_client::BackupClient<_>, request| async move { node.note_backup(request).await };
            let Err(error) = self.nodes.call_leader(META_SHARD, request, send).await else { return true };
            let can_note = self.nodes.with_map(|map| Some(map.map().members.level >= Level::BACKUP_NOTES)) == Ok(true);
            if !can_note || retries.after(error).await.is_err() {
                return false;
            }
        }
    }

    /// Returns the number of the backups that it has removed.
    async fn prune(&self, store_lock: &StoreLock<'_>) -> Result<usize> {
        // The manifest names the files of the backup now. Those of its failed cuts may go.
        let pruning = PruneOptions { spared: BTreeSet::new(), ..self.pruning() };
        if pruning.retention.keeps_all() || self.search == Search::Predecessor {
            return Ok(0);
        }
        Ok(self.store.prune_with(&pruning, store_lock).await?.removed.len())
    }

    fn pruning(&self) -> PruneOptions {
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
