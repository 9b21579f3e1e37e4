//! The checkpoint files in a backup store, and the empty marker objects that record whether each file is complete or
//! corrupt.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use kv_core::backup::BACKUP_DIRECTORY;
use object_store::ObjectMeta;
use serde::{Deserialize, Serialize};

use super::{Store, is_hex, path};
use crate::backup::error::Result;

pub(super) const HASHES: &str = "hashes";
pub(super) const DAMAGED: &str = "damaged";
/// Length, in hex digits, of the hash at the start of a backup file's name. This hash identifies the checkpoint file
/// that was copied from the node.
pub(super) const SOURCE_DIGITS: usize = 32;
const CONCURRENT_LOOKUPS_MAX: usize = 32;

/// Where a backup looks for already stored files that it can reuse instead of uploading.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search {
    /// Look for reusable files in a listing of the whole backup store. That listing grows with the number of backups.
    WholeStore,
    /// Look for reusable files only in the manifest of the previous backup.
    Predecessor,
}

/// A checkpoint file in the backup store, as listed in a manifest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct File {
    pub(crate) name: String,
    /// The file's size on the node in bytes, before any encryption.
    pub(crate) bytes: u64,
    /// The file's size in the store in bytes. Like `sha256`, it is measured after any encryption.
    pub(crate) stored_bytes: u64,
    pub(crate) sha256: String,
}

/// A listing of the backup store's data files (`files/`), and of the marker objects that record a file as complete
/// (`hashes/`) or corrupt (`damaged/`). Each is keyed by object name.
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

    /// Returns whether all of `files` pass the checks of [`Files::seems_intact`], looking them up individually instead
    /// of listing all files in the store.
    pub(super) async fn all_seem_intact(&self, files: &[&File]) -> Result<bool> {
        for some in files.chunks(CONCURRENT_LOOKUPS_MAX) {
            let lookups: Vec<_> = some.iter().map(|file| self.exists_with_expected_size(file)).collect();
            if try_join_all(lookups).await?.contains(&false) {
                return Ok(false);
            }
        }
        let damaged = self.objects_in(DAMAGED).await?;
        Ok(files.iter().all(|file| !damaged.contains_key(&file.name)))
    }

    async fn exists_with_expected_size(&self, file: &File) -> Result<bool> {
        let found = self.head(&path(BACKUP_DIRECTORY, &file.name)).await?;
        Ok(found.is_some_and(|object| object.size == file.stored_bytes))
    }

    /// Marks a file as corrupt in the store, so that later backups don't reuse it. If that fails, for example with
    /// read-only credentials, it only emits a warning.
    pub(super) async fn record_corruption(&self, file: &str) {
        if let Err(failure) = self.put(DAMAGED, file, "").await {
            self.tracker.warn(format!(
                "the corruption could not be recorded in the store, so take the next backup with --full: {}",
                failure.text
            ));
        }
    }
}

impl Files {
    /// Returns whether `file` exists with the expected size and isn't marked as corrupt.
    pub(super) fn seems_intact(&self, file: &File) -> bool {
        let has_expected_size = self.files.get(&file.name).is_some_and(|object| object.size == file.stored_bytes);
        has_expected_size && !self.damaged.contains_key(&file.name)
    }

    /// Returns whether a new backup can reuse `file`. The file must pass `seems_intact`, and must still have its
    /// completion marker in `hashes/`. A missing marker can mean that a prune is about to delete the file.
    pub(super) fn may_use(&self, file: &File) -> bool {
        self.seems_intact(file) && self.hashes.contains_key(&hash_name(file))
    }

    /// Returns all stored files that a new backup can reuse. Their `bytes` field is 0, because the store's listing
    /// doesn't include their original, unencrypted size.
    pub(super) fn usable(&self) -> impl Iterator<Item = File> {
        self.hashes.keys().filter_map(|name| file_of_hash(name)).filter(|file| self.seems_intact(file))
    }
}

pub(super) fn is_file_name(name: &str) -> bool {
    name.split_once('-').is_some_and(|(source, random)| is_hex(source, SOURCE_DIGITS) && is_hex(random, 16))
}

/// Returns the name of the marker object in `hashes/` that records `file` as completely uploaded.
pub(super) fn hash_name(file: &File) -> String {
    format!("{}-{}-{}", file.name, file.stored_bytes, file.sha256)
}

/// Parses the name of a completion marker in `hashes/` into the backup file that it describes. The result's `bytes`
/// field is 0, because the name doesn't include the file's original size on the node.
pub(super) fn file_of_hash(name: &str) -> Option<File> {
    let (rest, sha256) = name.rsplit_once('-').filter(|(_, sha256)| is_hex(sha256, 64))?;
    let (name, stored_bytes) = rest.rsplit_once('-').filter(|(name, _)| is_file_name(name))?;
    Some(File { name: name.to_owned(), bytes: 0, stored_bytes: stored_bytes.parse().ok()?, sha256: sha256.to_owned() })
}
