//! The data directory. It belongs to one node and is used by one process at a time.
//!
//! | name | content |
//! |---|---|
//! | `lock` | locked while a process is using the directory |
//! | `identity` | format version, node id, incarnation, and the cluster's bootstrap record once it is known |
//! | `map` | the latest shard map |
//! | `starts` | this node's starts, each peer's last known start, and whether a peer rejected the directory as a copy |
//! | `runs` | when recent runs started and how they ended; may be deleted at any time |
//! | `limits` | the memory budget and the reserved disk space of the last run |
//! | `promises-MICROS` | with read leases: an empty file whose name gives the duration of the node's lease promises |
//! | `log/` | WAL segments |
//! | `checkpoints/` | base and delta files |
//! | `log/owner-*`, `checkpoints/owner-*` | the [markers] that say which node these two directories belong to |
//! | `index/` | the key index; may be deleted at any time |
//! | `set-aside/` | foreign files that the node moved out of its way, and files that a recovery skipped |
//! | `member-K/` | the data directory of an additional member of the host |
//!
//! The core decides which combinations of these files are valid (`kv_core::node::open_log`). This module produces the
//! corresponding error messages.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kv_common::text::shown_path;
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

use super::{DataPath, GuardedFiles, RealFiles, disk_error, if_present, markers, permissions};
use crate::support::stop::{Failure, Trouble};

pub(super) const LOCK_PATH: &str = "lock";
pub(crate) const LIMITS_PATH: &str = "limits";
/// The subdirectories of a data directory that may be on other disks.
pub(super) const PARTS: [&str; 2] = ["log", "checkpoints"];

/// Maximum number of members (nodes) in one server process. A higher number is rejected as a configuration mistake.
pub(crate) const HOST_MEMBERS_MAX: u16 = 64;

/// Returns the data directory of a host's additional member, which is a subdirectory of the first member's.
pub(crate) fn member_directory(first: &Path, number: u16) -> PathBuf {
    first.join(format!("member-{number}"))
}

/// Returns the numbers of the host's additional members that have a data directory inside `first`, the first member's
/// directory.
pub(crate) fn stored_members(first: &Path) -> Result<Vec<u16>, DiskError> {
    // Check `first` itself, so that if it is inaccessible the error doesn't name a member that may not exist.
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

/// Checks whether a path exists. Unlike [`Path::exists`], returns an error if `stat` fails.
pub(crate) fn exists(path: &Path) -> Result<bool, DiskError> {
    Ok(if_present(path.metadata()).map_err(|error| disk_error("look at", path, &error))?.is_some())
}

/// Rejects a data directory whose `log` or `checkpoints` is a dangling symbolic link.
pub(super) fn check_links(data: &Path) -> Result<(), DiskError> {
    PARTS.iter().try_for_each(|name| check_link(&data.join(name)))
}

/// Fails if `path` is a dangling symbolic link. The target disk may just be unmounted, so its files must not be treated
/// as lost.
pub(super) fn check_link(path: &Path) -> Result<(), DiskError> {
    if exists(path)? {
        return Ok(());
    }
    let target = if_present(fs::read_link(path)).map_err(|error| disk_error("look at", path, &error))?;
    let Some(target) = target else { return Ok(()) };
    let message = format!(
        "{} is a link to {}, which does not exist. Nothing was changed. Mount that disk, or remove the link if its \
         files are permanently lost. Then run this command again",
        shown_path(path),
        shown_path(target)
    );
    Err(DiskError::new(DiskErrorKind::NotFound, message))
}

/// A node's data directory, locked for exclusive use by this process.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    root: DataPath,
    /// The file accessor used to write the identity file, which protects it against deletion or replacement by other
    /// programs. Set once a node is running in this directory.
    guarded: Option<GuardedFiles>,
    identity: Option<IdentityFile>,
    /// The full identity of a node that joins an existing cluster, or `None` for an initial member.
    joiner: Option<JoinerFile>,
    lock: DirectoryLock,
}

/// An exclusive lock on a data directory. No other process can use the directory until this value and all its clones
/// are dropped.
#[derive(Clone, Debug)]
pub struct DirectoryLock {
    _file: Arc<LockedFile>,
}

impl DirectoryLock {
    /// Takes ownership of a lock file that this process has locked.
    pub(super) fn new(file: File) -> Self {
        Self { _file: Arc::new(LockedFile(file)) }
    }
}

