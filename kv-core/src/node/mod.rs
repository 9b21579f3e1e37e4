//! A node: all replicas of one loop, behind one plain function.
//!
//! [`Node::turn`] takes inputs and returns outputs. It reads no clock, draws no random number and does no
//! IO; the only calls out of it read the key index (its `try_get` and `try_scan`).
//!
//! A turn, in order: inputs go to their replicas; writes are proposed, all reads share a round; raft's Readies are
//! taken until no replica has one; committed entries are applied and answered; checkpoints begin where they are due;
//! the records of all shards leave as one block. Messages that need no sync come out before that block, so that
//! followers write while the leader does.
//!
//! [`Node`] only says in which order its parts work: [`open`] makes them, [`dispatch`] gives each input to one of them,
//! [`peer_watch`] tells them of lost and slow nodes, and [`status`] reads them. Each part owns its state and borrows the rest. In this list each imports only those
//! above:
//!
//! - [`environment`]: settings, clocks, map and log, which the node lends to all others.
//! - [`replicas`]: the replicas, the loops over them, read rounds, and snapshots on their way out.
//! - [`pacing`]: writes that wait while checkpoints fall behind.
//! - [`members`]: peers, the map, users, replicas that come and go, repair and planning.
//! - [`splits`]: this node's steps in the split of a shard.
//! - [`local_shards`] and [`coordinator`]: requests, and transactions over shards.
//! - [`snapshots`]: cuts, pins, and reads at one moment.
//!
//! [`recovery`] stands apart: it works on the directories of nodes that do not run.
//!
//! Invariant: effects leave a turn only as its outputs. The core has no channel, callback, lock or async function.
//!
//! Invariant: a panic in the work of one replica takes that replica out of service, and never the node. So does a log
//! that turns out not to be the group's. Any other panic in a turn stops the node: the server ends the process.

mod coordinator;
mod dispatch;
mod environment;
mod first_start;
mod local_shards;
mod members;
mod open;
mod pacing;
mod peer_watch;
pub mod recovery;
mod replicas;
mod snapshots;
mod splits;
mod status;
#[cfg(test)]
mod tests;

use self::{
    coordinator::Coordinator,
    environment::NodeEnvironment,
    local_shards::LocalShards,
    members::{
        levels::Levels, lifecycle::ReplicaLifecycle, map_sync::MapSync, peers::Peers, pings::Pings,
        planning::PlannerDriver, repair::FailureDetector, replacement::AddressClaims, user_sync::UserSync,
    },
    pacing::Pacer,
    replicas::{
        Replicas,
        backup_files::BackupFiles,
        maintenance::{self, Maintenance},
        snapshot_sender::SnapshotSender,
    },
    snapshots::{Loopback, SnapshotScope, Snapshots},
    splits::{SplitScope, Splits},
};
pub use self::{
    environment::clock::STEADY_STEP_MICROS_MAX,
    first_start::{OpenLogError, open_log},
    members::{planning::PlannerStatus, repair::RepairHold, setting_sync::SettingSync},
    open::{OpenError, OpenParams},
    snapshots::SnapshotStatus,
    status::NodeStatus,
};
use crate::{
    model::types::Time,
    replica::Replica,
    storage::log::record::LogBatch,
    turn::{
        Context, WriteClass,
        io::{Input, Output},
    },
};
pub use crate::{
    replica::{Role, ShardStatus, consensus::FollowerStatus, requests::INTERNAL_COMMANDS_MAX},
    turn::AppliedEntry,
};

/// A turn goes on so many times with the replies that it has made itself. The next turn takes the rest.
const REPLY_ROUNDS_MAX: usize = 4;

/// A node of a cluster.
pub struct Node {
    environment: NodeEnvironment,
    replicas: Replicas,
    pacer: Pacer,
    maintenance: Maintenance,
    snapshot_sender: SnapshotSender,
    backup_files: BackupFiles,
    peers: Peers,
    pings: Pings,
    map_sync: MapSync,
    user_sync: UserSync,
    setting_sync: SettingSync,
    levels: Levels,
    lifecycle: ReplicaLifecycle,
    failure_detector: FailureDetector,
    claims: AddressClaims,
    planning: PlannerDriver,
    splits: Splits,
    coordinator: Coordinator,
    snapshots: Snapshots,
    loopback: Loopback,
}

