//! Preserves the files that a recovery skips by copying them to `set-aside/`, where no node ever deletes anything.
//!
//! The originals stay in place until the recovery or the next start removes them. If a recovery is interrupted at this
//! point, rerunning it therefore finds and reports the same files.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use kv_core::disk::DiskError;

use crate::disk::{DataPath, disk_error, files::sync_directory, permissions::create_private, set_aside::SET_ASIDE};

/// Name prefix of the numbered directories in which `kv-server recover` keeps copies of the files that it doesn't use.
/// Each run gets its own directory.
pub(super) const COPIES_PREFIX: &str = "recovery-";

/// Returns an unused path inside the data directory `data`, where `kv-server recover` can keep copies of the files that
/// it skips.
pub(super) fn next_directory(data: &Path) -> PathBuf {
    let mut places = (1..u64::MAX).map(|number| data.join(format!("{SET_ASIDE}/{COPIES_PREFIX}{number}")));
    places.find(|place| place.symlink_metadata().is_err()).expect("no directory has so many entries")
}

/// Durably copies the subdirectories `parts` of `data` into the new directory `place`. Each copy is named after the
/// last component of its path.
pub(super) fn preserve(data: &Path, parts: &[PathBuf], place: &Path) -> Result<(), DiskError> {
    let set_aside = data.join(SET_ASIDE);
    let created = create_private(&set_aside).and_then(|()| DataPath::from(place).create_directory());
    created.map_err(|error| disk_error("make", place, &error))?;

    let copied = parts.iter().try_for_each(|part| {
        // Checkpoint files are immutable, so a hard link preserves them without using extra space. The WAL is modified
        // in place and must be copied.
        let may_link = part.starts_with("checkpoints");
        copy_directory(&data.join(part), &place.join(part.file_name().unwrap_or_default()), may_link)
    });
    if copied.is_err() {
        // Remove the partial copy, which would only keep the disk full.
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

        // Skip subdirectories of the WAL directory. The WAL creates none, but a dedicated disk may have `lost+found`.
        if kind.is_dir() && may_link {
            copy_directory(&original, &copy, may_link)?;
        } else if kind.is_file() && !(may_link && fs::hard_link(&original, &copy).is_ok()) {
            let copied = fs::copy(&original, &copy).and_then(|_| File::open(&copy)?.sync_all());
            copied.map_err(|error| disk_error("copy", &original, &error))?;
        }
    }
    sync_directory(&to.into())
}