/// A locked file, which is unlocked when it is dropped.
///
/// Closing the file is not enough. A child process that another thread is spawning shares the open file until it calls
/// `exec`, and would keep a node from restarting in the meantime.
#[derive(Debug)]
struct LockedFile(File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        // If this fails, the lock is still released when the last descriptor is closed.
        let _unlocked = self.0.unlock();
    }
}

/// The reason why a data directory can't be used. The message tells the operator what to do.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process is using the data directory.
    #[error("{0}")]
    InUse(String),
    /// The data directory has a format that this version does not support.
    #[error("{0}")]
    UnknownFormat(String),
    /// The data directory belongs to another node or cluster, is an outdated copy, or is part of an unfinished
    /// recovery.
    #[error("{0}")]
    Foreign(String),
    /// The contents of the data directory are corrupt.
    #[error("{0}")]
    Damaged(String),
    /// An I/O operation on the data directory failed.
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
    /// Opens and locks the data directory of `node`, creating it if it does not exist. Node id 0 matches whichever node
    /// owns the directory.
    ///
    /// # Errors
    /// Fails if the directory is in use, belongs to another node, is corrupt, has an unknown format, or can't be read.
    pub fn open(path: &Path, node: NodeId) -> Result<Self, DirectoryError> {
        Self::open_as(path, node, |_| false)
    }

    /// Opens and locks the data directory for a node that is about to run. `joins` is true if the node joins an
    /// existing cluster, and false if it bootstraps one.
    ///
    /// A failed first start can leave an identity file behind, for example if the node's peers rejected it. If the node
    /// is then started with another id or as a joining node, that file is ignored and the directory is treated as
    /// empty.
    pub(crate) fn open_to_serve(path: &Path, node: NodeId, joins: bool) -> Result<Self, DirectoryError> {
        Self::open_as(path, node, |file| (joins || file.node != node) && is_uncommitted_to_bootstrap(file))
    }

    fn open_as(
        path: &Path,
        node: NodeId,
        should_discard: impl Fn(&IdentityFile) -> bool,
    ) -> Result<Self, DirectoryError> {
        // Lock the directory before reading anything, so that no other process can change the files concurrently.
        create_synced(path)?;
        let root = DataPath::hold(path).map_err(|error| disk_error("open", path, &error))?;
        let lock = lock(&root)?;
        let mut files = RealFiles::at(root.clone());

        let stored = StoredIdentity::load(&mut files).map_err(|error| identity_error(path, error))?;
        let stored =
            stored.filter(|stored| !matches!(stored, StoredIdentity::InitialMember(file) if should_discard(file)));
        let owner = stored.as_ref().and_then(StoredIdentity::node);
        if let Some(owner) = owner.filter(|owner| node != NodeId(0) && *owner != node) {
            return Err(identity_error(path, IdentityError::OtherNode { owner }));
        }

        let (identity, joiner) = match stored {
            None => (None, None),
            Some(StoredIdentity::InitialMember(file)) => (Some(file), None),
            Some(StoredIdentity::Joiner(file)) => (Some(identity_of(&file)), Some(file)),
        };

        if let Some(identity) = &identity {
            let starts = Starts::load(&mut files).map_err(|error| starts_error(path, error))?;
            check_starts(path, owner.unwrap_or(node), &starts.unwrap_or_default())?;

            // Without an identity, the node only accepts directories that hold no data, whoever used them before.
            let own = identity.record.as_ref().map(|record| markers::name(record.cluster_id(), identity.node));
            markers::check(&root, own.as_deref())?;
        }

        check_links(path)?;

        // The WAL directory is created before the identity file, so a crash can't explain its absence. Starting with an
        // empty WAL would lose the node's votes.
        if identity.is_some() && !exists(&path.join("log"))? {
            return Err(DirectoryError::Damaged(format!(
                "{} has an identity but no log: what this node had acknowledged is gone; if the directory `log` was \
                 moved away, put it back as it was",
                shown_path(path)
            )));
        }

        permissions::restrict(path);
        Ok(Self { path: path.to_owned(), root, guarded: None, identity, joiner, lock: DirectoryLock::new(lock) })
    }

    /// Returns the node's identity, or `None` if the directory was never used. A joining node has id 0 until the
    /// cluster admits it.
    #[must_use]
    pub fn identity(&self) -> Option<&IdentityFile> {
        self.identity.as_ref()
    }

    /// Returns the full identity of a node that is joining or has joined an existing cluster, or `None` for a node that
    /// takes part in the bootstrap.
    #[must_use]
    pub fn joiner(&self) -> Option<&JoinerFile> {
        self.joiner.as_ref()
    }

    /// Returns whether the data directory contains checkpoints of any replica.
    ///
    /// # Errors
    /// Fails if the directory can't be read.
    pub fn has_checkpoints(&self) -> Result<bool, DirectoryError> {
        // Ignore other entries, such as `lost+found` when the checkpoints are on a dedicated disk.
        let is_replica = |name: &String| name.trim_start_matches('r').parse::<u64>().is_ok();
        Ok(self.files().list("checkpoints")?.iter().any(is_replica))
    }

    /// Returns a handle to the directory lock, for callers that keep using the directory after `self` is dropped.
    #[must_use]
    pub fn lock(&self) -> DirectoryLock {
        self.lock.clone()
    }

    /// Treats the data directory as empty if its node asked to join a cluster but was never admitted. This is safe
    /// because such a node has not taken part in the cluster yet.
    pub(crate) fn forget_unanswered_join(&mut self) {
        if self.joiner.take_if(|joiner| joiner.admittance.is_none()).is_some() {
            self.identity = None;
        }
    }

    /// Returns a second handle to this data directory that shares its lock. Used when a node switches from
    /// bootstrapping a cluster to joining one.
    pub(crate) fn clone_handle(&self) -> Self {
        Self {
            path: self.path.clone(),
            root: self.root.clone(),
            guarded: self.guarded.clone(),
            identity: self.identity.clone(),
            joiner: self.joiner.clone(),
            lock: self.lock(),
        }
    }

    /// Returns a path that refers to the data directory even if the directory was moved after it was opened.
    pub(crate) fn root(&self) -> &DataPath {
        &self.root
    }

    /// Returns direct access to the data directory's files, without the protection against tampering by other programs
    /// that `GuardedFiles` provides.
    pub(crate) fn files(&self) -> RealFiles {
        RealFiles::at(self.root.clone())
    }

    /// Routes all later writes of the identity file through `files`, which protects the file against deletion or
    /// replacement by other programs.
    pub(crate) fn guard_with(&mut self, files: GuardedFiles) {
        self.guarded = Some(files);
    }

    /// Returns the path that the data directory was opened with.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the entry `name` in the data directory.
    #[must_use]
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Writes and fsyncs the `identity` file. The WAL directory must already exist.
    ///
    /// # Errors
    /// Fails if the file can't be written.
    pub fn write_identity(&mut self, identity: IdentityFile) -> Result<(), DirectoryError> {
        match &mut self.guarded {
            Some(files) => identity.store(files)?,
            None => identity.store(&mut self.files())?,
        }
        self.identity = Some(identity);
        Ok(())
    }

    /// Writes and fsyncs the `identity` file of a joining node. The WAL directory must already exist.
    ///
    /// # Errors
    /// Fails if the file can't be written.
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

