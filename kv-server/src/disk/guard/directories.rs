//! Keeps the directories of a running node in place, and moves foreign files out of its way.
//!
//! Invariant: nothing here deletes or overwrites a file.
//!
//! Invariant: a symbolic link in the place of a directory that the node had at its start, such as `log`, is never moved.
//! Its disk may only be unmounted for a while. The node changes no name through such a link unless it leads to the
//! node's own directory.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::PathBuf,
    sync::Mutex,
};

use kv_client::text::shown_path;

use crate::{
    disk::{
        DataPath, FileId, Probe,
        directory::{self, DirectoryError, LOCK_PATH},
        if_present,
        set_aside::set_aside,
    },
    support::locks::lock,
};

/// The data directory, and those below it.
pub(super) struct Directories {
    pub(super) root: DataPath,
    /// The path by which the next start will look for it.
    configured: PathBuf,
    /// Where it was at the start, without symbolic links.
    original_path: PathBuf,
    /// The inodes of the directories that the node had at its start, by their paths below the root.
    known: Mutex<BTreeMap<PathBuf, FileId>>,
}

/// The lock files that this process holds.
pub(super) struct Locks {
    /// The lock file of the start. It counts again if an operator moves it back.
    pub(super) first: FileId,
    /// The newest lock file that replaced it.
    pub(super) successor: Option<File>,
}

impl Locks {
    /// Checks whether `path` leads to one of these lock files.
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
    /// For a data directory that this process has locked.
    pub(super) fn new(root: DataPath) -> Self {
        let configured = std::path::absolute(root.display_path()).unwrap_or_else(|_| root.display_path());
        let original_path = fs::canonicalize(root.alias()).unwrap_or_else(|_| configured.clone());
        Self { root, configured, original_path, known: Mutex::default() }
    }

    /// Records a directory that the node has at its start.
    pub(super) fn adopt(&self, directory: &DataPath) -> io::Result<()> {
        let id = directory.stat()?.id;
        lock(&self.known).insert(directory.relative().to_owned(), id);
        Ok(())
    }

    /// Returns the current location of the data directory, if the configured path no longer leads there.
    pub(super) fn moved_to(&self) -> io::Result<Option<String>> {
        let held = self.root.stat()?;
        let configured = if_present(DataPath::from(&self.configured).stat())?;
        if held.links == 0 || configured.is_some_and(|found| found.id == held.id) {
            return Ok(None);
        }

        let place = fs::canonicalize(self.root.alias()).ok();
        let place = place.filter(|place| DataPath::from(place).stat().is_ok_and(|found| found.id == held.id));
        Ok(Some(place.map_or_else(|| "another place".to_owned(), shown_path)))
    }

    /// Locks the data directory again after the file `lock` was lost. Recreates the directory if it was deleted.
    pub(super) fn relock(&self) -> Result<File, DirectoryError> {
        let path = self.root.join(LOCK_PATH);
        let found = if_present(path.lstat()).map_err(|error| path.error("look at", &error))?;
        if found.is_some_and(|found| !found.kind.is_file()) {
            self.clear(&path).map_err(|error| path.error("set aside", &error))?;
        }
        // Only in a deleted directory does the creation of a file find none.
        if let Ok(None) = if_present(path.create_new()) {
            self.recreate_root()?;
        }
        directory::lock(&self.root)
    }

    /// Takes a new, empty directory where the deleted one was at the start.
    fn recreate_root(&self) -> Result<(), DirectoryError> {
        let home = shown_path(&self.original_path);
        let failed = |error| self.root.error("make", &error);

        // Another disk shows through where a volume was unmounted.
        let mut ancestors = self.original_path.ancestors().map(|ancestor| if_present(DataPath::from(ancestor).lstat()));
        let existing = ancestors.find_map(Result::transpose).transpose().map_err(failed)?;
        let device = self.root.stat().map_err(failed)?.id.device;
        if existing.is_none_or(|existing| existing.id.device != device) {
            let reason = format!("another file system is at {home} now; mount the node's volume again");
            return Err(DirectoryError::Foreign(reason));
        }

        // The further members of a host may have been quicker.
        directory::create_synced(&self.original_path)?;
        let successor = DataPath::hold(&self.original_path).map_err(failed)?;
        let names = successor.list().map_err(failed)?;
        let is_link = self.original_path.symlink_metadata().map_err(failed)?.is_symlink();
        if is_link || !names.iter().all(|name| name.as_encoded_bytes().starts_with(b"member-")) {
            let reason = format!("the data directory was deleted, and another one is at {home}; move that one away");
            return Err(DirectoryError::Foreign(reason));
        }

        self.root.hold_instead(&successor).map_err(failed)?;
        tracing::error!(
            directory = home,
            "the data directory was deleted, and the node makes it anew; if it went to another file system, that copy \
             lacks writes: stop the node once it is repaired, and move this directory instead"
        );
        Ok(())
    }

    /// Makes sure that a directory below the root exists, and that no link on the way leads to a foreign directory.
    pub(super) fn ensure_exists(&self, directory: &DataPath) -> io::Result<()> {
        let mut path = self.root.clone();
        for name in directory.relative() {
            path = path.join(name);
            let known = lock(&self.known).get(path.relative()).copied();
            match (if_present(path.lstat())?, known) {
                // This directory may have replaced the one of the start. If it is moved and linked later, the link must work.
                (Some(found), _) if found.kind.is_dir() => {
                    if known.is_some_and(|id| id != found.id) {
                        self.adopt(&path)?;
                    }
                }
                (Some(found), Some(id)) if found.kind.is_symlink() => {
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

    /// Sets aside whatever has this name.
    pub(super) fn clear(&self, path: &DataPath) -> io::Result<()> {
        if if_present(path.lstat())?.is_none() {
            return Ok(());
        }
        let kept = set_aside(&self.root, path)?;
        tracing::warn!(
            file = %shown_path(path.relative()),
            now = %shown_path(kept.display_path()),
            "a file that this node has not written was in its way, and is set aside; delete it if you don't need it"
        );
        Ok(())
    }
}

/// Returns the error for a link that dangles or leads to a foreign directory. Callers wait and retry after it.
fn broken_link(path: &DataPath) -> io::Error {
    let reason = format!(
        "the link {} no longer leads to this node's directory; mount its disk again or point the link back. If that \
         directory is lost, remove the link, and the node restores the files that it has open",
        shown_path(path.relative())
    );
    io::Error::new(io::ErrorKind::ResourceBusy, reason)
}
