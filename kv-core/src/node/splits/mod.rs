//! Splits a shard in two while it serves: this node's part in that.
//!
//! The *parent* keeps the lower half of its arc, and a new Raft group, the *child*, gets the upper half. The child's
//! replicas are on the parent's nodes, so no data crosses the network: each node copies from its own checkpoints.
//!
//! # The protocol
//!
//! Three logs take part, and no entry is atomic over two of them. So each step is one entry in one log, and whoever
//! sees that entry applied takes the next step.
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
//!   |-- the split is done ------>| 6 Drop ----------------->| 7 merges its base
//! ```
//!
//! 1. The meta shard draws the position of the cut and all ids, once. Each node copies the upper half ahead
//!    ([`copies`]), so that the child can serve soon after the cut, however large it is.
//! 2. The parent's leader proposes the cut ([`cuts`]). From that index on the parent refuses the upper half, and its
//!    records there change no more. Callers of that half wait until the child has a leader.
//! 3. Each node makes the child's first checkpoint from a confirmed checkpoint of the parent that has the cut. Since
//!    the upper half is frozen, all come to the same state, whichever checkpoint they use.
//! 4. The meta shard hears of the cut. Only now does the map send callers to the child.
//! 5. The child's leader commits an entry of its term. That proves that a majority of the child's replicas exists.
//! 6. Only then does the parent give up the frozen half, by one entry ([`settling`]).
//! 7. Each node merges the parent's files into a base without that half. Below level 3 the parent's leader finds the
//!    records instead, and has them discarded ([`leftovers`]).
//!
//! # If a node crashes
//!
//! Nothing in this folder is stored. Every few ticks each node derives its next step from the map and from the states
//! of its replicas, and each step may be taken twice. So a restart, a new leader and a lost message are all the same
//! case.
//!
//! - **During a copy**: files count for nothing until the log has the record that creates the replica. The next copy
//!   removes them.
//! - **Between the cut and `Divide`**: the map is old, but it is only a hint. The parent's own state refuses the upper
//!   half. Any leader of the parent sees the cut there, and reports it.
//! - **Before its child replica exists**: the parent keeps the frozen half until step 6, so the node copies it after
//!   its restart.
//! - **If it stays down past step 6**: the node creates an empty replica, which gets a snapshot from the child's
//!   leader. By step 5 such nodes are a minority, so they can't elect one of themselves.
//! - **Before its merge**: the headers of its files show that the base is from before the drop, so the merge is due.
//! - **While leftovers are discarded**: the parent's state says that some are left until the search has ended. The
//!   next leader searches anew.
//!
//! A message for a child that is not here yet never creates it. An empty replica could vote, and the copy would then
//! replace it with one that does not know of the vote.

mod copies;
mod cuts;
mod leftovers;
mod settling;

pub(super) use self::copies::SplitScope;
use self::{
    copies::{CopyTrigger, SplitCopies},
    cuts::{Cuts, RETRY_TICKS},
    leftovers::Leftovers,
    settling::ChildSettler,
};
use crate::{
    checkpoint::job::CheckpointEvent,
    model::{
        command::ClusterCommand,
        shard_map::Split,
        types::{LogIndex, ShardId},
    },
    node::{
        members::{lifecycle::ReplicaLifecycle, meta},
        replicas::Replicas,
    },
    replica::Replica,
    state::{ShardState, record::StateHeader},
    turn::Context,
};

/// Ticks between two steps of each split on the map.
const STEP_TICKS: u64 = 2;

/// The splits under way at this node.
#[derive(Debug, Default)]
pub(super) struct Splits {
    ticks: u64,
    copies: SplitCopies,
    cuts: Cuts,
    settling: ChildSettler,
    leftovers: Leftovers,
}

impl Splits {
    /// Takes the steps that are this node's to take.
    pub(super) fn tick(&mut self, scope: &mut SplitScope<'_>) {
        self.ticks += 1;
        let members = scope.view.members();
        if self.ticks.is_multiple_of(STEP_TICKS) {
            for (parent, split) in &members.splits {
                self.step(*parent, split, scope);
            }
        }

        if self.is_retry_tick() {
            // The map may be past a split that a replica here is not past, so the states are asked too.
            let has_split = |header: &StateHeader| !header.offshoots.is_empty() || header.strays_since > LogIndex(0);
            let is_parent = |replica: &&Replica| replica.state().is_some_and(|state| has_split(state.header()));
            let parents: Vec<ShardId> = scope.replicas.iter().filter(is_parent).map(Replica::shard).collect();
            for parent in parents {
                self.make_children(parent, scope);
                self.settling.settle_child(parent, scope);
                self.leftovers.begin_search(parent, scope.replicas);
            }

            self.copies.create_missing(scope);
            self.copies.forget_ended(scope);
            self.cuts.forget_ended(members);
            self.settling.forget_removed(scope.replicas);
        }

        self.leftovers.tick(scope.replicas, scope.outputs);
    }

