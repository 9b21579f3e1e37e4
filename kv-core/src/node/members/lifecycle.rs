//! Creates and removes replicas, and manages their files before the creation is in the WAL and after the removal is.
//!
//! A replica is created either by a shard split, or when its Raft group's leader requests it and the shard map assigns
//! it to this node. A replica is only removed when the shard map explicitly lists it as removed. Merely being absent
//! from a map or configuration is not sufficient.
//!
//! ```text
//! request -> old files are deleted --+                                  +-> tombstone is synced -> files are deleted
//!                                    +-> created in the log -> removed -+
//! split   -> files are copied -------+
//! ```
//!
//! Invariant: a replica's tombstone is synced before any of its data is deleted. A replica with a tombstone is never
//! recreated, because it would have lost its Raft votes.

use std::collections::{BTreeMap, BTreeSet};

use super::meta;
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        command::ClusterCommand,
        configuration::Configuration,
        shard_map::ReplicaPlace,
        types::{BatchNumber, NodeId, ReplicaId, ShardId},
    },
    node::{
        environment::{refusal::refuse, view::NodeView},
        replicas::Replicas,
    },
    storage::log::record::{Boundary, Record, Recovered, RecoveredShard},
    turn::{
        Context,
        io::{MessageRefusal, Notice, Output},
    },
};

/// Tracks the replicas that are being created on this node or were removed from it, and schedules the deletion of their
/// files.
#[derive(Debug, Default)]
pub(crate) struct ReplicaLifecycle {
    /// The replicas waiting to be created, each with its shard and initial Raft configuration. A replica is created
    /// once any leftover files for it have been deleted.
    pending_creation: BTreeMap<ReplicaId, (ShardId, Configuration)>,
    /// The new replicas whose files the checkpoint thread is copying as part of a shard split.
    copying: BTreeSet<ReplicaId>,
    /// Number of deletion jobs in flight for each replica that is not in the WAL but may have files.
    deleting: BTreeMap<ReplicaId, u32>,
    /// The replicas that were permanently removed from this node.
    tombstones: BTreeSet<ReplicaId>,
    /// Removed replicas whose files have yet to be deleted, each with the WAL block that contains its tombstone. The
    /// files can be deleted once that block is synced.
    pending_deletion: Vec<(BatchNumber, ReplicaId)>,
    /// Removed replicas that the WAL has no record of, and whose files this node has deleted since it started. Files
    /// may exist without a WAL record, because a crash can lose a replica's creation record but keep the files that it
    /// already received.
    unlogged: BTreeSet<ReplicaId>,
}

impl ReplicaLifecycle {
    /// Loads the replica tombstones from the recovered WAL, and schedules the deletion of any files that a crash may
    /// have left for those replicas.
    pub(crate) fn open(log: &Recovered, outputs: &mut Vec<Output>) -> Self {
        outputs.extend(log.tombstones.keys().copied().map(destroy));
        Self { tombstones: log.tombstones.keys().copied().collect(), ..Self::default() }
    }

    /// Checks whether `replica` is waiting to be created empty (without a state), or its files are being deleted.
    pub(crate) fn is_pending(&self, replica: ReplicaId) -> bool {
        self.pending_creation.contains_key(&replica) || self.deleting.contains_key(&replica)
    }

    /// Checks whether `replica` was permanently removed from this node.
    pub(crate) fn has_tombstone(&self, replica: ReplicaId) -> bool {
        self.tombstones.contains(&replica)
    }

    /// Checks whether the checkpoint thread is copying files for `replica` as part of a shard split.
    pub(crate) fn is_copying(&self, replica: ReplicaId) -> bool {
        self.copying.contains(&replica)
    }

    /// Records that a shard split started copying files for `replica`. Returns false if a copy is already in progress.
    pub(crate) fn begin_copy(&mut self, replica: ReplicaId) -> bool {
        assert!(!self.has_tombstone(replica), "a removed replica gets no files again");
        assert!(!self.is_pending(replica), "no copy begins while a deletion could take its files");
        self.copying.insert(replica)
    }

