//! Ordered key-value trees stored in sled, one per replica.
//!
//! A single corrupt byte can make sled panic, so every call catches panics. A failed database is leaked, since shutting
//! it down could panic again or hang. It is replaced by a database in a new directory, in which a tree doesn't exist
//! until it is reset. The same directory is only reopened if the failure was a shortage of disk space, memory or file
//! descriptors.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use bytes::Bytes;
use kv_core::{
    disk::{Change, Span, StateStore, StoreError},
    types::ReplicaId,
};
use sled::Db;

use super::directories::{directory, newest_generation, remove_all, truncate_files};
use crate::{
    disk::{is_transient, open_unshared, permissions::create_private},
    support::{caught_panic, locks::lock},
};

/// Size of sled's cache, in bytes. It can be small because a node reads each value only once, at startup.
pub(crate) const SLED_CACHE_BYTES: usize = 1024 * 1024;
/// Maximum number of retries when opening a sled database that is still locked. sled only releases its files some time
/// after it is dropped.
const LOCK_ATTEMPTS_MAX: u32 = 20;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Prefix of the sled keys that record which replicas have a key-value tree in the database. The trees' contents are
/// stored under the prefix `RECORDS`.
const TREES: u8 = b'T';
const RECORDS: u8 = b'r';

/// A sled database in which a node persists the indexes of its small checkpoint files, with one ordered key-value tree
/// per replica. Clones share the same database.
#[derive(Clone)]
pub struct IndexStore {
    state: Arc<Mutex<State>>,
}

struct State {
    root: PathBuf,
    /// The number at the end of the database directory's name. It is incremented whenever a failed database is
    /// abandoned.
    generation: u64,
    database: Option<Db>,
}

impl State {
    fn database(&mut self) -> sled::Result<&Db> {
        let database = self.database.take().map_or_else(|| self.open(), Ok)?;
        Ok(self.database.insert(database))
    }

    fn open(&self) -> sled::Result<Db> {
        let path = directory(&self.root, self.generation);
        // Remove the other databases first, since the new one may need their disk space.
        remove_all(&self.root, &path);
        // The indexes contain keys, and sled would let other accounts read its files.
        create_private(&path)?;

        // sled modifies this file in place, so break any hard link to it.
        let file = path.join("db");
        if file.try_exists()? {
            open_unshared(&file.into())?;
        }

        let configuration = sled::Config::new().path(path).cache_capacity(SLED_CACHE_BYTES as u64).flush_every_ms(None);
        for _ in 0..LOCK_ATTEMPTS_MAX {
            match configuration.open() {
                Err(error) if error.to_string().contains("could not acquire lock") => thread::sleep(LOCK_RETRY_DELAY),
                opened => return opened,
            }
        }
        configuration.open()
    }
}

impl IndexStore {
    /// Opens the index store under `root`, or starts with an empty store if the existing one is unusable. This never
    /// fails: if the database can't be opened, every later call retries.
    pub fn open(root: impl Into<PathBuf>) -> Self {
        let root = root.into();
        let state = State { generation: newest_generation(&root), root, database: None };
        let store = Self { state: Arc::new(Mutex::new(state)) };
        let _tried_again_later = store.ready();
        store
    }

    pub(super) fn flush(&self) -> Result<(), StoreError> {
        self.call(|database| database.flush().map(drop))
    }

    fn call<T>(&self, call: impl FnOnce(&Db) -> sled::Result<T>) -> Result<T, StoreError> {
        let mut state = lock(&self.state);
        let reason = match catch_unwind(AssertUnwindSafe(|| call(state.database()?))) {
            Ok(Ok(result)) => return Ok(result),
            Ok(Err(sled::Error::Io(error))) if is_transient(&error) => {
                let _closed = catch_unwind(AssertUnwindSafe(|| state.database = None));
                return Err(StoreError(error.to_string()));
            }
            Ok(Err(error)) => error.to_string(),
            Err(panic) => format!("sled panicked: {}", caught_panic::message(panic.as_ref())),
        };

        // The database may be corrupt. Leak it, since shutting it down could panic or hang, and let the next call open
        // a new one.
        if let Some(database) = state.database.take() {
            tracing::warn!(%reason, "the store of indexes failed; the next start rebuilds them");
            std::mem::forget(database);
            truncate_files(&directory(&state.root, state.generation));
        }
        state.generation += 1;
        Err(StoreError(reason))
    }