impl Node {
    /// Takes the inputs (they are empty afterwards) and appends outputs.
    ///
    /// `now` should never go back.
    ///
    /// Invariant: no answer is wrong for a step of the clock that a turn can see. After a step back all ages are
    /// unknown, those of uncommitted async writes included, and deadlines are as far away as they were. A jump forward
    /// makes states old and deadlines past. A step back that hides behind the time since the last turn is not seen, and
    /// makes ages too small by as much. Ages are measured on this node's clock alone, and elections go by ticks.
    ///
    /// A turn takes at most 4,096 inputs or 4 MiB of them: the caller cuts. It applies a bounded part of the committed
    /// entries; if [`Node::has_more`] afterwards, the caller takes another turn.
    pub fn turn(&mut self, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) {
        if now < self.environment.clock.now() {
            self.clock_went_back(self.environment.clock.now().micros_since(now));
        }
        self.environment.begin_turn(now, self.replicas.begin_turn(), self.replicas.shards().len());
        self.environment.budget.share_among(self.replicas.shards().len());

        // All inputs are taken before any replica advances, so that the writes of a shard share an entry and all reads
        // share a round.
        let mut has_ticked = false;
        let first_output = outputs.len();
        for input in inputs.drain(..) {
            has_ticked |= matches!(input, Input::Tick);
            self.dispatch(input, outputs);
        }
        if self.pacer.has_work() {
            for request in self.pacer.release(&self.replicas, &self.environment, outputs) {
                self.request(request, outputs);
            }
        }

        // The rounds leave after the last pass, when every shard has added its claim.
        self.if_snapshots_are_active(outputs, Snapshots::before_pass);
        self.advance_replicas(outputs);
        self.process_own_replies(first_output, outputs);
        self.if_snapshots_are_active(outputs, Snapshots::after_pass);
        self.environment.outbox.rounds.emit(outputs);

        if self.environment.budget.has_applied(&self.environment.settings) {
            self.maintenance.record_applied();
        }

        // A turn without a tick looks only at the replicas that it has touched, since a visit of all is costly.
        if has_ticked {
            self.checkpoint_and_trim(outputs);
        } else {
            self.replicas.checkpoint_touched(&mut self.environment.context(outputs));
        }
        self.follow_meta(outputs);
        if let Some(pinned_bytes) = self.if_snapshots_are_active(outputs, Snapshots::reclaim_memory) {
            self.environment.pressure.record_pinned_bytes(pinned_bytes);
        }

        // The level is required first: the block may hold entries that older builds must not be sent.
        self.levels.require(&self.environment.map, &self.environment.outbox.batcher, outputs);
        if let Some(block) = self.environment.outbox.batcher.emit() {
            let is_disk_full = self.environment.pressure.is_disk_full();
            outputs.push(Output::LogBatch(LogBatch { is_disk_full, ..block }));
        }

        // A reply to one of the node's own requests must never reach the shell. The next turn handles those that are
        // left.
        self.coordinator.take_replies(first_output, outputs);
        self.replicas.end_turn();
    }

    fn clock_went_back(&mut self, micros: u64) {
        point!(ClockWentBack);
        self.replicas.wake_all(|replica| replica.clock_went_back(micros));
        self.pacer.clock_went_back(micros);
        self.coordinator.clock_went_back(micros);
    }

    /// The pass over the replicas that were touched.
    fn advance_replicas(&mut self, outputs: &mut Vec<Output>) {
        self.replicas.advance(&mut self.environment.context(outputs), |shard, message, replicas, cx| {
            self.snapshot_sender.send_snapshot(shard, message, replicas, cx);
        });
    }

    /// Lets the coordinator go on with the replies of this turn, whose outputs begin at `first`. So the next step of a
    /// transaction shares the turn's block.
    #[inline]
    fn process_own_replies(&mut self, first: usize, outputs: &mut Vec<Output>) {
        for _ in 0..REPLY_ROUNDS_MAX {
            self.coordinator.take_replies(first, outputs);
            if !self.coordinator.has_replies() {
                return;
            }
            let (coordinator, mut shards, mut cx) = self.lend_to_coordinator(outputs);
            if coordinator.handle_replies(&mut shards, &mut cx) {
                self.advance_replicas(outputs);
            }
        }
    }

