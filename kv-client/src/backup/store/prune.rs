//! Removes old backups and their files, but none that a restore has *pinned* or an operator has *protected*.
//!
//! A restore writes its pin, and then looks for the manifest. A prune removes manifests, and then looks for pins again
//! before it removes files. So either the restore fails before it has begun, or its files stay.
//!
//! Manifests go first, then hashes, then files, and each step is durable before the next. So no manifest outlives its files.
//! A delete that lands late, after its term, meets only a file without a hash, on which no backup builds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::admin::format::size;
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
use crate::backup::{
    CLEAN_UP_WAIT,
    error::{Error, Result},
};

const PIN: &str = "pin-";
/// A pin holds for so long, by the store's clock. It outlives its process, since an interrupted restore goes on later.
const PIN_TIME: Duration = Duration::from_secs(48 * 3_600);
const CONCURRENT_DELETES_MAX: usize = 16;
/// A prune begins anew when its term has ended. It fails after so many terms.
const TERMS_MAX: usize = 4;

/// The result of a prune.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Pruned {
    /// The ids of the backups that were removed, the newest first.
    pub removed: Vec<String>,
    /// The number of backups that stay.
    pub kept: usize,
    /// Bytes of the files that were removed.
    pub freed_bytes: u64,
}

/// The rules and the scope of one prune.
#[derive(Default)]
pub(crate) struct PruneOptions {
    pub(crate) retention: Retention,
    /// Only the backups of this cluster are removed. An empty successor must not push out those of a lost cluster.
    pub(crate) cluster: Option<ClusterId>,
    /// Files that stay although no backup has them.
    pub(crate) spared: BTreeSet<String>,
    /// Whether the caller knows why the store may have no manifest.
    pub(crate) allows_no_manifest: bool,
    /// Whether the files go that were listed as [orphans](super::orphans).
    pub(crate) removes_orphans: bool,
}

/// The backups of a store, divided by the rules.
#[derive(Default)]
struct PrunePlan {
    old: Vec<ListedManifest>,
    kept: BTreeSet<String>,
    /// The files of those that are kept, and the spared ones.
    needed: BTreeSet<String>,
    ended_orphan_lists: Vec<Path>,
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
    /// Keeps a backup for two days, whatever a [`Retention`] says. Call it before a restore, while backups may run.
    ///
    /// # Errors
    /// `Store` if the store may only be read; a restore works all the same. `Invalid` if the backup is gone.
    pub async fn pin(&self, backup: &Backup) -> Result<()> {
        // A name of its own, since a prune may just be removing an old pin of this backup.
        let name = format!("{PIN}{}-{:016x}", backup.id, fastrand::u64(..));
        self.tracker.run(async { Ok(self.put(RUNNING, &name, "").await?) }).await?;
        self.find(&At::Id(backup.id.clone())).await.map(drop)
    }

    /// Keeps a backup until it is [removed](Self::remove) by its id. It counts for no rule of a [`Retention`].
    ///
    /// # Errors
    /// `Invalid` if there is no such backup. `Store` if the store fails, or a backup is writing to it.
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

    /// Applies the rules to the backups of each cluster, and removes all files that no backup needs. It works in a full
    /// store too. The newest backup of a cluster that has keys, and no known damage, always stays.
    ///
    /// # Errors
    /// If the store fails, a backup is writing to it, a manifest can't be read, or the store has files but no manifest.
    /// The backups that are left are whole.
    pub async fn prune(&self, retention: &Retention) -> Result<Pruned> {
        self.lock_and_prune(&PruneOptions { retention: *retention, ..PruneOptions::default() }).await
    }

    /// The same, but it also removes the files that stay because all manifests are missing, or were within 30 days. And it
    /// gives up protected backups whose manifests are missing.
    ///
    /// # Errors
    /// If the store fails, a backup is writing to it, or a manifest can't be read.
    pub async fn prune_with_orphans(&self, retention: &Retention) -> Result<Pruned> {
        let pruning = PruneOptions {
            retention: *retention,
            allows_no_manifest: true,
            removes_orphans: true,
            ..PruneOptions::default()
        };
        self.lock_and_prune(&pruning).await
    }

    /// Says what [`Self::prune`] would remove.
    ///
    /// # Errors
    /// If the store fails, or a manifest can't be read.
    pub async fn preview_prune(&self, retention: &Retention) -> Result<Pruned> {
        let pruning = PruneOptions { retention: *retention, ..PruneOptions::default() };
        let previewing = async {
            let files = self.files().await?;
            // The lock is not taken, so that reading is enough.
            let plan = self.plan_prune(&pruning, &files, &StoreLock::new(self)).await?;
            let removed = plan.old.iter().map(|listed| listed.id.clone()).collect();
            Ok(Pruned { removed, kept: plan.kept.len(), freed_bytes: plan.unneeded_bytes(&files) })
        };
        self.tracker.run(Box::pin(previewing)).await
    }

