//! Creates this node's replica of a split's child shard, either by copying from the parent's checkpoints or, if it is
//! too late for that, as an empty replica.
//!
//! The checkpoint thread does the copying. This module decides when to copy, and creates the replica once its files are
//! durable.

use std::collections::BTreeMap;

use super::reports::CopyReports;
use crate::{
    checkpoint::job::CheckpointJob,
    membership::bootstrap::configuration,
    model::{
        shard_map::{CheckedMap, Split},
        types::{LogIndex, MapVersion, NodeId, ReplicaId, ShardId},
    },
    node::{environment::view::NodeView, members::lifecycle::ReplicaLifecycle, replicas::Replicas},
    replica::Replica,
    state::{
        ShardState,
        record::{Footer, SplitChild, StateHeader},
    },
    storage::log::record::{Boundary, HardState, RecoveredShard},
    turn::{Context, io::Output},
};

/// The node state that the steps of a shard split borrow while they run.
pub(crate) struct SplitScope<'a> {
    pub(crate) view: NodeView<'a>,
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) lifecycle: &'a mut ReplicaLifecycle,
    /// Number of bytes of additional data that the node's disk can hold.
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

/// The state of this node's advance copy of a split's child shard, which is made before the split takes effect.
#[derive(Debug)]
struct AdvanceCopy {
    child: ShardId,
    /// The log index of the parent's checkpoint that the copy has reached, or `None` if updating the copy failed.
    index: Option<LogIndex>,
}

/// Tracks the copies of parent shard data that this node makes for the child shards of splits.
#[derive(Debug, Default)]
pub(super) struct SplitCopies {
    /// The child replicas whose data this node has mostly copied before their split takes effect.
    ahead: BTreeMap<ReplicaId, AdvanceCopy>,
    /// The shard map version at which this node last verified that it has all the replicas assigned to it, or `None` if
    /// some may be missing.
    complete_at: Option<MapVersion>,
}

impl SplitCopies {
    /// Starts or updates the advance copy of this node's replica of a split's child shard, if that is due. A copy from
    /// scratch only starts if `may_start` is true, which limits the rate of retries.
    pub(super) fn copy_ahead(
        &mut self,
        parent: ShardId,
        split: &Split,
        may_start: bool,
        reports: &CopyReports,
        scope: &mut SplitScope<'_>,
    ) {
        let (Some(to), Some(replica)) = (replica_on(scope.view.node, split), scope.replicas.get(parent)) else {
            return;
        };

        // Once the parent has applied the cut, the advance copy no longer needs tracking.
        if replica.state().and_then(ShardState::arc).is_none_or(|arc| !arc.contains(split.cut)) {
            self.ahead.remove(&to);
            return;
        }

        let is_due = match self.copied_index(split, scope.view.node) {
            // Each update adds a file to the child, so their number is limited. Save them for when the cut is near.
            Some(index) => Some(index) < replica.confirmed_index() && reports.has_quorum(split),
            None => may_start && scope.has_free_space_for_half(replica),
        };
        // After a restart, the parent's state may predate the cut even though the child replica already exists.
        if is_due && scope.is_wanted(split.child, to) && scope.lifecycle.begin_copy(to) {
            let job = CheckpointJob::Prepare { from: replica.id(), to, split: Box::new(split.clone()) };
            scope.outputs.push(Output::Checkpoint(Box::new(job)));
        }
    }

    /// Returns the log index of the parent's checkpoint that the advance copy on this `node` has reached, or `None` if
    /// there is no such copy.
    pub(super) fn copied_index(&self, split: &Split, node: NodeId) -> Option<LogIndex> {
        self.ahead.get(&replica_on(node, split)?)?.index
    }

    /// Records that a child replica's advance copy has reached the parent's checkpoint at `index`.
    pub(super) fn copied_ahead(&mut self, child: ShardId, replica: ReplicaId, index: Option<LogIndex>) {
        self.ahead.insert(replica, AdvanceCopy { child, index });
    }

    /// Records that copying to a child replica failed, so that its advance copy has to start over.
    pub(super) fn copy_failed(&mut self, replica: ReplicaId) {
        self.ahead.entry(replica).and_modify(|copy| copy.index = None);
    }

