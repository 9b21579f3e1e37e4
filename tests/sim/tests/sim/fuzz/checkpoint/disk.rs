//! A checkpoint worker on in-memory files, for fuzzing. The key index's allocations are excluded from the decoders'
//! memory accounting.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use kv_core::{
    checkpoint::{Worker, job::CheckpointEvent},
    disk::{DiskError, DiskErrorKind, FileDisk, Span, StateStore, StoreError},
    file_tree::{FileIndex, FileTrees, IndexPlan},
    types::ReplicaId,
};
use kv_sim::disk::{AMPLE_PLAN, MemoryStore, SimDisk};

/// An in-memory file system. All clones share the same files.
#[derive(Clone, Debug, Default)]
pub(in crate::fuzz) struct Files(pub(super) Rc<RefCell<BTreeMap<String, Vec<u8>>>>);

impl FileDisk for Files {
    fn list(&mut self, directory: &str) -> Result<Vec<String>, DiskError> {
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let files = self.0.borrow();
        let inside = files.keys().filter_map(|path| path.strip_prefix(&prefix)?.split('/').next());
        let mut names: Vec<String> = inside.map(str::to_owned).collect();
        names.dedup();
        Ok(names)
    }

    fn create_directory(&mut self, _directory: &str) -> Result<(), DiskError> {
        Ok(())
    }

    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let mut files = self.0.borrow_mut();
        let file = files.entry(path.to_owned()).or_default();
        let end = offset as usize + bytes.len();
        file.resize(file.len().max(end), 0);
        file[offset as usize..end].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self, _path: &str) -> Result<(), DiskError> {
        Ok(())
    }

    fn sync_directory(&mut self, _directory: &str) -> Result<(), DiskError> {
        Ok(())
    }

    fn read(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError> {
        let files = self.0.borrow();
        let file = files.get(path).ok_or_else(|| DiskError::new(DiskErrorKind::NotFound, "no such file"))?;
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(file.len());
        Ok(Bytes::copy_from_slice(&file[start..start.saturating_add(bytes_max).min(file.len())]))
    }

    fn size(&mut self, path: &str) -> Result<Option<u64>, DiskError> {
        Ok(self.0.borrow().get(path).map(|file| file.len() as u64))
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        let mut files = self.0.borrow_mut();
        let moved: Vec<String> =
            files.keys().filter(|path| *path == from || path.starts_with(&format!("{from}/"))).cloned().collect();
        for path in moved {
            let bytes = files.remove(&path).unwrap();
            files.insert(path.replacen(from, to, 1), bytes);
        }
        Ok(())
    }

    fn remove(&mut self, path: &str) -> Result<(), DiskError> {
        let inside = format!("{path}/");
        self.0.borrow_mut().retain(|name, _| name != path && !name.starts_with(&inside));
        Ok(())
    }
}

/// A key index for fuzzing, which reads from in-memory copies of the checkpoint files and persists nothing. The copies
/// stand in for a disk, so they don't count towards the fuzz target's memory limit.
#[derive(Clone)]
pub(super) struct UncountedStore(MemoryStore, Files);

pub(super) fn worker(files: &Files) -> Worker {
    Worker::new(Box::new(files.clone()), Box::new(UncountedStore(MemoryStore::default(), files.clone())))
}

impl FileTrees for UncountedStore {
    fn plan(&self, _file_bytes: u64) -> IndexPlan {
        AMPLE_PLAN
    }

    fn attach(&self, tree: ReplicaId, path: &str, index: FileIndex) -> Result<(), StoreError> {
        let mut result = Ok(());
        allocation_counter::opt_out(|| {
            let disk = SimDisk::new();
            disk.files().write("copy", 0, &self.1.0.borrow()[path]).unwrap();
            result = self.0.attach_from(&disk, tree, "copy", index);
        });
        result
    }

    fn check_indexes(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.0.check_indexes(tree)
    }

    fn keep_open(&self, _tree: ReplicaId, _path: &str) {}

    fn store_index(&self, _tree: ReplicaId, _file_hash: u128, _bytes: &[u8]) {}

    fn stored_index(&self, _tree: ReplicaId, _file_hash: u128) -> Option<Bytes> {
        None
    }

    fn retain_indexes(&self, _tree: ReplicaId, _keep: &dyn Fn(u128) -> bool) {}

    fn stored_indexes_fit(&self) -> bool {
        true
    }
}

impl StateStore for UncountedStore {
    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(tree, key)
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.0.range(tree, from, count_max)
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.0.scan(tree, span)
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.0.reset(tree)
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.0.remove(tree)
    }
}

pub(super) fn run(worker: &mut Worker) -> Vec<CheckpointEvent> {
    let mut events = Vec::new();
    while !worker.is_idle() {
        events.append(&mut worker.step().events);
    }
    events
}
