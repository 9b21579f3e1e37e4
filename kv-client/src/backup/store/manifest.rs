//! Backup manifests: one JSON object per backup. A backup's id is a prefix of its manifest's SHA-256.
//!
//! New manifests have format 3. All formats have the same fields, and the number only keeps older releases from reading
//! files that they would take for corrupt. Readers rely on each file's header for its format.
//!
//! Invariant: every future build can read formats 1 to 3. A new field must be optional or come with a new format.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures_util::{Stream, StreamExt, stream};
use kv_core::{
    backup::{BackupShard, MANIFEST_FILES_MAX, cover_the_ring},
    shard_map,
    types::{ClusterId, Digest, LogTime, Position},
};
use object_store::path::Path;
use serde::{Deserialize, Serialize};

use super::{
    Store,
    failure::Cause,
    files::{File, Search, is_file_name},
    listing::{ID_DIGITS, ListedManifest, MANIFESTS},
    lock::StoreLock,
    path,
    predecessor::Predecessor,
    sha256,
};
use crate::backup::error::{Error, Result};

const FORMAT_FIRST: u32 = 1;
pub(crate) const FORMAT_NEWEST: u32 = 3;
/// Maximum size of a manifest in bytes. Larger manifests are treated as corrupt. A manifest for 16,384 shards with 64
/// files each fits within this limit.
const BYTES_MAX: u64 = 384 * 1024 * 1024;
/// Maximum number of manifests read concurrently. Fewer are read if their total size could exceed [`READ_BYTES_MAX`].
const CONCURRENT_READS_MAX: u64 = 16;
const READ_BYTES_MAX: u64 = 16 * 1024 * 1024;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    pub(crate) cluster: Hex,
    /// A lower bound on the point in time that the backup captures, in milliseconds since the Unix epoch.
    pub(crate) millis: u64,
    /// The backup captures a point in time between `millis` and this many milliseconds later. Releases up to 0.1.5
    /// don't write this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) span_millis: Option<u64>,
    /// The `age` public keys that the backup's files are encrypted to. Empty if the backup is unencrypted.
    pub(crate) recipients: BTreeSet<String>,
    pub(crate) shards: Vec<Shard>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Shard {
    pub(crate) shard: u64,
    pub(crate) arc: Option<[u64; 2]>,
    pub(crate) revision: u64,
    pub(crate) time: u64,
    pub(crate) digest: Hex,
    pub(crate) data_bytes: u64,
    pub(crate) files: Vec<File>,
}

/// A 128-bit number that is serialized as 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct Hex(pub(crate) u128);

/// The metadata of a completed backup.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Backup {
    /// The backup's id, as 16 hexadecimal digits.
    pub id: String,
    /// The backup's timestamp, from the clock of the machine that took the backup. The backup contains everything that
    /// was written before this time.
    pub time: SystemTime,
    /// The id of the cluster that was backed up.
    pub cluster: ClusterId,
    /// Approximate total size of the backup's keys and values in bytes.
    pub data_bytes: u64,
    /// Total size of the backup's files in the store in bytes. Some of the files may be shared with other backups.
    pub stored_bytes: u64,
    /// Whether the backup is encrypted, so that reading it requires an `age` identity.
    pub is_encrypted: bool,
    /// Whether the backup is exempt from pruning, and can only be removed by id. See [`Store::protect`].
    pub is_protected: bool,
    pub(crate) manifest: Arc<Manifest>,
    /// The path of the backup's manifest in the store.
    object: Path,
}

impl Store {
    /// Reads and decodes a manifest. The outer error is a store failure, and the inner error means that the manifest is
    /// unusable.
    pub(super) async fn read_manifest(&self, listed: &ListedManifest) -> Result<Result<Backup>> {
        if listed.object.size > BYTES_MAX {
            return Ok(listed.decode(&[]));
        }
        match self.read(&listed.object.location, None).await {
            Err(failure) if failure.cause == Cause::Archived => {
                Ok(Err(Error::Damaged(format!("the manifest of backup {} is archived: {}", listed.id, failure.text))))
            }
            bytes => Ok(listed.decode(&bytes?.ok_or_else(|| concurrently_removed_error(&listed.id))?)),
        }
    }

