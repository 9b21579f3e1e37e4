//! Persists the indexes of checkpoint files, so that a node can start without reading its data.
//!
//! The many small indexes are stored in sled, and each large one gets its own file. With 4 GiB of indexes, which
//! corresponds to 200 GB of data, sled would read all of them when it opens and then keep 4 GiB in memory regardless of
//! its cache limit.
//!
//! At startup, any stored index that is missing, corrupt or too large for the memory budget is rebuilt.
//!
//! Invariant: the stored indexes are only a cache. The core verifies each one and rebuilds what is missing, so a
//! failure here never causes more than a warning.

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
pub use self::sled_store::IndexStore;
pub(crate) use self::sled_store::SLED_CACHE_BYTES;
use super::{bytes_below, permissions::create_private};
use crate::support::log_rate_limit::LogRateLimit;

/// Maximum size of an index that is stored in sled. Larger indexes get their own file. This size corresponds to a
/// checkpoint file of about 200 KiB.
const SLED_VALUE_BYTES_MAX: usize = 4 * 1024;

pub(super) struct StoredIndexes {
    small: IndexStore,
    /// The directory for the checkpoint file indexes that are too large to store in sled. Each index is a file named
    /// `REPLICA/HASH`.
    large_directory: PathBuf,
    failures: LogRateLimit,
}

impl StoredIndexes {
    /// Opens a node's `index` directory, and removes the databases that older builds left there.
    pub(super) fn open(root: &Path) -> Self {
        Self { small: IndexStore::open(root), large_directory: root.join("bulky"), failures: LogRateLimit::default() }
    }

    /// Returns the approximate memory needed to load all stored checkpoint file indexes. The estimate counts only the
    /// large indexes that have their own files, and ignores the small ones in sled.
    pub(super) fn bytes(&self) -> u64 {
        bytes_below(&self.large_directory, |_| true).unwrap_or(0)
    }

    pub(super) fn replicas(&self) -> Vec<ReplicaId> {
        let bulky = names(&self.large_directory).into_iter().filter_map(|name| name.parse().ok().map(ReplicaId));
        bulky.chain(self.small.trees()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn get(&self, replica: ReplicaId, hash: u128) -> Option<Bytes> {
        let bulky = fs::read(self.path(replica, hash)).ok().map(Bytes::from);
        bulky.or_else(|| self.small.get(replica, &hash.to_be_bytes()).ok()?)
    }

    /// Stores the index of a checkpoint file and fsyncs it. Without the fsync, a power loss could lose a replica's
    /// newest index, and the replica would have to reread all its files.
    pub(super) fn put(&self, replica: ReplicaId, hash: u128, bytes: &[u8]) {
        // `get` prefers a file over sled, so remove any earlier file with the same hash.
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
        create_private(&self.directory(replica))?;
        let mut file = File::create(self.path(replica, hash))?;
        file.write_all(bytes)?;
        file.sync_all()
    }

    fn put_small(&self, replica: ReplicaId, hash: u128, bytes: &[u8]) -> Result<(), StoreError> {
        let write = || self.small.write(replica, &[(&hash.to_be_bytes(), Some(bytes))]);
        write().or_else(|_no_tree| self.small.reset(replica).and_then(|()| write()))?;
        self.small.flush()
    }

    /// Deletes a replica's stored checkpoint file indexes, except those whose hash `keep` accepts. If a deletion fails,
    /// the leftover index is deleted the next time that the replica is loaded or the node starts.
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
    fn small_and_large_indexes_survive_a_restart_and_leave_no_files_behind() {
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
