//! The node's side of splitting a shard in two while the shard keeps serving requests.
//!
//! The *parent* keeps the lower half of its arc of the hash ring, and a new Raft group, the *child*, gets the upper
//! half. The child's replicas are on the same nodes as the parent's, so no data crosses the network: each node copies
//! from its own checkpoints.
//!
//! # The protocol
//!
//! Three Raft logs are involved, and no entry is atomic across two of them. Each step is therefore a single entry in a
//! single log, and whichever node observes that entry being applied takes the next step.
//!
//! ```text
//! meta shard              parent's leader             each node of the parent
//!   | 1 plans the split ------- on the map ---------------->| copies the upper half
//!   |<------------------------- Ready ----------------------|
//!   |-- a majority is ready ---->|                          |
//!   |                            | 2 Split: THE CUT ------->| 3 copies what has changed,
//!   |<-- 4 Divide ---------------|                          |   creates its child replica
//!   |   the child is on the map  |                          |
//!   |<-- 5 Settle, from the child's leader -----------------|
//!   |-- the split is done ------>| 6 Drop ----------------->| 7 compacts its files
//! ```
//!
//! 1. The meta shard chooses the cut position and all ids, exactly once. Each node copies the upper half in advance
//!    ([`copies`]), so that the child can serve requests soon after the cut regardless of its size.
//! 2. Once a quorum of those copies is current ([`reports`]), the parent's leader proposes the cut ([`cuts`]). From
//!    that index on, the parent rejects requests for the upper half, and its records in that half are frozen. Those
//!    requests wait until the child has a leader.
//! 3. Each node creates the child's first checkpoint from a confirmed parent checkpoint that includes the cut. Because
//!    the upper half is frozen, all nodes end up with the same state, whichever checkpoint they use.
//! 4. The meta shard is notified of the cut. Only then does the shard map route clients to the child.
//! 5. The child's leader commits an entry in its own term, which proves that a quorum of the child's replicas exists.
//! 6. Only then does the parent drop the frozen half, with a single entry ([`settling`]).
//! 7. Each node compacts the parent's files into a base file without that half. Below cluster level 3, the parent's
//!    leader instead finds the records and proposes discarding them ([`leftovers`]).
//!
//! # If a node crashes
//!
//! These modules persist no state. Every few ticks, each node derives its next step from the shard map and the state of
//! its replicas, and every step is idempotent. A restart, a leader change and a lost message are therefore all handled
//! the same way.
//!
//! - **During a copy**: the files are ignored until the WAL contains the record that creates the replica. The next copy
//!   removes them.
//! - **Between the cut and `Divide`**: the shard map is stale, but it is only a hint. The parent's own state rejects
//!   the upper half. Any leader of the parent finds the cut in that state and reports it.
//! - **Before its child replica exists**: the parent keeps the frozen half until step 6, so the node copies it after
//!   restarting.
//! - **If it stays down past step 6**: the node creates an empty replica, which receives a snapshot from the child's
//!   leader. Step 5 ensures that such nodes are a minority, so they can't elect a leader among themselves.
//! - **Before its compaction**: the file headers show that the base file predates the drop, so the compaction is still
//!   due.
//! - **While leftovers are being discarded**: the parent's state records that leftovers exist until the search
//!   finishes. The next leader restarts the search.
//!
//! A message addressed to a child replica that doesn't exist yet never creates that replica. An empty replica could
//! vote, and the copy would then replace it with a replica that has no record of the vote.

mod copies;
mod cuts;
mod leftovers;
mod reports;
mod settling;

pub(super) use self::copies::SplitScope;
use self::{
    copies::SplitCopies,
    cuts::{Cuts, RETRY_TICKS},
    leftovers::Leftovers,
    reports::CopyReports,
    settling::ChildSettler,
};
use crate::{
    checkpoint::job::CheckpointEvent,
    model::{
        command::ClusterCommand,
        shard_map::Split,
        types::{LogIndex, NodeId, ReplicaId, ShardId},
    },
    node::{
        environment::view::NodeView,
        members::{lifecycle::ReplicaLifecycle, meta},
        replicas::Replicas,
    },
    replica::Replica,
    state::{ShardState, record::StateHeader},
    turn::{Context, io::Output, message::PeerMessage},
};

/// Number of ticks between attempts to advance each split in the shard map.
const STEP_TICKS: u64 = 2;

