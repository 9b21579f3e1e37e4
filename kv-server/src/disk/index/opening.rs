//! Finds and opens the key index.
//!
//! Each index has its own directory, whose name ends with its *generation*. After a temporary error such as a full
//! disk, the newest directory stays and is opened again later. A directory that can't be used any more is removed
//! before the next one is created, since the next one may need its disk space.

use std::{
    fs::{self, OpenOptions},
    path::{Path, PathBuf},
};

use super::{Database, Engine, IndexMemory, Problem, caught};

/// The newest directory of an index.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    /// Part of the directory's name. It grows with each new directory.
    pub(super) generation: u64,
    /// Whether the directory is missing or can't be used any more.
    pub(super) is_spoiled: bool,
}

impl Place {
    /// Finds the newest directory below this root.
    pub(super) fn newest(root: &Path, engine: Engine) -> Self {
        let of_engine = |name: String| name.strip_prefix(prefix(engine))?.parse().ok();
        let newest = names(root).into_iter().filter_map(of_engine).max();
        Self { generation: newest.unwrap_or(0), is_spoiled: newest.is_none() }
    }

    /// Opens the directory, or creates a new one if it can't be used. Returns which one it is then.
    pub(super) fn open(
        self,
        root: &Path,
        engine: Engine,
        memory: &IndexMemory,
    ) -> (Self, Result<Box<dyn Database>, String>) {
        self.open_by(root, engine, |directory| caught(|| engine.open(directory, memory)))
    }

    fn open_by(
        self,
        root: &Path,
        engine: Engine,
        open: impl Fn(&Path) -> Result<Box<dyn Database>, Problem>,
    ) -> (Self, Result<Box<dyn Database>, String>) {
        if !self.is_spoiled {
            match open(&directory(root, engine, self.generation)) {
                Ok(database) => {
                    remove_all(root, Some(&directory(root, engine, self.generation)));
                    return (self, Ok(database));
                }
                Err(Problem::Refused(reason)) => return (self, Err(reason)),
                Err(problem) => {
                    let reason = problem.reason();
                    tracing::warn!(%reason, "the key index can't be opened; it will be rebuilt");
                }
            }
        }
        remove_all(root, None);
        let next = Self { generation: self.generation + 1, is_spoiled: false };
        match open(&directory(root, engine, next.generation)) {
            Ok(database) => (next, Ok(database)),
            // The directory may be incomplete.
            Err(problem) => (Self { is_spoiled: true, ..next }, Err(problem.reason())),
        }
    }
}

/// Prefix of directory names. It changes with the layout of an engine's data, so that old directories are ignored and
/// replaced.
pub(super) const fn prefix(engine: Engine) -> &'static str {
    match engine {
        Engine::Sled => "sled-values-",
        Engine::Redb => "redb-values-",
    }
}

fn directory(root: &Path, engine: Engine, generation: u64) -> PathBuf {
    root.join(format!("{}{generation}", prefix(engine)))
}

pub(super) fn names(root: &Path) -> Vec<String> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Whether this version or an earlier one gives a directory such a name: an engine, perhaps the layout of its data, and
/// the generation. Everything else in the root belongs to somebody else.
fn is_ours(name: &str) -> bool {
    let mut parts = name.split('-');
    let engine = parts.next().is_some_and(|engine| ["sled", "redb"].contains(&engine));
    let is_generation = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    engine && parts.next_back().is_some_and(is_generation) && parts.all(|layout| ["blocks", "values"].contains(&layout))
}

/// Removes all databases in the root but one.
pub(in crate::disk) fn remove_all(root: &Path, kept: Option<&Path>) {
    for path in names(root).into_iter().filter(|name| is_ours(name)).map(|name| root.join(name)) {
        let is_directory = path.symlink_metadata().is_ok_and(|data| data.is_dir());
        if Some(&*path) != kept && is_directory {
            empty(&path);
            if let Err(error) = fs::remove_dir_all(&path) {
                tracing::warn!(%error, path = %path.display(), "an old key index can't be removed");
            }
        }
    }
}

/// Truncates all files. The database of a failed index is never closed, and an open file keeps its disk space when it
/// is removed.
fn empty(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            empty(&entry.path());
        } else if kind.is_file() {
            // If this fails, the file is only removed.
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
        remove_all(root, Some(&root.join("sled-values-2")));
        let mut left = names(root);
        left.retain(|name| name != "redb-5");
        left.sort();
        let mut kept = kept.to_vec();
        kept.sort_unstable();
        assert_eq!(left, kept);
        assert_eq!(fs::read(root.join("photos/one")).unwrap(), b"picture");
    }

    #[test]
    fn an_index_survives_temporary_errors_and_is_removed_first_if_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let (root, engine) = (directory.path(), Engine::Redb);
        let (place, opened) = Place::newest(root, engine).open(root, engine, &IndexMemory::default());
        drop(opened.unwrap());
        let refused = |_: &Path| Err(Problem::Refused("no room".to_owned()));
        for _ in 0..3 {
            let (same, opened) = place.open_by(root, engine, refused);
            assert_eq!((same.generation, same.is_spoiled, opened.err()), (1, false, Some("no room".to_owned())));
            assert_eq!(names(root), ["redb-values-1"]);
        }
        let (fresh, opened) = place.open_by(root, engine, |path| {
            if path.exists() {
                return Err(Problem::Failed("a page is damaged".to_owned()));
            }
            assert_eq!(names(root), [""; 0], "it takes the room of the one before");
            engine.open(path, &IndexMemory::default())
        });
        assert!(opened.is_ok());
        assert_eq!((fresh.generation, names(root)), (2, vec!["redb-values-2".to_owned()]));
    }
}
