//! Makes this node's replica of a split child: by copying from the parent's checkpoints, or empty if it is too late.
//!
//! The checkpoint thread does the copying. This file decides when, and creates the replica once its files are durable.

use std::collections::BTreeMap;

use crate::{
    checkpoint::job::CheckpointJob,
    membership::bootstrap::configuration,
    model::{
        command::ClusterCommand,
        shard_map::{CheckedMap, Split},
        types::{MapVersion, NodeId, ReplicaId, ShardId},
    },
    node::{
        environment::view::NodeView,
        members::{lifecycle::ReplicaLifecycle, meta},
        replicas::Replicas,
    },
    replica::Replica,
    state::{
        ShardState,
        record::{Footer, SplitChild, StateHeader},
    },
    storage::log::record::{Boundary, HardState, RecoveredShard},
    turn::{Context, io::Output},
};

/// What the steps of a split borrow from their node.
pub(crate) struct SplitScope<'a> {
    pub(crate) view: NodeView<'a>,
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) lifecycle: &'a mut ReplicaLifecycle,
    /// Bytes of data for which the disk has room.
    pub(crate) usable_free_bytes: u64,
    pub(crate) outputs: &'a mut Vec<Output>,
}

impl SplitScope<'_> {
    pub(super) fn has_free_space_for_half(&self, parent: &Replica) -> bool {
        self.usable_free_bytes > parent.size().bytes / 2
    }

    fn is_wanted(&self, child: ShardId, replica: ReplicaId) -> bool {
        is_wanted(child, replica, self.replicas, self.lifecycle, self.view.map)
    }
}

/// The reason for looking at the copy ahead of a cut.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyTrigger {
    /// Any step of the split: a copy that is done is reported.
    Step,
    /// A rarer one: a copy that is lacking is begun too.
    Retry,
    /// The parent has a newer checkpoint, which the copy follows.
    NewCheckpoint,
}

/// The copies that this node has made for split children.
#[derive(Debug, Default)]
pub(super) struct SplitCopies {
    /// Replicas of children that are not cut off yet, for which this node has copied most already.
    ahead: BTreeMap<ReplicaId, ShardId>,
    /// The map on which no replica is missing here.
    complete_at: Option<MapVersion>,
}

impl SplitCopies {
    /// Before the cut: copies what this node's replica of the child will hold, and tells the meta shard when that is
    /// done.
    pub(super) fn copy_ahead(
        &mut self,
        parent: ShardId,
        split: &Split,
        trigger: CopyTrigger,
        scope: &mut SplitScope<'_>,
    ) {
        let node = scope.view.node;
        let (Some(to), Some(replica)) = (replica_on(node, split), scope.replicas.get(parent)) else { return };

        // Once the parent is cut, the copy ahead has done its job. Before that, a finished copy is reported until the
        // map shows it, and is made again for each new checkpoint so that little is left to copy after the cut.
        if replica.state().and_then(ShardState::arc).is_none_or(|arc| !arc.contains(split.cut)) {
            self.ahead.remove(&to);
        } else if self.ahead.contains_key(&to) && trigger != CopyTrigger::NewCheckpoint {
            if !split.ready.contains(&node) {
                meta::report(
                    ClusterCommand::SplitReady { shard: parent, node },
                    scope.replicas,
                    scope.view,
                    scope.outputs,
                );
            }
        } else if trigger != CopyTrigger::Step
            && scope.has_free_space_for_half(replica)
            // After a restart the parent's state may be from before the cut, although the child is here.
            && scope.is_wanted(split.child, to)
            && scope.lifecycle.begin_copy(to)
        {
            let job = CheckpointJob::Prepare { from: replica.id(), to, split: Box::new(split.clone()) };
            scope.outputs.push(Output::Checkpoint(Box::new(job)));
        }
    }

    /// The checkpoint thread has made a copy ahead.
    pub(super) fn copied_ahead(&mut self, child: ShardId, replica: ReplicaId) {
        self.ahead.insert(replica, child);
    }

    /// Forgets the copies for splits that are not on the map any more, and deletes those of splits that were given up.
    /// A node that starts with an old map may make such a copy again after it has reported it as gone.
    pub(super) fn forget_ended(&mut self, scope: &mut SplitScope<'_>) {
        self.ahead.retain(|replica, child| {
            let goes_on = scope.view.members().is_splitting(*child) || scope.lifecycle.is_copying(*replica);
            // A child that has no row when its split ends was given up. Otherwise its replica has these files by now.
            if !goes_on && scope.view.map.row(*child).is_none() {
                scope.lifecycle.delete_files(*replica, scope.outputs);
            }
            goes_on
        });
    }

