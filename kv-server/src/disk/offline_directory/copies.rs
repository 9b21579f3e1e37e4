//! Keeps the files that a recovery skips below `set-aside/`, where no node deletes anything.
//!
//! The originals stay until the recovery or the next start removes them. So a recovery that is interrupted here finds
//! and reports the same again.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use kv_core::disk::DiskError;

use crate::disk::{disk_error, files::sync_directory, set_aside::SET_ASIDE};

/// With a number, this names the directory of one recovery's copies.
pub(super) const COPIES_PREFIX: &str = "recovery-";

/// The directory for the next copies of a data directory. Nothing has its name yet.
pub(super) fn next_directory(data: &Path) -> PathBuf {
    let mut places = (1..u64::MAX).map(|number| data.join(format!("{SET_ASIDE}/{COPIES_PREFIX}{number}")));
    places.find(|place| place.symlink_metadata().is_err()).expect("no directory has so many entries")
}

/// Durably copies directories of `data` into the new directory `place`, each under its last name.
pub(super) fn keep(data: &Path, parts: &[PathBuf], place: &Path) -> Result<(), DiskError> {
    let set_aside = data.join(SET_ASIDE);
    let made = fs::create_dir_all(&set_aside).and_then(|()| fs::create_dir(place));
    made.map_err(|error| disk_error("make", place, &error))?;

    let copied = parts.iter().try_for_each(|part| {
        // Checkpoints never change, so a hard link keeps them without taking room. The log is written in place.
        let may_link = part.starts_with("checkpoints");
        copy_directory(&data.join(part), &place.join(part.file_name().unwrap_or_default()), may_link)
    });
    if copied.is_err() {
        // Half a copy would only keep the disk full.
        let _left = fs::remove_dir_all(place);
    }
    copied?;

    [place, &set_aside, data].into_iter().try_for_each(|directory| sync_directory(&directory.into()))
}

fn copy_directory(from: &Path, to: &Path, may_link: bool) -> Result<(), DiskError> {
    fs::create_dir(to).map_err(|error| disk_error("make", to, &error))?;

    let unlisted = |error| disk_error("list", from, &error);
    for entry in fs::read_dir(from).map_err(unlisted)? {
        let entry = entry.map_err(unlisted)?;
        let kind = entry.file_type().map_err(unlisted)?;
        let original = entry.path();
        let copy = to.join(entry.file_name());

        // The log has no directories of its own, but its disk may have `lost+found`.
        if kind.is_dir() && may_link {
            copy_directory(&original, &copy, may_link)?;
        } else if kind.is_file() && !(may_link && fs::hard_link(&original, &copy).is_ok()) {
            let copied = fs::copy(&original, &copy).and_then(|_| File::open(&copy)?.sync_all());
            copied.map_err(|error| disk_error("copy", &original, &error))?;
        }
    }
    sync_directory(&to.into())
}
