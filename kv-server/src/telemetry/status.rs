//! The status of a node as of one turn.

use std::sync::Arc;

use kv_core::{
    backup::BackupNotes,
    node::{NodeStatus, PlannerStatus, SettingSync, ShardStatus, SnapshotStatus},
    placement::Tolerance,
    policy::Policy,
    shard_map::Members,
    users::UserStore,
};

use super::vitals::disruptions::Cause;

/// The status that the event loop reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// Status of the core; `None` until the cluster is founded.
    pub(crate) node: Option<NodeStatus>,
    /// Whether the node is slow only because its zone is far from the others.
    pub(crate) is_distant: bool,
    /// The cause of each recent disruption.
    pub(crate) disruptions: Vec<Cause>,
    /// At the leader of the meta shard: the changes that the cluster is about to make by itself.
    pub(crate) planner: Option<PlannerStatus>,
    /// At that leader too: the last backup and the last restore.
    pub(crate) backups: Option<BackupNotes>,
    /// The snapshots that the node coordinates or pins.
    pub(crate) snapshots: SnapshotStatus,
    /// The failures that the cluster can bear, as this node sees it.
    pub(crate) tolerance: Tolerance,
    /// Users and audit events, if the node has a replica of the meta shard.
    pub(crate) user_store: Option<Arc<UserStore>>,
    /// The changes of members that the node's map shows.
    pub(crate) members: Members,
    /// The number of shards on that map.
    pub(crate) map_shards: usize,
    /// The standing decisions of administrators, if the node has a replica of the meta shard.
    pub(crate) policy: Option<Policy>,
    /// The settings that can change; `None` until the cluster is founded.
    pub(crate) settings: Option<SettingSync>,
    /// Whether the node serves requests.
    pub(crate) ready: bool,
    /// Whether all its replicas have caught up, so that the next node may be stopped.
    pub(crate) caught_up: bool,
    /// The share of a core that the event loop used in the last minute.
    pub(crate) loop_cores: f64,
    /// Events that wait for a turn.
    pub(crate) inbox_events: usize,
    /// Requests that are not answered yet.
    pub(crate) requests_outstanding: usize,
    /// Bytes of responses that clients have not read.
    pub(crate) unread_bytes: usize,
    /// Bytes of open calls and incomplete messages.
    pub(crate) request_bytes: usize,
    /// Messages in the queues to peers.
    pub(crate) peer_queue_messages: usize,
    /// Memory of the indexes of checkpoint files.
    pub(crate) index_bytes: u64,
    /// The limit of that memory.
    pub(crate) index_bytes_max: u64,
    /// Free bytes on the disk of the data directory.
    pub(crate) disk_free_bytes: u64,
    /// Size of the log's segments in bytes.
    pub(crate) log_bytes: u64,
    /// Blocks of the log that were written and synced since the node started.
    pub(crate) log_syncs: u64,
    /// Bytes of these blocks.
    pub(crate) log_written_bytes: u64,
}

impl Report {
    /// Status of the replicas, ascending by shard.
    pub(crate) fn shards(&self) -> &[ShardStatus] {
        self.node.as_ref().map_or(&[], |node| &node.shards)
    }
}
