//! Manifests: one JSON object for each backup. A backup's id is the beginning of its manifest's SHA-256.
//!
//! Format 2 has the fields of format 1. It marks a backup with checkpoint files of level 4, which the `kv` of release 0.1.2
//! would call damaged. For format 2 that `kv` asks for a later version instead, and prunes nothing. It labels its own backups
//! as format 1 whatever their files are, so readers go by the head of each file.
//!
//! Invariant: every later build reads formats 1 and 2. A new field is optional, or comes with a new format.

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
pub(crate) const FORMAT_NEWEST: u32 = 2;
/// The `kv` of release 0.1.2 reads only checkpoint files that begin so.
const FIRST_FILE_HEAD: &[u8] = b"kvckpt\x01";
/// A longer manifest counts as damaged. That of 16,384 shards with 64 files each is shorter.
const BYTES_MAX: u64 = 384 * 1024 * 1024;
/// So many manifests are read at once, or as many as have [`READ_BYTES_MAX`] together.
const CONCURRENT_READS_MAX: u64 = 16;
const READ_BYTES_MAX: u64 = 16 * 1024 * 1024;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    pub(crate) cluster: Hex,
    /// A time just before the cut's moment, in milliseconds since 1970.
    pub(crate) millis: u64,
    /// The moment came at most so much later. Releases up to 0.1.5 write none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) span_millis: Option<u64>,
    /// The public keys to which the files are encrypted.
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

/// A number of 128 bits, as 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct Hex(pub(crate) u128);

/// A complete backup.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Backup {
    /// Its id: 16 hexadecimal digits.
    pub id: String,
    /// It has all that was written before this time, by the clock of the machine that took it.
    pub time: SystemTime,
    /// The cluster of which it was taken.
    pub cluster: ClusterId,
    /// Bytes of its keys and values, about.
    pub data_bytes: u64,
    /// Bytes of its files in the store. It may share them with other backups.
    pub stored_bytes: u64,
    /// Whether it takes an identity to read it.
    pub is_encrypted: bool,
    /// Whether it stays until it is removed by its id; see [`Store::protect`].
    pub is_protected: bool,
    pub(crate) manifest: Arc<Manifest>,
    /// The manifest's place in the store.
    object: Path,
}

/// The lowest format of a manifest that may name the checkpoint file with these first bytes.
pub(crate) fn format_for(first_bytes: &[u8]) -> u32 {
    if first_bytes.starts_with(FIRST_FILE_HEAD) { FORMAT_FIRST } else { FORMAT_NEWEST }
}

impl Store {
    /// The outer error is the store's.
    pub(super) async fn read_manifest(&self, listed: &ListedManifest) -> Result<Result<Backup>> {
        if listed.object.size > BYTES_MAX {
            return Ok(listed.decode(&[]));
        }
        match self.read(&listed.object.location, None).await {
            Err(failure) if failure.cause == Cause::Archived => {
                Ok(Err(Error::Damaged(format!("the manifest of backup {} is archived: {}", listed.id, failure.text))))
            }
            bytes => Ok(listed.decode(&bytes?.ok_or_else(|| removed_meanwhile(&listed.id))?)),
        }
    }

    /// Reads several at once, and gives one result for each, in their order.
    pub(super) fn read_manifests(
        &self,
        all: &[ListedManifest],
    ) -> impl Stream<Item = Result<Result<Backup>>> + Send + Unpin {
        let longest_bytes = all.iter().map(|listed| listed.object.size).fold(1, u64::max);
        let concurrency = (READ_BYTES_MAX / longest_bytes).clamp(1, CONCURRENT_READS_MAX);
        stream::iter(0..all.len()).map(move |at| self.read_manifest(&all[at])).buffered(concurrency as usize)
    }

    /// Fails if a backup was removed. A prune removes the manifest first, so files that are missing without it are no damage.
    pub(crate) async fn check_not_removed(&self, backup: &Backup) -> Result<()> {
        match self.head(&backup.object).await? {
            Some(_) => Ok(()),
            None => Err(removed_meanwhile(&backup.id)),
        }
    }

