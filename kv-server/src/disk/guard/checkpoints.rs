//! Guards the files of the checkpoints. It sees each call of the checkpoint thread, and so knows which files must exist.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    rc::Rc,
    sync::Arc,
};

use bytes::Bytes;
use kv_core::disk::{DiskError, DiskErrorKind, FileDisk};

use super::{FileGuard, Loss, Source, Stamp};
use crate::disk::{KeyIndex, RealFiles};

/// Most files that one check looks at, unless it finds a loss. More files take turns, so that an idle node stays idle.
const FILES_PER_CHECK: usize = 2_000;
/// Files up to this size are kept in memory: the notes that confirm checkpoints.
const KEPT_BYTES_MAX: u64 = 8;

/// The checkpoints of a running node. Clones share them.
#[derive(Clone)]
pub(crate) struct GuardedFiles(Rc<RefCell<Inventory>>);

struct Inventory {
    disk: RealFiles,
    root: PathBuf,
    guard: Arc<FileGuard>,
    index: KeyIndex,
    /// The complete files of all replicas.
    files: BTreeMap<String, Needed>,
    /// The position of the next check among them.
    next: usize,
    /// Files that can't be written back, and of which the worker has not heard yet.
    destroyed: Vec<String>,
}

struct Needed {
    stamp: Stamp,
    content: Option<Vec<u8>>,
    /// Keeps a lost file readable until it is written back.
    rescued: Option<Arc<File>>,
}

impl GuardedFiles {
    /// Guards the files that `disk` has now, and those that it gets.
    pub(crate) fn new(disk: RealFiles, guard: Arc<FileGuard>, index: KeyIndex) -> Self {
        let root = guard.root.join("checkpoints");
        let (files, next, destroyed) = Default::default();
        let mut inventory = Inventory { disk, root, guard, index, files, next, destroyed };
        inventory.add("");
        Self(Rc::new(RefCell::new(inventory)))
    }

    /// Checks the next files, and writes lost ones back. Returns the paths of those whose content is gone.
    pub(crate) fn check(&self) -> Vec<String> {
        let inventory = &mut *self.0.borrow_mut();
        let first = if inventory.next < inventory.files.len() { inventory.next } else { 0 };
        inventory.next = first + FILES_PER_CHECK;

        let mut due = inventory.files.keys().skip(first).take(FILES_PER_CHECK);
        if inventory.guard.lacks_files() || due.any(|path| inventory.loss(path).is_some()) {
            inventory.repair();
        }
        std::mem::take(&mut inventory.destroyed)
    }

    /// Checks all files at once.
    pub(crate) fn check_all(&self) {
        self.0.borrow_mut().repair();
    }

    /// Makes a call, and repeats it after a repair if it has missed a file. Otherwise the worker would give the replica
    /// up, and close the only copy of its files.
    fn call<T>(&self, call: impl Fn(&mut RealFiles) -> Result<T, DiskError>) -> Result<T, DiskError> {
        let mut inventory = self.0.borrow_mut();
        match call(&mut inventory.disk) {
            Err(error) if error.kind == DiskErrorKind::NotFound => {
                inventory.repair();
                let _call_fails_again = inventory.guard.restore_directory(&inventory.root);
                call(&mut inventory.disk)
            }
            done => done,
        }
    }

    /// Repairs what is lost at or below a path, before a call that would not fail for it.
    fn check_below(&self, path: &str) {
        let mut inventory = self.0.borrow_mut();
        if inventory.below(path).iter().any(|path| inventory.loss(path).is_some()) {
            inventory.repair();
        }
    }
}

impl Inventory {
    /// Begins to guard the complete files at or below a path. Those of an unfinished transfer can be sent again.
    fn add(&mut self, path: &str) {
        let whole = self.root.join(path);
        let Ok(metadata) = fs::metadata(&whole) else { return };
        if metadata.is_dir() {
            for name in self.disk.list(path).unwrap_or_default() {
                self.add(format!("{path}/{name}").trim_start_matches('/'));
            }
        } else if path.contains("/set-") && !path.contains('.') {
            let content = (metadata.len() <= KEPT_BYTES_MAX).then(|| fs::read(&whole).ok()).flatten();
            self.files.insert(path.to_owned(), Needed { stamp: Stamp::of(&metadata), content, rescued: None });
        }
    }

    /// Stops guarding the files at or below a path.
    fn forget(&mut self, path: &str) {
        for path in self.below(path) {
            self.files.remove(&path);
            self.guard.settled(&self.root.join(path));
        }
    }