    pub(crate) fn end_copy(&mut self, replica: ReplicaId) {
        let was_copying = self.copying.remove(&replica);
        debug_assert!(was_copying, "the checkpoint thread ends each copy once");
    }

    /// Handles a Raft leader's request to create a replica on this node. Returns false if the local shard map doesn't
    /// list the replica or the sender, which may mean that the local map is out of date.
    pub(crate) fn creation_requested(
        &mut self,
        from: NodeId,
        shard: ShardId,
        replica: ReplicaId,
        configuration: Configuration,
        replicas: &Replicas,
        cx: &mut Context<'_>,
    ) -> bool {
        // Only the shard map can authorize a new replica, so that no single peer can make this node create one. The map
        // must assign the replica to this node, and list the sender as a node of the same shard.
        let place = ReplicaPlace { replica, node: cx.node };
        let map = cx.map;
        let is_planned =
            map.replicas_of(shard).any(|known| *known == place) && !map.map().members.removed.contains_key(&replica);
        if !is_planned || !map.replicas_of(shard).any(|known| known.node == from) {
            point!(ReplicaRequestedTooEarly);
            return false;
        }

        // The leader resends its request until the replica responds, so silently ignore a request for a replica that
        // already exists, is being copied or was removed.
        if !configuration.places().any(|known| known == place) || configuration.check().is_err() {
            refuse(from, Some(shard), MessageRefusal::InvalidReplicaCreation, cx.outputs);
        } else if replicas.get(shard).is_none() && !self.is_copying(replica) && !self.has_tombstone(replica) {
            self.create_empty(shard, replica, configuration, cx.outputs);
        }
        true
    }

    /// Starts creating an empty replica, which will receive its state from a peer. A crash may have left files for the
    /// replica without a creation record in the WAL. Those files are deleted first, because they would be inconsistent
    /// with the new Raft log.
    pub(crate) fn create_empty(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        configuration: Configuration,
        outputs: &mut Vec<Output>,
    ) {
        assert!(!self.has_tombstone(replica), "a replica with a tombstone is never created again");
        assert!(!self.is_copying(replica), "a replica is made by a copy or empty, never both");
        if self.pending_creation.insert(replica, (shard, configuration)).is_none() {
            self.delete_files(replica, outputs);
        }
    }

    /// Schedules the deletion of the files of a replica that is not in the WAL.
    pub(crate) fn delete_files(&mut self, replica: ReplicaId, outputs: &mut Vec<Output>) {
        *self.deleting.entry(replica).or_default() += 1;
        outputs.push(destroy(replica));
    }

    /// Handles the completion of a job that deleted a replica's files. If a replica with that id is waiting to be
    /// created, it is created now.
    pub(crate) fn files_deleted(&mut self, replica: ReplicaId, replicas: &mut Replicas, cx: &mut Context<'_>) {
        if let Some(left) = self.deleting.get_mut(&replica) {
            debug_assert!(*left > 0, "a replica counts as being cleared only while a job for that is under way");
            *left -= 1;
            if *left > 0 {
                // Another deletion is still pending, and would remove the new replica's files.
                return;
            }
            self.deleting.remove(&replica);
        }
        let Some((shard, configuration)) = self.pending_creation.remove(&replica) else { return };
        // The shard map may have changed during the deletion.
        let is_named = cx.map.replicas_of(shard).any(|place| place.replica == replica);
        let is_removed = self.has_tombstone(replica) || cx.map.map().members.removed.contains_key(&replica);
        if is_named && !is_removed && replicas.get(shard).is_none() {
            point!(ReplicaCreated);
            let boundary = Boundary { configuration, ..Boundary::default() };
            let log = RecoveredShard { replica, boundary, ..RecoveredShard::default() };
            replicas.create(shard, log, None, cx, |replica, cx| replica.load(cx));
        }
    }