/// Drives this node's part in all shard splits that are in progress.
#[derive(Debug, Default)]
pub(super) struct Splits {
    ticks: u64,
    copies: SplitCopies,
    reports: CopyReports,
    cuts: Cuts,
    settling: ChildSettler,
    leftovers: Leftovers,
}

impl Splits {
    /// Performs any split steps that are due on this node.
    pub(super) fn tick(&mut self, scope: &mut SplitScope<'_>) {
        self.ticks += 1;
        self.reports.tick();
        let members = scope.view.members();
        if self.ticks.is_multiple_of(STEP_TICKS) {
            for (parent, split) in &members.splits {
                self.step(*parent, split, scope);
            }
        }

        if self.is_retry_tick() {
            // The shard map may have finished a split that a local replica hasn't, so also check the replica states.
            let has_split = |header: &StateHeader| !header.offshoots.is_empty() || header.strays_since > LogIndex(0);
            let is_parent = |replica: &&Replica| replica.state().is_some_and(|state| has_split(state.header()));
            let parents: Vec<ShardId> = scope.replicas.iter().filter(is_parent).map(Replica::shard).collect();
            for parent in parents {
                self.make_children(parent, scope);
                self.settling.settle_child(parent, scope);
                self.leftovers.begin_search(parent, scope.replicas);
            }

            self.copies.create_missing(scope);
            self.copies.remove_ended(scope);
            self.cuts.remove_ended(members);
            self.settling.discard_removed(scope.replicas);
        }

        self.leftovers.tick(scope.replicas, scope.outputs);
    }

    /// Returns whether the current tick is one on which shard split steps are retried, in case they were lost.
    fn is_retry_tick(&self) -> bool {
        self.ticks.is_multiple_of(RETRY_TICKS)
    }

    /// Takes this node's next step in a split that is listed in the shard map. This covers everything from copying the
    /// child shard's data to reporting that the child has a quorum.
    fn step(&mut self, parent: ShardId, split: &Split, scope: &mut SplitScope<'_>) {
        self.copies.copy_ahead(parent, split, self.is_retry_tick(), &self.reports, scope);
        self.report_copy(parent, split, scope);
        self.make_children(parent, scope);
        self.advance_cut(parent, split, scope);

        // The child's leader reports this rather than the parent's, because only a commit in the child proves that it
        // has a quorum.
        let child = split.child;
        let view = scope.view;
        let is_on_map = view.map.row(child).is_some();
        let leader = scope.replicas.leading(child);
        if is_on_map && leader.is_some_and(|leader| leader.state().is_some() && leader.has_committed_in_term()) {
            meta::report(ClusterCommand::Settle { shard: parent, child }, scope.replicas, view, scope.outputs);
        }
    }

    /// Reports this node's advance copy, if it has one: to the split's other nodes, and to the meta shard until the
    /// shard map lists this node as ready.
    fn report_copy(&mut self, parent: ShardId, split: &Split, scope: &mut SplitScope<'_>) {
        let view = scope.view;
        let node = view.node;
        let Some(index) = self.copies.copied_index(split, node) else { return };
        if !split.ready.contains(&node) {
            meta::report(ClusterCommand::SplitReady { shard: parent, node }, scope.replicas, view, scope.outputs);
        }

        self.reports.record(split.child, node, index);
        let message = PeerMessage::PrepareProgress { shard: split.child, index };
        let others = split.replicas.iter().map(|place| place.node).filter(|to| *to != node);
        scope.outputs.extend(others.map(|to| Output::Send { to, message: message.clone() }));
    }

    /// Proposes a split's cut if it is due, or reports the applied cut to the meta shard. Does nothing unless this node
    /// leads the parent.
    fn advance_cut(&mut self, parent: ShardId, split: &Split, scope: &mut SplitScope<'_>) {
        let view = scope.view;
        let Some(leader) = scope.replicas.leading(parent) else { return };
        let Some(arc) = leader.state().and_then(ShardState::arc) else { return };

        // Use the parent's own arc to determine whether the cut happened. The shard map is only updated later.
        if arc.contains(split.cut) {
            // A leader without enough disk space will never become ready, and a prepared split blocks all moves of its
            // shard, so don't wait for it.
            let is_ready = split.ready.contains(&view.node) || !scope.has_free_space_for_half(leader);
            if is_ready && split.is_prepared() && leader.may_split(split) {
                self.cuts.propose_when_due(parent, split, &self.reports, self.ticks, scope);
            }
        } else if view.map.row(split.child).is_none() {
            let divide = ClusterCommand::Divide { shard: parent, child: split.child };
            meta::report(divide, scope.replicas, view, scope.outputs);
        }
    }

