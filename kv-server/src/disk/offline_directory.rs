//! The data directory of a node that does not run, for a recovery of its cluster.

use std::{fs, io, path::Path, sync::Arc, time::SystemTime};

use kv_client::text::shown_path;
use kv_core::{
    disk::{DiskError, LogDisk},
    founding::{Admittance, FoundingRecord, IDENTITY_PATH, StoredIdentity},
    identity::load_map,
    recovery::Disks,
    shard_map::ShardMap,
    types::{NodeId, ReplicaId},
};

use super::{
    RealFiles, RealLog, bytes_below,
    directory::{DirectoryError, DirectoryLock, lock, unusable},
    disk_error,
};

/// The directory of a stopped node. No other process can use the directory until this is dropped.
#[derive(Debug)]
pub(crate) struct OfflineDirectory {
    pub(crate) node: NodeId,
    /// How the node's cluster was founded.
    pub(crate) record: FoundingRecord,
    /// The newest map of the cluster that the directory has.
    pub(crate) map: Option<ShardMap>,
    pub(crate) disks: Disks<RealFiles, RealLog>,
    /// When the node last wrote its log.
    pub(crate) written: SystemTime,
    /// Size of the checkpoints in bytes.
    pub(crate) bytes: u64,
    lock: DirectoryLock,
}

impl OfflineDirectory {
    /// Opens a directory. It may be an older copy, and a recovery may have been interrupted there.
    ///
    /// # Errors
    /// If it is in use, is not that of a member of a cluster, is damaged, has an unknown format, or can't be read.
    pub(crate) fn open(path: &Path) -> Result<Self, DirectoryError> {
        let not_usable = |what: &str| DirectoryError::Foreign(format!("{} {what}", shown_path(path)));
        if !path.join(IDENTITY_PATH).exists() {
            return Err(not_usable(&format!("is no data directory of a node: it has no `{IDENTITY_PATH}`")));
        }

        let locked = DirectoryLock { _file: Arc::new(lock(path)?) };
        let mut files = RealFiles::at(path);
        let stored = StoredIdentity::load(&mut files).map_err(|error| unusable(path, error))?;
        let founded = stored.and_then(|stored| {
            Some(match stored {
                StoredIdentity::Founder(file) => (file.node, file.record?, None),
                StoredIdentity::Joiner(file) => {
                    let Admittance { node, record, map } = file.admittance?;
                    (node, record, Some(map))
                }
            })
        });
        let Some((node, record, first_map)) = founded else {
            return Err(not_usable("is of a node that was in no cluster yet, and has no data; leave it out"));
        };
        let map = load_map(&mut files, record.cluster_id())?.into_iter().chain(first_map).max_by_key(|map| map.version);

        let log_path = path.join("log");
        let written = newest_file(&log_path, "").map_err(|error| disk_error("look at", &log_path, &error))?;
        let checkpoints = path.join("checkpoints");
        let bytes = bytes_below(&checkpoints).map_err(|error| disk_error("look at", &checkpoints, &error))?;

        let checkpoints = RealFiles::open(checkpoints)?;
        let log = if log_path.exists() { RealLog::open(log_path)? } else { RealLog::at(log_path) };
        Ok(Self { node, record, map, disks: Disks { node, files, checkpoints, log }, written, bytes, lock: locked })
    }

    /// Makes room for a new log in the directory at `path`. The old segments may still hold the only copy of some writes,
    /// so they only get other names.
    pub(crate) fn set_log_aside(&mut self, path: &Path) -> Result<(), DiskError> {
        self.disks.log = RealLog::open(path.join("log"))?;
        self.disks.log.segments()?.into_iter().try_for_each(|(segment, _)| self.disks.log.set_aside(segment))
    }

    /// When a checkpoint of a replica was last confirmed in the directory at `path`. Its own files don't tell, since
    /// merges rewrite them.
    pub(crate) fn last_checkpoint(path: &Path, replica: ReplicaId) -> Option<SystemTime> {
        let sets = fs::read_dir(path.join(format!("checkpoints/r{replica}"))).ok()?;
        let confirmed = sets.filter_map(|set| newest_file(&set.ok()?.path(), "confirmed-").ok());
        confirmed.max().filter(|time| *time > SystemTime::UNIX_EPOCH)
    }

    /// The disks, and the lock for as long as they are used.
    pub(crate) fn into_parts(self) -> (Disks<RealFiles, RealLog>, DirectoryLock) {
        (self.disks, self.lock)
    }
}

/// When any file of a directory whose name has this prefix was last written; the epoch if there is none.
fn newest_file(directory: &Path, prefix: &str) -> io::Result<SystemTime> {
    let mut newest = SystemTime::UNIX_EPOCH;
    if directory.try_exists()? {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()) {
                newest = newest.max(entry.metadata()?.modified()?);
            }
        }
    }
    Ok(newest)
}
