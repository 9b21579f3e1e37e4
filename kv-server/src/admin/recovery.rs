//! Recovers a cluster that permanently lost its quorum, using the surviving data directories. `kv_core::recovery` plans
//! and executes the recovery.
//!
//! A recovery reads all checkpoints twice. A replica whose Raft log ends before its checkpoint counts as lost, and is
//! set aside. The other replicas on the same node can be kept, but may be missing writes. No test covers two surviving
//! replicas whose states diverged.
//!
//! If copies of data directories are restored without running a recovery, watches can miss changes:
//!
//! - A copy of a running node may contain a final write that the cluster later replaced. A watch that saw the
//!   replacement may miss that write.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::SystemTime,
};

use kv_common::text::shown_path;
use kv_core::{
    bootstrap::IdentityError,
    checkpoint::names_of,
    identity::ClusterIncarnation,
    leap::Leap,
    log::{LogError, LogSettings},
    recovery::{Left, Recovery, RecoveryError, SurvivingNode, execute_recovery, read_checkpoints, read_surviving_node},
    shard_map::{ReplicaPlace, Standing},
    types::{ClusterId, NodeId, RECOVERY_BUMP, ShardId},
};

use crate::{
    disk::{DirectoryError, OfflineDirectory, exists, member_directory, stored_members},
    support::stop::{Failure, Trouble},
};

/// The surviving data directories of a cluster that lost its quorum, and the plan for recovering from them. The
/// directories stay locked against other processes until this value is dropped.
#[derive(Debug)]
pub struct LeftCluster {
    cluster: ClusterId,
    directories: Vec<(PathBuf, OfflineDirectory)>,
    /// The node state read from each surviving data directory, in the same order as `directories`.
    survivors: Vec<SurvivingNode>,
    recovery: Recovery,
    /// A description of the corruption for each node whose WAL is unreadable.
    log_corruption: BTreeMap<NodeId, String>,
    /// The revision bump that the clock alone would give.
    revision_bump: Leap,
    min_revision: Option<u64>,
}

/// A surviving node whose data directory is used in a cluster recovery.
#[derive(Clone, Copy, Debug)]
pub struct LeftNode<'a> {
    /// The id of the surviving node.
    pub node: NodeId,
    /// The path of the node's data directory.
    pub path: &'a Path,
    /// The time of the node's last write to its WAL.
    pub written: SystemTime,
    /// The address that peers used to reach the node.
    pub peer_address: &'a str,
}

/// A progress report on reading a data directory for a cluster recovery.
#[derive(Clone, Copy, Debug)]
pub struct Reading<'a> {
    /// The data directory that is currently being read.
    pub path: &'a Path,
    /// Number of checkpoint bytes read from the directory so far.
    pub done: u64,
    /// Total size of the directory's checkpoints in bytes. This includes old checkpoints, which are not read.
    pub all: u64,
}

