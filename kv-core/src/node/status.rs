//! What the shell, the simulator and tests read of a node between two turns.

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
    turn::{AppliedEntry, io::SavedHeadroom, message::SlowReason},
};

/// A node at the end of a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node.
    pub node: NodeId,
    /// Its replicas, ascending by shard.
    pub shards: Vec<ShardStatus>,
    /// Whether it refuses client writes because little disk is left.
    pub disk_full: bool,
    /// Whether it takes puts although its disk has no room for a merge of its largest replica, beside the reserve.
    pub lacks_compaction_headroom: bool,
    /// Bytes of data for which its disk has room.
    pub usable_free_bytes: u64,
    /// Whether its log's disk has been silent for an election timeout.
    pub log_stalled: bool,
    /// The reason for which its partners find it slow, if they do.
    pub slow: Option<SlowReason>,
    /// The median round trip to each partner that has answered for a few seconds, in microseconds.
    pub round_trips: Vec<(NodeId, u64)>,
    /// The shards that it leads and that are too large, but whose data a split would not part.
    pub indivisible: Vec<ShardId>,
    /// Whether acknowledged async writes are not committed yet.
    pub has_undecided: bool,
    /// How many reads its leaders have answered on a lease since the start, with those for followers.
    pub leased_reads: u64,
    /// How many writes have waited for checkpoints to make room since the start.
    pub delayed_writes: u64,
}

impl Node {
    /// The node's number.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.environment.node
    }

    /// The node's map of the cluster.
    #[must_use]
    pub fn map(&self) -> &ShardMap {
        self.environment.map.map()
    }

    /// The table by which the node decides; `None` while authentication is off.
    #[must_use]
    pub fn users(&self) -> Option<&Arc<Users>> {
        self.user_sync.users()
    }

    /// The record of users, as far as a replica of the meta shard here has applied it.
    #[must_use]
    pub fn user_store(&self) -> Option<&Arc<UserStore>> {
        self.replicas.state(META_SHARD).map(ShardState::user_store)
    }

    /// The standing decisions of administrators, if the node has a replica of the meta shard.
    #[must_use]
    pub fn policy(&self) -> Option<&Policy> {
        self.replicas.state(META_SHARD).map(ShardState::policy)
    }

    /// The shards whose preferred leader an operator has chosen, if the node has a replica of the meta shard.
    #[must_use]
    pub fn chosen_leaders(&self) -> Option<&BTreeSet<ShardId>> {
        self.replicas.state(META_SHARD).map(ShardState::chosen_leaders)
    }

    /// The settings that change while the cluster runs, as this node knows them.
    #[must_use]
    pub fn cluster_settings(&self) -> &SettingSync {
        &self.setting_sync
    }

    /// The last backup and the last restore; `None` unless this node leads the meta shard.
    #[must_use]
    pub fn backup_notes(&self) -> Option<BackupNotes> {
        Some(self.replicas.leading(META_SHARD)?.state()?.header().notes)
    }

    /// The node as it stands.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let NodeEnvironment { pressure, outbox, settings, .. } = &self.environment;
        NodeStatus {
            node: self.id(),
            shards: self.replicas.iter().map(|replica| self.snapshot_sender.status_of(replica)).collect(),
            disk_full: pressure.is_disk_full(),
            lacks_compaction_headroom: pressure.disk.is_short_of_headroom(&self.environment.settings),
            usable_free_bytes: self.environment.usable_free_bytes(),
            log_stalled: pressure.is_log_stalled(),
            slow: self.pings.slow_reason(),
            round_trips: self.pings.round_trips(),
            indivisible: self.planning.divisibility.indivisible(&self.replicas, settings.split_bytes),
            has_undecided: self.has_undecided(),
            leased_reads: outbox.rounds.leased(),
            delayed_writes: self.pacer.delayed_writes(),
        }
    }

    /// The snapshots that it coordinates, and the pins that it keeps.
    #[must_use]
    pub fn snapshot_status(&self) -> SnapshotStatus {
        self.snapshots.status()
    }

    /// One replica as it stands.
    #[must_use]
    pub fn shard_status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.replicas.get(shard).map(|replica| self.snapshot_sender.status_of(replica))
    }

    /// The shards that the last turn passed over, ascending. The status of no other has changed, except for the
    /// followers that a leader has heard.
    #[must_use]
    pub fn changed_shards(&self) -> &[ShardId] {
        self.replicas.changed()
    }

    /// Bytes of the changes that its replicas keep for watches.
    #[must_use]
    pub fn history_bytes(&self) -> usize {
        self.replicas.history_bytes()
    }

    /// The failures that the cluster can bear, with the nodes that this one hears, and whose disks answer.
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

    /// The changes that the cluster is about to make by itself; `None` unless this node leads a cluster that can
    /// change.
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

    /// Whether the last turn left something to be applied or sent: another one should follow soon, with inputs or
    /// without.
    #[must_use]
    pub fn has_more(&self) -> bool {
        self.replicas.has_unfinished()
            || self.coordinator.has_replies()
            || self.snapshots.has_more()
            || !self.loopback.is_empty()
    }

    /// The room that puts leave on the disk, which the next run is to keep too.
    #[must_use]
    pub fn reserved_headroom(&self) -> SavedHeadroom {
        self.environment.pressure.disk.saved_headroom()
    }

    /// Whether the node may stop, and no client would gain if it waited: it leads no shard, or no other node takes its
    /// leaderships, all writes that were acknowledged early are committed, and it leaves no locks behind.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.coordinator.is_idle()
            && !self.replicas.iter().any(|replica| replica.needs_leader_transfer() || replica.has_uncommitted_async())
    }

    /// The first of the node's shards whose replica has not applied yet what was committed when the node came back, or
    /// what was committed an election timeout ago; `None` if all have caught up.
    #[must_use]
    pub fn lagging_shard(&self) -> Option<ShardId> {
        self.replicas.iter().find(|replica| !replica.has_caught_up()).map(Replica::shard)
    }

    /// Whether writes that were acknowledged early are not committed yet.
    #[must_use]
    pub fn has_undecided(&self) -> bool {
        self.replicas.iter().any(Replica::has_uncommitted_async)
    }

    /// An entry of a shard's log as it stands in memory, for checks from outside.
    #[must_use]
    pub fn entry(&self, shard: ShardId, index: LogIndex) -> Option<LogEntry> {
        self.replicas.get(shard)?.entry(index)
    }

    /// From now on [`Node::take_applied`] tells what is applied.
    pub fn watch_applied(&mut self) {
        self.environment.outbox.applied.watch();
    }

    /// The entries that were applied since the last call; none unless they are watched. They are kept until the caller
    /// takes them.
    #[must_use]
    pub fn take_applied(&mut self) -> Vec<AppliedEntry> {
        self.environment.outbox.applied.take()
    }

    /// The digest of a replica's whole state at its applied index, from a scan of all its records; `None` while the
    /// state is not proven. For checks from outside: it takes as long as the state is large.
    ///
    /// # Errors
    /// If the key index fails.
    pub fn state_digest(&self, shard: ShardId) -> Result<Option<Digest>, StoreError> {
        let Some(replica) = self.replicas.get(shard) else { return Ok(None) };
        let tree = Tree::new(self.environment.store.as_ref(), replica.id());
        replica.state().map(|state| state.digest_of_all(&tree)).transpose()
    }

    /// Damages a replica's state without an entry in its log; false if it has no proven state. For the simulator
    /// alone.
    #[doc(hidden)]
    pub fn corrupt_state(&mut self, shard: ShardId, random: u64) -> bool {
        self.replicas.corrupt_state(shard, random)
    }
}
