//! The steps of a recovery on the disks of the nodes that are left.
//!
//! 1. Every directory is marked with the new incarnation, and as one that is being recovered: no node starts from it.
//! 2. The kept replicas lose their damaged checkpoints and get their last entries, in every directory. A lost log is
//!    [rebuilt](super::lost_log) for that.
//! 3. All other replicas get tombstones, and shards of which nothing is left begin anew.
//! 4. Every directory gets the map from which the cluster goes on and the newest table of users, and loses the mark.
//!
//! After an interruption a new recovery from the same directories comes to the same replicas: nothing that is kept is
//! removed, and no replica is removed anywhere before all that is kept is synced.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Recovery, SurvivingNode, arcs::commands_for_plan, lost_log::rebuild_log};
use crate::{
    checkpoint::{newest_footers, remove_corrupt, stored_replicas, verify_checkpoints, write_empty_checkpoint},
    membership::{
        bootstrap::IdentityError,
        identity::{ClusterIncarnation, Starts, store_map},
    },
    model::{
        level::Level,
        types::{BatchNumber, ClusterId, LogIndex, NodeId},
        users::Users,
    },
    storage::{
        disk::{DiskError, FileDisk, LogDisk, SegmentNumber},
        log::{
            Log, LogError, LogSettings,
            record::{LogBatch, Record},
        },
        users_file::{load_users, store_users},
    },
};

/// Bytes of records after which the next block begins.
const BLOCK_BYTES: usize = 1024 * 1024;

/// The disks of one data directory.
#[derive(Debug)]
pub struct Disks<F, L> {
    /// The node.
    pub node: NodeId,
    /// The directory itself.
    pub files: F,
    /// The directory of the checkpoints.
    pub checkpoints: F,
    /// The log.
    pub log: L,
}

/// Why a recovery can't go on.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// A log is damaged, or its disk fails.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A disk fails.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The starts of a directory are damaged.
    #[error("{}", describe_starts(.0))]
    Starts(IdentityError),
}

fn describe_starts(error: &IdentityError) -> String {
    match error {
        IdentityError::Damaged => "the file `starts` is damaged".to_owned(),
        other => other.to_string(),
    }
}

impl From<IdentityError> for RecoveryError {
    fn from(error: IdentityError) -> Self {
        Self::Starts(error)
    }
}

/// Reads what is left of a node without changing anything. All checkpoints are read, and `read` is told after each part
/// how many bytes it had.
///
/// # Errors
/// If the log is damaged, or a disk fails.
pub fn read_surviving_node<F: FileDisk, L: LogDisk>(
    disks: &mut Disks<F, L>,
    settings: &LogSettings,
    mut read: impl FnMut(usize),
) -> Result<SurvivingNode, RecoveryError> {
    let mut recovered = Log::read(&mut disks.log, settings)?;
    // The logs of all nodes are in memory at once, so only the commands that the plan needs are kept. The context is
    // copied so that it does not keep its whole block alive.
    for entry in recovered.shards.values_mut().flat_map(|shard| &mut shard.entries) {
        entry.data = commands_for_plan(entry);
        entry.context = Bytes::copy_from_slice(&entry.context);
    }

    let mut checkpoints = BTreeMap::new();
    let mut damaged = BTreeMap::new();
    let mut skipped = BTreeMap::new();
    let mut truncated = BTreeSet::new();
    for (id, shard) in &recovered.shards {
        let mut verified = verify_checkpoints(&mut disks.checkpoints, shard, &mut read)?;
        if verified.is_log_truncated {
            verified.skipped.push(format!("r{} has a checkpoint beyond the end of the log", shard.replica));
        } else if verified.newest_intact.is_none() && shard.boundary.index > LogIndex(1) {
            verified.skipped.push(format!("r{} has no intact checkpoint from which the log continues", shard.replica));
        }

        checkpoints.extend(verified.newest_intact.map(|footer| (shard.replica, footer)));
        damaged.insert(shard.replica, verified.corrupt);
        truncated.extend(verified.is_log_truncated.then_some(*id));
        skipped.insert(shard.replica, verified.skipped);
    }

    for replica in stored_replicas(&mut disks.checkpoints)? {
        if !recovered.tombstones.contains_key(&replica) {
            skipped
                .entry(replica)
                .or_insert_with(|| vec![format!("r{replica} is a replica that the log does not name")]);
        }
    }
    skipped.retain(|_, reasons| !reasons.is_empty());

    let starts = Starts::load(&mut disks.files)?.unwrap_or_default();
    // A node that was in a cluster may have no replica, but then it has no checkpoint either.
    let is_empty = recovered.shards.is_empty() && recovered.tombstones.is_empty();
    if is_empty && starts.is_recovering() && !newest_footers(&mut disks.checkpoints)?.is_empty() {
        return Err(LogError::corrupt(SegmentNumber(1), 0, "an interrupted recovery has left it empty").into());
    }
    Ok(SurvivingNode {
        node: disks.node,
        recovered,
        checkpoints,
        damaged,
        skipped,
        truncated,
        starts,
        has_lost_log: false,
    })
}

