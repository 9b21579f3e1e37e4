//! Deletes old backups and their files, except for backups that a restore has *pinned* or an operator has *protected*.
//!
//! A restore writes its pin and then checks that the manifest exists. A prune deletes manifests and then rechecks the
//! pins before it deletes any files. So either the restore fails before it starts, or its files are kept.
//!
//! Manifests are deleted first, then hash markers, then files, and each step is durable before the next starts. So a
//! manifest never outlives its files. A delayed delete that arrives after its lock term can only hit a file without a
//! hash marker, which no backup reuses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use kv_core::{backup::BACKUP_DIRECTORY, types::ClusterId};
use object_store::{ObjectMeta, path::Path};
use tokio::time::timeout;

use super::{
    Store,
    files::{DAMAGED, Files, HASHES, file_of_hash, is_file_name},
    is_hex,
    listing::{At, ID_DIGITS, ListedManifest, MANIFESTS, ORDER, PROTECTED, rank_of},
    lock::{RUNNING, StoreLock, Term, age},
    manifest::Backup,
    orphans::{ORPHAN_DAYS, ORPHANS, Orphans},
    path,
    retention::{Candidate, Retention, kept_by},
};
use crate::{
    admin::format::size,
    backup::{
        CLEAN_UP_WAIT,
        error::{Error, Result},
    },
};

const PIN: &str = "pin-";
/// How long a restore protects (pins) its backup from pruning, measured by the store's clock. The protection remains
/// after the restoring process exits, because an interrupted restore can be resumed later.
const PIN_TIME: Duration = Duration::from_hours(48);
pub(super) const CONCURRENT_DELETES_MAX: usize = 16;
/// Maximum number of attempts to prune a backup store. A prune starts over whenever the store's lock lapses and has to
/// be reacquired.
const PRUNE_ATTEMPTS_MAX: usize = 4;

/// The result of pruning a backup store.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Pruned {
    /// The ids of the backups that were removed, newest first.
    pub removed: Vec<String>,
    /// Number of backups that were kept.
    pub kept: usize,
    /// Total size in bytes of the files that were deleted.
    pub freed_bytes: u64,
}

/// The retention rules and scope of one prune.
#[derive(Default)]
pub(crate) struct PruneOptions {
    pub(crate) retention: Retention,
    /// If set, only this cluster's backups are removed. That way, backing up an empty replacement cluster can't cause
    /// the backups of the lost cluster to be pruned.
    pub(crate) cluster: Option<ClusterId>,
    /// Names of backup files that the prune must keep even though no manifest references them.
    pub(crate) spared: BTreeSet<String>,
    /// Whether to prune even if the backup store has files but no manifests. That is normally an error, because the
    /// manifests may have been lost.
    pub(crate) allows_no_manifest: bool,
    /// Whether to also delete [orphaned files](super::orphans): backup files whose manifests went missing.
    pub(crate) removes_orphans: bool,
}

/// The backups and files that a prune will keep or delete, according to the retention rules.
#[derive(Default)]
struct PrunePlan {
    old: Vec<ListedManifest>,
    kept: BTreeSet<String>,
    /// Names of the files to keep: those referenced by a retained backup, plus those listed in `PruneOptions::spared`.
    needed: BTreeSet<String>,
    expired_orphan_lists: Vec<Path>,
    ended_protections: Vec<Path>,
}

impl PrunePlan {
    fn is_unneeded(&self, file: &str) -> bool {
        is_file_name(file) && !self.needed.contains(file)
    }

    fn unneeded_bytes(&self, files: &Files) -> u64 {
        files.files.iter().filter(|(name, _)| self.is_unneeded(name)).map(|(_, file)| file.size).sum()
    }
}

