//! The stored indexes of checkpoint files, which let a node start without reading its data.
//!
//! sled holds the many small ones. A bulky one gets a file of its own: with 4 GiB of indexes, those of 200 GB of data,
//! sled reads all of them when it opens, and then keeps 4 GiB of memory whatever the limit of its cache.
//!
//! A start rebuilds the stored indexes that are missing, damaged, or too large for the memory budget.
//!
//! Invariant: they are a cache. The core checks each one, and rebuilds what is missing. So no failure here is more than a
//! warning.

mod directories;
mod sled_store;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use kv_core::{
    disk::{StateStore, StoreError},
    types::ReplicaId,
};

use self::directories::names;
pub(crate) use self::sled_store::SLED_CACHE_BYTES;
pub use self::sled_store::{Engine, IndexStore};
use super::bytes_below;
use crate::support::log_rate_limit::LogRateLimit;

/// An index of more bytes gets a file. That is the index of a checkpoint file of about 200 KiB.
const SLED_VALUE_BYTES_MAX: usize = 4 * 1024;

pub(super) struct StoredIndexes {
    small: IndexStore,
    /// The directory of the others, which are named `REPLICA/HASH`.
    large_directory: PathBuf,
    failures: LogRateLimit,
}

impl StoredIndexes {
    /// Opens the directory `index` of a node, and removes what older builds have kept there.
    pub(super) fn open(root: &Path) -> Self {
        Self {
            small: IndexStore::open(root, Engine::Sled),
            large_directory: root.join("bulky"),
            failures: LogRateLimit::default(),
        }
    }

    /// About the memory that all of them take.
    pub(super) fn bytes(&self) -> u64 {
        bytes_below(&self.large_directory).unwrap_or(0)
    }

    pub(super) fn replicas(&self) -> Vec<ReplicaId> {
        let bulky = names(&self.large_directory).into_iter().filter_map(|name| name.parse().ok().map(ReplicaId));
        bulky.chain(self.small.trees()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn get(&self, replica: ReplicaId, hash: u128) -> Option<Bytes> {
        let bulky = fs::read(self.path(replica, hash)).ok().map(Bytes::from);
        bulky.or_else(|| self.small.get(replica, &hash.to_be_bytes()).ok()?)
    }

    /// Stores and syncs an index: after a power cut, a replica that lacks its newest one would read all its files.
    pub(super) fn put(&self, replica: ReplicaId, hash: u128, bytes: &[u8]) {
        // `get` prefers a file to sled, so an earlier file of the same hash must go.
        let _usually_absent = fs::remove_file(self.path(replica, hash));
        let stored = if bytes.len() > SLED_VALUE_BYTES_MAX {
            self.put_large(replica, hash, bytes).map_err(|error| error.to_string())
        } else {
            self.put_small(replica, hash, bytes).map_err(|error| error.0)
        };
        if let Err(reason) = stored
            && let Some(unsaid) = self.failures.check()
        {
            tracing::warn!(%reason, unsaid, "an index can't be stored; no data is lost, but the next start takes longer");
        }
    }

    fn put_large(&self, replica: ReplicaId, hash: u128, bytes: &[u8]) -> io::Result<()> {
        fs::create_dir_all(self.directory(replica))?;
        let mut file = File::create(self.path(replica, hash))?;
        file.write_all(bytes)?;
        file.sync_all()
    }

    fn put_small(&self, replica: ReplicaId, hash: u128, bytes: &[u8]) -> Result<(), StoreError> {
        let write = || self.small.write(replica, &[(&hash.to_be_bytes(), Some(bytes))]);
        write().or_else(|_no_tree| self.small.reset(replica).and_then(|()| write()))?;
        self.small.flush()
    }

    /// Deletes the indexes of a replica, except for some. The next load or start deletes what is left after a failure.
    pub(super) fn retain(&self, replica: ReplicaId, keep: impl Fn(u128) -> bool) {
        let directory = self.directory(replica);
        for name in names(&directory).iter().filter(|name| u128::from_str_radix(name, 16).is_ok_and(|hash| !keep(hash)))
        {
            let _left = fs::remove_file(directory.join(name));
        }
        let _not_empty = fs::remove_dir(directory);

        let Ok(all) = self.small.range(replica, b"", usize::MAX) else { return };
        let is_kept = |key: &[u8]| key.try_into().is_ok_and(|hash| keep(u128::from_be_bytes(hash)));
        let unwanted: Vec<_> = all.iter().filter(|(key, _)| !is_kept(key)).map(|(key, _)| (&key[..], None)).collect();
        let _left =
            if unwanted.len() == all.len() { self.small.remove(replica) } else { self.small.write(replica, &unwanted) };
    }

    fn directory(&self, replica: ReplicaId) -> PathBuf {
        self.large_directory.join(replica.to_string())
    }

    fn path(&self, replica: ReplicaId, hash: u128) -> PathBuf {
        self.directory(replica).join(format!("{hash:032x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_and_bulky_indexes_outlive_the_process_and_leave_nothing_behind() {
        let root = tempfile::tempdir().unwrap();
        let replica = ReplicaId(3);
        let bulky = vec![1; SLED_VALUE_BYTES_MAX + 1];
        let stored = StoredIndexes::open(root.path());
        for (hash, bytes) in [(1, &b"one"[..]), (2, &bulky), (3, &bulky), (3, b"rebuilt"), (4, b"x"), (5, &bulky)] {
            stored.put(replica, hash, bytes);
        }
        stored.retain(replica, |hash| hash < 4);
        drop(stored);
        let stored = StoredIndexes::open(root.path());
        let found = [1, 2, 3, 4, 5].map(|hash| stored.get(replica, hash));
        assert_eq!(found, [Some("one".into()), Some(bulky.into()), Some("rebuilt".into()), None, None]);
        assert_eq!(stored.replicas(), [replica]);
        stored.retain(replica, |_| false);
        assert_eq!((stored.replicas(), stored.bytes()), (vec![], 0));
    }
}