    /// Stops tracking the data copied for splits that are no longer in the shard map, and deletes that data if the
    /// split was aborted. The deletion is needed because a node that restarts with a stale map may copy the data again
    /// after reporting it as deleted.
    pub(super) fn remove_ended(&mut self, scope: &mut SplitScope<'_>) {
        self.ahead.retain(|replica, AdvanceCopy { child, .. }| {
            let is_in_progress = scope.view.members().is_splitting(*child) || scope.lifecycle.is_copying(*replica);
            // If the child isn't in the shard map when its split ends, the split was aborted. Otherwise the child
            // replica owns these files by now.
            if !is_in_progress && scope.view.map.row(*child).is_none() {
                scope.lifecycle.delete_files(*replica, scope.outputs);
            }
            is_in_progress
        });
    }

    /// Starts copying the data of each shard that was split off from `parent` into that child's first checkpoint. The
    /// source must be a parent checkpoint that a quorum has confirmed. Returns whether any child is still waiting for
    /// such a checkpoint.
    pub(super) fn copy_after_cut(parent: ShardId, scope: &mut SplitScope<'_>) -> bool {
        let Some(replica) = scope.replicas.get(parent) else { return false };
        let Some(state) = replica.state() else { return false };
        // Only copy a checkpoint that a quorum agrees on, so that a new Raft group is never bootstrapped from corrupt
        // state.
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

    /// Creates this node's replica of a newly split-off shard, once that shard's first checkpoint is durable.
    pub(super) fn create_child(
        child: ShardId,
        footer: Footer,
        replicas: &mut Replicas,
        lifecycle: &mut ReplicaLifecycle,
        cx: &mut Context<'_>,
    ) {
        let StateHeader { index, term, configurations, .. } = footer.header;
        let configuration = configurations.into_iter().last().map_or_default(|(_, configuration)| configuration);
        let place = configuration.places().find(|place| place.node == cx.node);
        let Some(replica) = place.map(|place| place.replica) else { return };

        // While the copy was running, the child shard may have moved on without this replica.
        if !is_wanted(child, replica, replicas, lifecycle, cx.map) {
            point!(SplitChildNotMade);
            return lifecycle.delete_files(replica, cx.outputs);
        }
        point!(SplitChildMade);

        // The child's Raft log starts at the cut, as if it had installed a snapshot at that index. It hasn't voted in
        // that term.
        let boundary = Boundary { index, term, configuration };
        let hard_state = HardState { term, vote: ReplicaId(0), commit: index };
        let log = RecoveredShard { replica, hard_state, boundary: boundary.clone(), ..RecoveredShard::default() };

        replicas.create(child, log, Some(boundary), cx, |replica, cx| {
            replica.load(cx);
            replica.campaign_after_split(cx);
        });
    }

    /// Creates an empty replica of each split-off shard that this node is missing and can no longer copy, because the
    /// parent shard already dropped the data.
    ///
    /// This is safe for Raft. The replica never existed on this node, so it has never voted. Empty replicas also can't
    /// elect a leader among themselves, because a split only finishes once a quorum of the child's replicas exists.
    pub(super) fn create_missing(&mut self, scope: &mut SplitScope<'_>) {
        let map = scope.view.map.map();
        let members = scope.view.members();
        debug_assert!(self.complete_at <= Some(map.version), "the version of the map only grows");

        // Skip a map version that was already found to have no missing replicas. Finding a missing replica resets
        // `complete_at`, so that the check is repeated.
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
            // Only wait for the split that creates this shard. A later split of the shard may need this replica for its
            // quorum.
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

/// Returns the id of the child shard's replica on `node`, if the split places one there.
fn replica_on(node: NodeId, split: &Split) -> Option<ReplicaId> {
    split.replicas.iter().find(|place| place.node == node).map(|place| place.replica)
}

/// Returns the record of the split that created the shard `child`, if a local replica of the parent shard still holds
/// the child's data.
fn local_split_child(child: ShardId, replicas: &Replicas) -> Option<&SplitChild> {
    let mut children = replicas.iter().filter_map(Replica::state).flat_map(|state| &state.header().offshoots);
    children.find(|cut_off| cut_off.shard() == child)
}

/// Returns whether this node should have the given replica of a split-off shard, and doesn't have it yet.
fn is_wanted(
    child: ShardId,
    replica: ReplicaId,
    replicas: &Replicas,
    lifecycle: &ReplicaLifecycle,
    map: &CheckedMap,
) -> bool {
    // The child shard may have moved to other replicas in the meantime.
    let is_named = map.row(child).is_none() || map.replicas_of(child).any(|place| place.replica == replica);
    is_named
        && replicas.get(child).is_none()
        && !lifecycle.has_tombstone(replica)
        && !lifecycle.is_pending(replica)
        && !map.map().members.removed.contains_key(&replica)
}