    /// Starts creating the local replicas of all child shards that were split off from `parent`.
    fn make_children(&self, parent: ShardId, scope: &mut SplitScope<'_>) {
        let awaits_checkpoint = SplitCopies::copy_after_cut(parent, scope);
        // A busy replica may have skipped the split's checkpoint mark, and the next regular checkpoint could be a
        // minute away.
        if awaits_checkpoint
            && let Some(replica) = scope.replicas.get_mut(parent)
            && (!replica.is_checkpointing() || (self.is_retry_tick() && !replica.is_writing_checkpoint()))
        {
            replica.request_checkpoint();
            scope.replicas.touch(parent);
        }
    }

    /// Handles the confirmation of a checkpoint of `parent` by a quorum. Starts or continues copying data from that
    /// checkpoint to the shards that are being split off from `parent`.
    pub(super) fn checkpoint_confirmed(&mut self, parent: ShardId, scope: &mut SplitScope<'_>) {
        if let Some(split) = scope.view.members().splits.get(&parent) {
            self.copies.copy_ahead(parent, split, true, &self.reports, scope);
            self.advance_cut(parent, split, scope);
        }
        self.make_children(parent, scope);
    }

    /// Handles the completion of a job that made or updated the advance copy for a `replica` of the shard `child`.
    pub(super) fn advance_copy_finished(&mut self, child: ShardId, replica: ReplicaId, scope: &mut SplitScope<'_>) {
        scope.lifecycle.end_copy(replica);

        // The job has caught up with every checkpoint whose confirmation preceded this event, unless it reached its
        // limit on updates. Waiting would then only leave more to copy, so that copy counts as current too.
        let planned = split_into(child, scope.view);
        let parent = planned.and_then(|(parent, _)| scope.replicas.get(parent));
        self.copies.copied_ahead(child, replica, parent.map(|parent| parent.confirmed_index().unwrap_or_default()));

        if let Some((parent, split)) = planned {
            self.report_copy(parent, split, scope);
            self.advance_cut(parent, split, scope);
        }
    }

    /// Handles the report that the advance copy of `child` on the node `from` has reached the parent's checkpoint at
    /// `index`. Ignores the report unless the local shard map lists that node for the split.
    pub(super) fn handle_copy_report(
        &mut self,
        from: NodeId,
        child: ShardId,
        index: LogIndex,
        scope: &mut SplitScope<'_>,
    ) {
        if let Some((parent, split)) = split_into(child, scope.view)
            && split.replicas.iter().any(|place| place.node == from)
        {
            self.reports.record(child, from, index);
            self.advance_cut(parent, split, scope);
        }
    }

    /// Handles a checkpoint thread event about a split: a finished or failed copy, the totals of a child's records, or
    /// the result of a search for leftover records.
    pub(super) fn checkpoint_event(
        &mut self,
        event: CheckpointEvent,
        replicas: &mut Replicas,
        lifecycle: &mut ReplicaLifecycle,
        cx: &mut Context<'_>,
    ) {
        match event {
            CheckpointEvent::SplitCopied { shard, replica, footer } => {
                lifecycle.end_copy(replica);
                SplitCopies::create_child(shard, footer, replicas, lifecycle, cx);
            }
            CheckpointEvent::SplitCopyFailed { replica, .. } => {
                point!(SplitChildNotMade);
                lifecycle.end_copy(replica);
                self.copies.copy_failed(replica);
            }
            CheckpointEvent::ChildSummed { replica, child } => self.settling.record_sum(replica, child),
            CheckpointEvent::Leftovers { shard, replica, keys, next } => {
                self.leftovers.handle_search_result(shard, replica, keys, next, replicas);
            }
            _ => debug_assert!(false, "the node gives the splits only their own events"),
        }
    }
}

/// Returns the split in the shard map that creates the shard `child`, along with its parent shard.
fn split_into(child: ShardId, view: NodeView<'_>) -> Option<(ShardId, &Split)> {
    view.members().splits.iter().find(|(_, split)| split.child == child).map(|(parent, split)| (*parent, split))
}
