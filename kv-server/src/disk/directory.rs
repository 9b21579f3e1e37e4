//! The data directory. It belongs to one node and is used by one process at a time.
//!
//! | name | content |
//! |---|---|
//! | `lock` | locked while a process uses the directory |
//! | `identity` | format, node id, incarnation, and the cluster's founding record once it is known |
//! | `map` | the newest map of the cluster |
//! | `starts` | its starts, the last known start of each peer, and whether a peer has refused it as a copy |
//! | `runs` | when the last runs began and how they ended; it may be deleted at any time |
//! | `limits` | the memory budget of the last run, and the room that it kept on the disk |
//! | `promises-MICROS` | with read leases: an empty file that names how long the node's promises last |
//! | `log/` | segments of the log |
//! | `checkpoints/` | base and delta files |
//! | `index/` | the key index, which may be deleted at any time |
//! | `set-aside/` | foreign files that were in the node's way, and those that a recovery has skipped |
//! | `member-K/` | the data directory of a further member of the host |
//!
//! The core decides which of these may exist without which others (`kv_core::node::open_log`). Messages about it are
//! written here.

use std::{
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use kv_client::text::shown_path;
use kv_core::{
    bootstrap::{
        DATA_FORMAT, IDENTITY_PATH, IdentityError, IdentityFile, JoinerFile, StoredIdentity, accepted_copy_advice,
        lost_directory_advice,
    },
    disk::{DiskError, DiskErrorKind, FileDisk},
    identity::{STARTS_PATH, Starts},
    types::NodeId,
};
use rustix::fs::OFlags;

use super::{DataPath, GuardedFiles, RealFiles, disk_error, if_present};
use crate::support::stop::{Failure, Trouble};

pub(super) const LOCK_PATH: &str = "lock";
pub(crate) const LIMITS_PATH: &str = "limits";

/// Most members of a host. More are refused as a mistake.
pub(crate) const HOST_MEMBERS_MAX: u16 = 64;

/// The directory of a further member, within that of the first.
pub(crate) fn member_directory(first: &Path, number: u16) -> PathBuf {
    first.join(format!("member-{number}"))
}

/// Returns the numbers of the further members that have a data directory within `first`.
pub(crate) fn stored_members(first: &Path) -> Result<Vec<u16>, DiskError> {
    // If `first` is inaccessible, the error should not name a member that may not exist.
    exists(&first.join(IDENTITY_PATH))?;

    let mut numbers = Vec::new();
    for number in 2..=HOST_MEMBERS_MAX {
        let directory = member_directory(first, number);
        check_link(&directory)?;
        if exists(&directory.join(IDENTITY_PATH))? {
            numbers.push(number);
        }
    }
    Ok(numbers)
}

/// Checks whether a path leads to a file or directory. Unlike [`Path::exists`], it reports a failed `stat`.
pub(crate) fn exists(path: &Path) -> Result<bool, DiskError> {
    Ok(if_present(path.metadata()).map_err(|error| disk_error("look at", path, &error))?.is_some())
}

/// Rejects a data directory whose `log` or `checkpoints` is a dangling symbolic link.
pub(super) fn check_links(data: &Path) -> Result<(), DiskError> {
    ["log", "checkpoints"].iter().try_for_each(|name| check_link(&data.join(name)))
}

/// Rejects a dangling symbolic link. Its disk may only be unmounted, so its files don't count as lost.
pub(super) fn check_link(path: &Path) -> Result<(), DiskError> {
    if exists(path)? {
        return Ok(());
    }
    let target = if_present(fs::read_link(path)).map_err(|error| disk_error("look at", path, &error))?;
    let Some(target) = target else { return Ok(()) };
    let message = format!(
        "{} is a link to {}, which does not exist. Nothing was changed. Mount that disk, or remove the link if its \
         files are lost for good. Then run this command again",
        shown_path(path),
        shown_path(target)
    );
    Err(DiskError::new(DiskErrorKind::NotFound, message))
}

/// A directory that this process uses exclusively.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    root: DataPath,
    /// Present once a node runs here.
    guarded: Option<GuardedFiles>,
    identity: Option<IdentityFile>,
    /// The whole identity of a node that did not take part in the founding.
    joiner: Option<JoinerFile>,
    lock: DirectoryLock,
}

/// No other process can use the directory until this and all its clones are dropped.
#[derive(Clone, Debug)]
pub struct DirectoryLock {
    /// Holds the lock.
    pub(super) _file: Arc<File>,
}