    /// After the cut: has the first checkpoints of a shard's children made. Returns whether a child still waits for a
    /// confirmed checkpoint of the parent.
    pub(super) fn copy_after_cut(parent: ShardId, scope: &mut SplitScope<'_>) -> bool {
        let Some(replica) = scope.replicas.get(parent) else { return false };
        let Some(state) = replica.state() else { return false };
        // Only a checkpoint on which a majority agrees is copied: a damaged state must not found a new group.
        let from = replica.id();
        let confirmed = replica.confirmed_index();
        let children = &state.header().offshoots;
        for child in children.iter().filter(|child| confirmed >= Some(child.index)) {
            if let Some(to) = replica_on(scope.view.node, &child.split)
                && scope.is_wanted(child.shard(), to)
                && scope.lifecycle.begin_copy(to)
            {
                let job = CheckpointJob::SplitCopy { from, to, split_child: Box::new(child.clone()) };
                scope.outputs.push(Output::Checkpoint(Box::new(job)));
            }
        }
        children.iter().any(|child| confirmed < Some(child.index))
    }

    /// Creates the replica of a child whose first checkpoint is durable.
    pub(super) fn create_child(
        child: ShardId,
        footer: Footer,
        replicas: &mut Replicas,
        lifecycle: &mut ReplicaLifecycle,
        cx: &mut Context<'_>,
    ) {
        let StateHeader { index, term, configurations, .. } = footer.header;
        let configuration =
            configurations.into_iter().last().map(|(_, configuration)| configuration).unwrap_or_default();
        let place = configuration.places().find(|place| place.node == cx.node);
        let Some(replica) = place.map(|place| place.replica) else { return };

        // The copy has taken time, in which the child may have gone on without this replica.
        if !is_wanted(child, replica, replicas, lifecycle, cx.map) {
            point!(SplitChildNotMade);
            return lifecycle.delete_files(replica, cx.outputs);
        }
        point!(SplitChildMade);

        // The child's log goes on from the cut, as if it had a snapshot there. It has given no vote in that term.
        let boundary = Boundary { index, term, configuration };
        let hard_state = HardState { term, vote: ReplicaId(0), commit: index };
        let log = RecoveredShard { replica, hard_state, boundary: boundary.clone(), ..RecoveredShard::default() };

        let preferred = local_split_child(child, replicas).and_then(|child| child.split.replicas.first());
        let is_preferred = preferred.is_some_and(|place| place.node == cx.node);
        replicas.create(child, log, Some(boundary), cx, |replica, cx| {
            replica.load(cx);
            // Callers of the upper half wait, so the child does not wait for an election timeout.
            if is_preferred {
                replica.campaign_first(cx.steady);
            }
        });
    }

    /// Creates the replicas that this node came too late to copy. Each begins empty.
    ///
    /// Such a replica was never here, so it has given no vote. Fewer than half of a shard's first replicas are missing
    /// once the split is done, so those that begin empty can't elect one of themselves.
    pub(super) fn create_missing(&mut self, scope: &mut SplitScope<'_>) {
        let map = scope.view.map.map();
        let members = scope.view.members();
        debug_assert!(self.complete_at <= Some(map.version), "the version of the map only grows");

        // A map on which no replica was missing needs no second look. A missing one resets this, so that the search
        // repeats.
        if self.complete_at == Some(map.version) {
            return;
        }
        self.complete_at = Some(map.version);

        for row in &map.shards {
            let Some(replica) = row.replica_on(scope.view.node) else { continue };
            let is_removed = members.removed.contains_key(&replica) || scope.lifecycle.has_tombstone(replica);
            if is_removed || scope.replicas.get(row.shard).is_some() {
                continue;
            }

            self.complete_at = None;
            // Only the split that makes the shard counts. A later split of it may need this replica for its majority.
            let may_still_be_copied = members.splits.values().any(|split| split.child == row.shard)
                || local_split_child(row.shard, scope.replicas).is_some()
                || scope.lifecycle.is_copying(replica);
            if !may_still_be_copied {
                point!(ReplicaMissing);
                scope.lifecycle.create_empty(row.shard, replica, configuration(row), scope.outputs);
            }
        }
    }
}

/// The child's replica on a node.
fn replica_on(node: NodeId, split: &Split) -> Option<ReplicaId> {
    split.replicas.iter().find(|place| place.node == node).map(|place| place.replica)
}

/// A child whose parent has a replica here that still keeps the frozen half.
fn local_split_child(child: ShardId, replicas: &Replicas) -> Option<&SplitChild> {
    let mut children = replicas.iter().filter_map(Replica::state).flat_map(|state| &state.header().offshoots);
    children.find(|cut_off| cut_off.shard() == child)
}

/// Whether this node is to have the replica, and does not have it yet.
fn is_wanted(
    child: ShardId,
    replica: ReplicaId,
    replicas: &Replicas,
    lifecycle: &ReplicaLifecycle,
    map: &CheckedMap,
) -> bool {
    // The child may have gone on to other replicas meanwhile.
    let is_named = map.row(child).is_none() || map.replicas_of(child).any(|place| place.replica == replica);
    is_named
        && replicas.get(child).is_none()
        && !lifecycle.has_tombstone(replica)
        && !lifecycle.is_pending(replica)
        && !map.map().members.removed.contains_key(&replica)
}
