//! Keeps a running node's directories in place, and moves foreign files out of the node's way.
//!
//! Invariant: nothing in this module deletes or overwrites a file.
//!
//! Invariant: a symbolic link that stands in for a directory that the node had at startup, such as `log`, stays in
//! place for as long as that directory exists, because its disk may just be temporarily unmounted. The node never
//! modifies directory entries through such a link unless it points to the node's own directory.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::PathBuf,
    sync::Mutex,
};

use kv_common::text::shown_path;
use rustix::fs::OFlags;

use crate::{
    disk::{
        DataPath, FileId, Probe, Stat,
        directory::{self, DirectoryError, LOCK_PATH},
        if_present,
        set_aside::set_aside,
    },
    support::locks::lock,
};

/// Tracks a running node's data directory and its subdirectories.
pub(super) struct Directories {
    pub(super) root: DataPath,
    /// The configured path of the data directory, where the node will look for it at the next start.
    configured: PathBuf,
    /// The location of the data directory at startup, with symbolic links resolved.
    original_path: PathBuf,
    /// The inodes of the directories that the node had at startup, keyed by their path relative to the data directory.
    known: Mutex<BTreeMap<PathBuf, FileId>>,
    /// Open handles of `log` and `checkpoints`, which show whether these directories were deleted or are just out of
    /// reach.
    handles: Mutex<BTreeMap<PathBuf, File>>,
}

/// The data directory lock files that this process holds.
pub(super) struct Locks {
    /// The inode of the lock file that was locked at startup. This lets the node recognize the file if an operator
    /// moves it away and later moves it back.
    pub(super) first: FileId,
    /// The most recent lock file that the node created after its previous lock file was deleted or replaced. `None` if
    /// that never happened.
    pub(super) successor: Option<File>,
}

impl Locks {
    /// Checks whether `path` refers to one of the lock files that this process holds.
    pub(super) fn probe(&self, path: &DataPath) -> io::Result<Probe> {
        match (if_present(path.stat())?, &self.successor) {
            (None, _) => Ok(Probe::Absent),
            (Some(found), _) if found.id == self.first => Ok(Probe::Own),
            (Some(_), Some(successor)) => path.probe(successor),
            (Some(_), None) => Ok(Probe::Foreign),
        }
    }
}

impl Directories {
    /// Starts tracking a data directory that this process has locked.
    pub(super) fn new(root: DataPath) -> Self {
        let configured = std::path::absolute(root.display_path()).unwrap_or_else(|_| root.display_path());
        let original_path = fs::canonicalize(root.proc_fd_path()).unwrap_or_else(|_| configured.clone());
        Self { root, configured, original_path, known: Mutex::default(), handles: Mutex::default() }
    }

    /// Records the inode of one of the node's directories, so that the node can later check whether a symbolic link
    /// points to that directory.
    pub(super) fn adopt(&self, directory: &DataPath) -> io::Result<()> {
        let id = directory.stat()?.id;
        if directory.relative().iter().count() == 1 {
            let handle = directory.open(OFlags::RDONLY)?;
            lock(&self.handles).insert(directory.relative().to_owned(), handle);
        }
        lock(&self.known).insert(directory.relative().to_owned(), id);
        Ok(())
    }

    /// Checks whether the directory that the node knows as `path` was deleted, as opposed to moved or unmounted.
    fn was_deleted(&self, path: &DataPath) -> io::Result<bool> {
        lock(&self.handles).get(path.relative()).map_or(Ok(false), |handle| Ok(Stat::of(handle)?.links == 0))
    }

    /// Returns the current location of the data directory if it was moved away from its configured path.
    pub(super) fn moved_to(&self) -> io::Result<Option<String>> {
        let held = self.root.stat()?;
        let configured = if_present(DataPath::from(&self.configured).stat())?;
        if held.links == 0 || configured.is_some_and(|found| found.id == held.id) {
            return Ok(None);
        }

        let place = fs::canonicalize(self.root.proc_fd_path()).ok();
        let place = place.filter(|place| DataPath::from(place).stat().is_ok_and(|found| found.id == held.id));
        Ok(Some(place.map_or_else(|| "another place".to_owned(), shown_path)))
    }

    /// Locks the data directory again after its `lock` file was lost. Recreates the directory if it was deleted.
    pub(super) fn relock(&self) -> Result<File, DirectoryError> {
        let path = self.root.join(LOCK_PATH);
        let found = if_present(path.lstat()).map_err(|error| path.error("look at", &error))?;
        if found.is_some_and(|found| !found.kind.is_file()) {
            self.clear(&path).map_err(|error| path.error("set aside", &error))?;
        }
        // Creating the file can only fail with "not found" if the directory itself was deleted.
        if let Ok(None) = if_present(path.create_new()) {
            self.recreate_root()?;
        }
        directory::lock(&self.root)
    }