    fn below(&self, path: &str) -> Vec<String> {
        // `0` is the character after the slash.
        let within = self.files.range(format!("{path}/")..format!("{path}0"));
        within.chain(self.files.get_key_value(path)).map(|(path, _)| path.clone()).collect()
    }

    fn loss(&self, path: &str) -> Option<Loss> {
        let stamp = self.files.get(path)?.stamp;
        let path = self.root.join(path);
        // These files never change, so a faithful copy will do. Some file systems also renumber closed files.
        let is_copy = || Stamp::at(&path).is_ok_and(|now| Stamp { inode: stamp.inode, ..now } == stamp);
        stamp.loss(&path).filter(|_| !is_copy())
    }

    fn repair(&mut self) {
        // All lost files are held first, because the key index may close them while a large one is copied.
        let mut lost = Vec::new();
        for path in Vec::from_iter(self.files.keys().cloned()) {
            let loss = self.loss(&path);
            let whole = self.root.join(&path);
            let needed = self.files.get_mut(&path).expect("the path is one of the keys");
            let is_intact = |file: &Arc<File>| {
                let now = file.metadata().map(|now| Stamp::of(&now));
                now.is_ok_and(|now| now.inode == needed.stamp.inode && now.bytes == needed.stamp.bytes)
            };
            if let Some(loss) = loss {
                self.guard.found(&whole, loss);
                needed.rescued = needed.rescued.take().or_else(|| self.index.opened(&path)).filter(is_intact);
                lost.push(path);
            } else {
                needed.rescued = None;
                self.guard.settled(&whole);
            }
        }
        lost.into_iter().for_each(|path| self.write_back(path));
    }

    fn write_back(&mut self, path: String) {
        let Some(needed) = self.files.get_mut(&path) else { return };
        let source = needed.content.as_deref().map(Source::Memory).or(needed.rescued.as_deref().map(Source::Open));
        let Some(source) = source else {
            // A replica that needs the file now stops serving by itself, until it has its state again.
            self.forget(&path);
            return self.destroyed.push(path);
        };

        if let Some((_, stamp)) = self.guard.write_back(&self.root.join(&path), source, needed.stamp.bytes) {
            needed.stamp = stamp;
            needed.rescued = None;
            self.index.reopen(&path);
        }
    }
}

impl FileDisk for GuardedFiles {
    fn list(&mut self, directory: &str) -> Result<Vec<String>, DiskError> {
        self.check_below(directory);
        self.call(|disk| disk.list(directory))
    }

    fn create_directory(&mut self, directory: &str) -> Result<(), DiskError> {
        self.call(|disk| disk.create_directory(directory))
    }

    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.0.borrow_mut().forget(path);
        self.call(|disk| disk.write(path, offset, bytes))
    }

    fn sync(&mut self, path: &str) -> Result<(), DiskError> {
        self.check_below(path);
        self.call(|disk| disk.sync(path))?;
        self.0.borrow_mut().add(path);
        Ok(())
    }

    fn forget_cached(&mut self, path: &str) -> Result<(), DiskError> {
        self.call(|disk| disk.forget_cached(path))
    }

    fn forget_cached_part(&mut self, path: &str, offset: u64, bytes: u64) -> Result<(), DiskError> {
        self.call(|disk| disk.forget_cached_part(path, offset, bytes))
    }

    fn sync_directory(&mut self, directory: &str) -> Result<(), DiskError> {
        self.call(|disk| disk.sync_directory(directory))
    }

    fn read(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError> {
        self.check_below(path);
        self.call(|disk| disk.read(path, offset, bytes_max))
    }

    fn size(&mut self, path: &str) -> Result<Option<u64>, DiskError> {
        self.check_below(path);
        self.call(|disk| disk.size(path))
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        self.call(|disk| disk.rename(from, to))?;
        let mut inventory = self.0.borrow_mut();
        inventory.forget(from);
        inventory.forget(to);
        inventory.add(to);
        Ok(())
    }

    fn link(&mut self, from: &str, to: &str) -> Result<bool, DiskError> {
        self.check_below(from);
        let is_linked = self.call(|disk| disk.link(from, to))?;
        self.0.borrow_mut().add(to);
        Ok(is_linked)
    }

    fn remove(&mut self, path: &str) -> Result<(), DiskError> {
        self.0.borrow_mut().forget(path);
        self.call(|disk| disk.remove(path))
    }
}
