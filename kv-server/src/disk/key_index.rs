//! The key index that a node's configuration chooses: that of an engine, or the checkpoints' files themselves.

use std::path::Path;

use bytes::Bytes;
use kv_core::{
    disk::{Change, Scanned, Span, StateStore, StoreError},
    file_tree::FileTrees,
    types::ReplicaId,
};

use super::{
    file_store::{FileLimits, FileStore},
    index::{self, Engine, IndexMemory, IndexStore},
};
use crate::{
    support::{faults::Faults, open_files::open_files_max},
    telemetry::metrics::Metrics,
};

/// Of so many files that the process may open, the index may keep one open. The ports take up to eleven sixteenths.
const FILES_DIVISOR: u64 = 8;

/// A kind of key index, with the memory that it may take.
pub(crate) enum IndexChoice {
    /// An engine keeps a copy of all records.
    Engine(Engine, IndexMemory),
    /// The index reads the checkpoints' files.
    Files { memory_bytes_max: u64 },
}

/// The key index of a node. Clones share it.
#[derive(Clone)]
pub(crate) struct KeyIndex {
    store: Store,
    faults: Faults,
}

#[derive(Clone)]
enum Store {
    Engine(IndexStore),
    Files(FileStore),
}

impl KeyIndex {
    /// Opens the index of a data directory. The data of an engine that is not chosen is removed.
    pub(crate) fn open(directory: &Path, choice: IndexChoice, metrics: &Metrics) -> Self {
        let root = directory.join("index");
        let gauge = metrics
            .own_gauge("kv_index_files_bytes", "Memory of the indexes of checkpoint files, with `--engine files`.");
        let store = match choice {
            IndexChoice::Engine(engine, memory) => Store::Engine(IndexStore::with_memory(root, engine, memory)),
            IndexChoice::Files { memory_bytes_max } => {
                index::remove_all(&root, None);
                let limits = FileLimits { memory_bytes_max, open_max: open_files_max() / FILES_DIVISOR };
                Store::Files(FileStore::new(directory.join("checkpoints"), limits, gauge))
            }
        };
        Self { store, faults: Faults::default() }
    }

    /// The same index with injected faults, for replicas but not for the checkpoint thread.
    pub(crate) fn with_faults(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }
}

/// Makes the same call on either kind of store.
macro_rules! either {
    ($index:ident.$($call:tt)*) => {
        match &$index.store {
            Store::Engine(store) => store.$($call)*,
            Store::Files(store) => store.$($call)*,
        }
    };
}

impl StateStore for KeyIndex {
    fn file_trees(&self) -> Option<&dyn FileTrees> {
        either!(self.file_trees())
    }

    fn ready(&self) -> Result<(), StoreError> {
        either!(self.ready())
    }

    fn trees(&self) -> Vec<ReplicaId> {
        either!(self.trees())
    }

    fn begin_proof(&self, tree: ReplicaId) {
        either!(self.begin_proof(tree));
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.faults.in_lookup();
        either!(self.get(tree, key))
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        either!(self.get_many(tree, keys))
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        either!(self.range(tree, from, count_max))
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        either!(self.scan(tree, span))
    }

    fn scan_in_turn(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Scanned, StoreError> {
        self.faults.in_lookup();
        either!(self.scan_in_turn(tree, span))
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), StoreError> {
        either!(self.write(tree, changes))
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        either!(self.reset(tree))
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        either!(self.remove(tree))
    }
}
