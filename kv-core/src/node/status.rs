//! Accessors that the server, the simulator and tests use to inspect a node between event loop turns.

use std::{collections::BTreeSet, sync::Arc};

use super::{Node, SettingSync, SnapshotStatus, environment::NodeEnvironment, members::planning::PlannerStatus};
use crate::{
    membership::placement::Tolerance,
    model::{
        backup::BackupNotes,
        policy::Policy,
        shard_map::ShardMap,
        types::{Digest, LogIndex, META_SHARD, NodeId, ShardId},
        users::{UserStore, Users},
    },
    replica::{Replica, ShardStatus},
    state::{ShardState, Tree},
    storage::{disk::StoreError, log::record::LogEntry},
    turn::{AppliedEntry, StallCause, WriteClass, WriteStall, io::SavedHeadroom, message::SlowReason},
};

/// The status of a node at the end of an event loop turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The id of the node that this status describes.
    pub node: NodeId,
    /// The status of each replica on the node, in ascending shard order.
    pub shards: Vec<ShardStatus>,
    /// Whether the node is rejecting client writes because it is low on disk space.
    pub disk_full: bool,
    /// Whether the node still accepts puts although it is short of space for compactions. That is, compacting its
    /// largest replica would eat into the disk's reserved space.
    pub is_short_of_headroom: bool,
    /// Number of bytes of additional data that the node's disk can hold.
    pub usable_free_bytes: u64,
    /// Whether the node's WAL disk has been unresponsive for at least an election timeout.
    pub log_stalled: bool,
    /// The limit for which the node is rejecting writes until a checkpoint is done, or `None` if there is none.
    pub write_stall: Option<WriteStall>,
    /// The reason that the node is considered slow compared with its partners (the nodes it shares shards with), or
    /// `None` if it isn't slow.
    pub slow: Option<SlowReason>,
    /// The median round trip time, in microseconds, to each peer that shares a shard with this node. A peer is only
    /// listed once it has been responding for a few seconds.
    pub round_trips: Vec<(NodeId, u64)>,
    /// The oversized shards that this node leads but that aren't worth splitting, because almost all of their data
    /// would end up in one half.
    pub indivisible: Vec<ShardId>,
    /// Whether any acknowledged async writes are still uncommitted.
    pub has_uncommitted_async: bool,
    /// Number of reads that this node's leaders have served from a lease since startup, including reads on behalf of
    /// followers.
    pub leased_reads: u64,
    /// Number of writes since startup that had to wait for checkpoints to free memory.
    pub delayed_writes: u64,
}

