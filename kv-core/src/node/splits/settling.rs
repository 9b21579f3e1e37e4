//! Has the parent give up the half of a child that goes on by itself.
//!
//! The leader has the checkpoint thread sum the half, and proposes one `Drop` with the result. The half is frozen, so
//! every confirmed checkpoint that has the cut gives the same sum, on any node and in any term. Below level 3 the leader
//! proposes `Settle`, which leaves the records to [`super::leftovers`].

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

/// The last sum that each parent's replica here has requested; `None` while the checkpoint thread reads.
#[derive(Debug, Default)]
pub(super) struct ChildSettler(BTreeMap<ReplicaId, Option<DroppedChild>>);

impl ChildSettler {
    /// Takes the next step for the oldest such child, if this node leads the parent.
    pub(super) fn settle_child(&mut self, parent: ShardId, scope: &mut SplitScope<'_>) {
        let Some(leader) = scope.replicas.leading(parent) else { return };
        let Some(state) = leader.state() else { return };
        // A child that has a row and no split is past step 5. Without the row, the map may be from before step 1.
        let goes_on = |child: &&SplitChild| {
            scope.view.map.row(child.shard()).is_some()
                && !scope.view.members().splits.values().any(|split| split.child == child.shard())
        };
        let Some(child) = state.header().offshoots.iter().find(goes_on) else { return };

        // Below the level of `Drop` no sum is needed. Otherwise the leader waits for a confirmed checkpoint that has
        // the cut, has the half summed there, and proposes the `Drop` at a later call.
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

    /// Takes the checkpoint thread's sum. Without one, the next step requests it again.
    pub(super) fn record_sum(&mut self, replica: ReplicaId, child: Option<DroppedChild>) {
        match child {
            Some(_) => self.0.insert(replica, child),
            None => self.0.remove(&replica),
        };
    }

    /// Forgets the sums of replicas that are gone.
    pub(super) fn forget_removed(&mut self, replicas: &Replicas) {
        self.0.retain(|replica, _| replicas.shard_of(*replica).is_some());
    }
}
