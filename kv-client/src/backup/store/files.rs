//! The files of a store, with the empty objects that say of each whether it is complete, and whether it is damaged.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use kv_core::backup::BACKUP_DIRECTORY;
use object_store::ObjectMeta;
use serde::{Deserialize, Serialize};

use super::{Store, is_hex, path};
use crate::backup::error::Result;

pub(super) const HASHES: &str = "hashes";
pub(super) const DAMAGED: &str = "damaged";
/// A file's name begins with so many digits of its *source*.
pub(super) const SOURCE_DIGITS: usize = 32;
const CONCURRENT_LOOKUPS_MAX: usize = 32;

/// Where a backup looks for files that it need not send.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search {
    /// In a listing of all files, which grows with the number of backups.
    WholeStore,
    /// In the manifest of the last backup.
    Predecessor,
}

/// A checkpoint file in the store, as a manifest names it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct File {
    pub(crate) name: String,
    /// Its size on the node.
    pub(crate) bytes: u64,
    /// Size and hash in the store, and so after any encryption.
    pub(crate) stored_bytes: u64,
    pub(crate) sha256: String,
}

/// A listing of the three folders, each by the names of its objects.
pub(super) struct Files {
    pub(super) files: BTreeMap<String, ObjectMeta>,
    pub(super) hashes: BTreeMap<String, ObjectMeta>,
    pub(super) damaged: BTreeMap<String, ObjectMeta>,
}

impl Store {
    pub(super) async fn files(&self) -> Result<Files> {
        Ok(Files {
            files: self.objects_in(BACKUP_DIRECTORY).await?,
            hashes: self.objects_in(HASHES).await?,
            damaged: self.objects_in(DAMAGED).await?,
        })
    }

    /// As [`Files::seems_intact`] for each of these files, without a listing of all others.
    pub(super) async fn all_seem_intact(&self, files: &[&File]) -> Result<bool> {
        for some in files.chunks(CONCURRENT_LOOKUPS_MAX) {
            let lookups: Vec<_> = some.iter().map(|file| self.has_with_its_size(file)).collect();
            if try_join_all(lookups).await?.contains(&false) {
                return Ok(false);
            }
        }
        let damaged = self.objects_in(DAMAGED).await?;
        Ok(files.iter().all(|file| !damaged.contains_key(&file.name)))
    }

    async fn has_with_its_size(&self, file: &File) -> Result<bool> {
        let found = self.head(&path(BACKUP_DIRECTORY, &file.name)).await?;
        Ok(found.is_some_and(|object| object.size == file.stored_bytes))
    }

    /// Keeps later backups from building on a file. Credentials that only read can't.
    pub(super) async fn record_corruption(&self, file: &str) {
        if let Err(failure) = self.put(DAMAGED, file, "").await {
            self.tracker.warn(format!(
                "the damage is not noted in the store, so take the next backup with --full: {}",
                failure.text
            ));
        }
    }
}

impl Files {
    /// Whether a file is there with its size, and nobody has found it damaged.
    pub(super) fn seems_intact(&self, file: &File) -> bool {
        let has_its_size = self.files.get(&file.name).is_some_and(|object| object.size == file.stored_bytes);
        has_its_size && !self.damaged.contains_key(&file.name)
    }

    /// Whether a new backup may name this file. A prune removes the hash of a file first.
    pub(super) fn may_use(&self, file: &File) -> bool {
        self.seems_intact(file) && self.hashes.contains_key(&hash_name(file))
    }

    /// All such files, without their sizes on the nodes.
    pub(super) fn usable(&self) -> impl Iterator<Item = File> {
        self.hashes.keys().filter_map(|name| file_of_hash(name)).filter(|file| self.seems_intact(file))
    }
}

pub(super) fn is_file_name(name: &str) -> bool {
    name.split_once('-').is_some_and(|(source, random)| is_hex(source, SOURCE_DIGITS) && is_hex(random, 16))
}

/// The name of a file's object in `hashes/`.
pub(super) fn hash_name(file: &File) -> String {
    format!("{}-{}-{}", file.name, file.stored_bytes, file.sha256)
}

/// The file that a name in `hashes/` tells of, without its size on the node.
pub(super) fn file_of_hash(name: &str) -> Option<File> {
    let (rest, sha256) = name.rsplit_once('-').filter(|(_, sha256)| is_hex(sha256, 64))?;
    let (name, stored_bytes) = rest.rsplit_once('-').filter(|(name, _)| is_file_name(name))?;
    Some(File { name: name.to_owned(), bytes: 0, stored_bytes: stored_bytes.parse().ok()?, sha256: sha256.to_owned() })
}