impl Node {
    /// Returns this node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.environment.node
    }

    /// Returns this node's copy of the cluster's shard map.
    #[must_use]
    pub fn map(&self) -> &ShardMap {
        self.environment.map.map()
    }

    /// Returns the user table that this node uses for access control, or `None` if authentication is disabled.
    #[must_use]
    pub fn users(&self) -> Option<&Arc<Users>> {
        self.user_sync.users()
    }

    /// Returns the user store as applied by the local meta shard replica, or `None` if this node has no such replica.
    #[must_use]
    pub fn user_store(&self) -> Option<&Arc<UserStore>> {
        self.replicas.state(META_SHARD).map(ShardState::user_store)
    }

    /// Returns the cluster policy set by administrators, or `None` if this node has no replica of the meta shard.
    #[must_use]
    pub fn policy(&self) -> Option<&Policy> {
        self.replicas.state(META_SHARD).map(ShardState::policy)
    }

    /// Returns the shards whose preferred leader was chosen by an operator, or `None` if this node has no replica of
    /// the meta shard.
    #[must_use]
    pub fn chosen_leaders(&self) -> Option<&BTreeSet<ShardId>> {
        self.replicas.state(META_SHARD).map(ShardState::chosen_leaders)
    }

    /// Returns this node's view of the cluster settings that can be changed at runtime.
    #[must_use]
    pub fn cluster_settings(&self) -> &SettingSync {
        &self.setting_sync
    }

    /// Returns information about the last backup and the last restore, or `None` if this node isn't the meta shard's
    /// leader.
    #[must_use]
    pub fn backup_notes(&self) -> Option<BackupNotes> {
        Some(self.replicas.leading(META_SHARD)?.state()?.header().notes)
    }

    /// Returns the current status of the node and its replicas.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let NodeEnvironment { pressure, outbox, settings, .. } = &self.environment;
        NodeStatus {
            node: self.id(),
            shards: self
                .replicas
                .iter()
                .map(|replica| self.snapshot_sender.status_of(replica, &self.environment))
                .collect(),
            disk_full: pressure.is_disk_full(),
            is_short_of_headroom: pressure.disk.is_short_of_headroom(&self.environment.settings),
            usable_free_bytes: self.environment.usable_free_bytes(),
            log_stalled: pressure.is_log_stalled(),
            write_stall: pressure.write_stall().or_else(|| self.shard_stall()),
            slow: self.pings.slow_reason(),
            round_trips: self.pings.round_trips(),
            indivisible: self.planning.divisibility.indivisible(&self.replicas, settings.split_bytes),
            has_uncommitted_async: self.has_uncommitted_async(),
            leased_reads: outbox.rounds.leased(),
            delayed_writes: self.pacer.delayed_writes(),
        }
    }

    /// Returns the stall of the first shard that this node leads and whose Raft log is at the shard's own limit.
    fn shard_stall(&self) -> Option<WriteStall> {
        let settings = &self.environment.settings;
        let is_full = |replica: &&Replica| replica.scarce_budget(WriteClass::Ordinary, settings) == Some(0);
        let stalled = self.replicas.iter().filter(|replica| replica.leads()).find(is_full)?;
        Some(WriteStall { cause: StallCause::ShardLog, shard: stalled.shard() })
    }

    /// Returns statistics about the snapshots that this node coordinates and the pins that it holds.
    #[must_use]
    pub fn snapshot_status(&self) -> SnapshotStatus {
        self.snapshots.status()
    }

    /// Returns the current status of this node's replica of `shard`, or `None` if it has none.
    #[must_use]
    pub fn shard_status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.replicas.get(shard).map(|replica| self.snapshot_sender.status_of(replica, &self.environment))
    }

    /// Returns the shards that were processed in the last event loop turn, in ascending order. The status of all other
    /// shards is unchanged, except for which followers a leader considers recently active.
    #[must_use]
    pub fn changed_shards(&self) -> &[ShardId] {
        self.replicas.changed()
    }

    /// Returns the total size in bytes of the change histories that this node's replicas retain for watches.
    #[must_use]
    pub fn history_bytes(&self) -> usize {
        self.replicas.history_bytes()
    }

    /// Returns how many more failures the cluster can tolerate. Only nodes that are connected to this node and whose
    /// WAL isn't stalled count as live.
    #[must_use]
    pub fn tolerance(&self) -> Tolerance {
        let NodeEnvironment { pressure, settings, .. } = &self.environment;
        let is_stalled = |node| {
            if node == self.id() { pressure.is_log_stalled() } else { self.pings.has_stalled_log(node, settings) }
        };
        Tolerance::new(self.map(), self.setting_sync.replication(), |_, node| {
            self.peers.is_connected(node) && !is_stalled(node)
        })
    }

    /// Returns the changes that the cluster is planning to make automatically. Returns `None` unless this node leads
    /// the meta shard of a cluster that supports such changes.
    #[must_use]
    pub fn planner_status(&self) -> Option<PlannerStatus> {
        self.planning.status(
            self.failure_detector.hold(),
            &self.setting_sync,
            &self.peers,
            &self.replicas,
            self.environment.view(),
        )
    }

    /// Returns whether the last event loop turn left work to apply or send. If so, the caller should run another turn
    /// soon, even without new inputs.
    #[must_use]
    pub fn has_more(&self) -> bool {
        self.replicas.has_unfinished()
            || self.coordinator.has_replies()
            || self.snapshots.has_more()
            || !self.loopback.is_empty()
    }

    /// Returns the state of the node's compaction headroom, so that it can be restored after a restart. The headroom is
    /// disk space that is reserved for compactions and unavailable to puts.
    #[must_use]
    pub fn reserved_headroom(&self) -> SavedHeadroom {
        self.environment.pressure.disk.saved_headroom()
    }

    /// Returns whether the node is ready to shut down, meaning that waiting longer would not benefit clients. It is
    /// ready when all of the following hold:
    ///
    /// - It has no leadership left that another node would take over.
    /// - All acknowledged async writes are committed.
    /// - It would leave no transaction locks behind.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.coordinator.is_idle()
            && !self.replicas.iter().any(|replica| replica.needs_leader_transfer() || replica.has_uncommitted_async())
    }

    /// Returns the first shard whose local replica is lagging, or `None` if all replicas have caught up. A replica lags
    /// if it hasn't applied everything that was committed when the node rejoined, or everything that was committed an
    /// election timeout ago.
    #[must_use]
    pub fn lagging_shard(&self) -> Option<ShardId> {
        self.lagging_shards().next()
    }

    /// Returns all shards whose local replica [is lagging](Self::lagging_shard), in ascending order.
    pub fn lagging_shards(&self) -> impl Iterator<Item = ShardId> {
        self.replicas.iter().filter(|replica| !replica.has_caught_up()).map(Replica::shard)
    }

    /// Returns whether any acknowledged async writes are still uncommitted.
    #[must_use]
    pub fn has_uncommitted_async(&self) -> bool {
        self.replicas.iter().any(Replica::has_uncommitted_async)
    }

    /// Returns an entry from a shard's in-memory Raft log. Intended for external correctness checks.
    #[must_use]
    pub fn entry(&self, shard: ShardId, index: LogIndex) -> Option<LogEntry> {
        self.replicas.get(shard)?.entry(index)
    }

    /// Starts recording applied entries, so that they can be retrieved with [`Node::take_applied`].
    pub fn watch_applied(&mut self) {
        self.environment.outbox.applied.watch();
    }

    /// Returns the entries applied since the last call. The result is empty unless `watch_applied` was called. Recorded
    /// entries stay in memory until they are taken.
    #[must_use]
    pub fn take_applied(&mut self) -> Vec<AppliedEntry> {
        self.environment.outbox.applied.take()
    }

    /// Computes the digest of a replica's entire state at its applied index by scanning all of its records. Returns
    /// `None` if there is no replica or its state isn't verified yet. Intended for external correctness checks, since
    /// it takes time proportional to the size of the state.
    ///
    /// # Errors
    /// Fails if the key index can't be read.
    pub fn state_digest(&self, shard: ShardId) -> Result<Option<Digest>, StoreError> {
        let Some(replica) = self.replicas.get(shard) else { return Ok(None) };
        let tree = Tree::new(self.environment.store.as_ref(), replica.id());
        replica.state().map(|state| state.digest_of_all(&tree)).transpose()
    }

    /// Corrupts a replica's state without going through its Raft log. Returns `false` if the replica has no verified
    /// state. Only for fault injection in the simulator.
    #[doc(hidden)]
    pub fn corrupt_state(&mut self, shard: ShardId, random: u64) -> bool {
        self.replicas.corrupt_state(shard, random)
    }
}