    /// Reads several manifests concurrently, and yields one result for each, in the order of `all`.
    pub(super) fn read_manifests(
        &self,
        all: &[ListedManifest],
    ) -> impl Stream<Item = Result<Result<Backup>>> + Send + Unpin {
        let longest_bytes = all.iter().map(|listed| listed.object.size).fold(1, u64::max);
        let concurrency = (READ_BYTES_MAX / longest_bytes).clamp(1, CONCURRENT_READS_MAX);
        stream::iter(0..all.len()).map(move |at| self.read_manifest(&all[at])).buffered(concurrency as usize)
    }

    /// Fails if the backup's manifest was removed from the store. A prune deletes the manifest first, so once the
    /// manifest is gone, missing files don't indicate corruption.
    pub(crate) async fn check_not_removed(&self, backup: &Backup) -> Result<()> {
        match self.head(&backup.object).await? {
            Some(_) => Ok(()),
            None => Err(concurrently_removed_error(&backup.id)),
        }
    }

    /// Commits a backup by writing its manifest. Returns `None` if the backup is incomplete, because some of its files
    /// are missing from the store or marked as corrupt.
    pub(crate) async fn write_manifest(
        &self,
        manifest: Manifest,
        predecessor: &Predecessor,
        search: Search,
        lock: &StoreLock<'_>,
    ) -> Result<Option<Backup>> {
        let bytes = serde_json::to_vec_pretty(&manifest).expect("it has only texts, numbers and lists");
        let id = sha256(&bytes)[..ID_DIGITS].to_owned();
        let time = UNIX_EPOCH + Duration::from_millis(manifest.millis);
        // Some file systems don't allow colons in file names.
        let name = format!("{}-{id}.json", humantime::format_rfc3339_millis(time)).replace(':', "_");

        let term = lock.renew().await?;
        let mut rank = predecessor.rank;
        if term != predecessor.term {
            // Another backup may have run while the lock wasn't held.
            let cluster = ClusterId(manifest.cluster.0);
            let latest = self.predecessor(cluster, lock).await?;
            self.check_successor(&latest, cluster, manifest.revision_max())?;
            rank = latest.rank;
        }

        // Within a single lock term, no prune can have started deleting a new file or one of the predecessor's files,
        // so their hash markers don't need to be checked.
        let has_files = if search == Search::Predecessor && term == predecessor.term {
            self.all_seem_intact(&Vec::from_iter(manifest.files())).await?
        } else {
            self.has_files_of(&manifest).await?
        };
        if !has_files {
            return Ok(None);
        }

        self.clear_first_backup_marker().await?;
        self.rank_above(rank, &id, time).await?;
        self.put(MANIFESTS, &name, bytes).await?;

        // If the lock lapsed, a prune may have deleted the files while no manifest referenced them.
        if !lock.is_in(term) {
            let is_complete = match lock.renew().await {
                Ok(_) => self.has_files_of(&manifest).await,
                Err(error) => Err(error),
            };
            if !matches!(is_complete, Ok(true)) {
                self.delete(&path(MANIFESTS, &name)).await?;
                return is_complete.map(|_| None);
            }
        }

        Ok(Some(Backup::new(id, time, manifest, path(MANIFESTS, &name))))
    }

    async fn has_files_of(&self, manifest: &Manifest) -> Result<bool> {
        let files = self.files().await?;
        Ok(manifest.files().all(|file| files.may_use(file)))
    }
}

fn concurrently_removed_error(id: &str) -> Error {
    Error::Store(format!("backup {id} was removed meanwhile; `kv backup list` shows those that are left"))
}

