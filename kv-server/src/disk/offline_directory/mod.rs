//! The data directory of a node that does not run, for a recovery of its cluster.

mod copies;
mod owner;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use kv_client::text::shown_path;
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
    RealFiles, RealLog, bytes_below,
    directory::{DirectoryError, DirectoryLock, check_link, exists, identity_error, lock},
    disk_error,
    set_aside::SET_ASIDE,
};

/// The directory of a stopped node. No other process can use the directory until this is dropped.
#[derive(Debug)]
pub(crate) struct OfflineDirectory {
    pub(crate) node: NodeId,
    /// How the node's cluster was founded.
    pub(crate) record: BootstrapRecord,
    /// The newest map of the cluster that the directory has.
    pub(crate) map: Option<ShardMap>,
    pub(crate) disks: Disks<RealFiles, RealLog>,
    /// When the node last wrote its log.
    pub(crate) last_written: SystemTime,
    /// Size of the checkpoints in bytes.
    pub(crate) bytes: u64,
    /// Where a recovery keeps the files that it skips.
    pub(crate) aside: PathBuf,
    /// The user who must get all new files, if they would be root's.
    pub(crate) owner: Option<Owner>,
    lock: DirectoryLock,
}

impl OfflineDirectory {
    /// Opens a directory. It may be an older copy, and a recovery may have been interrupted there.
    ///
    /// # Errors
    /// If it is in use, is not that of a member of a cluster, is damaged, has an unknown format, or can't be read.
    pub(crate) fn open(path: &Path) -> Result<Self, DirectoryError> {
        let not_usable = |what: &str| DirectoryError::Foreign(format!("{} {what}", shown_path(path)));
        if !exists(&path.join(IDENTITY_PATH))? {
            return Err(not_usable(&format!("is not a node's data directory: it has no `{IDENTITY_PATH}`")));
        }

        let locked = DirectoryLock { _file: Arc::new(lock(&path.into())?) };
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
        let map = load_map(&mut files, record.cluster_id())?.into_iter().chain(first_map).max_by_key(|map| map.version);

        let log_path = path.join("log");
        let last_written = newest_file(&log_path).map_err(|error| disk_error("look at", &log_path, &error))?;
        let checkpoints = path.join("checkpoints");
        let bytes = bytes_below(&checkpoints).map_err(|error| disk_error("look at", &checkpoints, &error))?;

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

    /// Copies these parts of the directory at `path` to [`Self::aside`].
    pub(crate) fn keep(&self, path: &Path, parts: &[PathBuf]) -> Result<(), DiskError> {
        if parts.is_empty() { Ok(()) } else { copies::keep(path, parts, &self.aside) }
    }

    /// Makes the directories of the log and the checkpoints at `path`, if they are gone.
    pub(crate) fn open_to_write(&mut self, path: &Path) -> Result<(), DiskError> {
        self.disks.checkpoints = RealFiles::open(path.join("checkpoints"))?;
        self.disks.log = RealLog::open(path.join("log"))?;
        Ok(())
    }

    /// Makes room for a new log. The old segments may still hold the only copy of some writes,
    /// so they only get other names.
    pub(crate) fn set_log_aside(&mut self) -> Result<(), DiskError> {
        self.disks.log.segments()?.into_iter().try_for_each(|(segment, _)| self.disks.log.set_aside(segment))
    }

    /// When the first of these files of a replica was written in the directory at `path`.
    pub(crate) fn first_written(path: &Path, replica: ReplicaId, names: &[String]) -> Option<SystemTime> {
        let sets = fs::read_dir(path.join(format!("checkpoints/r{replica}"))).ok()?;
        let files = sets.flatten().flat_map(|set| names.iter().map(move |name| set.path().join(name)));
        files.filter_map(|file| file.metadata().ok()?.modified().ok()).min()
    }

    /// The disks, and the lock for as long as they are used.
    pub(crate) fn into_parts(self) -> (Disks<RealFiles, RealLog>, DirectoryLock) {
        (self.disks, self.lock)
    }
}

/// When any file of a directory was last written; the epoch if there is none.
fn newest_file(directory: &Path) -> io::Result<SystemTime> {
    let mut newest = SystemTime::UNIX_EPOCH;
    if directory.try_exists()? {
        for entry in fs::read_dir(directory)? {
            newest = newest.max(entry?.metadata()?.modified()?);
        }
    }
    Ok(newest)
}
