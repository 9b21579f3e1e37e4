//! The changes that a cluster is about to make automatically, and what they are waiting for.

use std::collections::BTreeMap;

use kv_core::{
    cluster_settings::REPAIR_MINUTES_DEFAULT,
    types::{NodeId, ShardId},
};
use kv_proto::v1;

use crate::admin::format::count;

/// The changes that a cluster is about to make automatically, as reported by the meta shard's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outlook {
    /// The unresponsive nodes, each with the number of minutes it was unresponsive during the last hour.
    pub silent: BTreeMap<NodeId, u32>,
    /// Number of unresponsive minutes within an hour after which a node is replaced.
    pub repair_minutes: u32,
    /// The reason unresponsive nodes are currently not being replaced, if any.
    pub hold: Option<RepairHold>,
    /// The size in bytes above which a shard is split, or `None` if shards are not split by size.
    pub split_bytes: Option<u64>,
    /// The shards that are larger than `split_bytes`.
    pub oversized: Vec<ShardId>,
    /// Minimum number of shards. The cluster splits shards until it has this many.
    pub shards_min: u64,
    /// Whether shard leaders are concentrated on a few nodes instead of being spread over all nodes.
    pub gathers_leaders: bool,
    /// Whether the cluster may still reassign preferred leaders.
    pub is_reordering: bool,
}

/// The reason a cluster is currently not replacing unresponsive nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RepairHold {
    /// The cluster is not replacing unresponsive nodes because it is already replacing another node.
    Replacing,
    /// All nodes in a zone are unresponsive.
    ZoneSilent,
    /// Multiple nodes are unresponsive, and they make up more than a fifth of the cluster.
    ManySilent,
    /// An operator paused the replacement of unresponsive nodes with the `repair-paused` setting.
    Paused,
}

impl Outlook {
    pub(crate) fn new(reported: &v1::Outlook) -> Self {
        Self {
            silent: reported.silent.iter().map(|silent| (NodeId(silent.node), silent.minutes)).collect(),
            hold: match reported.hold() {
                v1::RepairHold::Unspecified => None,
                v1::RepairHold::Replacing => Some(RepairHold::Replacing),
                v1::RepairHold::ZoneSilent => Some(RepairHold::ZoneSilent),
                v1::RepairHold::ManySilent => Some(RepairHold::ManySilent),
                v1::RepairHold::Paused => Some(RepairHold::Paused),
            },
            split_bytes: Some(reported.split_bytes).filter(|bytes| *bytes > 0),
            oversized: reported.oversized.iter().copied().map(ShardId).collect(),
            repair_minutes: if reported.repair_minutes == 0 { REPAIR_MINUTES_DEFAULT } else { reported.repair_minutes },
            shards_min: reported.shards_min,
            gathers_leaders: reported.gathers_leaders,
            is_reordering: reported.is_reordering,
        }
    }

    /// Describes how long a node has been unresponsive and whether it will be replaced. Returns `None` if the node is
    /// not listed as unresponsive.
    pub(super) fn describe_unresponsive(&self, node: NodeId, takes_replicas: bool) -> Option<String> {
        let downtime = match *self.silent.get(&node)? {
            0 => "under a minute".to_owned(),
            minutes => format!("{} of the last hour", count(minutes.into(), "minute")),
        };
        let limit = count(self.repair_minutes.into(), "minute");
        let consequence = match self.hold {
            _ if !takes_replicas => "",
            None => &format!("; after {limit}, its replicas move to other nodes, if any can take them"),
            Some(RepairHold::Paused) => "; repairs wait for `kv config unset repair-paused`",
            Some(RepairHold::Replacing) => "; its repair waits for that of another node",
            Some(RepairHold::ZoneSilent) => "; a whole zone is down, so only `kv node remove` replaces it",
            Some(RepairHold::ManySilent) => "; many nodes are down, so only `kv node remove` replaces it",
        };
        Some(format!("node {node} has been down for {downtime}{consequence}"))
    }
}