impl ListedManifest {
    fn decode(&self, bytes: &[u8]) -> Result<Backup> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let name = &self.object.location;
        let advice = format!("put a copy back, or discard the backup with `kv backup remove URL {}`", self.id);
        let corruption_error = || Error::Damaged(format!("the manifest {name} is cut short or altered; {advice}"));
        let head = serde_json::from_slice::<Head>(bytes).ok().filter(|_| sha256(bytes).starts_with(&self.id));
        if !(FORMAT_FIRST..=FORMAT_NEWEST).contains(&head.ok_or_else(corruption_error)?.format) {
            return Err(Error::Invalid(format!("a later version of kv wrote {name}; use that version")));
        }
        let manifest = serde_json::from_slice(bytes).ok().filter(|manifest: &Manifest| {
            cover_the_ring(manifest.shards.iter().filter_map(|shard| shard.to_backup_shard().arc))
                && manifest.shards.iter().all(|shard| shard.files.len() <= MANIFEST_FILES_MAX)
                && manifest.files().all(|file| is_file_name(&file.name))
        });
        let backup = Backup::new(self.id.clone(), self.time, manifest.ok_or_else(corruption_error)?, name.clone());
        Ok(Backup { is_protected: self.is_protected, ..backup })
    }
}

impl Backup {
    /// Returns the latest time that the backup can reflect: it contains no write that started after this time. This
    /// uses the same clock as [`Self::time`]. Returns `None` for backups taken by release 0.1.5 or earlier, which may
    /// contain writes from many seconds after their `time`.
    #[must_use]
    pub fn end_time(&self) -> Option<SystemTime> {
        self.time.checked_add(Duration::from_millis(self.manifest.span_millis?))
    }

    /// Formats the public keys that the backup is encrypted to, for use in messages.
    pub(crate) fn recipients(&self) -> String {
        Vec::from_iter(self.manifest.recipients.iter().map(|key| key.escape_debug().to_string())).join(" or ")
    }

    fn new(id: String, time: SystemTime, manifest: Manifest, object: Path) -> Self {
        Self {
            id,
            time,
            cluster: ClusterId(manifest.cluster.0),
            data_bytes: manifest.shards.iter().map(|shard| shard.data_bytes).fold(0, u64::saturating_add),
            stored_bytes: manifest.shards.iter().map(Shard::stored_bytes).fold(0, u64::saturating_add),
            is_encrypted: !manifest.recipients.is_empty(),
            is_protected: false,
            manifest: Arc::new(manifest),
            object,
        }
    }
}

impl Manifest {
    pub(crate) fn files(&self) -> impl Iterator<Item = &File> {
        self.shards.iter().flat_map(|shard| &shard.files)
    }

    /// Returns the highest revision of any data shard in the backup. Recovering a cluster with `kv-server recover`
    /// makes its revisions jump ahead, so this value helps to detect a recovery.
    pub(crate) fn revision_max(&self) -> u64 {
        self.shards.iter().filter(|shard| shard.arc.is_some()).map(|shard| shard.revision).max().unwrap_or(0)
    }

    pub(super) fn has_keys(&self) -> bool {
        self.shards.iter().any(|shard| shard.arc.is_some() && shard.data_bytes > 0)
    }
}

impl Shard {
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.stored_bytes).fold(0, u64::saturating_add)
    }

    /// Converts this shard's manifest entry into the description that the backup reader in `kv-core` expects.
    pub(crate) fn to_backup_shard(&self) -> BackupShard {
        BackupShard {
            arc: self.arc.map(|[first, last]| shard_map::Arc { first: Position(first), last: Position(last) }),
            time: LogTime(self.time),
            digest: Digest(self.digest.0),
            files: self.files.iter().map(|file| file.name.clone()).collect(),
        }
    }
}

impl From<Hex> for String {
    fn from(Hex(number): Hex) -> Self {
        format!("{number:032x}")
    }
}

impl TryFrom<String> for Hex {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> std::result::Result<Self, Self::Error> {
        u128::from_str_radix(&text, 16).map(Self)
    }
}