    /// Recreates the deleted data directory at its original location, and switches the node over to the new, empty
    /// directory.
    fn recreate_root(&self) -> Result<(), DirectoryError> {
        let home = shown_path(&self.original_path);
        let failed = |error| self.root.error("make", &error);

        // If the volume was unmounted, the path now leads to the file system underneath the mount point.
        let mut ancestors = self.original_path.ancestors().map(|ancestor| if_present(DataPath::from(ancestor).lstat()));
        let existing = ancestors.find_map(Result::transpose).transpose().map_err(failed)?;
        let device = self.root.stat().map_err(failed)?.id.device;
        if existing.is_none_or(|existing| existing.id.device != device) {
            let reason = format!("another file system is at {home} now; mount the node's volume again");
            return Err(DirectoryError::Foreign(reason));
        }

        let occupied = || {
            DirectoryError::Foreign(format!(
                "the data directory was deleted, and another directory, file or link is at {home}; move that one away"
            ))
        };
        let found = if_present(DataPath::from(&self.original_path).lstat()).map_err(failed)?;
        if found.is_some_and(|found| !found.kind.is_dir()) {
            return Err(occupied());
        }

        // The host's additional members may already have recreated their subdirectories.
        directory::create_synced(&self.original_path)?;
        let successor = DataPath::hold(&self.original_path).map_err(failed)?;
        let names = successor.list().map_err(failed)?;
        let is_link = self.original_path.symlink_metadata().map_err(failed)?.is_symlink();
        if is_link || !names.iter().all(|name| name.as_encoded_bytes().starts_with(b"member-")) {
            return Err(occupied());
        }

        self.root.hold_instead(&successor).map_err(failed)?;
        tracing::error!(
            directory = home,
            "the data directory was deleted, and the node is recreating it; if it was moved to another file system, \
             that copy is missing writes: stop the node once it is repaired, and move this directory instead"
        );
        Ok(())
    }

    /// Creates a subdirectory of the data directory if it is missing. Fails if a symbolic link along its path no longer
    /// points to the node's own directory.
    ///
    /// If that directory was deleted, the node's open files are the only copies, and waiting would lose them at the next
    /// stop. The link is then set aside and replaced with a directory, since the node may not be allowed to recreate
    /// the link's target.
    pub(super) fn ensure_exists(&self, directory: &DataPath) -> io::Result<()> {
        let mut path = self.root.clone();
        for name in directory.relative() {
            path = path.join(name);
            let known = lock(&self.known).get(path.relative()).copied();
            match (if_present(path.lstat())?, known) {
                // This directory may have replaced the one from startup. Record it, so that a link to it is accepted if
                // it is moved later.
                (Some(found), _) if found.kind.is_dir() => {
                    if known.is_some_and(|id| id != found.id) {
                        self.adopt(&path)?;
                    }
                }
                (Some(found), Some(id)) if found.kind.is_symlink() && !self.was_deleted(&path)? => {
                    if if_present(path.stat())?.is_none_or(|target| target.id != id) {
                        return Err(broken_link(&path));
                    }
                }
                _ => {
                    self.clear(&path)?;
                    path.create_directory()?;
                    path.parent().sync()?;
                }
            }
        }
        Ok(())
    }

    /// Moves any file or directory at `path` out of the way, into the data directory's `set-aside` subdirectory.
    pub(super) fn clear(&self, path: &DataPath) -> io::Result<()> {
        if if_present(path.lstat())?.is_none() {
            return Ok(());
        }
        let new_path = set_aside(&self.root, path)?;
        tracing::warn!(
            file = %shown_path(path.relative()),
            now = %shown_path(new_path.display_path()),
            "a file that this node did not write was in the way, and was moved aside; delete it if you don't need it"
        );
        Ok(())
    }
}

/// Returns the error for a symbolic link that dangles or points to a directory that is not the node's own. Callers wait
/// and retry after this error.
fn broken_link(path: &DataPath) -> io::Error {
    let reason = format!(
        "the link {} no longer leads to this node's directory; mount its disk again or point the link back. If that \
         directory is lost, remove the link, and the node restores the files that it has open",
        shown_path(path.relative())
    );
    io::Error::new(io::ErrorKind::ResourceBusy, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_directory_is_recreated_once_the_dangling_link_at_its_path_is_moved_away() {
        let parent = tempfile::tempdir().unwrap();
        let home = parent.path().join("data");
        let moved = parent.path().join("moved");
        fs::create_dir(&home).unwrap();
        let directories = Directories::new(DataPath::hold(&home).unwrap());

        fs::rename(&home, &moved).unwrap();
        std::os::unix::fs::symlink(&moved, &home).unwrap();
        fs::remove_dir(&moved).unwrap();
        let error = directories.relock().unwrap_err().to_string();
        assert!(error.contains("move that one away"), "{error}");
        assert!(home.is_symlink());

        fs::remove_file(&home).unwrap();
        directories.relock().unwrap();
        assert!(home.join(LOCK_PATH).is_file());
    }
}