    /// Removes the replicas that the shard map lists as removed, and writes their tombstones to the WAL.
    pub(crate) fn remove_replicas(&mut self, replicas: &mut Replicas, cx: &mut Context<'_>) {
        let removed = replicas.iter().filter(|replica| replica.is_removed(cx.map));
        for (shard, replica) in removed.map(|replica| (replica.shard(), replica.id())).collect::<Vec<_>>() {
            point!(ReplicaRemoved);
            replicas.remove(shard, cx);

            // Keep the files until this WAL block is synced, at which point `synced` deletes them.
            let block = cx.outbox.batcher.push(vec![Record::Tombstone { shard, replica }]);
            debug_assert!(
                self.pending_deletion.last().is_none_or(|(last, _)| *last <= block),
                "blocks are written in order"
            );
            self.pending_deletion.push((block, replica));
            self.tombstones.insert(replica);
            cx.notice(Notice::ReplicaRemoved { shard, replica });
        }
    }

    /// Deletes the files of the removed replicas whose tombstones became durable with WAL block `synced`. If the files
    /// were deleted earlier, a crash could leave a WAL that refers to a replica without files.
    pub(crate) fn synced(&mut self, synced: BatchNumber, outputs: &mut Vec<Output>) {
        self.pending_deletion.retain(|(block, replica)| {
            let is_synced = *block <= synced;
            if is_synced {
                assert!(self.tombstones.contains(replica), "only a replica with a tombstone loses its files");
                outputs.push(destroy(*replica));
            }
            !is_synced
        });
    }

    /// Reports to the meta shard the Raft groups whose membership differs from the shard map, and the removed replicas
    /// that no longer exist on this node.
    pub(crate) fn report(&mut self, replicas: &mut Replicas, view: NodeView<'_>, outputs: &mut Vec<Output>) {
        for shard in view.members().plans.keys().copied() {
            let Some((index, configuration)) =
                replicas.get(shard).and_then(|replica| replica.unreported_configuration(view.map))
            else {
                continue;
            };
            let voters: Vec<_> = configuration.voter_places().collect();
            let others = configuration.places().filter(|place| !voters.contains(place)).collect();
            let plan = configuration.plan;
            meta::report(
                ClusterCommand::ReportReplicas { shard, index, plan, voters, others },
                replicas,
                view,
                outputs,
            );
        }

        let gone = self.find_gone(replicas, view, outputs);
        if !gone.is_empty() {
            meta::report(ClusterCommand::ReplicasDeleted { node: view.node, replicas: gone }, replicas, view, outputs);
        }
    }

    /// Returns the replicas that the shard map lists as removed from this node, and that no longer exist here or never
    /// did.
    ///
    /// A replica that the WAL has no record of may still have files. This method schedules their deletion, and only
    /// returns that replica from a later call, once the files are gone.
    fn find_gone(&mut self, replicas: &Replicas, view: NodeView<'_>, outputs: &mut Vec<Output>) -> Vec<ReplicaId> {
        let removed = view.members().removed.iter().filter(|(_, node)| **node == view.node);
        let is_gone = |replica: &ReplicaId| {
            replicas.shard_of(*replica).is_none()
                && !self.is_copying(*replica)
                && !self.is_pending(*replica)
                && !self.pending_deletion.iter().any(|(_, leaving)| leaving == replica)
        };
        let gone = removed.map(|(replica, _)| *replica).filter(is_gone);

        // The meta shard stops tracking a replica once it is reported as gone, so leftover files would never be deleted
        // afterwards.
        let (gone, unlogged): (Vec<_>, Vec<_>) =
            gone.partition(|replica| self.has_tombstone(*replica) || self.unlogged.contains(replica));
        for replica in unlogged {
            self.delete_files(replica, outputs);
            self.unlogged.insert(replica);
        }
        gone
    }
}

fn destroy(replica: ReplicaId) -> Output {
    Output::Checkpoint(Box::new(CheckpointJob::Destroy { replica }))
}