    /// Whether steps that may have been lost are taken again at this tick.
    fn is_retry_tick(&self) -> bool {
        self.ticks.is_multiple_of(RETRY_TICKS)
    }

    /// Steps 1 to 5 of a split that is on the map.
    fn step(&mut self, parent: ShardId, split: &Split, scope: &mut SplitScope<'_>) {
        let child = split.child;
        let view = scope.view;
        let is_on_map = view.map.row(child).is_some();

        let trigger = if self.is_retry_tick() { CopyTrigger::Retry } else { CopyTrigger::Step };
        self.copies.copy_ahead(parent, split, trigger, scope);
        self.make_children(parent, scope);

        if let Some(leader) = scope.replicas.leading(parent)
            && let Some(arc) = leader.state().and_then(ShardState::arc)
        {
            // The parent's own arc says whether it is cut, not the map: the map hears of the cut later.
            if arc.contains(split.cut) {
                // A leader without room will not get ready, and a prepared split holds up all moves of its shard.
                let is_ready = split.ready.contains(&view.node) || !scope.has_free_space_for_half(leader);
                if is_ready && split.is_prepared() && leader.may_split(split) {
                    self.cuts.propose_when_due(parent, split, self.ticks, scope);
                }
            } else if !is_on_map {
                meta::report(ClusterCommand::Divide { shard: parent, child }, scope.replicas, view, scope.outputs);
            }
        }

        // The child's leader reports this, not the parent's: only a commit in the child proves that it has a majority.
        let leader = scope.replicas.leading(child);
        if is_on_map && leader.is_some_and(|leader| leader.state().is_some() && leader.has_committed_in_term()) {
            meta::report(ClusterCommand::Settle { shard: parent, child }, scope.replicas, view, scope.outputs);
        }
    }

    /// Step 3, for all children that were cut off a shard.
    fn make_children(&self, parent: ShardId, scope: &mut SplitScope<'_>) {
        let awaits_checkpoint = SplitCopies::copy_after_cut(parent, scope);
        // A replica that was busy has skipped the mark of the split. The next one that is due may be a minute away.
        if awaits_checkpoint
            && self.is_retry_tick()
            && let Some(replica) = scope.replicas.get_mut(parent).filter(|replica| !replica.is_writing_checkpoint())
        {
            replica.request_checkpoint();
            scope.replicas.touch(parent);
        }
    }

    /// A checkpoint of a shard is confirmed: the copies for its children follow it.
    pub(super) fn checkpoint_confirmed(&mut self, parent: ShardId, scope: &mut SplitScope<'_>) {
        if let Some(split) = scope.view.members().splits.get(&parent) {
            self.copies.copy_ahead(parent, split, CopyTrigger::NewCheckpoint, scope);
        }
        self.make_children(parent, scope);
    }

    /// Takes the checkpoint thread's report on a copy, a sum or leftover records.
    pub(super) fn checkpoint_event(
        &mut self,
        event: CheckpointEvent,
        replicas: &mut Replicas,
        lifecycle: &mut ReplicaLifecycle,
        cx: &mut Context<'_>,
    ) {
        match event {
            CheckpointEvent::Prepared { shard, replica } => {
                lifecycle.end_copy(replica);
                self.copies.copied_ahead(shard, replica);
            }
            CheckpointEvent::SplitCopied { shard, replica, footer } => {
                lifecycle.end_copy(replica);
                SplitCopies::create_child(shard, footer, replicas, lifecycle, cx);
            }
            CheckpointEvent::SplitCopyFailed { replica, .. } => {
                point!(SplitChildNotMade);
                lifecycle.end_copy(replica);
            }
            CheckpointEvent::ChildSummed { replica, child } => self.settling.record_sum(replica, child),
            CheckpointEvent::Leftovers { shard, replica, keys, next } => {
                self.leftovers.handle_search_result(shard, replica, keys, next, replicas);
            }
            _ => debug_assert!(false, "the node gives the splits only their own events"),
        }
    }
}
