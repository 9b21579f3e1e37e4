//! Makes a parent shard drop a child's half of the data once the child is running independently.
//!
//! The checkpoint thread on the leader sums up the records in that half (their count, size and contribution to the
//! state digest), and the leader proposes a single `Drop` with the result. The half is frozen, so every confirmed
//! checkpoint that includes the cut gives the same sum, on any node and in any term. Below cluster level 3, the leader
//! proposes `Settle` instead, which leaves the records for [`super::leftovers`] to delete.

use std::collections::BTreeMap;

use super::copies::SplitScope;
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        command::Command,
        shard_map::DroppedChild,
        types::{ReplicaId, ShardId},
    },
    node::replicas::Replicas,
    state::record::SplitChild,
    turn::io::Output,
};

/// Removes a child shard's records from its parent once their split has finished.
///
/// The removal command must include the totals of those records: their count, their size and their contribution to the
/// state digest. The map holds the most recently requested totals for each local parent replica. A value is `None`
/// while the checkpoint thread is still computing it.
#[derive(Debug, Default)]
pub(super) struct ChildSettler(BTreeMap<ReplicaId, Option<DroppedChild>>);

impl ChildSettler {
    /// Takes the next step towards removing a split-off shard's records from `parent`, starting with the oldest child
    /// shard whose split has finished. Does nothing unless this node leads the parent.
    pub(super) fn settle_child(&mut self, parent: ShardId, scope: &mut SplitScope<'_>) {
        let Some(leader) = scope.replicas.leading(parent) else { return };
        let Some(state) = leader.state() else { return };
        // A child that is in the shard map and has no pending split is past step 5. If the child isn't in the map, the
        // map may predate step 1.
        let is_independent = |child: &&SplitChild| {
            scope.view.map.row(child.shard()).is_some()
                && !scope.view.members().splits.values().any(|split| split.child == child.shard())
        };
        let Some(child) = state.header().offshoots.iter().find(is_independent) else { return };

        // Below the cluster level that supports `Drop`, no sum is needed. Otherwise, wait for a confirmed checkpoint
        // that includes the cut, request the sum from it, and propose `Drop` in a later call.
        let command = match self.0.get(&leader.id()) {
            _ if !state.header().may_drop() => Command::Settle(child.shard()),
            Some(Some(summed)) if summed.shard == child.shard() => Command::Drop(Box::new(*summed)),
            Some(None) => return,
            _ if leader.confirmed_index() < Some(child.index) => return,
            _ => {
                self.0.insert(leader.id(), None);
                let job = CheckpointJob::SumChild { shard: parent, replica: leader.id(), child: child.shard() };
                return scope.outputs.push(Output::Checkpoint(Box::new(job)));
            }
        };
        scope.replicas.queue(parent, command);
    }

    /// Stores the totals (count, size and digest) of a split-off shard's records, which the checkpoint thread computed
    /// from the parent `replica`. If `child` is `None`, the totals are requested again later.
    pub(super) fn record_sum(&mut self, replica: ReplicaId, child: Option<DroppedChild>) {
        match child {
            Some(_) => self.0.insert(replica, child),
            None => self.0.remove(&replica),
        };
    }

    /// Discards the split bookkeeping (the totals of a child shard's records) for parent replicas that no longer exist
    /// on this node.
    pub(super) fn discard_removed(&mut self, replicas: &Replicas) {
        self.0.retain(|replica, _| replicas.shard_of(*replica).is_some());
    }
}