/// Why a data directory can't be used. The message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process uses it.
    #[error("{0}")]
    InUse(String),
    /// Its format is unknown to this version.
    #[error("{0}")]
    UnknownFormat(String),
    /// It belongs to another node or cluster.
    #[error("{0}")]
    Foreign(String),
    /// Its content is damaged.
    #[error("{0}")]
    Damaged(String),
    /// The system returned an error.
    #[error("{0}")]
    Disk(DiskError),
}

impl From<DirectoryError> for Failure {
    fn from(error: DirectoryError) -> Self {
        match error {
            DirectoryError::InUse(message)
            | DirectoryError::UnknownFormat(message)
            | DirectoryError::Foreign(message) => Self::new(Trouble::DataDirectory, message),
            DirectoryError::Damaged(message) => Self::damaged(message),
            DirectoryError::Disk(error) => error.into(),
        }
    }
}

impl From<DiskError> for DirectoryError {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

impl DataDirectory {
    /// Opens a directory for this node, and creates it if it does not exist. Node 0 stands for the one that it belongs
    /// to.
    ///
    /// # Errors
    /// If it is in use, belongs to another node, is damaged, has an unknown format, or can't be read.
    pub fn open(path: &Path, node: NodeId) -> Result<Self, DirectoryError> {
        Self::open_as(path, node, |_| false)
    }

    /// The same for a node that is to run, and that `joins` a cluster or founds one. A node that was refused on an empty
    /// disk has left an identity. If that does not fit how it is started now, the directory counts as empty.
    pub(crate) fn open_to_serve(path: &Path, node: NodeId, joins: bool) -> Result<Self, DirectoryError> {
        Self::open_as(path, node, |file| (joins || file.node != node) && is_uncommitted_to_bootstrap(file))
    }

    fn open_as(path: &Path, node: NodeId, is_void: impl Fn(&IdentityFile) -> bool) -> Result<Self, DirectoryError> {
        // The directory is locked before any read, so that no other process changes the files meanwhile.
        create_synced(path)?;
        let root = DataPath::hold(path).map_err(|error| disk_error("open", path, &error))?;
        let lock = lock(&root)?;
        let mut files = RealFiles::at(root.clone());

        let stored = StoredIdentity::load(&mut files).map_err(|error| identity_error(path, error))?;
        let stored = stored.filter(|stored| !matches!(stored, StoredIdentity::InitialMember(file) if is_void(file)));
        let owner = stored.as_ref().and_then(StoredIdentity::node);
        if let Some(owner) = owner.filter(|owner| node != NodeId(0) && *owner != node) {
            return Err(identity_error(path, IdentityError::OtherNode { owner }));
        }

        let (identity, joiner) = match stored {
            None => (None, None),
            Some(StoredIdentity::InitialMember(file)) => (Some(file), None),
            Some(StoredIdentity::Joiner(file)) => (Some(identity_of(&file)), Some(file)),
        };

        if identity.is_some() {
            let starts = Starts::load(&mut files).map_err(|error| starts_error(path, error))?;
            check_starts(path, owner.unwrap_or(node), &starts.unwrap_or_default())?;
        }

        check_links(path)?;

        // The log is created before the identity. So it is not missing because of a crash, and an empty one would
        // forget the node's votes.
        if identity.is_some() && !exists(&path.join("log"))? {
            return Err(DirectoryError::Damaged(format!(
                "{} has an identity but no log: what this node had acknowledged is gone; if the directory `log` was \
                 moved away, put it back as it was",
                shown_path(path)
            )));
        }

        Ok(Self {
            path: path.to_owned(),
            root,
            guarded: None,
            identity,
            joiner,
            lock: DirectoryLock { _file: Arc::new(lock) },
        })
    }

    /// The identity of the node; `None` if the directory was never used. A node that joins has the id 0 until the
    /// cluster has admitted it.
    #[must_use]
    pub fn identity(&self) -> Option<&IdentityFile> {
        self.identity.as_ref()
    }

    /// The whole identity of a node that joins, or has joined; `None` for one that takes part in a founding.
    #[must_use]
    pub fn joiner(&self) -> Option<&JoinerFile> {
        self.joiner.as_ref()
    }

    /// Whether it contains checkpoints.
    ///
    /// # Errors
    /// If it can't be read.
    pub fn has_checkpoints(&self) -> Result<bool, DirectoryError> {
        // A disk of their own has `lost+found`.
        let is_replica = |name: &String| name.trim_start_matches('r').parse::<u64>().is_ok();
        Ok(self.files().list("checkpoints")?.iter().any(is_replica))
    }