    /// Removes backups by their ids, also damaged and protected ones, and all files that no other backup needs.
    ///
    /// # Errors
    /// As [`Self::prune`]. `Invalid` if an id fits no backup, or one that a restore has [pinned](Self::pin), unless
    /// `ends_pins` is set. Nothing is removed then.
    pub async fn remove(&self, ids: &[String], ends_pins: bool) -> Result<Pruned> {
        let lock = StoreLock::to_free_space(self);
        let removing = async {
            let all = self.manifests().await?;
            let mut doomed = BTreeMap::new();
            let mut markers = Vec::new();
            for id in ids {
                let listed = self.choose(&all, &At::Id(id.clone()))?;
                doomed.insert(listed.id.clone(), listed.object.location.clone());
                if listed.is_protected {
                    markers.push(path(PROTECTED, &listed.id));
                }
            }

            let mut pins = self.pins(&lock).await?;
            pins.retain(|pin| doomed.contains_key(&pin.backup));
            if let Some(Pin { backup, .. }) = pins.iter().find(|pin| pin.is_active && !ends_pins) {
                let advice = "if that restore has ended or is given up, add --force";
                return Err(Error::Invalid(format!(
                    "a restore of backup {backup} has begun within two days; {advice}"
                )));
            }
            markers.extend(pins.into_iter().map(|pin| pin.object));
            for object in markers.iter().chain(doomed.values()) {
                self.delete(object).await?;
            }

            let pruning = PruneOptions { allows_no_manifest: !doomed.is_empty(), ..PruneOptions::default() };
            let pruned = self.prune_with(&pruning, &lock).await?;
            Ok(Pruned { removed: doomed.into_keys().collect(), ..pruned })
        };
        self.with_lock(&lock, Box::pin(removing)).await
    }

    /// Prunes under a lock of its own.
    pub(crate) async fn lock_and_prune(&self, pruning: &PruneOptions) -> Result<Pruned> {
        let lock = StoreLock::to_free_space(self);
        self.with_lock(&lock, Box::pin(self.prune_with(pruning, &lock))).await
    }

    async fn with_lock<T>(&self, lock: &StoreLock<'_>, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = self.tracker.run(lock.hold(work)).await;
        let _or_stale_soon = timeout(CLEAN_UP_WAIT, lock.release()).await;
        result
    }

    /// Prunes under a lock that the caller holds.
    pub(crate) async fn prune_with(&self, pruning: &PruneOptions, lock: &StoreLock<'_>) -> Result<Pruned> {
        self.tracker.begin("pruning", 0);
        let mut pruned = Pruned::default();
        for _ in 0..TERMS_MAX {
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

    /// Returns false if the term has ended first.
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

        // Nothing tells any more which files a pinned backup without a manifest has.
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

        // In a term without a marker, a backup may have come and gone while the hashes were still there.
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
            (ORPHANS, plan.ended_orphan_lists.clone()),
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
        // Nothing tells which files such a backup has.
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
        // The clusters of which a backup stays that would bring keys back.
        let mut covered = BTreeSet::new();
        all.reverse();
        // Manifests are read twice, since all of them together may not fit into memory.
        let mut backups = self.read_manifests(&all);
        while let Some(read) = backups.next().await {
            let backup = read??;
            let is_kept = kept.contains(&backup.id) || pruning.cluster.is_some_and(|cluster| cluster != backup.cluster);
            let is_useful = backup.manifest.has_keys() && backup.manifest.files().all(|file| files.seems_intact(file));
            let is_last_useful = is_useful && covered.insert(backup.cluster);

            if is_last_useful && !is_kept {
                self.tracker.warn(format!(
                    "backup {0} stays, since all later ones are empty or damaged; once you no longer need its keys, \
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
        self.spare(self.orphans(now, pruning.removes_orphans).await?, files, &mut plan);
        Ok(plan)
    }

    fn spare(&self, orphans: Orphans, files: &Files, plan: &mut PrunePlan) {
        let unneeded_bytes = plan.unneeded_bytes(files);
        plan.needed.extend(orphans.files);
        plan.ended_orphan_lists = orphans.ended_lists;

        let spared_bytes = unneeded_bytes - plan.unneeded_bytes(files);
        if spared_bytes > 0 {
            self.tracker.warn(format!(
                "{} of files stay for {ORPHAN_DAYS} days after their manifests went missing; {}",
                size(spared_bytes),
                self.advice_on_orphans()
            ));
        }
    }

    /// The ids of the backups that are protected, or that the retention keeps.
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

    /// Deletes objects of one folder, durably. Returns false if the term has ended, so that another backup may need them.
    async fn delete_all(
        &self,
        folder: &'static str,
        objects: Vec<Path>,
        lock: &StoreLock<'_>,
        term: Term,
    ) -> Result<bool> {
        // In a full store an earlier step may have made room for a marker, that of another backup too.
        if !objects.is_empty() && lock.renew().await? != term {
            return Ok(false);
        }
        let delete = |object: Path| async move { if lock.is_in(term) { self.delete(&object).await } else { Ok(()) } };
        stream::iter(objects).map(delete).buffer_unordered(CONCURRENT_DELETES_MAX).try_collect::<()>().await?;

        // Also without a delete: a manifest may have been removed by hand.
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
    /// False once it has run out.
    is_active: bool,
}

fn matching_paths(objects: &BTreeMap<String, ObjectMeta>, is_meant: impl Fn(&str) -> bool) -> Vec<Path> {
    objects.iter().filter(|(name, _)| is_meant(name)).map(|(_, object)| object.location.clone()).collect()
}
