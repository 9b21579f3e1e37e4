//! Keeps the directories of a running node in place, and moves foreign files out of its way.
//!
//! Invariant: nothing here deletes or overwrites, and nothing follows a symbolic link to a directory that the node did
//! not have at its start.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::PathBuf,
    sync::Mutex,
};

use kv_client::text::shown_path;

use super::Loss;
use crate::{
    disk::{
        DataPath, FileId, Stat,
        directory::{self, DirectoryError, LOCK_PATH},
        is_absent,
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
    home: PathBuf,
    /// The directories of the start, by their paths below the root.
    known: Mutex<BTreeMap<PathBuf, Known>>,
    lock: Mutex<Locks>,
}

#[derive(Clone)]
struct Known {
    id: FileId,
    /// Present if its name is a symbolic link, as for a log on another disk.
    target: Option<PathBuf>,
}

/// The lock files that this process holds.
struct Locks {
    /// That of the start. It comes back if an operator undoes its move.
    first: Option<FileId>,
    /// The newest one that has taken its place.
    successor: Option<File>,
}

impl Directories {
    /// For a data directory that this process has locked.
    pub(super) fn new(root: DataPath) -> Self {
        let configured = std::path::absolute(root.shown()).unwrap_or_else(|_| root.shown());
        let home = fs::canonicalize(root.alias()).unwrap_or_else(|_| configured.clone());
        let first = root.join(LOCK_PATH).stat().ok().map(|stat| stat.id);
        Self { root, configured, home, known: Mutex::default(), lock: Mutex::new(Locks { first, successor: None }) }
    }

    /// Notes a directory that the node has at its start.
    pub(super) fn adopt(&self, directory: &DataPath) {
        let (Ok(name), Ok(stat)) = (directory.lstat(), directory.stat()) else { return };
        let target = name.kind.is_symlink().then(|| fs::canonicalize(directory.alias()).ok()).flatten();
        lock(&self.known).insert(directory.relative().to_owned(), Known { id: stat.id, target });
    }

    /// Where the data directory is, if the configured path no longer leads there.
    pub(super) fn moved_to(&self) -> Option<String> {
        let held = self.root.stat().ok().filter(|held| held.links > 0)?;
        let is_moved = match DataPath::from(&self.configured).stat() {
            Ok(found) => found.id != held.id,
            Err(error) => is_absent(&error),
        };
        is_moved.then(|| {
            let place = fs::canonicalize(self.root.alias()).ok();
            let place = place.filter(|place| DataPath::from(place).stat().is_ok_and(|found| found.id == held.id));
            place.map_or_else(|| "another place".to_owned(), shown_path)
        })
    }

    /// Locks the data directory again if the file `lock` is lost, and makes a deleted data directory anew. Calls
    /// `on_loss` before that.
    pub(super) fn keep_locked(&self, on_loss: impl FnOnce(Loss)) -> Result<(), DirectoryError> {
        let mut held = lock(&self.lock);
        let path = self.root.join(LOCK_PATH);
        let successor = held.successor.as_ref().and_then(|file| Stat::of(file).ok()).map(|stat| stat.id);
        match path.stat() {
            Ok(found) if [held.first, successor].contains(&Some(found.id)) => return Ok(()),
            Err(error) if !is_absent(&error) => return Ok(()),
            Ok(_) => on_loss(Loss::Replaced),
            Err(_) => on_loss(Loss::Deleted),
        }

        if path.lstat().is_ok_and(|found| !found.kind.is_file()) {
            self.clear(&path).map_err(|error| path.error("set aside", &error))?;
        }
        // Only in a deleted directory does the creation of a file find none.
        if path.create_new().is_err_and(|error| is_absent(&error)) {
            self.remake_root()?;
        }
        held.successor = Some(directory::lock(&self.root)?);
        Ok(())
    }

    pub(super) fn unlock(&self) {
        drop(lock(&self.lock).successor.take());
    }

    /// Takes a new, empty directory where the deleted one was at the start.
    fn remake_root(&self) -> Result<(), DirectoryError> {
        let home = shown_path(&self.home);
        let failed = |error| self.root.error("make", &error);

        // Another disk shows through where a volume was unmounted.
        let existing = self.home.ancestors().find_map(|ancestor| DataPath::from(ancestor).lstat().ok());
        let device = self.root.stat().ok().map(|root| root.id.device);
        if existing.map(|existing| existing.id.device) != device {
            let reason = format!("another file system is at {home} now; mount the node's volume again");
            return Err(DirectoryError::Foreign(reason));
        }

        // The further members of a host may have been quicker.
        directory::make(&self.home)?;
        let successor = DataPath::hold(&self.home).map_err(failed)?;
        let names = successor.list().map_err(failed)?;
        if self.home.is_symlink() || !names.iter().all(|name| name.as_encoded_bytes().starts_with(b"member-")) {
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

    /// Makes sure that a directory below the root exists, and that no foreign link leads there.
    pub(super) fn make(&self, directory: &DataPath) -> io::Result<()> {
        let mut path = self.root.clone();
        for name in directory.relative() {
            path = path.join(name);
            match path.lstat() {
                Ok(found) if found.kind.is_dir() => {}
                Err(error) if !is_absent(&error) => return Err(error),
                _ => self.make_one(&path)?,
            }
        }
        Ok(())
    }

    fn make_one(&self, path: &DataPath) -> io::Result<()> {
        let known = lock(&self.known).get(path.relative()).cloned();
        let id = known.as_ref().map(|known| known.id);
        let leads_there = |link: &DataPath| link.stat().is_ok_and(|found| Some(found.id) == id);
        if leads_there(path) {
            return Ok(());
        }

        self.clear(path)?;
        match known.and_then(|known| known.target).filter(|target| leads_there(&target.into())) {
            Some(target) => path.create_symlink(&target)?,
            None => path.create_directory()?,
        }
        path.parent().sync()
    }

    /// Sets aside whatever has this name.
    pub(super) fn clear(&self, path: &DataPath) -> io::Result<()> {
        match path.lstat() {
            Err(error) if is_absent(&error) => return Ok(()),
            found => found?,
        };
        let kept = set_aside(&self.root, path)?;
        tracing::warn!(
            file = %shown_path(path.relative()),
            now = %shown_path(kept.shown()),
            "a file that this node has not written was in its way, and is set aside; delete it if you don't need it"
        );
        Ok(())
    }
}
