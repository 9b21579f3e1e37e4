//! Recovers a data directory from its checkpoints when its WAL is missing or corrupt.
//!
//! The directory gets a new WAL, in which each replica's Raft log starts after its newest intact checkpoint. A
//! checkpoint only contains committed entries, so the replica is equivalent to one that is lagging. However, the node
//! has lost its votes and acknowledgements, so the recovery does not count it when it checks whether a quorum of a
//! shard's voters survived.

use std::collections::BTreeMap;

use super::{Disks, RecoveryError, SurvivingNode, creation_record, first_hard_state, valid_map_or};
use crate::{
    checkpoint::{confirm, is_confirmed, stored_replicas, verify_checkpoints},
    membership::{bootstrap::BootstrapRecord, identity::Starts},
    model::{
        level::Level,
        shard_map::{ReplicaPlace, ShardMap},
        types::{BatchNumber, NodeId, ReplicaId, ShardId},
    },
    node::open::boundary_of,
    storage::{
        disk::{FileDisk, LogDisk},
        log::{
            Log, LogSettings,
            record::{LogBatch, Record, Recovered, RecoveredShard},
        },
    },
};

/// Reads the surviving state of a node that lost its WAL, without modifying anything. `map` is the newest shard map
/// found in any directory. `read` is a progress callback, called with the size in bytes of each checkpoint part that
/// was read.
///
/// # Errors
/// Fails on disk errors.
pub fn read_checkpoints<F: FileDisk, L>(
    disks: &mut Disks<F, L>,
    record: &BootstrapRecord,
    map: Option<&ShardMap>,
    mut read: impl FnMut(usize),
) -> Result<SurvivingNode, RecoveryError> {
    let initial_map = record.layout();
    let newest = valid_map_or(map, &initial_map);
    let mut recovered = Recovered { level: Level::NEWEST, ..Recovered::default() };
    let mut checkpoints = BTreeMap::new();
    let mut damaged = BTreeMap::new();
    let mut skipped = BTreeMap::new();

    // Only the shard map can distinguish a live replica's files from those of a removed replica or an aborted split.
    for (shard, replica) in replicas_on(disks.node, newest) {
        let unlogged = RecoveredShard { replica, ..RecoveredShard::default() };
        let verified = verify_checkpoints(&mut disks.checkpoints, &unlogged, &mut read)?;
        let reasons = skipped.entry(replica).or_insert(verified.skipped);
        let Some(footer) = verified.newest_intact else { continue };
        let Some(boundary) = boundary_of(&footer) else { continue };

        // A copy that was prepared before a split took effect looks like the child shard's first state, except that it
        // is unconfirmed.
        let is_first_state = footer.header.terms == [(boundary.term, boundary.index)];
        if is_first_state && !is_confirmed(&mut disks.checkpoints, replica, &footer)? {
            reasons.push(format!("r{replica} has only a first checkpoint that was never confirmed"));
            continue;
        }

        let hard_state = first_hard_state(&boundary);
        recovered.shards.insert(shard, RecoveredShard { hard_state, boundary, ..unlogged });
        checkpoints.insert(replica, footer);
        damaged.insert(replica, verified.corrupt);
    }

    for replica in stored_replicas(&mut disks.checkpoints)? {
        skipped.entry(replica).or_insert_with(|| vec![format!("r{replica} is a replica that the map does not name")]);
    }
    skipped.retain(|_, reasons| !reasons.is_empty());

    // The tombstones were lost with the WAL. Without them, the node would recreate its bootstrap replicas at startup.
    let gone = replicas_on(disks.node, &initial_map).filter(|(_, replica)| !checkpoints.contains_key(replica));
    recovered.tombstones = gone.map(|(shard, replica)| (replica, shard)).collect();

    let starts = Starts::load(&mut disks.files)?.unwrap_or_default();
    let truncated = Default::default();
    Ok(SurvivingNode {
        node: disks.node,
        recovered,
        checkpoints,
        damaged,
        skipped,
        truncated,
        starts,
        has_lost_log: true,
    })
}

/// Returns the replicas that `map` places, or plans to place, on `node`.
pub(super) fn replicas_on(node: NodeId, map: &ShardMap) -> impl Iterator<Item = (ShardId, ReplicaId)> {
    map.shards.iter().filter_map(move |row| {
        let plan = map.members.plans.get(&row.shard);
        let planned = plan.into_iter().flat_map(|plan| plan.replicas.iter().chain(&plan.others));
        let place = row.replicas.iter().chain(planned).find(|place| place.node == node)?;
        Some((row.shard, place.replica))
    })
}

/// Replaces a node's lost or corrupt WAL with a new one, which starts from the state that [`read_checkpoints`]
/// returned.
pub(super) fn rebuild_log<L: LogDisk>(
    survivor: &SurvivingNode,
    mut disk: L,
    checkpoints: &mut dyn FileDisk,
    settings: &LogSettings,
) -> Result<Log<L>, RecoveryError> {
    for (replica, footer) in &survivor.checkpoints {
        confirm(checkpoints, *replica, footer)?;
    }
    for (segment, _) in disk.segments()? {
        disk.remove(segment)?;
    }

    let mut records = Vec::new();
    for (&replica, &shard) in &survivor.recovered.tombstones {
        records.push(creation_record(shard, ReplicaPlace { replica, node: survivor.node }, 0));
        records.push(Record::Tombstone { shard, replica });
    }
    for (&shard, recovered) in &survivor.recovered.shards {
        let RecoveredShard { replica, hard_state, boundary, .. } = recovered.clone();
        records.push(Record::Create { shard, replica, hard_state, boundary });
    }

    // Write all replicas in one block, so that an interruption leaves either a complete WAL or an empty one, which is
    // treated as lost again.
    let mut log = Log::create(disk, settings.clone())?;
    log.append(&LogBatch { number: BatchNumber(0), records, level: Level::NEWEST, is_disk_full: false })?;
    Ok(log)
}