    /// The lock, for those who use the directory for longer than `self` exists.
    #[must_use]
    pub fn lock(&self) -> DirectoryLock {
        self.lock.clone()
    }

    /// Counts the directory as empty if it has only asked to join. It has promised nothing then.
    pub(crate) fn forget_unanswered_join(&mut self) {
        if self.joiner.take_if(|joiner| joiner.admittance.is_none()).is_some() {
            self.identity = None;
        }
    }

    /// A handle for whoever takes the directory over from the owner of this one.
    pub(crate) fn successor(&self) -> Self {
        Self {
            path: self.path.clone(),
            root: self.root.clone(),
            guarded: self.guarded.clone(),
            identity: self.identity.clone(),
            joiner: self.joiner.clone(),
            lock: self.lock(),
        }
    }

    /// The directory itself, also if it has another path by now.
    pub(crate) fn root(&self) -> &DataPath {
        &self.root
    }

    /// Its files, without a guard.
    pub(crate) fn files(&self) -> RealFiles {
        RealFiles::at(self.root.clone())
    }

    /// Writes the identity by these files from now on.
    pub(crate) fn guard_with(&mut self, files: GuardedFiles) {
        self.guarded = Some(files);
    }

    /// Its path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of an entry.
    #[must_use]
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Writes and syncs `identity`. The log must exist already.
    ///
    /// # Errors
    /// If writing fails.
    pub fn write_identity(&mut self, identity: IdentityFile) -> Result<(), DirectoryError> {
        match &mut self.guarded {
            Some(files) => identity.store(files)?,
            None => identity.store(&mut self.files())?,
        }
        self.identity = Some(identity);
        Ok(())
    }

    /// Writes and syncs `identity` for a node that joins. The log must exist already.
    ///
    /// # Errors
    /// If writing fails.
    pub fn write_joiner(&mut self, joiner: JoinerFile) -> Result<(), DirectoryError> {
        match &mut self.guarded {
            Some(files) => joiner.store(files)?,
            None => joiner.store(&mut self.files())?,
        }
        self.identity = Some(identity_of(&joiner));
        self.joiner = Some(joiner);
        Ok(())
    }
}

/// Whether no founding record can name this directory. A record names only members that are bound to the lowest one, and
/// that one stores the record before it tells anybody.
fn is_uncommitted_to_bootstrap(file: &IdentityFile) -> bool {
    file.record.is_none() && file.lowest.is_none_or(|lowest| lowest == file.incarnation)
}

/// The part of a joiner's identity that founding members have too.
fn identity_of(joiner: &JoinerFile) -> IdentityFile {
    let admittance = joiner.admittance.as_ref();
    IdentityFile {
        node: admittance.map_or(NodeId(0), |admittance| admittance.node),
        incarnation: joiner.incarnation,
        lowest: None,
        record: admittance.map(|admittance| admittance.record.clone()),
    }
}

/// Creates the directory with its parents, and syncs their entries. Existing ones are synced too: an earlier start may
/// have been interrupted before that, and a loss of power would remove them. Directories that this process may not open
/// were not created by it; those of a file system that has nothing to sync are skipped as well.
pub(super) fn create_synced(path: &Path) -> Result<(), DiskError> {
    // Only the node's user may enter a new directory. One that exists keeps its mode.
    let made = path.parent().map_or(Ok(()), fs::create_dir_all);
    let made = made.and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(path));
    made.map_err(|error| disk_error("make", path, &error))?;
    let whole = path.canonicalize().map_err(|error| disk_error("look at", path, &error))?;
    for directory in whole.ancestors().skip(1) {
        let opened = match File::open(directory) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => break,
            opened => opened.map_err(|error| disk_error("open", directory, &error))?,
        };
        match opened.sync_all() {
            Err(error) if !is_sync_unsupported(&error) => return Err(disk_error("sync", directory, &error)),
            _ => {}
        }
    }
    Ok(())
}

/// Whether a directory can't be synced because of its file system, and not because of a failure. Linux returns `EINVAL`
/// for file systems without this call (autofs, squashfs, proc), and fsync(2) mentions `EROFS` as well; other systems
/// return that it is not supported.
fn is_sync_unsupported(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, ReadOnlyFilesystem, Unsupported};
    matches!(error.kind(), InvalidInput | ReadOnlyFilesystem | Unsupported)
}

