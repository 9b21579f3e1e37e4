//! A node: all the replicas that run on one event loop, driven by a single synchronous function.
//!
//! [`Node::turn`] takes inputs and returns outputs. It does not read clocks, generate random numbers or perform IO. Its
//! only external calls read the key index (`try_get` and `try_scan`).
//!
//! A turn proceeds in this order:
//!
//! 1. Inputs are dispatched to their replicas.
//! 2. Writes are proposed, and all reads share one ReadIndex round.
//! 3. raft-rs `Ready`s are processed until no replica has one left.
//! 4. Committed entries are applied, and their replies are sent.
//! 5. Checkpoints that are due are started.
//! 6. The WAL records of all shards are emitted as a single block.
//!
//! Messages that don't depend on a sync are emitted before that block, so that followers write concurrently with the
//! leader.
//!
//! [`Node`] itself only sequences its components: [`open`] creates them, [`dispatch`] routes each input to one of them,
//! [`peer_watch`] notifies them of lost and slow nodes, and [`status`] reads their state. Each component owns its state
//! and borrows the rest. Each of the following modules only imports those listed above it:
//!
//! - [`environment`]: the settings, clocks, shard map and WAL batcher, which all other components borrow.
//! - [`replicas`]: the replicas, the loops over them, ReadIndex rounds and outgoing Raft snapshots.
//! - [`pacing`]: write throttling while checkpoints fall behind.
//! - [`members`]: peers, the shard map, users, replica creation and removal, repair and planning.
//! - [`splits`]: this node's part in shard splits.
//! - [`local_shards`] and [`coordinator`]: request routing and cross-shard transactions.
//! - [`snapshots`]: cuts, pins and point-in-time reads.
//!
//! [`recovery`] is independent of the others, and operates on the data directories of stopped nodes.
//!
//! Invariant: a turn has no side effects other than its outputs. The core has no channels, callbacks, locks or async
//! functions.
//!
//! Invariant: a panic while processing one replica takes only that replica out of service, never the node. The same
//! applies if a replica's Raft log turns out to diverge from its group's. Any other panic in a turn stops the node, and
//! the server exits.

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
    turn::{AppliedEntry, StallCause, WriteStall},
};

/// Maximum number of times per event loop turn that the node processes replies to its own internal requests. Remaining
/// replies are handled in the next turn.
const REPLY_ROUNDS_MAX: usize = 4;

