//! Manages the directories of the sled databases, including those left by earlier releases. Each directory name ends in
//! a *generation* number.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use kv_common::text::shown_path;

const PREFIX: &str = "sled-indexes-";

pub(super) fn newest_generation(root: &Path) -> u64 {
    names(root).iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).max().unwrap_or(1)
}

pub(super) fn directory(root: &Path, generation: u64) -> PathBuf {
    root.join(format!("{PREFIX}{generation}"))
}

pub(super) fn names(root: &Path) -> Vec<String> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Checks whether `name` is a directory name that this or an earlier version of kv uses for its index database. Such a
/// name consists of an engine, an optional data layout and a sequence number, for example `sled-indexes-1`. Entries
/// with any other name don't belong to kv.
fn is_ours(name: &str) -> bool {
    let mut parts = name.split('-');
    let engine = parts.next().is_some_and(|engine| ["sled", "redb"].contains(&engine));
    let is_generation = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    engine
        && parts.next_back().is_some_and(is_generation)
        && parts.all(|layout| ["blocks", "values", "indexes"].contains(&layout))
}

/// Removes all database directories under `root` except `kept`.
pub(super) fn remove_all(root: &Path, kept: &Path) {
    for path in names(root).into_iter().filter(|name| is_ours(name)).map(|name| root.join(name)) {
        let is_directory = path.symlink_metadata().is_ok_and(|data| data.is_dir());
        if path != kept
            && is_directory
            && let Err(error) = fs::remove_dir_all(&path)
        {
            tracing::warn!(%error, path = %shown_path(&path), "an old key index can't be removed");
        }
    }
}

/// Reclaims the disk space of a failed sled database by truncating the files under `directory`, except those with other
/// hard links. Deleting the files would not free the space, because a failed database keeps them open forever.
pub(super) fn truncate_files(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            truncate_files(&entry.path());
        } else if kind.is_file() && entry.metadata().is_ok_and(|metadata| metadata.nlink() == 1) {
            // If truncation fails, the file is still deleted later.
            let _ = OpenOptions::new().write(true).open(entry.path()).and_then(|file| file.set_len(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_databases_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let kept = ["photos", "sled", "sled-", "sled-blocks", "sled-old-1", "redb-1-backup", "sled-values-2"];
        for name in kept.iter().chain(&["sled-1", "sled-blocks-7", "redb-1", "redb-values-12", "sled-values-3"]) {
            fs::create_dir(root.join(name)).unwrap();
        }
        #[cfg(unix)]
        std::os::unix::fs::symlink(root.join("photos"), root.join("redb-5")).unwrap();
        fs::write(root.join("photos/one"), "picture").unwrap();
        remove_all(root, &root.join("sled-values-2"));
        let mut left = names(root);
        left.retain(|name| name != "redb-5");
        left.sort();
        let mut kept = kept.to_vec();
        kept.sort_unstable();
        assert_eq!(left, kept);
        assert_eq!(fs::read(root.join("photos/one")).unwrap(), b"picture");
    }
}
