//! Executes a cluster recovery on the disks of the surviving nodes, in four steps:
//!
//! 1. Every directory is marked with the new cluster incarnation and as being recovered, which prevents nodes from
//!    starting from it.
//! 2. In every directory, the kept replicas have their corrupt checkpoints removed and their recovery entries appended.
//!    A lost WAL is [rebuilt](super::lost_log) first.
//! 3. All other replicas get tombstones, and shards with no surviving replica are recreated empty.
//! 4. Every directory gets the new shard map and the newest user table, and its recovery marker is cleared.
//!
//! If the recovery is interrupted, running it again on the same directories selects the same replicas. Kept replicas
//! are never removed, and no replica is removed from any directory until all kept replicas are synced.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    Recovery, SurvivingNode,
    arcs::commands_for_plan,
    lost_log::{rebuild_log, replicas_on},
    valid_map_or,
};
use crate::{
    checkpoint::{newest_footers, remove_corrupt, stored_replicas, verify_checkpoints, write_empty_checkpoint},
    membership::{
        bootstrap::{BootstrapRecord, IdentityError},
        identity::{ClusterIncarnation, Starts, store_map},
    },
    model::{
        level::Level,
        shard_map::ShardMap,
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

/// The size in bytes at which the recovery finishes a WAL block and starts the next one.
const BLOCK_BYTES: usize = 1024 * 1024;

/// Handles to the storage of one node's data directory.
#[derive(Debug)]
pub struct Disks<F, L> {
    /// The id of the node that owns the data directory.
    pub node: NodeId,
    /// The top level of the data directory.
    pub files: F,
    /// The directory that holds the checkpoint files.
    pub checkpoints: F,
    /// The storage of the node's WAL.
    pub log: L,
}

/// An error that prevents a cluster recovery from completing.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// A node's WAL is corrupt, or could not be read or written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A disk operation failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A directory's `starts` file, which holds its start history, is corrupt or could not be accessed.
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

/// Reads the surviving state of a node without modifying anything. All checkpoints are read and verified. `map` is the
/// newest shard map found in any directory. `read` is a progress callback, called with the size in bytes of each
/// checkpoint part that was read.
///
/// # Errors
/// Fails if the WAL is corrupt, or on disk errors.
pub fn read_surviving_node<F: FileDisk, L: LogDisk>(
    disks: &mut Disks<F, L>,
    record: &BootstrapRecord,
    map: Option<&ShardMap>,
    settings: &LogSettings,
    mut read: impl FnMut(usize),
) -> Result<SurvivingNode, RecoveryError> {
    let mut recovered = Log::read(&mut disks.log, settings)?;
    // The WALs of all nodes are held in memory at the same time, so only keep the commands that planning needs. Copy
    // the context, so that it does not keep its whole WAL block alive.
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
    // A cluster member may legitimately have no replicas. The only checkpoints that it can have then are the empty ones
    // of the shards that an interrupted recovery began to recreate, and no stored map has those replicas.
    if recovered.shards.is_empty() && recovered.tombstones.is_empty() && starts.is_recovering() {
        let footers = newest_footers(&mut disks.checkpoints)?;
        let initial_map = record.layout();
        if replicas_on(disks.node, valid_map_or(map, &initial_map)).any(|(_, replica)| footers.contains_key(&replica)) {
            return Err(LogError::corrupt(SegmentNumber(1), 0, "an interrupted recovery has left it empty").into());
        }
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

/// Applies a recovery plan to the surviving data directories. `incarnation` is the cluster's new incarnation id.
///
/// # Errors
/// Fails on disk errors. Nodes then can't start from these directories until the recovery is run again.
pub fn execute_recovery<F: FileDisk, L: LogDisk>(
    recovery: &Recovery,
    cluster: ClusterId,
    incarnation: ClusterIncarnation,
    directories: Vec<(SurvivingNode, Disks<F, L>)>,
    settings: &LogSettings,
) -> Result<(), RecoveryError> {
    // Mark all directories first, so that no node can start from one if the recovery is interrupted.
    let mut begun = Vec::new();
    let mut tables = Vec::new();
    for (survivor, mut disks) in directories {
        let mut starts = Starts::load(&mut disks.files)?.unwrap_or_default();
        starts.begin_recovery(incarnation);
        starts.store(&mut disks.files)?;
        tables.extend(load_users(&mut disks.files)?);
        begun.push((survivor, disks, starts));
    }

    // Write the kept replicas next. No replica may be removed from any directory until all of them are synced.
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

    // Clear a directory's recovery marker last, because that allows a node to start from it.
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
    /// Appends each shard's records in `shards` to the WAL, and syncs them. The records of one shard always go into the
    /// same WAL block.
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