impl Store {
    /// Protects a backup from pruning for two days, regardless of any [`Retention`]. Call this before a restore if
    /// backups may run concurrently.
    ///
    /// # Errors
    /// Fails with `Store` if the store is read-only, in which case a restore still works. Fails with `Invalid` if the
    /// backup no longer exists.
    pub async fn pin(&self, backup: &Backup) -> Result<()> {
        // Use a unique name, because a prune may be deleting an old pin of this backup right now.
        let name = format!("{PIN}{}-{:016x}", backup.id, fastrand::u64(..));
        self.tracker.run(async { Ok(self.put(RUNNING, &name, "").await?) }).await?;
        self.find(&At::Id(backup.id.clone())).await.map(drop)
    }

    /// Protects a backup from pruning until it is [removed](Self::remove) by id. A protected backup doesn't count
    /// towards any [`Retention`] rule.
    ///
    /// # Errors
    /// Fails with `Invalid` if there is no such backup, or with `Store` if the store fails or a backup is writing to
    /// it.
    pub async fn protect(&self, at: &At) -> Result<Backup> {
        let lock = StoreLock::new(self);
        let protecting = async {
            let mut backup = self.find(at).await?;
            self.protect_under_lock(&mut backup).await?;
            Ok(backup)
        };
        self.with_lock(&lock, Box::pin(protecting)).await
    }

    pub(crate) async fn protect_under_lock(&self, backup: &mut Backup) -> Result<()> {
        self.put(PROTECTED, &backup.id, "").await?;
        backup.is_protected = true;
        Ok(())
    }

    /// Applies the retention rules to each cluster's backups, and deletes all files that no remaining backup needs.
    /// This works even if the store is full. Each cluster's newest usable backup, meaning one that contains keys and
    /// has no known corruption, is always kept.
    ///
    /// # Errors
    /// Fails if a request to the store fails, a backup is being written, a manifest can't be read, or the store has
    /// files but no manifests. The remaining backups are intact after a failure.
    pub async fn prune(&self, retention: &Retention) -> Result<Pruned> {
        self.lock_and_prune(&PruneOptions { retention: *retention, ..PruneOptions::default() }).await
    }

    /// Prunes like [`Self::prune`], but also deletes orphaned files. These are the files found in a store whose
    /// manifests had all gone missing, and an ordinary prune keeps them for 30 days. Protected backups whose manifests
    /// are missing are discarded too.
    ///
    /// # Errors
    /// Fails if a request to the store fails, a backup is being written, or a manifest can't be read.
    pub async fn prune_with_orphans(&self, retention: &Retention) -> Result<Pruned> {
        let pruning = PruneOptions {
            retention: *retention,
            allows_no_manifest: true,
            removes_orphans: true,
            ..PruneOptions::default()
        };
        self.lock_and_prune(&pruning).await
    }

    /// Returns what [`Self::prune`] would remove, without deleting anything.
    ///
    /// # Errors
    /// Fails if the store fails, a manifest can't be read, or the store has files but no manifests.
    pub async fn preview_prune(&self, retention: &Retention) -> Result<Pruned> {
        let pruning = PruneOptions { retention: *retention, ..PruneOptions::default() };
        let previewing = async {
            let files = self.files().await?;
            // Don't acquire the lock, so that read permission is enough.
            let plan = self.plan_prune(&pruning, &files, &StoreLock::new(self)).await?;
            let removed = plan.old.iter().map(|listed| listed.id.clone()).collect();
            Ok(Pruned { removed, kept: plan.kept.len(), freed_bytes: plan.unneeded_bytes(&files) })
        };
        self.tracker.run(Box::pin(previewing)).await
    }

