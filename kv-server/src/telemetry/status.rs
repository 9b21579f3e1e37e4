//! A node's status, captured in one turn of its event loop.

use std::sync::Arc;

use kv_core::{
    backup::BackupNotes,
    node::{NodeStatus, PlannerStatus, SettingSync, ShardStatus, SnapshotStatus},
    placement::Tolerance,
    policy::Policy,
    shard_map::Members,
    types::ShardId,
    users::UserStore,
};

use super::vitals::disruptions::Cause;

/// A snapshot of a node's status, produced by its event loop.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// The status of the kv-core node and its replicas, or `None` until the cluster is bootstrapped.
    pub(crate) node: Option<NodeStatus>,
    /// Whether the node only counts as slow because it is in a distant zone, and so has high network latency to its
    /// peers.
    pub(crate) is_distant: bool,
    /// The cause of each recent disruption (an election, restart or broken connection).
    pub(crate) disruptions: Vec<Cause>,
    /// The changes that the cluster plans to make automatically, such as repairs, splits and leader changes. Only set
    /// on the meta shard's leader.
    pub(crate) planner: Option<PlannerStatus>,
    /// Information about the last backup and the last restore. Only set on the meta shard's leader.
    pub(crate) backups: Option<BackupNotes>,
    /// Statistics about read snapshots: those that this node coordinates, and the shard state that it retains for
    /// snapshots.
    pub(crate) snapshots: SnapshotStatus,
    /// How many node and zone failures the cluster can tolerate, from this node's point of view.
    pub(crate) tolerance: Tolerance,
    /// The cluster's users and audit events, or `None` if the node has no replica of the meta shard, which stores them.
    pub(crate) user_store: Option<Arc<UserStore>>,
    /// The membership state and ongoing changes, such as moves and splits, according to the node's shard map.
    pub(crate) members: Members,
    /// Number of shards in the node's shard map.
    pub(crate) map_shards: usize,
    /// The cluster policy set by administrators, if the node has a replica of the meta shard.
    pub(crate) policy: Option<Policy>,
    /// The node's current values of the settings that can be changed at runtime, or `None` until the cluster is
    /// bootstrapped.
    pub(crate) settings: Option<SettingSync>,
    /// Whether the node is ready to serve requests.
    pub(crate) ready: bool,
    /// The shard of a replica that keeps the node from being ready, and the reason.
    pub(crate) unready_replica: Option<(ShardId, &'static str)>,
    /// Whether all of the node's replicas have caught up, so that a rolling restart can safely move on to the next
    /// node.
    pub(crate) caught_up: bool,
    /// The fraction of a CPU core that the event loop used over the last minute.
    pub(crate) loop_cores: f64,
    /// Number of events waiting for the next event loop turn.
    pub(crate) inbox_events: usize,
    /// Number of requests that were accepted but have no response yet.
    pub(crate) requests_outstanding: usize,
    /// Number of response bytes that clients have not read yet.
    pub(crate) unread_bytes: usize,
    /// Bytes of memory used by in-flight client requests, including partially received ones.
    pub(crate) request_bytes: usize,
    /// Number of messages queued for sending to peers.
    pub(crate) peer_queue_messages: usize,
    /// Memory used by the indexes of checkpoint files, in bytes.
    pub(crate) index_bytes: u64,
    /// The memory limit for the indexes of checkpoint files, in bytes.
    pub(crate) index_bytes_max: u64,
    /// Free space on the disk that holds the data directory, in bytes.
    pub(crate) disk_free_bytes: u64,
    /// Total size of the WAL segments, in bytes.
    pub(crate) log_bytes: u64,
    /// Number of WAL blocks written and synced since the node started.
    pub(crate) log_syncs: u64,
    /// Number of bytes written to the WAL since the node started.
    pub(crate) log_written_bytes: u64,
}

impl Report {
    /// Returns the status of the node's replicas, sorted by shard id.
    pub(crate) fn shards(&self) -> &[ShardStatus] {
        self.node.as_ref().map_or(&[], |node| &node.shards)
    }
}