    fn on_tree<T>(&self, tree: ReplicaId, call: impl FnOnce(&Db) -> sled::Result<T>) -> Result<T, StoreError> {
        let found = self.call(|database| database.get(key_of(TREES, tree, b""))?.map(|_| call(database)).transpose());
        found?.ok_or_else(|| StoreError(format!("replica {tree} has no tree")))
    }

    /// Returns a tree's records in key order, starting at `from` and stopping at the first key that `takes` rejects.
    fn read(
        &self,
        tree: ReplicaId,
        from: &[u8],
        mut takes: impl FnMut(&[u8]) -> bool,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.on_tree(tree, |database| {
            let prefix = key_of(RECORDS, tree, b"");
            let mut found = Vec::new();
            for record in database.range(key_of(RECORDS, tree, from)..) {
                let (key, value) = record?;
                let Some(key) = key.strip_prefix(&prefix[..]).filter(|key| takes(key)) else { break };
                found.push((Bytes::copy_from_slice(key), Bytes::from_owner(value)));
            }
            Ok(found)
        })
    }
}

fn key_of(space: u8, tree: ReplicaId, key: &[u8]) -> Vec<u8> {
    [&[space][..], &tree.0.to_be_bytes(), key].concat()
}

impl StateStore for IndexStore {
    fn ready(&self) -> Result<(), StoreError> {
        self.call(|_| Ok(()))
    }

    fn trees(&self) -> Vec<ReplicaId> {
        let keys: Vec<_> = self.call(|database| database.scan_prefix([TREES]).keys().collect()).unwrap_or_default();
        keys.iter().filter_map(|key| Some(ReplicaId(u64::from_be_bytes(*key.last_chunk()?)))).collect()
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.on_tree(tree, |database| database.get(key_of(RECORDS, tree, key)))?.map(Bytes::from_owner))
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let mut places = 0..count_max;
        self.read(tree, from, |_| places.next().is_some())
    }

    /// Scans a key range. The whole range is always read forwards, because sled's reverse iteration mishandles keys
    /// that contain many bytes with the value 255.
    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        Ok(span.read(&self.read(tree, span.from, |key| key < span.to)?.into_iter().collect()))
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), StoreError> {
        self.on_tree(tree, |database| {
            changes.iter().try_for_each(|(key, value)| match value {
                Some(value) => database.insert(key_of(RECORDS, tree, key), *value).map(drop),
                None => database.remove(key_of(RECORDS, tree, key)).map(drop),
            })
        })
    }

    fn reset(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.remove(tree)?;
        self.call(|database| database.insert(key_of(TREES, tree, b""), b"").map(drop))
    }

    fn remove(&self, tree: ReplicaId) -> Result<(), StoreError> {
        self.call(|database| {
            let records = database.scan_prefix(key_of(RECORDS, tree, b"")).keys();
            records.chain([Ok(key_of(TREES, tree, b"").into())]).try_for_each(|key| database.remove(key?).map(drop))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{super::directories::names, *};

    #[test]
    fn trees_are_isolated_survive_a_full_disk_and_are_replaced_after_a_panic() {
        let root = tempfile::tempdir().unwrap();
        let [one, two] = [1, 2].map(ReplicaId);
        let store = IndexStore::open(root.path());
        for tree in [one, two] {
            store.reset(tree).unwrap();
            store.write(tree, &[(b"a", Some(b"1")), (b"b", Some(b"2")), (b"c", Some(b"3")), (b"c", None)]).unwrap();
        }
        assert!(store.call::<()>(|_| Err(sled::Error::Io(std::io::ErrorKind::StorageFull.into()))).is_err());
        let last = Span {
            from: b"",
            to: b"z",
            reverse: true,
            count_max: 1,
            bytes_max: 9,
            shares_buffers: false,
            changed_after: None,
        };
        assert_eq!(store.scan(one, &last).unwrap(), [("b".into(), "2".into())]);
        assert_eq!(store.range(one, b"", 9).unwrap().len(), 2);

        assert!(store.call::<()>(|_| panic!("a damaged page")).is_err());
        assert!(store.get(one, b"a").is_err(), "a lost tree is not an empty one");
        store.reset(one).unwrap();
        assert_eq!((store.trees(), names(root.path())), (vec![one], vec!["sled-indexes-2".to_owned()]));
    }
}
