//! The status of a node as of one turn.

use std::sync::Arc;

use kv_core::{
    node::{NodeStatus, PlannerStatus, ShardStatus},
    placement::Tolerance,
    shard_map::Members,
    types::ShardId,
    users::Ledger,
};

/// The status that the event loop reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// Status of the core; `None` until the cluster is founded.
    pub(crate) node: Option<NodeStatus>,
    /// At the leader of the meta shard: the changes that the cluster is about to make by itself.
    pub(crate) outlook: Option<PlannerStatus>,
    /// The failures that the cluster can bear, as this node sees it.
    pub(crate) tolerance: Tolerance,
    /// Users and acts, if the node has a replica of the meta shard.
    pub(crate) ledger: Option<Arc<Ledger>>,
    /// The changes of members that the node's map shows.
    pub(crate) members: Members,
    /// Whether the node serves requests.
    pub(crate) ready: bool,
    /// Whether all its replicas have caught up, so that the next node may be stopped.
    pub(crate) caught_up: bool,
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

/// Decides whether a node is ready.
///
/// A node becomes ready when all its replicas serve and have caught up. It stays ready as long as any replica serves.
/// Otherwise a load balancer would remove a node for each election or lagging replica, and would soon have none left.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    has_been_ready: bool,
}

impl Readiness {
    /// Why the node is not ready; `None` if it is. `lagging` is a shard whose replica here has not caught up.
    pub(crate) fn check(
        &mut self,
        shards: &[ShardStatus],
        lagging: Option<ShardId>,
        has_addresses: bool,
    ) -> Option<String> {
        if self.has_been_ready && shards.iter().any(|shard| problem(shard).is_none()) {
            return None;
        }
        let serves_not = shards.iter().find_map(|shard| Some((shard.shard, problem(shard)?)));
        let lags = || lagging.map(|shard| (shard, "has not caught up yet"));
        let unready = match serves_not.or_else(lags) {
            Some((shard, what)) => Some(format!("the replica of shard {shard} {what}")),
            None => (!has_addresses).then(|| "the map lacks addresses of nodes".to_owned()),
        };
        self.has_been_ready |= unready.is_none();
        unready
    }
}

/// Why a replica does not serve.
fn problem(shard: &ShardStatus) -> Option<&'static str> {
    if shard.quarantined {
        Some("is out of service")
    } else if !shard.live {
        Some("has not proven its state yet")
    } else if shard.disputed {
        Some("disagrees with others about its state, and no majority agrees")
    } else if shard.leader.is_none() {
        Some("knows no leader")
    } else {
        None
    }
}
