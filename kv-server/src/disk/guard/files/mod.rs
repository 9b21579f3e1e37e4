//! Guards the checkpoints or the small files. It makes [each call](calls) on them, and so knows which are the node's.
//!
//! A file is open from its creation on. It stays so while it is among the newest, or while the key index holds it.

mod calls;
mod names;
mod repair;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    fs::File,
    num::NonZeroUsize,
    sync::{Arc, Mutex},
};

use kv_core::disk::DiskError;
use lru::LruCache;
use prometheus::IntCounter;

use self::names::{Area, child, is_unfinished};
use super::{
    FileGuard,
    inventory::{Inventory, OwnFile},
};
use crate::{
    disk::{DataPath, KeyIndex, if_present},
    support::locks::lock,
};

/// Of so many files that the node may open, the guard keeps one open. Most of those are the key index's handles too.
const FILES_DIVISOR: u64 = 32;
/// Enough for the files that all tasks of the checkpoint thread close at one time.
const OPEN_MIN: NonZeroUsize = NonZeroUsize::new(8).expect("it is not zero");

/// The checkpoints or the small files of a running node. Clones share them.
#[derive(Clone)]
pub(crate) struct GuardedFiles(Arc<Mutex<Files>>);

impl fmt::Debug for GuardedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GuardedFiles").finish_non_exhaustive()
    }
}

struct Files {
    guard: Arc<FileGuard>,
    area: Area,
    inventory: Inventory,

    /// The files with unsynced writes. Only the handle that wrote gets the errors of the kernel's write-back.
    unsynced: BTreeMap<String, Arc<File>>,
    /// The files that were synced last.
    newest: LruCache<String, Arc<File>>,
    /// The lost files that wait to be written back.
    pending_restore: BTreeMap<String, Arc<File>>,
    /// The checkpoint that was renamed last, until the next sync of its directory.
    renamed: Option<String>,
    /// The directories of the start. The last process may have ended before it had synced their names.
    unsynced_directories: BTreeSet<String>,

    /// The path at which the next check begins.
    next_check: String,
    /// The files that could not be written back. An operator may put them back.
    unrecoverable: BTreeSet<String>,
    /// Those of them of which the worker has not heard yet.
    destroyed: Vec<String>,

    index: Option<KeyIndex>,
    written_bytes: Option<IntCounter>,
}

impl GuardedFiles {
    /// Guards the small files at the top of the data directory.
    pub(crate) fn small(guard: &Arc<FileGuard>) -> Result<Self, DiskError> {
        Self::new(guard, Area::Top, guard.root().clone(), OPEN_MIN)
    }

    /// Guards the checkpoints of a node that may open so many files.
    pub(crate) fn checkpoints(guard: &Arc<FileGuard>, files_max: u64) -> Result<Self, DiskError> {
        let root = guard.root().join("checkpoints");
        root.create_directories().map_err(|error| root.error("make", &error))?;

        let share = usize::try_from(files_max / FILES_DIVISOR).ok().and_then(NonZeroUsize::new);
        Self::new(guard, Area::Checkpoints, root, share.unwrap_or(OPEN_MIN).max(OPEN_MIN))
    }

    fn new(guard: &Arc<FileGuard>, area: Area, root: DataPath, open_max: NonZeroUsize) -> Result<Self, DiskError> {
        let mut files = Files {
            guard: Arc::clone(guard),
            area,
            inventory: Inventory::new(root),
            unsynced: BTreeMap::new(),
            newest: LruCache::sparse(open_max),
            pending_restore: BTreeMap::new(),
            renamed: None,
            unsynced_directories: BTreeSet::new(),
            next_check: String::new(),
            unrecoverable: BTreeSet::new(),
            destroyed: Vec::new(),
            index: None,
            written_bytes: None,
        };
        files.adopt_directory("")?;
        Ok(Self(Arc::new(Mutex::new(files))))
    }

    /// Names the key index that reads these files, and a counter for the bytes of all further writes.
    pub(crate) fn connect(&self, index: KeyIndex, written_bytes: IntCounter) {
        let mut files = lock(&self.0);
        files.index = Some(index);
        files.written_bytes = Some(written_bytes);
    }

    /// The list by which other threads open these files.
    pub(crate) fn inventory(&self) -> Inventory {
        lock(&self.0).inventory.clone()
    }

    /// Checks the next files, and writes lost ones back.
    pub(crate) fn check(&self) {
        lock(&self.0).check();
    }

    /// The same for all files at once.
    pub(crate) fn check_all(&self) {
        lock(&self.0).repair();
    }

    /// The files whose content was found to be gone since the last call.
    pub(crate) fn take_destroyed(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.0).destroyed)
    }
}

impl Files {
    fn at(&self, path: &str) -> DataPath {
        self.inventory.root.join(path)
    }

    /// Takes the files below a directory that have the node's names as its own.
    fn adopt_directory(&mut self, directory: &str) -> Result<(), DiskError> {
        let place = self.at(directory);
        let names = if_present(self.guard.directories.adopt(&place).and_then(|()| place.list_text()));

        for name in names.map_err(|error| place.error("list", &error))?.unwrap_or_default() {
            let path = child(directory, &name);
            if self.area.has_directory(&path) {
                self.adopt_directory(&path)?;
                self.unsynced_directories.insert(path);
            } else if self.area.has_file(&path) {
                self.adopt(&path)?;
            }
        }
        Ok(())
    }

    fn adopt(&mut self, path: &str) -> Result<(), DiskError> {
        let is_small = self.area.is_small(path);
        self.inventory
            .adopt(path, is_small && !is_unfinished(path))
            .map_err(|error| self.at(path).error("read", &error))?;

        if !is_small && let Ok(file) = self.inventory.open(path) {
            self.newest.push(path.to_owned(), file);
        }
        Ok(())
    }

    /// Lists a file that the node has just written and synced.
    fn keep(&mut self, path: &str, own: OwnFile, file: Arc<File>) {
        let is_large = own.content.is_none();
        self.inventory.insert(path, OwnFile { handle: Arc::downgrade(&file), ..own });
        if is_large {
            self.newest.push(path.to_owned(), file);
        }
    }

    /// Takes a file off the list, and closes it. Whatever has its name is foreign from now on.
    fn forget(&mut self, path: &str) {
        self.inventory.remove(path);
        self.unsynced.remove(path);
        self.newest.pop(path);
        self.pending_restore.remove(path);
        self.guard.clear_loss(&self.at(path));
    }
}

#[cfg(test)]
mod tests;
