//! Manifests: one JSON object for each backup. A backup's id is the beginning of its manifest's SHA-256.
//!
//! Invariant: every later build reads format 1. A new field is optional, or comes with a new format.

use std::{
    collections::BTreeSet,
    str::FromStr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use kv_core::{
    backup::{BackupShard, cover_the_ring},
    checkpoint::job::MANIFEST_FILES_MAX,
    shard_map,
    types::{ClusterId, Digest, LogTime, Position},
};
use object_store::{ObjectMeta, ObjectStoreExt};
use serde::{Deserialize, Serialize};

use super::{Store, is_hex, lock::Lock, path, sha256};
use crate::backup::error::{Error, Result};

pub(super) const FOLDER: &str = "backups";
pub(crate) const FORMAT: u32 = 1;
/// A longer manifest counts as damaged. That of 16,384 shards with 64 files each is shorter.
const BYTES_MAX: u64 = 384 * 1024 * 1024;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    pub(crate) cluster: Hex,
    /// When the cut began, in milliseconds since 1970.
    pub(crate) millis: u64,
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

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct File {
    pub(crate) name: String,
    /// Its size on the node.
    pub(crate) bytes: u64,
    /// Size and hash in the store, and so after any encryption.
    pub(crate) stored_bytes: u64,
    pub(crate) sha256: String,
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
    pub(crate) manifest: Arc<Manifest>,
}

/// The choice of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum At {
    /// The newest one.
    #[default]
    Newest,
    /// The newest one of this second or before.
    Time(SystemTime),
    /// The one with this id.
    Id(String),
}

/// A manifest that is not read yet.
pub(super) struct Listed {
    time: SystemTime,
    id: String,
    pub(super) object: ObjectMeta,
}

impl Store {
    /// All backups, the oldest first. One whose manifest is damaged or of a later format is an error in its place.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn list(&self) -> Result<Vec<Result<Backup>>> {
        let list = async {
            let mut backups = Vec::new();
            for listed in self.manifests().await? {
                backups.push(self.read_manifest(&listed).await?);
            }
            Ok(backups)
        };
        self.tracker.run(list).await
    }

    /// One backup. If its manifest is damaged, no other takes its place.
    ///
    /// # Errors
    /// `Invalid` if there is none.
    pub async fn find(&self, at: &At) -> Result<Backup> {
        let fits = |listed: &&Listed| match at {
            At::Newest => true,
            At::Time(time) => listed.time.duration_since(*time).unwrap_or_default().as_secs() == 0,
            At::Id(id) => listed.id == *id,
        };
        let all = self.tracker.run(self.manifests()).await?;
        let Some(listed) = all.iter().rfind(fits) else {
            let what = if all.is_empty() { "no backup" } else { "no such backup; `kv backup list` shows those it has" };
            return Err(Error::Invalid(format!("{} has {what}", self.url)));
        };
        self.tracker.run(self.read_manifest(listed)).await?
    }

    /// The backup to restore into a cluster. As [`Self::find`], but where several clusters share the store, only its id
    /// chooses the backup of another one.
    ///
    /// # Errors
    /// `Invalid` if there is none, or the choice is not clear.
    pub async fn find_for(&self, at: &At, cluster: ClusterId) -> Result<Backup> {
        let found = self.find(at).await?;
        if matches!(at, At::Id(_)) || found.cluster == cluster {
            return Ok(found);
        }
        if self.list().await?.iter().all(|other| other.as_ref().is_ok_and(|other| other.cluster == found.cluster)) {
            return Ok(found);
        }
        let advice = "choose one of `kv backup list` with --at ID";
        Err(Error::Invalid(format!("{} has backups of several clusters, or damaged ones; {advice}", self.url)))
    }

    pub(super) async fn manifests(&self) -> Result<Vec<Listed>> {
        let listed = |(name, object): (String, ObjectMeta)| {
            let (time, id) = name.strip_suffix(".json")?.rsplit_once('-').filter(|(_, id)| is_hex(id, 16))?;
            Some(Listed { time: humantime::parse_rfc3339(&time.replace('_', ":")).ok()?, id: id.to_owned(), object })
        };
        Ok(self.objects_in(FOLDER).await?.into_iter().filter_map(listed).collect())
    }

    /// The outer error is the store's.
    pub(super) async fn read_manifest(&self, listed: &Listed) -> Result<Result<Backup>> {
        let read = async { self.objects.get(&listed.object.location).await?.bytes().await };
        let bytes = if listed.object.size <= BYTES_MAX { self.ask("read", read).await? } else { Default::default() };
        Ok(listed.decode(&bytes))
    }

    /// Makes the backup exist.
    pub(crate) async fn write_manifest(&self, manifest: Manifest, lock: &Lock<'_>) -> Result<Backup> {
        let bytes = serde_json::to_vec_pretty(&manifest).expect("it has only texts, numbers and lists");
        let (id, time) = (sha256(&bytes)[..16].to_owned(), UNIX_EPOCH + Duration::from_millis(manifest.millis));
        // Some file systems take no colon.
        let name = format!("{}-{id}.json", humantime::format_rfc3339_millis(time)).replace(':', "_");
        lock.renew().await?;
        self.put(&path(FOLDER, &name), bytes).await?;
        // During a suspend of this machine, another backup may have removed the files that no manifest named yet.
        if let Err(expired) = lock.check_age() {
            return self.remove(&path(FOLDER, &name)).await.and(Err(expired));
        }
        Ok(Backup::new(id, time, manifest))
    }
}

impl Listed {
    fn decode(&self, bytes: &[u8]) -> Result<Backup> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let name = &self.object.location;
        let damaged =
            || Error::Damaged(format!("the manifest {name} is cut short or altered; delete it, or put a copy back"));
        let head = serde_json::from_slice::<Head>(bytes).ok().filter(|_| sha256(bytes).starts_with(&self.id));
        if head.ok_or_else(damaged)?.format != FORMAT {
            return Err(Error::Invalid(format!("a later version of kv has written {name}; use that version")));
        }
        let manifest = serde_json::from_slice(bytes).ok().filter(|manifest: &Manifest| {
            cover_the_ring(manifest.shards.iter().filter_map(|shard| shard.to_read().arc))
                && manifest.shards.iter().all(|shard| shard.files.len() <= MANIFEST_FILES_MAX)
                && manifest.files().all(|file| super::upload::is_file_name(&file.name))
        });
        Ok(Backup::new(self.id.clone(), self.time, manifest.ok_or_else(damaged)?))
    }
}

impl Backup {
    fn new(id: String, time: SystemTime, manifest: Manifest) -> Self {
        Self {
            id,
            time,
            cluster: ClusterId(manifest.cluster.0),
            data_bytes: manifest.shards.iter().map(|shard| shard.data_bytes).fold(0, u64::saturating_add),
            stored_bytes: manifest.shards.iter().map(Shard::stored_bytes).fold(0, u64::saturating_add),
            is_encrypted: !manifest.recipients.is_empty(),
            manifest: Arc::new(manifest),
        }
    }
}

impl Manifest {
    pub(crate) fn files(&self) -> impl Iterator<Item = &File> {
        self.shards.iter().flat_map(|shard| &shard.files)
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

/// An id, or a time in UTC.
impl FromStr for At {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if is_hex(text, 16) {
            return Ok(Self::Id(text.to_lowercase()));
        }
        let advice =
            "write the id of a backup, or a time in UTC such as 2027-01-31T03:00:00Z; `kv backup list` shows both";
        humantime::parse_rfc3339_weak(text).map(Self::Time).map_err(|_| Error::Invalid(advice.to_owned()))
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