/// Returns whether it is certain that no cluster lists this identity among its initial members.
///
/// During bootstrap, each node first commits to the member with the lowest id. That member then writes the list of the
/// committed nodes (the bootstrap record) to its own disk, and only afterwards sends it out. So a node without a stored
/// record is in no list if it never committed, or if it is itself the member with the lowest id.
fn is_uncommitted_to_bootstrap(file: &IdentityFile) -> bool {
    file.record.is_none() && file.lowest.is_none_or(|lowest| lowest == file.incarnation)
}

/// Converts a joining node's identity to an `IdentityFile`, the type that a cluster's initial members use. Fields that
/// only joining nodes have are dropped.
fn identity_of(joiner: &JoinerFile) -> IdentityFile {
    let admittance = joiner.admittance.as_ref();
    IdentityFile {
        node: admittance.map_or(NodeId(0), |admittance| admittance.node),
        incarnation: joiner.incarnation,
        lowest: None,
        record: admittance.map(|admittance| admittance.record.clone()),
    }
}

/// Creates a directory and its parents, and fsyncs their directory entries.
///
/// Directories that already exist are synced too, because an earlier start may have created them and exited before the
/// fsync, in which case a power loss could still remove them. Syncing stops at the first ancestor that this process has
/// no permission to open, since the process can't have created that ancestor. Directories on file systems that don't
/// support fsync are skipped.
pub(super) fn create_synced(path: &Path) -> Result<(), DiskError> {
    // Make a new directory accessible only to the node's user. An existing directory keeps its mode.
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created.and_then(|()| permissions::create_private(path)).map_err(|error| disk_error("make", path, &error))?;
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

/// Checks whether a directory fsync failed only because the file system does not support it. Linux returns `EINVAL` for
/// such file systems (autofs, squashfs, proc), and fsync(2) also mentions `EROFS`. Other systems return a "not
/// supported" error.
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

/// Fails if the node must not start from this data directory: either `kv-server recover` did not finish modifying it,
/// or it is marked as an outdated copy.
fn check_starts(path: &Path, node: NodeId, starts: &Starts) -> Result<(), DirectoryError> {
    let path = shown_path(path);
    if starts.is_recovering() {
        return Err(DirectoryError::Foreign(format!(
            "a cluster recovery started to modify {path} but did not finish; run `kv-server recover` again, with the \
             same directories"
        )));
    }
    match starts.refused_by() {
        None => Ok(()),
        // A node records its own id if it only detected the outdated copy after its peers had accepted it.
        Some(by) if by == node => Err(DirectoryError::Foreign(format!(
            "{path} is a copy that must not be used: it is missing writes that node {node} had acknowledged. {}",
            accepted_copy_advice(node)
        ))),
        Some(by) => Err(DirectoryError::Foreign(format!(
            "{path} is a copy that must not be used: node {by} has refused it, because node {node} has used another copy \
             since, or still does; move it away, and put the directory back that was used last. {}",
            lost_directory_advice(node)
        ))),
    }
}

/// Converts a failure to read or write the `starts` file, which records the node's starts, into a `DirectoryError`.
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
            "{} has data format {format}, but this version supports only formats up to {DATA_FORMAT}; run the \
             version that wrote it",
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
    use std::assert_matches;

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
        assert_matches!(&error, DirectoryError::Disk(error) if error.message.contains("file/below"));
    }

    #[test]
    fn a_parent_may_not_support_fsync_but_other_sync_errors_fail() {
        // EIO, EINVAL and EROFS have the same numbers on every Unix.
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
    fn a_directory_marked_as_a_copy_is_rejected_until_the_original_replaces_it() {
        let path = tempfile::tempdir().unwrap();
        used(path.path());
        let mut files = RealFiles::at(path.path());
        let mut starts = Starts::start(&mut files, true, 7).unwrap();
        let right = fs::read(path.path().join(STARTS_PATH)).unwrap();
        starts.mark_as_copy(NodeId(1));
        starts.store(&mut files).unwrap();
        let error = DataDirectory::open(path.path(), NODE).unwrap_err();
        let expected_text = "node 1 has refused it";
        assert_matches!(&error, DirectoryError::Foreign(message) if message.contains(expected_text));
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
        assert_matches!(DataDirectory::open(path.path(), NODE), Err(DirectoryError::InUse(_)));
        drop(first);
        assert!(DataDirectory::open(path.path(), NODE).is_ok());
    }

    #[test]
    fn another_nodes_directory_is_refused() {
        let path = tempfile::tempdir().unwrap();
        used(path.path());
        let error = DataDirectory::open(path.path(), NodeId(3)).unwrap_err();
        assert_matches!(&error, DirectoryError::Foreign(message) if message.contains("--node 2"));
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
        assert_matches!(DataDirectory::open(path.path(), NODE), Err(DirectoryError::Damaged(_)));
    }

    #[test]
    fn a_full_disk_and_corruption_are_reported_with_advice() {
        let full = DiskError::new(DiskErrorKind::Full, "could not write identity");
        let failure = Failure::from(DirectoryError::Disk(full));
        assert_eq!(failure.trouble, Trouble::Disk);
        assert!(failure.message.contains("free some space and start again"), "{failure}");
        let failure = Failure::from(DirectoryError::Damaged("identity is damaged".to_owned()));
        assert_eq!(failure.trouble, Trouble::Damaged);
        assert!(failure.message.contains("The node can't rejoin"), "{failure}");
    }

    #[test]
    fn a_descriptor_that_a_child_process_inherited_does_not_keep_the_directory_locked() {
        let path = tempfile::tempdir().unwrap();
        let file = lock(&path.path().into()).unwrap();
        let _inherited = file.try_clone().unwrap();

        drop(DirectoryLock::new(file));
        DataDirectory::open(path.path(), NODE).unwrap();
    }
}