    /// Makes the backup exist. Returns `None` if the store has lost some of its files, or found them damaged.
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
        // Some file systems take no colon.
        let name = format!("{}-{id}.json", humantime::format_rfc3339_millis(time)).replace(':', "_");

        let term = lock.renew().await?;
        let mut rank = predecessor.rank;
        if term != predecessor.term {
            // Another backup may have come in between.
            let cluster = ClusterId(manifest.cluster.0);
            let latest = self.predecessor(cluster, lock).await?;
            latest.check_successor(cluster, manifest.revision_max())?;
            rank = latest.rank;
        }

        // Within one term no prune has doomed a new file, or one of the predecessor. So their hashes need no look.
        let has_files = if search == Search::Predecessor && term == predecessor.term {
            self.all_seem_intact(&Vec::from_iter(manifest.files())).await?
        } else {
            self.has_files_of(&manifest).await?
        };
        if !has_files {
            return Ok(None);
        }

        self.expect_manifest().await?;
        self.rank_above(rank, &id, time).await?;
        self.put(MANIFESTS, &name, bytes).await?;

        // Between two terms a prune may have removed the files, which no manifest named yet.
        if !lock.is_in(term) {
            let is_whole = match lock.renew().await {
                Ok(_) => self.has_files_of(&manifest).await,
                Err(error) => Err(error),
            };
            if !matches!(is_whole, Ok(true)) {
                self.delete(&path(MANIFESTS, &name)).await?;
                return is_whole.map(|_| None);
            }
        }

        Ok(Some(Backup::new(id, time, manifest, path(MANIFESTS, &name))))
    }

    async fn has_files_of(&self, manifest: &Manifest) -> Result<bool> {
        let files = self.files().await?;
        Ok(manifest.files().all(|file| files.may_use(file)))
    }
}

fn removed_meanwhile(id: &str) -> Error {
    Error::Store(format!("backup {id} was removed meanwhile; `kv backup list` shows those that are left"))
}

impl ListedManifest {
    fn decode(&self, bytes: &[u8]) -> Result<Backup> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let name = &self.object.location;
        let advice = format!("put a copy back, or give it up with `kv backup remove URL {}`", self.id);
        let damaged = || Error::Damaged(format!("the manifest {name} is cut short or altered; {advice}"));
        let head = serde_json::from_slice::<Head>(bytes).ok().filter(|_| sha256(bytes).starts_with(&self.id));
        if !(FORMAT_FIRST..=FORMAT_NEWEST).contains(&head.ok_or_else(damaged)?.format) {
            return Err(Error::Invalid(format!("a later version of kv has written {name}; use that version")));
        }
        let manifest = serde_json::from_slice(bytes).ok().filter(|manifest: &Manifest| {
            cover_the_ring(manifest.shards.iter().filter_map(|shard| shard.to_read().arc))
                && manifest.shards.iter().all(|shard| shard.files.len() <= MANIFEST_FILES_MAX)
                && manifest.files().all(|file| is_file_name(&file.name))
        });
        let backup = Backup::new(self.id.clone(), self.time, manifest.ok_or_else(damaged)?, name.clone());
        Ok(Backup { is_protected: self.is_protected, ..backup })
    }
}

impl Backup {
    /// It has no write that began after this time, by the same clock as [`Self::time`]. `None` for a backup by release
    /// 0.1.5 or earlier, which may have writes from many seconds after its time.
    #[must_use]
    pub fn end_time(&self) -> Option<SystemTime> {
        self.time.checked_add(Duration::from_millis(self.manifest.span_millis?))
    }

    /// The keys to which it is encrypted, for messages.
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

    /// The highest revision of any shard with keys. A recovery makes it leap.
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

    /// The shard as the core's reader takes it.
    pub(crate) fn to_read(&self) -> BackupShard {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_the_first_format_leave_a_manifest_at_format_1() {
        assert_eq!(format_for(b"kvckpt\x01b and its blocks"), 1);
        assert_eq!(format_for(b"kvckpt\x01d and its blocks"), 1);
        assert_eq!(format_for(b"kvckpt\x02b and its blocks"), 2);
        assert_eq!(format_for(b"kvckpt\x02d and its blocks"), 2);
    }
}
