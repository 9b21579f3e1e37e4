//! Removes the halves of objects that a failed or killed backup has left in a directory.
//!
//! `object_store` writes each object, even an empty one, as `NAME#N` and renames it. No listing shows such a file.

use std::{fs::DirEntry, io, path::Path};

use kv_core::backup::BACKUP_DIRECTORY;
use tokio::task::spawn_blocking;

use super::{
    Store, is_hex, lock, manifest,
    upload::{HASHES, file_of_hash, is_file_name},
};
use crate::backup::error::Result;

impl Store {
    /// The caller holds the lock.
    pub(crate) async fn remove_halves(&self) -> Result<()> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        let removing = spawn_blocking(move || {
            let has_id = |name: &str| name.rsplit('-').next().is_some_and(|id| is_hex(id, 16));
            remove_in(&directory.join(BACKUP_DIRECTORY), |name, _| is_file_name(name))?;
            remove_in(&directory.join(HASHES), |name, _| file_of_hash(name).is_some())?;
            remove_in(&directory.join(manifest::FOLDER), |name, _| name.strip_suffix(".json").is_some_and(has_id))?;
            // Markers and pins are written without the lock.
            remove_in(&directory.join(lock::FOLDER), |name, half| has_id(name) && is_stale(half))
        });
        self.ask("delete in", async { removing.await? }).await
    }
}

fn remove_in(folder: &Path, is_left_over: impl Fn(&str, &DirEntry) -> bool) -> io::Result<()> {
    let is_half = |entry: &DirEntry| {
        entry
            .file_name()
            .to_str()
            .and_then(|name| name.split_once('#'))
            .is_some_and(|(name, _)| is_left_over(name, entry))
    };
    folder
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .filter(is_half)
        .try_for_each(|half| std::fs::remove_file(half.path()))
}

fn is_stale(half: &DirEntry) -> bool {
    let age = half.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|time| time.elapsed().ok());
    age.is_some_and(|age| age.as_secs() >= lock::STALE_SECONDS.unsigned_abs())
}