    /// After a tick: begins the checkpoints that are due, and holds logs and histories to the node's bounds.
    fn checkpoint_and_trim(&mut self, outputs: &mut Vec<Output>) {
        let cx = &mut self.environment.context(outputs);
        let kept_bytes = self.replicas.checkpoint_all(cx);
        let unconfirmed_bytes =
            self.pacer.expects_bulk().then(|| self.replicas.iter().map(Replica::unconfirmed_bytes).sum());

        // Bulk writes stop below the node's bound, and would wait in vain if logs were trimmed only above it.
        let bulk_bound = WriteClass::Bulk.bound(cx.settings.kept_node_bytes_max);
        let is_bulk_stopped = unconfirmed_bytes.is_some_and(|bytes| bytes > bulk_bound);
        let bound = if is_bulk_stopped { bulk_bound } else { cx.settings.kept_node_bytes_max };

        let kept_bytes = maintenance::trim_logs(kept_bytes, bound, &mut self.replicas, cx);
        self.environment.pressure.record_retained_bytes(kept_bytes, unconfirmed_bytes, &self.environment.settings);
        self.maintenance.trim_histories(&mut self.replicas, &self.environment.settings);
    }

    /// Takes the map and the users that a replica of the meta shard here has applied.
    #[inline]
    fn follow_meta(&mut self, outputs: &mut Vec<Output>) {
        if self.map_sync.follow_meta(&self.replicas, &mut self.environment.map) {
            self.map_changed(outputs);
        }
        if let Some(users) = self.user_sync.newer_in_meta(&self.replicas) {
            self.user_sync.take_from_meta(
                users,
                &self.replicas,
                &mut self.levels,
                &mut self.environment.context(outputs),
            );
        }
    }

    fn map_changed(&mut self, outputs: &mut Vec<Output>) {
        self.setting_sync.follow_meta(&self.replicas, &mut self.environment.settings);
        outputs.push(Output::MapChanged(self.map().clone()));
        self.levels.require(&self.environment.map, &self.environment.outbox.batcher, outputs);
        // A quiescent replica does not look at the map.
        self.replicas.wake_all(|_| {});
    }

    /// The coordinator, and what it borrows.
    #[inline]
    fn lend_to_coordinator<'a>(
        &'a mut self,
        outputs: &'a mut Vec<Output>,
    ) -> (&'a mut Coordinator, LocalShards<'a>, Context<'a>) {
        let shards = LocalShards { replicas: &mut self.replicas, peers: &self.peers, map_sync: &mut self.map_sync };
        (&mut self.coordinator, shards, self.environment.context(outputs))
    }

    /// The snapshots, and what they borrow.
    fn lend_to_snapshots<'a>(&'a mut self, outputs: &'a mut Vec<Output>) -> (&'a mut Snapshots, SnapshotScope<'a>) {
        let Self { snapshots, replicas, peers, loopback, environment, .. } = self;
        (snapshots, SnapshotScope { replicas, peers, loopback, cx: environment.context(outputs) })
    }

    /// Runs `work`, unless the node has nothing to do for any snapshot.
    #[inline]
    fn if_snapshots_are_active<T>(
        &mut self,
        outputs: &mut Vec<Output>,
        work: impl FnOnce(&mut Snapshots, &mut SnapshotScope<'_>) -> T,
    ) -> Option<T> {
        self.snapshots.is_active().then(|| {
            let (snapshots, mut scope) = self.lend_to_snapshots(outputs);
            work(snapshots, &mut scope)
        })
    }

    /// The splits, and what they borrow.
    fn lend_to_splits<'a>(&'a mut self, outputs: &'a mut Vec<Output>) -> (&'a mut Splits, SplitScope<'a>) {
        let view = self.environment.view();
        let usable_free_bytes = self.environment.usable_free_bytes();
        let replicas = &mut self.replicas;
        let lifecycle = &mut self.lifecycle;
        (&mut self.splits, SplitScope { view, replicas, lifecycle, usable_free_bytes, outputs })
    }
}