/// Carries a recovery out. `incarnation` is the new incarnation of the cluster.
///
/// # Errors
/// If a disk fails. Then no node starts from these directories before another recovery.
pub fn execute_recovery<F: FileDisk, L: LogDisk>(
    recovery: &Recovery,
    cluster: ClusterId,
    incarnation: ClusterIncarnation,
    directories: Vec<(SurvivingNode, Disks<F, L>)>,
    settings: &LogSettings,
) -> Result<(), RecoveryError> {
    // All directories are marked first, so that no node starts from one after an interruption.
    let mut begun = Vec::new();
    let mut tables = Vec::new();
    for (survivor, mut disks) in directories {
        let mut starts = Starts::load(&mut disks.files)?.unwrap_or_default();
        starts.begin_recovery(incarnation);
        starts.store(&mut disks.files)?;
        tables.extend(load_users(&mut disks.files)?);
        begun.push((survivor, disks, starts));
    }

    // The kept replicas come next: no replica may be removed anywhere before all of them are synced.
    let mut kept = Vec::new();
    for (survivor, disks, starts) in begun {
        let Disks { files, mut checkpoints, log, .. } = disks;
        for replica in recovery.shards.iter().map(|shard| shard.place.replica) {
            if let Some(paths) = survivor.damaged.get(&replica) {
                remove_corrupt(&mut checkpoints, replica, paths)?;
            }
        }
        for (replica, header) in recovery.first_states(survivor.node) {
            write_empty_checkpoint(&mut checkpoints, replica, header)?;
        }
        let log = if survivor.has_lost_log {
            rebuild_log(&survivor, log, &mut checkpoints, settings)?
        } else {
            Log::open(log, settings.clone())?.0
        };
        let mut writer = Writer { log, number: BatchNumber(0) };
        let [go_on, removed] = recovery.records(&survivor);
        writer.write(go_on)?;
        kept.push((removed, writer, files, starts));
    }

    let mut removed = Vec::new();
    for (records, mut writer, files, starts) in kept {
        writer.write(records)?;
        removed.push((files, starts));
    }

    // A directory loses its mark last, because a node may start from it then.
    let users = tables.into_iter().max_by_key(Users::version);
    for (mut files, mut starts) in removed {
        if let Some(users) = &users {
            store_users(&mut files, users)?;
        }
        store_map(&mut files, cluster, &recovery.map)?;
        starts.end_recovery();
        starts.store(&mut files)?;
    }
    Ok(())
}

struct Writer<D> {
    log: Log<D>,
    number: BatchNumber,
}

impl<D: LogDisk> Writer<D> {
    /// Writes and syncs records, those of one shard in one block.
    fn write(&mut self, shards: Vec<Vec<Record>>) -> Result<(), LogError> {
        let mut block = Vec::new();
        let mut bytes = 0;
        for records in shards {
            bytes += records.iter().map(Record::bytes_about).sum::<usize>();
            block.extend(records);
            if bytes >= BLOCK_BYTES {
                bytes = 0;
                self.append(std::mem::take(&mut block))?;
            }
        }
        self.append(block)
    }

    fn append(&mut self, records: Vec<Record>) -> Result<(), LogError> {
        self.number = self.number.next();
        self.log.append(&LogBatch { number: self.number, records, level: Level::NEWEST, is_disk_full: false }).map(drop)
    }
}