/// The state machine of one cluster node, including all of its replicas. It performs no IO, and is driven by calls to
/// `turn`.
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
    /// Runs one turn of the event loop, draining `inputs` and appending the resulting effects to `outputs`.
    ///
    /// The caller must limit each turn to 4,096 inputs and 4 MiB. A turn only applies a bounded amount of committed
    /// entries, so the caller should run another turn if [`Node::has_more`] returns true.
    ///
    /// `now` should never decrease. The node uses it for deadlines, and to measure the staleness of its replicas and
    /// the age of uncommitted async writes. It never compares `now` with another node's clock, and it times elections
    /// in ticks.
    ///
    /// Invariant: a detectable clock jump never causes an incorrect response.
    ///
    /// - After a forward jump, replicas count as stale and deadlines expire.
    /// - After a backward jump, staleness and ages are treated as unknown, and deadlines keep their remaining time.
    /// - A backward jump that is smaller than the time since the last turn can't be detected. Staleness and ages are
    ///   then underestimated by the size of the jump.
    pub fn turn(&mut self, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) {
        if now < self.environment.clock.now() {
            self.clock_went_back(self.environment.clock.now().micros_since(now));
        }
        self.environment.begin_turn(now, self.replicas.begin_turn(), self.replicas.shards().len());
        self.environment.budget.share_among(self.replicas.shards().len());

        // Dispatch all inputs before advancing any replica, so that a shard's writes are batched into one entry and all
        // reads share one ReadIndex round.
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

        // ReadIndex rounds are only emitted after the last pass over the replicas, once every shard has added its
        // leadership claim.
        self.if_snapshots_are_active(outputs, Snapshots::before_pass);
        self.advance_replicas(outputs);
        self.process_own_replies(first_output, outputs);
        self.if_snapshots_are_active(outputs, Snapshots::after_pass);
        self.environment.outbox.rounds.emit(outputs);

        if self.environment.budget.has_applied(&self.environment.settings) {
            self.maintenance.record_applied();
        }

        // Visiting all replicas is expensive, so a turn without a tick only checks those that it touched.
        if has_ticked {
            self.checkpoint_and_trim(outputs);
        } else {
            self.replicas.checkpoint_touched(&mut self.environment.context(outputs));
        }
        self.follow_meta(outputs);
        if let Some(pinned_bytes) = self.if_snapshots_are_active(outputs, Snapshots::reclaim_memory) {
            self.environment.pressure.record_pinned_bytes(pinned_bytes);
        }

        // Enforce the feature level first, because the WAL block may contain entries that must not be sent to older
        // builds.
        self.levels.require(&mut self.environment.context(outputs));
        if let Some(block) = self.environment.outbox.batcher.emit() {
            let is_disk_full = self.environment.pressure.is_disk_full();
            outputs.push(Output::LogBatch(LogBatch { is_disk_full, ..block }));
        }

        // Replies to the node's internal requests must never reach the shell. Any that remain are handled in the next
        // turn.
        self.coordinator.take_replies(first_output, outputs);
        self.replicas.end_turn();
    }

    fn clock_went_back(&mut self, micros: u64) {
        point!(ClockWentBack);
        self.replicas.wake_all(|replica| replica.clock_went_back(micros));
        self.pacer.clock_went_back(micros);
        self.coordinator.clock_went_back(micros);
    }

    /// Advances Raft and the state machine of each replica that received work in the current event loop turn.
    fn advance_replicas(&mut self, outputs: &mut Vec<Output>) {
        self.replicas.advance(&mut self.environment.context(outputs), |shard, message, replicas, cx| {
            self.snapshot_sender.send_snapshot(shard, message, replicas, cx);
        });
    }

    /// Feeds the replies to internal requests in `outputs[first..]` back to the transaction coordinator. This lets a
    /// transaction's next step be written in the current turn's WAL block.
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

    /// Starts the checkpoints that are due, and trims Raft logs and watch histories to the node's memory limits. Runs
    /// in turns that had a tick.
    fn checkpoint_and_trim(&mut self, outputs: &mut Vec<Output>) {
        let cx = &mut self.environment.context(outputs);
        let kept_bytes = self.replicas.checkpoint_all(cx);
        let unconfirmed_bytes =
            self.pacer.expects_bulk().then(|| self.replicas.iter().map(Replica::unconfirmed_bytes).sum());

        // Bulk writes stall at a lower limit than the node's, and would never resume if logs were only trimmed above
        // the node's limit.
        let bulk_bound = WriteClass::Bulk.bound(cx.settings.kept_node_bytes_max);
        let is_bulk_stopped = unconfirmed_bytes.is_some_and(|bytes| bytes > bulk_bound);
        let bound = if is_bulk_stopped { bulk_bound } else { cx.settings.kept_node_bytes_max };

        let kept_bytes = maintenance::trim_logs(kept_bytes, bound, &mut self.replicas, cx);
        self.environment.pressure.record_retained_bytes(kept_bytes, unconfirmed_bytes, &self.environment.settings);
        maintenance::measure_shares(kept_bytes, &self.replicas, &mut self.environment);
        self.maintenance.trim_histories(&mut self.replicas, &self.environment.settings);
    }

    /// Adopts a newer shard map or user table from the local meta shard replica, if there is one.
    #[inline]
    fn follow_meta(&mut self, outputs: &mut Vec<Output>) {
        if self.map_sync.follow_meta(&self.replicas, &mut self.environment.map) {
            self.map_changed(outputs);
        }
        if let Some(users) = self.user_sync.newer_in_meta(&self.replicas) {
            self.user_sync.adopt_from_meta(users, &self.replicas, self.environment.view(), outputs);
        }
    }

    fn map_changed(&mut self, outputs: &mut Vec<Output>) {
        self.setting_sync.follow_meta(&self.replicas, &mut self.environment.settings);
        outputs.push(Output::MapChanged(self.map().clone()));
        self.levels.require(&mut self.environment.context(outputs));
        // Wake the replicas, because a quiescent replica would not notice the new shard map.
        self.replicas.wake_all(|_| {});
    }

    /// Borrows the transaction coordinator together with the node state that it operates on.
    #[inline]
    fn lend_to_coordinator<'a>(
        &'a mut self,
        outputs: &'a mut Vec<Output>,
    ) -> (&'a mut Coordinator, LocalShards<'a>, Context<'a>) {
        let shards = LocalShards { replicas: &mut self.replicas, peers: &self.peers, map_sync: &mut self.map_sync };
        (&mut self.coordinator, shards, self.environment.context(outputs))
    }

    /// Borrows the snapshot manager together with the node state that it operates on.
    fn lend_to_snapshots<'a>(&'a mut self, outputs: &'a mut Vec<Output>) -> (&'a mut Snapshots, SnapshotScope<'a>) {
        let Self { snapshots, replicas, peers, loopback, environment, .. } = self;
        (snapshots, SnapshotScope { replicas, peers, loopback, cx: environment.context(outputs) })
    }

    /// Runs `work` on the snapshot manager if there is any snapshot activity on this node. Otherwise returns `None`.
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

    /// Borrows the shard split manager together with the node state that it operates on.
    fn lend_to_splits<'a>(&'a mut self, outputs: &'a mut Vec<Output>) -> (&'a mut Splits, SplitScope<'a>) {
        let view = self.environment.view();
        let usable_free_bytes = self.environment.usable_free_bytes();
        let replicas = &mut self.replicas;
        let lifecycle = &mut self.lifecycle;
        (&mut self.splits, SplitScope { view, replicas, lifecycle, usable_free_bytes, outputs })
    }
}