    /// Removes the backups with the given ids, even if they are corrupt or protected, and deletes all files that no
    /// other backup needs.
    ///
    /// # Errors
    /// Same as [`Self::prune`]. Also fails with `Invalid`, without removing anything, if an id matches no backup, or if
    /// a restore has [pinned](Self::pin) one of the backups and `ends_pins` isn't set.
    pub async fn remove(&self, ids: &[String], ends_pins: bool) -> Result<Pruned> {
        let lock = StoreLock::to_free_space(self);
        let removing = async {
            let all = self.manifests().await?;
            let mut to_remove = BTreeMap::new();
            let mut markers = Vec::new();
            for id in ids {
                let listed = self.choose(&all, &At::Id(id.clone()))?;
                to_remove.insert(listed.id.clone(), listed.object.location.clone());
                if listed.is_protected {
                    markers.push(path(PROTECTED, &listed.id));
                }
            }

            let mut pins = self.pins(&lock).await?;
            pins.retain(|pin| to_remove.contains_key(&pin.backup));
            if let Some(Pin { backup, .. }) = pins.iter().find(|pin| pin.is_active && !ends_pins) {
                let advice = "if that restore has finished or was abandoned, add --force";
                return Err(Error::Invalid(format!(
                    "a restore of backup {backup} began within the last two days; {advice}"
                )));
            }
            markers.extend(pins.into_iter().map(|pin| pin.object));
            for object in markers.iter().chain(to_remove.values()) {
                self.delete(object).await?;
            }

            let pruning = PruneOptions { allows_no_manifest: !to_remove.is_empty(), ..PruneOptions::default() };
            let pruned = self.prune_with(&pruning, &lock).await?;
            Ok(Pruned { removed: to_remove.into_keys().collect(), ..pruned })
        };
        self.with_lock(&lock, Box::pin(removing)).await
    }

    /// Acquires the store lock, prunes the store, and releases the lock.
    pub(crate) async fn lock_and_prune(&self, pruning: &PruneOptions) -> Result<Pruned> {
        let lock = StoreLock::to_free_space(self);
        self.with_lock(&lock, Box::pin(self.prune_with(pruning, &lock))).await
    }

    async fn with_lock<T>(&self, lock: &StoreLock<'_>, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = self.tracker.run(lock.hold(work)).await;
        let _or_stale_soon = timeout(CLEAN_UP_WAIT, lock.release()).await;
        result
    }

    /// Prunes the store while the caller holds `lock`.
    pub(crate) async fn prune_with(&self, pruning: &PruneOptions, lock: &StoreLock<'_>) -> Result<Pruned> {
        self.tracker.begin("pruning", 0);
        let mut pruned = Pruned::default();
        for _ in 0..PRUNE_ATTEMPTS_MAX {
            if !self.prune_in_one_term(pruning, lock, &mut pruned).await? {
                continue;
            }
            if pruned.freed_bytes > 0 && self.backend.is_versioned.load(Ordering::Relaxed) {
                let advice = "unless a lifecycle rule expires its noncurrent versions";
                self.tracker.warn(format!("the bucket keeps versions, so removed files free no space {advice}"));
            }
            return Ok(pruned);
        }
        Err(Error::Store(format!("{} has failed too often to keep the lock; run the command again", self.url)))
    }

