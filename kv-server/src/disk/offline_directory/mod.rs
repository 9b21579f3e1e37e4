//! Access to the data directory of a stopped node, for cluster recovery.

mod copies;
mod owner;

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use kv_common::text::shown_path;
use kv_core::{
    bootstrap::{Admittance, BootstrapRecord, IDENTITY_PATH, StoredIdentity},
    disk::{DiskError, DiskErrorKind, LogDisk},
    identity::load_map,
    recovery::Disks,
    shard_map::ShardMap,
    types::{NodeId, ReplicaId},
};

use self::owner::Owner;
use super::{
    RealFiles, RealLog, checkpoint_bytes,
    directory::{DirectoryError, DirectoryLock, check_link, exists, identity_error, lock},
    disk_error, markers,
    set_aside::SET_ASIDE,
};

/// The locked data directory of a stopped node. No other process can use the directory until this value is dropped.
#[derive(Debug)]
pub(crate) struct OfflineDirectory {
    pub(crate) node: NodeId,
    /// The bootstrap record of the node's cluster.
    pub(crate) record: BootstrapRecord,
    /// The newest shard map stored in this data directory.
    pub(crate) map: Option<ShardMap>,
    pub(crate) disks: Disks<RealFiles, RealLog>,
    /// The time of the node's last WAL write.
    pub(crate) last_written: SystemTime,
    /// Total size of the checkpoint files, in bytes.
    pub(crate) bytes: u64,
    /// The directory in which `kv-server recover` keeps copies of the files that it doesn't use.
    pub(crate) aside: PathBuf,
    /// The owner of the data directory, to whom all new files must be transferred with `chown`. Only set if this
    /// process runs as root and the directory belongs to another user.
    pub(crate) owner: Option<Owner>,
    lock: DirectoryLock,
}

impl OfflineDirectory {
    /// Opens and locks the data directory of a stopped node. Outdated copies and directories with an interrupted
    /// recovery are accepted.
    ///
    /// # Errors
    /// Fails if the directory is in use, does not belong to a cluster member, is corrupt, has an unknown format, or
    /// can't be read.
    pub(crate) fn open(path: &Path) -> Result<Self, DirectoryError> {
        let not_usable = |what: &str| DirectoryError::Foreign(format!("{} {what}", shown_path(path)));
        if !exists(&path.join(IDENTITY_PATH))? {
            return Err(not_usable(&format!("is not a node's data directory: it has no `{IDENTITY_PATH}`")));
        }

        let locked = DirectoryLock::new(lock(&path.into())?);
        let owner = Owner::of(path)?;
        owner.iter().try_for_each(Owner::chown_lock)?;
        for name in ["log", "checkpoints", SET_ASIDE] {
            check_link(&path.join(name)).map_err(|error| match error.kind {
                DiskErrorKind::NotFound => DirectoryError::Foreign(error.message),
                _ => DirectoryError::Disk(error),
            })?;
        }

        let mut files = RealFiles::at(path);
        let stored = StoredIdentity::load(&mut files).map_err(|error| identity_error(path, error))?;
        let bootstrapped = stored.and_then(|stored| {
            Some(match stored {
                StoredIdentity::InitialMember(file) => (file.node, file.record?, None),
                StoredIdentity::Joiner(file) => {
                    let Admittance { node, record, map } = file.admittance?;
                    (node, record, Some(map))
                }
            })
        });
        let Some((node, record, first_map)) = bootstrapped else {
            return Err(not_usable("belongs to a node that never joined a cluster, and has no data; leave it out"));
        };
        markers::check(&path.into(), Some(&markers::name(record.cluster_id(), node)))?;
        let map = load_map(&mut files, record.cluster_id())?.into_iter().chain(first_map).max_by_key(|map| map.version);

        let log_path = path.join("log");
        let last_written = newest_file(&log_path).map_err(|error| disk_error("look at", &log_path, &error))?;
        let checkpoints = path.join("checkpoints");
        let bytes = checkpoint_bytes(&checkpoints)?;

        let disks = Disks { node, files, checkpoints: RealFiles::at(checkpoints), log: RealLog::at(log_path) };
        Ok(Self {
            node,
            record,
            map,
            disks,
            last_written,
            bytes,
            aside: copies::next_directory(path),
            owner,
            lock: locked,
        })
    }

    /// Copies the subdirectories `parts` of the data directory at `path` into [`Self::aside`]. This preserves files
    /// that `kv-server recover` isn't going to use.
    pub(crate) fn preserve(&self, path: &Path, parts: &[PathBuf]) -> Result<(), DiskError> {
        if parts.is_empty() { Ok(()) } else { copies::preserve(path, parts, &self.aside) }
    }

    /// Opens the WAL and checkpoint directories under `path` for writing, creating them if they are missing.
    pub(crate) fn open_to_write(&mut self, path: &Path) -> Result<(), DiskError> {
        self.disks.checkpoints = RealFiles::open(path.join("checkpoints"))?;
        self.disks.log = RealLog::open(path.join("log"))?;
        Ok(())
    }

    /// Clears the way for a new WAL. The old segments are renamed rather than deleted, since they may hold the only
    /// copy of some writes.
    pub(crate) fn set_log_aside(&mut self) -> Result<(), DiskError> {
        self.disks.log.segments()?.into_iter().try_for_each(|(segment, _)| self.disks.log.set_aside(segment))
    }

    /// Returns when the oldest of a replica's checkpoint files in `names` was last modified. `path` is the data
    /// directory.
    pub(crate) fn first_written(path: &Path, replica: ReplicaId, names: &[String]) -> Option<SystemTime> {
        let sets = fs::read_dir(path.join(format!("checkpoints/r{replica}"))).ok()?;
        let files = sets.flatten().flat_map(|set| names.iter().map(move |name| set.path().join(name)));
        files.filter_map(|file| file.metadata().ok()?.modified().ok()).min()
    }

    /// Returns the node's disks and the directory lock, which must be held for as long as the disks are in use.
    pub(crate) fn into_parts(self) -> (Disks<RealFiles, RealLog>, DirectoryLock) {
        (self.disks, self.lock)
    }
}

/// Returns the latest modification time of any file in `directory`, or the Unix epoch if there are no files.
fn newest_file(directory: &Path) -> io::Result<SystemTime> {
    let mut newest = SystemTime::UNIX_EPOCH;
    if directory.try_exists()? {
        for entry in fs::read_dir(directory)? {
            newest = newest.max(entry?.metadata()?.modified()?);
        }
    }
    Ok(newest)
}
