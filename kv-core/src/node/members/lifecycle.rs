//! Replicas that come and go, and their files before the log knows of them and after it has given them up.
//!
//! A replica comes by a split, or because the leader of its group requests it and the map names it for this node. It
//! goes in one way: the map lists it as removed. That it is missing somewhere proves nothing.
//!
//! ```text
//! request -> old files are deleted --+                                  +-> tombstone is synced -> files are deleted
//!                                    +-> created in the log -> removed -+
//! split   -> files are copied -------+
//! ```
//!
//! Invariant: a replica's tombstone is synced before anything of it is deleted. A replica with a tombstone is never
//! created again: it would have forgotten its votes.

use std::collections::{BTreeMap, BTreeSet};

use super::meta;
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        command::ClusterCommand,
        configuration::Configuration,
        level::Level,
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

/// The replicas that this node is about to have, or has had.
#[derive(Debug, Default)]
pub(crate) struct ReplicaLifecycle {
    /// New replicas, with their first configurations. Each is created once the disk has nothing left of it.
    pending_creation: BTreeMap<ReplicaId, (ShardId, Configuration)>,
    /// Replicas of split children whose files the checkpoint thread is copying.
    copying: BTreeSet<ReplicaId>,
    /// Replicas whose files are being deleted, although the log does not have them, with the number of jobs for that.
    deleting: BTreeMap<ReplicaId, u32>,
    /// Replicas that were removed from this node for good.
    tombstones: BTreeSet<ReplicaId>,
    /// Those of them whose files are deleted once this block is synced.
    pending_deletion: Vec<(BatchNumber, ReplicaId)>,
    /// Removed replicas of which the log knows nothing, and whose files were deleted since the start. They may have had
    /// some: a crash may have cut off their creation, but not the files that had come already.
    unlogged: BTreeSet<ReplicaId>,
}

impl ReplicaLifecycle {
    /// Begins with the tombstones of the log, and has their files deleted: a crash may have left some.
    pub(crate) fn open(log: &Recovered, outputs: &mut Vec<Output>) -> Self {
        outputs.extend(log.tombstones.keys().copied().map(destroy));
        Self { tombstones: log.tombstones.keys().copied().collect(), ..Self::default() }
    }

    /// Whether a replica is about to be created without a state, or files of it are being deleted.
    pub(crate) fn is_pending(&self, replica: ReplicaId) -> bool {
        self.pending_creation.contains_key(&replica) || self.deleting.contains_key(&replica)
    }

    /// Whether a replica was removed from this node for good.
    pub(crate) fn has_tombstone(&self, replica: ReplicaId) -> bool {
        self.tombstones.contains(&replica)
    }

    /// Whether the checkpoint thread is copying files for the replica of a split child.
    pub(crate) fn is_copying(&self, replica: ReplicaId) -> bool {
        self.copying.contains(&replica)
    }

    /// Notes that such a copy begins; false if one is under way already.
    pub(crate) fn begin_copy(&mut self, replica: ReplicaId) -> bool {
        assert!(!self.has_tombstone(replica), "a removed replica gets no files again");
        assert!(!self.is_pending(replica), "no copy begins while a deletion could take its files");
        self.copying.insert(replica)
    }

    pub(crate) fn end_copy(&mut self, replica: ReplicaId) {
        let was_copying = self.copying.remove(&replica);
        debug_assert!(was_copying, "the checkpoint thread ends each copy once");
    }

    /// The leader of a group requests a replica. Returns false if the map here does not have the plan: it may be older
    /// than that of the leader.
    pub(crate) fn creation_requested(
        &mut self,
        from: NodeId,
        shard: ShardId,
        replica: ReplicaId,
        configuration: Configuration,
        replicas: &Replicas,
        cx: &mut Context<'_>,
    ) -> bool {
        // Only the map can justify a replica, so that no single peer can have this node create one. It must name the
        // replica for this node, and the sender as a node of the same shard.
        let place = ReplicaPlace { replica, node: cx.node };
        let map = cx.map;
        let is_planned =
            map.replicas_of(shard).any(|known| *known == place) && !map.map().members.removed.contains_key(&replica);
        if !is_planned || !map.replicas_of(shard).any(|known| known.node == from) {
            point!(ReplicaRequestedTooEarly);
            return false;
        }

        // The leader repeats its request until the replica answers, so one that exists, is being copied or was removed
        // is passed over in silence.
        if !configuration.places().any(|known| known == place) || configuration.check().is_err() {
            refuse(from, Some(shard), MessageRefusal::InvalidReplicaCreation, cx.outputs);
        } else if replicas.get(shard).is_none() && !self.is_copying(replica) && !self.has_tombstone(replica) {
            self.create_empty(shard, replica, configuration, cx.outputs);
        }
        true
    }