    /// Makes one attempt to prune the backup store. Returns `false` if the prune must start over, because the store's
    /// lock lapsed or a new backup appeared.
    async fn prune_in_one_term(
        &self,
        pruning: &PruneOptions,
        lock: &StoreLock<'_>,
        pruned: &mut Pruned,
    ) -> Result<bool> {
        let term = lock.renew().await?;
        let files = self.files().await?;
        let plan = self.plan_prune(pruning, &files, lock).await?;
        pruned.kept = plan.kept.len();

        let old_manifests = plan.old.iter().map(|listed| listed.object.location.clone()).collect();
        if !self.delete_all(MANIFESTS, old_manifests, lock, term).await? {
            return Ok(false);
        }
        pruned.removed.extend(plan.old.iter().map(|listed| listed.id.clone()));

        // Once a pinned backup's manifest is gone, there is no way to tell which files it needs.
        let (pins, ended): (Vec<_>, Vec<_>) = self.pins(lock).await?.into_iter().partition(|pin| pin.is_active);
        if let Some(Pin { backup, object, .. }) = pins.iter().find(|pin| !plan.kept.contains(&pin.backup)) {
            self.tracker.warn(format!(
                "no file is removed, since a restore may still read the removed backup {backup}; if none does, delete {object}"
            ));
            return Ok(true);
        }
        let hashes =
            matching_paths(&files.hashes, |name| file_of_hash(name).is_some_and(|file| plan.is_unneeded(&file.name)));
        if !self.delete_all(HASHES, hashes, lock, term).await? || lock.renew().await? != term {
            return Ok(false);
        }

        // In a lock term without a marker, a whole backup may have run while the hash markers still existed.
        let left = self.manifests().await?;
        if left.iter().any(|listed| !plan.kept.contains(&listed.id)) {
            return Ok(false);
        }
        let is_ranked = |id: &str| left.iter().any(|listed| listed.id == id && listed.rank != listed.time);
        let ranks = self.objects_in(ORDER).await?;
        let steps = [
            (BACKUP_DIRECTORY, matching_paths(&files.files, |name| plan.is_unneeded(name))),
            (DAMAGED, matching_paths(&files.damaged, |name| plan.is_unneeded(name))),
            (ORDER, matching_paths(&ranks, |name| rank_of(name).is_some_and(|(id, _)| !is_ranked(id)))),
            (ORPHANS, plan.expired_orphan_lists.clone()),
            (PROTECTED, plan.ended_protections.clone()),
            (RUNNING, ended.into_iter().map(|pin| pin.object).collect()),
        ];
        for (folder, objects) in steps {
            if !self.delete_all(folder, objects, lock, term).await? {
                return Ok(false);
            }
            pruned.freed_bytes += if folder == BACKUP_DIRECTORY { plan.unneeded_bytes(&files) } else { 0 };
        }
        self.in_directory("delete in", |directory| directory.remove_partial_files()).await?;
        Ok(true)
    }

    async fn plan_prune(&self, pruning: &PruneOptions, files: &Files, lock: &StoreLock<'_>) -> Result<PrunePlan> {
        let mut all = self.manifests().await?;
        if all.is_empty() && !pruning.allows_no_manifest {
            self.check_no_orphans(files).await?;
        }
        // If a protected backup's manifest is missing, there is no way to tell which files it needs.
        let mut missing = self.objects_in(PROTECTED).await?;
        missing.retain(|id, _| is_hex(id, ID_DIGITS) && all.iter().all(|listed| listed.id != *id));
        if let Some(id) = missing.keys().next()
            && !pruning.removes_orphans
        {
            let advice = self.advice_on_orphans();
            return Err(Error::Store(format!("the manifest of the protected backup {id} is missing; {advice}")));
        }

        let mut kept = self.kept_by_rules(pruning, &all, files).await?;
        kept.extend(self.pins(lock).await?.into_iter().filter(|pin| pin.is_active).map(|pin| pin.backup));

        let ended_protections = missing.into_values().map(|marker| marker.location).collect();
        let mut plan = PrunePlan { needed: pruning.spared.clone(), ended_protections, ..PrunePlan::default() };
        // The clusters for which we already keep an intact, non-empty backup.
        let mut covered = BTreeSet::new();
        all.reverse();
        // Read the manifests a second time, because they may not all fit in memory.
        let mut backups = self.read_manifests(&all);
        while let Some(read) = backups.next().await {
            let backup = read??;
            let is_kept = kept.contains(&backup.id) || pruning.cluster.is_some_and(|cluster| cluster != backup.cluster);
            let is_useful = backup.manifest.has_keys() && backup.manifest.files().all(|file| files.seems_intact(file));
            let is_last_useful = is_useful && covered.insert(backup.cluster);

            if is_last_useful && !is_kept {
                self.tracker.warn(format!(
                    "backup {0} stays, since all later ones are empty or corrupt; once you no longer need its keys, \
                     `kv backup remove {1} {0}` removes it",
                    backup.id, self.url
                ));
            }
            if is_kept || is_last_useful {
                plan.needed.extend(backup.manifest.files().map(|file| file.name.clone()));
                plan.kept.insert(backup.id);
            }
        }
        drop(backups);
        all.retain(|listed| !plan.kept.contains(&listed.id));
        plan.old = all;

        let now = lock.now(&self.objects_in(RUNNING).await?);
        self.keep_orphans(self.orphans(now, pruning.removes_orphans).await?, files, &mut plan);
        Ok(plan)
    }