pub(super) fn lock(directory: &DataPath) -> Result<File, DirectoryError> {
    let path = directory.join(LOCK_PATH);
    let file = path.open(OFlags::WRONLY | OFlags::CREATE).map_err(|error| path.error("open", &error))?;
    let path = path.display_path();
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DirectoryError::InUse(format!(
            "another process uses this data directory ({} is locked); stop it, or give this node a directory of its own",
            shown_path(path)
        ))),
        Err(TryLockError::Error(error)) => Err(disk_error("lock", &path, &error).into()),
    }
}

/// Checks that no recovery and no copy stands in the way of a start.
fn check_starts(path: &Path, node: NodeId, starts: &Starts) -> Result<(), DirectoryError> {
    let path = shown_path(path);
    if starts.is_recovering() {
        return Err(DirectoryError::Foreign(format!(
            "a recovery of the cluster that has begun to change {path} did not end; run `kv-server recover` again, with \
             all the directories that it had"
        )));
    }
    match starts.refused_by() {
        None => Ok(()),
        // A node names itself if it has found that out only after its peers had accepted it.
        Some(by) if by == node => Err(DirectoryError::Foreign(format!(
            "{path} is a copy that must not be used: it lacks writes that node {node} had acknowledged. {}",
            accepted_copy_advice(node)
        ))),
        Some(by) => Err(DirectoryError::Foreign(format!(
            "{path} is a copy that must not be used: node {by} has refused it, because node {node} has used another copy \
             since, or still does; move it away, and put the directory back that was used last. {}",
            lost_directory_advice(node)
        ))),
    }
}

/// The error for a directory whose starts can't be read or stored.
pub(crate) fn starts_error(path: &Path, error: IdentityError) -> DirectoryError {
    match error {
        IdentityError::Disk(error) => DirectoryError::Disk(error),
        _ => DirectoryError::Damaged(format!("{} is damaged", shown_path(path.join(STARTS_PATH)))),
    }
}