impl LeftCluster {
    /// Reads the surviving data directories and plans the recovery, without changing anything on disk. If a server
    /// process ran several nodes, the directories of its additional nodes are read too. Reports progress to
    /// `on_progress`.
    ///
    /// # Errors
    /// Fails if a directory is unusable, or if two directories belong to different clusters or to the same node.
    pub fn read(paths: &[PathBuf], on_progress: impl FnMut(Reading<'_>)) -> Result<Self, Failure> {
        let cluster = Self::read_despite_lost_logs(paths, on_progress)?;
        cluster.check_logs()?;
        Ok(cluster)
    }

    /// Reads the surviving data directories and plans the recovery like [`Self::read`], but tolerates a missing or
    /// corrupt WAL. A directory without an intact WAL is recovered from its checkpoints, and loses any writes made
    /// after them.
    ///
    /// # Errors
    /// Fails if a directory is unusable for another reason, or if two directories belong to different clusters or to
    /// the same node.
    pub fn read_despite_lost_logs(
        paths: &[PathBuf],
        mut on_progress: impl FnMut(Reading<'_>),
    ) -> Result<Self, Failure> {
        let mut directories = Vec::<(PathBuf, OfflineDirectory)>::new();
        let mut extra_members = Vec::new();
        for path in paths {
            extra_members.extend(stored_members(path)?.into_iter().map(|number| member_directory(path, number)));
        }
        extra_members.retain(|path| !paths.contains(path));

        for path in paths.iter().chain(&extra_members) {
            let directory = OfflineDirectory::open(path).map_err(|error| match error {
                DirectoryError::Damaged(message) => corrupt_directory_failure(&message),
                DirectoryError::Foreign(message) if extra_members.contains(path) => {
                    DirectoryError::Foreign(format!("{message}. Move it out of its host to continue without it")).into()
                }
                other => other.into(),
            })?;
            check_same_cluster(&directories, path, &directory)?;
            directories.push((path.clone(), directory));
        }

        let Some((_, first)) = directories.first() else {
            return Err(Failure::new(Trouble::Configuration, "no data directory was given"));
        };
        let record = first.record.clone();

        let map = directories.iter().filter_map(|(_, left)| left.map.clone()).max_by_key(|map| map.version);
        let map = map.as_ref();
        let is_removed = |node: NodeId| map.is_some_and(|map| map.members.standing(node) == Standing::Removed);
        if let Some((path, removed)) = directories.iter().find(|(_, left)| is_removed(left.node)) {
            let path = shown_path(path);
            let node = removed.node;
            let message = format!(
                "{path} belongs to node {node}, which the cluster had removed; leave it out, or move it out of its host"
            );
            return Err(Failure::new(Trouble::DataDirectory, message));
        }

        let mut survivors = Vec::new();
        let mut log_corruption = BTreeMap::new();
        for (path, directory) in &mut directories {
            let path = path.as_path();
            let mut reading = Reading { path, done: 0, all: directory.bytes };
            let mut count = |bytes: usize| {
                reading.done += bytes as u64;
                on_progress(reading);
            };
            let mut read = read_surviving_node(&mut directory.disks, &record, map, &LogSettings::default(), &mut count);
            if let Err(RecoveryError::Log(error @ LogError::Corrupt { .. })) = &read {
                log_corruption.insert(directory.node, format!("{}: {error}", shown_path(path)));
                read = read_checkpoints(&mut directory.disks, &record, map, count);
            }
            survivors.push(read.map_err(|error| failure(error, path))?);

            // The core treats an unreadable checkpoint as corrupt, so the recovery would discard its writes.
            if let Some(error) = directory.disks.checkpoints.read_error() {
                let message = format!(
                    "{error}. Nothing was changed. Fix the cause, and run this command again. If that file stays \
                     unreadable, move it out of the data directory to recover without it"
                );
                return Err(Failure::new(Trouble::Disk, message));
            }
        }

        let recovery = Recovery::plan(&record, map, &survivors);
        let cluster = record.cluster_id();
        let revision_bump = revision_bump()?;
        Ok(Self { cluster, directories, survivors, recovery, log_corruption, revision_bump, min_revision: None })
    }

    /// Checks that every surviving data directory has an intact WAL.
    ///
    /// # Errors
    /// Fails if a WAL is missing or corrupt.
    pub fn check_logs(&self) -> Result<(), Failure> {
        self.log_corruption.values().next().map_or(Ok(()), |damage| Err(corrupt_directory_failure(damage)))
    }

    /// Returns the nodes whose WAL is missing or corrupt.
    #[must_use]
    pub fn lost_logs(&self) -> Vec<NodeId> {
        self.survivors.iter().filter(|left| left.has_lost_log).map(|left| left.node).collect()
    }

    /// Returns the time of a replica's last complete checkpoint, based on the modification times of its files.
    #[must_use]
    pub fn last_checkpoint(&self, place: ReplicaPlace) -> Option<SystemTime> {
        let (path, _) = self.directories.iter().find(|(_, left)| left.node == place.node)?;
        let footer = self.survivor(place.node)?.checkpoints.get(&place.replica)?;
        OfflineDirectory::first_written(path, place.replica, &names_of(footer))
    }

    fn survivor(&self, node: NodeId) -> Option<&SurvivingNode> {
        self.survivors.iter().find(|left| left.node == node)
    }

    /// Returns the reason why a node's WAL is unreadable, or `None` if it is intact.
    #[must_use]
    pub fn log_damage(&self, node: NodeId) -> Option<&str> {
        self.log_corruption.get(&node).map(|damage| damage.trim_end_matches(". Nothing was changed"))
    }

    /// Returns a one-sentence explanation for each of a node's files or replicas that the recovery skips. Paths are
    /// relative to `checkpoints/`.
    #[must_use]
    pub fn skipped(&self, node: NodeId) -> Vec<String> {
        self.survivor(node).into_iter().flat_map(|left| left.skipped.values().flatten().cloned()).collect()
    }

    /// Returns the directory in which the recovery saves a copy of the files of `node` that it can't use. Returns
    /// `None` if there are no such files.
    #[must_use]
    pub fn set_aside(&self, node: NodeId) -> Option<&Path> {
        let (path, directory) = self.directories.iter().find(|(_, left)| left.node == node)?;
        let parts = self.parts_to_keep(path, self.survivor(node)?);
        (!parts.is_empty()).then_some(directory.aside.as_path())
    }

    /// Returns the subdirectories of the data directory `path` that must be saved before the recovery, because they
    /// contain data that the recovery would otherwise discard.
    fn parts_to_keep(&self, path: &Path, left: &SurvivingNode) -> Vec<PathBuf> {
        // A delta is of little use without the files that it builds on, so keep all of the replica's files.
        let mut parts: Vec<PathBuf> =
            left.skipped.keys().map(|replica| format!("checkpoints/r{replica}").into()).collect();
        // If the existence check fails, keep the path, so that copying it reports the error.
        parts.retain(|part| exists(&path.join(part)).unwrap_or(true));

        // The Raft log of a discarded replica may contain writes that no other replica has.
        let drops_writes = self.recovery.shards.iter().any(|kept| {
            let Some(own) = left.recovered.shards.get(&kept.shard) else { return false };
            let is_discarded = left.skipped.contains_key(&own.replica) && own.replica != kept.place.replica;
            is_discarded && !own.entries.is_empty() && !matches!(kept.left, Left::Everything { .. })
        });
        parts.extend(drops_writes.then(|| "log".into()));
        parts
    }

    /// Returns whether the surviving data's revisions are ahead of this machine's clock.
    ///
    /// A recovery normally raises all revisions to a value derived from the clock. If the data has already reached that
    /// value, the recovery needs a [minimum revision](Self::set_min_revision).
    #[must_use]
    pub fn is_ahead_of_clock(&self) -> bool {
        self.highest_revision() >= self.revision_bump.floor
    }

    /// Makes the recovery start revisions, and therefore fencing tokens, at `minimum` or higher. Choose a number above
    /// every token that was issued, including those after an earlier recovery. `None` relies on the clock alone.
    ///
    /// # Errors
    /// Fails if `minimum` is too large, or if it is `None` and the data is
    /// [ahead of the clock](Self::is_ahead_of_clock).
    pub fn set_min_revision(&mut self, minimum: Option<u64>) -> Result<(), Failure> {
        self.min_revision = minimum;
        self.checked_bump().map(drop)
    }

    fn checked_bump(&self) -> Result<Leap, Failure> {
        let bump = self.revision_bump.checked(self.highest_revision(), self.min_revision);
        bump.map_err(|problem| Failure::new(Trouble::Configuration, format!("{problem}. Nothing was changed")))
    }

    /// Returns the highest revision or shard map version that the surviving data is known to have reached.
    fn highest_revision(&self) -> u64 {
        let revisions = self
            .survivors
            .iter()
            .flat_map(|left| left.recovered.shards.values().map(|shard| left.least_revision(shard)));
        revisions.fold(self.recovery.map.version.0 - RECOVERY_BUMP, u64::max)
    }

    /// Returns the recovery plan.
    #[must_use]
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Returns the surviving nodes, one for each data directory.
    pub fn nodes(&self) -> impl Iterator<Item = LeftNode<'_>> {
        let peer_address = |node: NodeId| {
            let known = self.recovery.map.nodes.iter().find(|known| known.node == node);
            known.map_or("", |known| known.peer_address.as_str())
        };
        self.directories.iter().map(move |(path, left)| LeftNode {
            node: left.node,
            path,
            written: left.last_written,
            peer_address: peer_address(left.node),
        })
    }

    /// Returns the shards for which a node has [corrupt
    /// checkpoints](kv_core::checkpoint::CheckpointVerification::corrupt), in ascending order.
    #[must_use]
    pub fn damaged_shards(&self, node: NodeId) -> Vec<ShardId> {
        let Some(left) = self.survivor(node) else { return Vec::new() };
        let is_damaged = |replica| left.damaged.get(&replica).is_some_and(|paths| !paths.is_empty());
        left.recovered.shards.iter().filter(|(_, log)| is_damaged(log.replica)).map(|(shard, _)| *shard).collect()
    }

    /// Returns the shards whose Raft log on `node` [lost fsynced
    /// entries](kv_core::checkpoint::CheckpointVerification::is_log_truncated), in ascending order.
    #[must_use]
    pub fn truncated_shards(&self, node: NodeId) -> Vec<ShardId> {
        self.survivors.iter().filter(|left| left.node == node).flat_map(|left| &left.truncated).copied().collect()
    }

    /// Returns whether an earlier recovery started to modify a directory but didn't finish. That recovery already
    /// decided which data is lost.
    #[must_use]
    pub fn was_interrupted(&self) -> bool {
        self.survivors.iter().any(|left| left.starts.is_recovering())
    }

    /// Executes the recovery plan, modifying the data directories so that the cluster can restart from them. It is safe
    /// to interrupt this at any time and run it again with the same directories.
    ///
    /// # Errors
    /// Fails if a disk fails or is full, or if the recovery needs a [minimum revision](Self::set_min_revision).
    pub fn carry_out(mut self) -> Result<(), Failure> {
        let bump = self.checked_bump()?;
        self.recovery = self.recovery.at(bump);

        let owners: Vec<_> = self.directories.iter().filter_map(|(_, left)| left.owner.clone()).collect();
        let changed = self.keep_skipped().and_then(|()| self.change_directories());

        // Restore file ownership even after a failure, since a failed recovery may also have created files.
        let given = owners.iter().try_for_each(|owner| owner.chown_all().map_err(Failure::from));
        changed.and(given)
    }

    fn keep_skipped(&self) -> Result<(), Failure> {
        for ((path, directory), left) in self.directories.iter().zip(&self.survivors) {
            directory.preserve(path, &self.parts_to_keep(path, left)).map_err(|error| {
                let message = format!(
                    "{error}. The recovery has not started, because it can't keep the files that it skips. Free some \
                     space, or make `set-aside` in {} a link to a directory with free space, ideally on the same \
                     disk as the checkpoints. Then run this command again",
                    shown_path(path)
                );
                Failure { message, ..Failure::from(error) }
            })?;
        }
        Ok(())
    }

    fn change_directories(mut self) -> Result<(), Failure> {
        for ((path, directory), left) in self.directories.iter_mut().zip(&self.survivors) {
            directory.open_to_write(path)?;
            if left.has_lost_log {
                directory.set_log_aside()?;
            }
        }

        let incarnation_numbers = self.survivors.iter().map(|left| left.starts.cluster_incarnation().number);
        let number = incarnation_numbers.max().unwrap_or_default().saturating_add(1);
        let run = random()?;
        let (disks, _locks): (Vec<_>, Vec<_>) =
            self.directories.into_iter().map(|(_, directory)| directory.into_parts()).unzip();
        let cluster_incarnation = ClusterIncarnation { number, run };
        let directories = self.survivors.into_iter().zip(disks).collect();
        execute_recovery(&self.recovery, self.cluster, cluster_incarnation, directories, &LogSettings::default()).map_err(|error| {
            let failure = match error {
                RecoveryError::Disk(error) => Failure::from(error),
                other => Failure::new(Trouble::Disk, other.to_string()),
            };
            let message = format!(
                "{failure}. The recovery did not finish, and no node can start from these directories: run the same \
                 command again"
            );
            Failure { message, ..failure }
        })
    }
}

fn random() -> Result<u64, Failure> {
    getrandom::u64()
        .map_err(|error| Failure::new(Trouble::Internal, format!("can't get random numbers from the system: {error}")))
}

/// Computes how far a cluster recovery advances revisions, to get past any that the lost nodes may have issued. The
/// result is based on the current wall-clock time.
fn revision_bump() -> Result<Leap, Failure> {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Ok(Leap::new(u64::try_from(since.as_micros()).unwrap_or(u64::MAX), random()?))
}

/// Checks that a data directory belongs to the same cluster as those in `known`, but to a different node.
fn check_same_cluster(
    known: &[(PathBuf, OfflineDirectory)],
    path: &Path,
    new: &OfflineDirectory,
) -> Result<(), Failure> {
    let path = shown_path(path);
    let refused = |message: String| Err(Failure::new(Trouble::DataDirectory, message));
    for (other, left) in known {
        let other = shown_path(other);
        if left.record != new.record {
            return refused(format!("{other} and {path} belong to different clusters"));
        }
        if left.node == new.node {
            let node = new.node;
            return refused(format!("{other} and {path} both belong to node {node}; pass the one that was used last"));
        }
    }
    Ok(())
}

/// Converts an error from reading the data directory at `path` to a failure for the operator.
fn failure(error: RecoveryError, path: &Path) -> Failure {
    let message = format!("{}: {error}", shown_path(path));
    match error {
        RecoveryError::Disk(error) | RecoveryError::Starts(IdentityError::Disk(error)) => error.into(),
        RecoveryError::Log(error) => match Failure::from(error) {
            Failure { trouble: Trouble::Damaged, .. } => corrupt_directory_failure(&message),
            failure => Failure { message, ..failure },
        },
        RecoveryError::Starts(_) => corrupt_directory_failure(&message),
    }
}

/// Builds the failure for a corrupt data directory, with advice on how to proceed.
fn corrupt_directory_failure(what: &str) -> Failure {
    let what = what.trim_end_matches(". Nothing was changed");
    let message = format!(
        "{what}. Nothing was changed. Leave this directory out to continue without it, and keep it as it is. If it \
         is inside the directory of a host, move it out of there. If you have no other directory, restore a backup \
         into a new cluster"
    );
    Failure::new(Trouble::Damaged, message)
}
