//! Guards a node's checkpoint files or its small metadata files against other programs. [Every file operation](calls)
//! goes through the guard, so it knows which files belong to the node.
//!
//! A file is kept open from the moment it is created, for as long as it is among the most recently written files or the
//! key index holds a handle to it.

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

/// The node keeps its most recently synced files open, so that it can restore them if they are deleted. It uses up to
/// `1 / FILES_DIVISOR` of its open file limit for this. Most of these handles are shared with the key index.
const FILES_DIVISOR: u64 = 32;
/// Minimum number of recently synced files that are kept open so that they can be restored if deleted. This is enough
/// for the files that the checkpoint thread's concurrent tasks can finish at the same time.
const OPEN_MIN: NonZeroUsize = NonZeroUsize::new(8).expect("it is not zero");

/// A running node's checkpoint files or small metadata files, protected against deletion or replacement by other
/// programs. Clones share the same state.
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

    /// Open handles of the files with unsynced writes. Kernel write-back errors are only reported to the handle that
    /// did the write.
    unsynced: BTreeMap<String, Arc<File>>,
    /// Open handles of the most recently synced files, from which a deleted file can be restored.
    newest: LruCache<String, Arc<File>>,
    /// Open handles of files that another program deleted or replaced, kept until the files are restored from them.
    pending_restore: BTreeMap<String, Arc<File>>,
    /// Path of the most recently renamed checkpoint file, if its directory has not been fsynced since the rename.
    renamed: Option<String>,
    /// Directories that existed at startup and that this process has not made durable yet, by fsyncing their parent.
    /// The previous process may have exited before it did so.
    unsynced_directories: BTreeSet<String>,

    /// The path at which the next periodic check for deleted or replaced files resumes.
    next_check: String,
    /// Paths of lost files that could not be restored. An operator may still put them back.
    unrecoverable: BTreeSet<String>,
    /// Paths of unrecoverable files that were not reported to the checkpoint worker yet.
    destroyed: Vec<String>,

    index: Option<KeyIndex>,
    written_bytes: Option<IntCounter>,
}

impl GuardedFiles {
    /// Starts protecting the small metadata files at the top level of the data directory against deletion or
    /// replacement by other programs.
    pub(crate) fn small(guard: &Arc<FileGuard>) -> Result<Self, DiskError> {
        Self::new(guard, Area::Top, guard.root().clone(), OPEN_MIN)
    }

    /// Starts protecting the checkpoint files against deletion or replacement by other programs. `files_max` is the
    /// node's open file limit.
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

    /// Registers the key index that reads the node's checkpoint files, and a counter for the bytes written to those
    /// files from now on.
    pub(crate) fn connect(&self, index: KeyIndex, written_bytes: IntCounter) {
        let mut files = lock(&self.0);
        files.index = Some(index);
        files.written_bytes = Some(written_bytes);
    }

    /// Returns the inventory of the guarded files, through which other threads open them.
    pub(crate) fn inventory(&self) -> Inventory {
        lock(&self.0).inventory.clone()
    }

    /// Checks the next batch of the node's files, and restores any that another program deleted or replaced. Repeated
    /// calls cycle through all files.
    pub(crate) fn check(&self) {
        lock(&self.0).check();
    }

    /// Checks all files, and restores any that were lost.
    pub(crate) fn check_all(&self) {
        lock(&self.0).repair();
    }

    /// Returns the paths of the files that were found to be unrecoverable since the last call.
    pub(crate) fn take_destroyed(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.0).destroyed)
    }
}

impl Files {
    fn data_path(&self, path: &str) -> DataPath {
        self.inventory.root.join(path)
    }

    /// Recursively adds the files under `directory` that match the node's naming scheme to the inventory.
    fn adopt_directory(&mut self, directory: &str) -> Result<(), DiskError> {
        let place = self.data_path(directory);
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
            .map_err(|error| self.data_path(path).error("read", &error))?;

        if !is_small && let Ok(file) = self.inventory.open(path) {
            self.newest.push(path.to_owned(), file);
        }
        Ok(())
    }

    /// Records a newly written and synced file as one of the node's own. Unless its contents are held in memory, the
    /// file is kept open so that it can be restored if deleted.
    fn keep(&mut self, path: &str, own: OwnFile, file: Arc<File>) {
        let is_large = own.content.is_none();
        self.inventory.insert(path, OwnFile { handle: Arc::downgrade(&file), ..own });
        if is_large {
            self.newest.push(path.to_owned(), file);
        }
    }

    /// Stops tracking a file as one of the node's own, and closes it. From now on, any file at that path is assumed to
    /// come from another program.
    fn forget(&mut self, path: &str) {
        self.inventory.remove(path);
        self.unsynced.remove(path);
        self.newest.pop(path);
        self.pending_restore.remove(path);
        self.guard.clear_loss(&self.data_path(path));
    }
}

#[cfg(test)]
mod tests;