pub(super) fn identity_error(path: &Path, error: IdentityError) -> DirectoryError {
    let file = path.join(IDENTITY_PATH);
    match error {
        IdentityError::Disk(error) => DirectoryError::Disk(error),
        IdentityError::Damaged => {
            DirectoryError::Damaged(format!("{} is damaged. Nothing was changed", shown_path(file)))
        }
        IdentityError::UnknownFormat { format } => DirectoryError::UnknownFormat(format!(
            "{} is of data format {format}, and this version knows only formats up to {DATA_FORMAT}; run the version that wrote it",
            shown_path(file)
        )),
        IdentityError::OtherNode { owner } => DirectoryError::Foreign(format!(
            "{} is the data directory of node {owner}; start it with --node {owner}, or give this node a directory of its own",
            shown_path(path)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::types::Incarnation;

    const NODE: NodeId = NodeId(2);

    fn identity() -> IdentityFile {
        IdentityFile { node: NODE, incarnation: Incarnation(99), lowest: Some(Incarnation(5)), record: None }
    }

    fn used(path: &Path) {
        let mut directory = DataDirectory::open(path, NODE).unwrap();
        assert_eq!(directory.identity(), None);
        fs::create_dir(directory.join("log")).unwrap();
        directory.write_identity(identity()).unwrap();
    }

    #[test]
    fn a_directory_keeps_its_identity() {
        let path = tempfile::tempdir().unwrap();
        used(path.path());
        let directory = DataDirectory::open(path.path(), NODE).unwrap();
        assert_eq!(directory.identity(), Some(&identity()));
    }

    #[test]
    fn a_directory_is_created_with_its_parents() {
        let path = tempfile::tempdir().unwrap();
        let deep = path.path().join("not/there/yet");
        used(&deep);
        assert!(DataDirectory::open(&deep, NODE).unwrap().identity().is_some());
        fs::write(path.path().join("file"), "").unwrap();
        let error = DataDirectory::open(&path.path().join("file/below"), NODE).unwrap_err();
        assert!(matches!(&error, DirectoryError::Disk(error) if error.message.contains("file/below")), "{error}");
    }

    #[test]
    fn a_parent_may_lack_syncs_but_must_not_fail() {
        // EIO, EINVAL and EROFS have these numbers on every Unix.
        let io_error = 5;
        let invalid = 22;
        let read_only = 30;
        let has_nothing = |code| is_sync_unsupported(&io::Error::from_raw_os_error(code));
        assert!(has_nothing(invalid));
        assert!(has_nothing(read_only));
        assert!(is_sync_unsupported(&io::ErrorKind::Unsupported.into()));
        assert!(!has_nothing(io_error));
        assert!(!is_sync_unsupported(&io::ErrorKind::StorageFull.into()));
    }

    #[test]
    fn a_directory_that_is_marked_as_a_copy_is_refused_until_the_right_one_is_put_over_it() {
        let path = tempfile::tempdir().unwrap();
        used(path.path());
        let mut files = RealFiles::at(path.path());
        let mut starts = Starts::start(&mut files, true, 7).unwrap();
        let right = fs::read(path.path().join(STARTS_PATH)).unwrap();
        starts.mark_as_copy(NodeId(1));
        starts.store(&mut files).unwrap();
        let error = DataDirectory::open(path.path(), NODE).unwrap_err();
        let says = "node 1 has refused it";
        assert!(matches!(&error, DirectoryError::Foreign(message) if message.contains(says)), "{error}");
        fs::write(path.path().join(STARTS_PATH), right).unwrap();
        assert!(DataDirectory::open(path.path(), NODE).is_ok());
    }

    #[test]
    fn the_starts_survive_two_torn_writes_in_a_row() {
        let path = tempfile::tempdir().unwrap();
        used(path.path());
        let mut files = RealFiles::at(path.path());
        Starts::start(&mut files, true, 7).unwrap();

        let file = path.path().join(STARTS_PATH);
        for torn_half in [1, 0] {
            let mut bytes = fs::read(&file).unwrap();
            let begin = torn_half * bytes.len() / 2;
            bytes[begin..begin + 512].fill(0);
            fs::write(&file, bytes).unwrap();

            assert!(Starts::load(&mut files).unwrap().is_some(), "half {torn_half}");
        }
    }

    #[test]
    fn a_directory_is_used_by_one_process_at_a_time() {
        let path = tempfile::tempdir().unwrap();
        let first = DataDirectory::open(path.path(), NODE).unwrap();
        assert!(matches!(DataDirectory::open(path.path(), NODE), Err(DirectoryError::InUse(_))));
        drop(first);
        assert!(DataDirectory::open(path.path(), NODE).is_ok());
    }

    #[test]
    fn another_nodes_directory_is_refused() {
        let path = tempfile::tempdir().unwrap();
        used(path.path());
        let error = DataDirectory::open(path.path(), NodeId(3)).unwrap_err();
        assert!(matches!(&error, DirectoryError::Foreign(message) if message.contains("--node 2")), "{error}");
    }

    #[test]
    fn every_changed_byte_of_the_identity_is_detected() {
        let path = tempfile::tempdir().unwrap();
        used(path.path());
        let file = path.path().join("identity");
        let bytes = fs::read(&file).unwrap();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            fs::write(&file, changed).unwrap();
            let error = DataDirectory::open(path.path(), NODE).unwrap_err();
            let unknown_format = (8..12).contains(&at);
            assert_eq!(matches!(error, DirectoryError::UnknownFormat(_)), unknown_format, "byte {at}: {error}");
            assert_eq!(matches!(error, DirectoryError::Damaged(_)), !unknown_format, "byte {at}: {error}");
        }
        fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
        assert!(DataDirectory::open(path.path(), NODE).is_err());
    }

    #[test]
    fn missing_or_orphaned_logs_and_checkpoints_are_detected() {
        let path = tempfile::tempdir().unwrap();
        used(path.path());
        let directory = DataDirectory::open(path.path(), NODE).unwrap();
        assert!(!directory.has_checkpoints().unwrap());
        fs::create_dir_all(directory.join("checkpoints/lost+found")).unwrap();
        assert!(!directory.has_checkpoints().unwrap(), "the directory is made before there is an identity");
        fs::write(directory.join("checkpoints").join("1"), "").unwrap();
        assert!(directory.has_checkpoints().unwrap());
        drop(directory);
        fs::remove_dir(path.path().join("log")).unwrap();
        assert!(matches!(DataDirectory::open(path.path(), NODE), Err(DirectoryError::Damaged(_))));
    }

    #[test]
    fn a_full_disk_and_damage_are_reported_with_advice() {
        let full = DiskError::new(DiskErrorKind::Full, "could not write identity");
        let failure = Failure::from(DirectoryError::Disk(full));
        assert_eq!(failure.trouble, Trouble::Disk);
        assert!(failure.message.contains("free some space and start again"), "{failure}");
        let failure = Failure::from(DirectoryError::Damaged("identity is damaged".to_owned()));
        assert_eq!(failure.trouble, Trouble::Damaged);
        assert!(failure.message.contains("The node stays out"), "{failure}");
    }
}