    /// Begins to create a replica without a state, which it gets from a peer. A crash may have left files of it, but
    /// not its creation in the log. They go first: the log would contradict them.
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

    /// Deletes the files of a replica that the log does not have.
    pub(crate) fn delete_files(&mut self, replica: ReplicaId, outputs: &mut Vec<Output>) {
        *self.deleting.entry(replica).or_default() += 1;
        outputs.push(destroy(replica));
    }

    /// The checkpoint thread has deleted the files of a replica. If one is to come under that id, it is created now.
    pub(crate) fn files_deleted(&mut self, replica: ReplicaId, replicas: &mut Replicas, cx: &mut Context<'_>) {
        if let Some(left) = self.deleting.get_mut(&replica) {
            debug_assert!(*left > 0, "a replica counts as being cleared only while a job for that is under way");
            *left -= 1;
            if *left > 0 {
                // Another deletion follows, and would take the new files.
                return;
            }
            self.deleting.remove(&replica);
        }
        let Some((shard, configuration)) = self.pending_creation.remove(&replica) else { return };
        // The map may have changed during the deletion.
        let is_named = cx.map.replicas_of(shard).any(|place| place.replica == replica);
        let is_removed = self.has_tombstone(replica) || cx.map.map().members.removed.contains_key(&replica);
        if is_named && !is_removed && replicas.get(shard).is_none() {
            point!(ReplicaCreated);
            let boundary = Boundary { configuration, ..Boundary::default() };
            let log = RecoveredShard { replica, boundary, ..RecoveredShard::default() };
            replicas.create(shard, log, None, cx, |replica, cx| replica.load(cx));
        }
    }

    /// Removes the replicas that the map lists as removed, and logs their tombstones.
    pub(crate) fn remove_replicas(&mut self, replicas: &mut Replicas, cx: &mut Context<'_>) {
        let removed = replicas.iter().filter(|replica| replica.is_removed(cx.map));
        for (shard, replica) in removed.map(|replica| (replica.shard(), replica.id())).collect::<Vec<_>>() {
            point!(ReplicaRemoved);
            replicas.remove(shard, cx);

            // The files stay until this block is synced: `synced` deletes them.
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

    /// The log has synced a block: deletes the files of the replicas whose tombstones it holds. Any earlier, and a
    /// crash would leave a log that names a replica whose files are gone.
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

    /// Tells the meta shard of groups whose replicas are others than those in the map, and of removed replicas that are
    /// gone from this node.
    pub(crate) fn report(&mut self, replicas: &mut Replicas, view: NodeView<'_>, outputs: &mut Vec<Output>) {
        debug_assert!(view.level() >= Level::MEMBERS, "older builds can't read these reports");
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

    /// The replicas that the map lists as removed from this node and that are gone, or never came. One of which the log
    /// knows nothing counts only after its files were deleted once.
    fn find_gone(&mut self, replicas: &Replicas, view: NodeView<'_>, outputs: &mut Vec<Output>) -> Vec<ReplicaId> {
        let removed = view.members().removed.iter().filter(|(_, node)| **node == view.node);
        let is_gone = |replica: &ReplicaId| {
            replicas.shard_of(*replica).is_none()
                && !self.is_copying(*replica)
                && !self.is_pending(*replica)
                && !self.pending_deletion.iter().any(|(_, leaving)| leaving == replica)
        };
        let gone = removed.map(|(replica, _)| *replica).filter(is_gone);

        // The meta shard forgets a replica that is reported as gone, and nobody would delete its files afterwards.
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