    fn keep_orphans(&self, orphans: Orphans, files: &Files, plan: &mut PrunePlan) {
        let unneeded_bytes = plan.unneeded_bytes(files);
        plan.needed.extend(orphans.files);
        plan.expired_orphan_lists = orphans.expired_lists;

        let spared_bytes = unneeded_bytes - plan.unneeded_bytes(files);
        if spared_bytes > 0 {
            self.tracker.warn(format!(
                "{} of files stay for {ORPHAN_DAYS} days after their manifests went missing; {}",
                size(spared_bytes),
                self.advice_on_orphans()
            ));
        }
    }

    /// Returns the ids of the backups that are protected or kept by the retention rules.
    async fn kept_by_rules(
        &self,
        pruning: &PruneOptions,
        all: &[ListedManifest],
        files: &Files,
    ) -> Result<BTreeSet<String>> {
        let mut kept = BTreeSet::new();
        let mut clusters = BTreeMap::<ClusterId, (Vec<String>, Vec<Candidate>)>::new();
        let mut backups = self.read_manifests(all);
        while let Some(read) = backups.next().await {
            let backup = read??;
            if backup.is_protected {
                kept.insert(backup.id);
                continue;
            }
            let is_intact = backup.manifest.files().all(|file| files.seems_intact(file));
            let (ids, candidates) = clusters.entry(backup.cluster).or_default();
            ids.push(backup.id);
            candidates.push(Candidate { time: backup.time, is_intact });
        }

        for (ids, candidates) in clusters.values() {
            kept.extend(kept_by(&pruning.retention, candidates).into_iter().map(|index| ids[index].clone()));
        }
        Ok(kept)
    }

    /// Durably deletes `objects` from one folder of the backup store. Stops and returns `false` if the store's lock has
    /// lapsed since `term` was obtained, because another backup may then need the remaining objects.
    async fn delete_all(
        &self,
        folder: &'static str,
        objects: Vec<Path>,
        lock: &StoreLock<'_>,
        term: Term,
    ) -> Result<bool> {
        // Renew first: in a full store, an earlier step may have freed enough space for a lock marker, including
        // another backup's.
        if !objects.is_empty() && lock.renew().await? != term {
            return Ok(false);
        }
        let delete = |object: Path| async move { if lock.is_in(term) { self.delete(&object).await } else { Ok(()) } };
        stream::iter(objects).map(delete).buffer_unordered(CONCURRENT_DELETES_MAX).try_collect::<()>().await?;

        // Sync even if nothing was deleted, because a manifest may have been removed manually.
        self.in_directory("delete in", move |directory| directory.sync(folder)).await?;
        Ok(lock.is_in(term))
    }

    async fn pins(&self, lock: &StoreLock<'_>) -> Result<Vec<Pin>> {
        let markers = self.objects_in(RUNNING).await?;
        let now = lock.now(&markers);
        let pins = markers.into_iter().filter_map(|(name, marker)| {
            let (backup, _) = name.strip_prefix(PIN)?.split_once('-')?;
            Some(Pin { backup: backup.to_owned(), is_active: age(&marker, now) < PIN_TIME, object: marker.location })
        });
        Ok(pins.collect())
    }
}

struct Pin {
    backup: String,
    object: Path,
    /// Whether the backup is still protected from pruning on behalf of a restore. This protection (a *pin*) expires
    /// after two days.
    is_active: bool,
}

fn matching_paths(objects: &BTreeMap<String, ObjectMeta>, predicate: impl Fn(&str) -> bool) -> Vec<Path> {
    objects.iter().filter(|(name, _)| predicate(name)).map(|(_, object)| object.location.clone()).collect()
}
