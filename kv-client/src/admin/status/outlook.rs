//! The changes that a cluster is about to make by itself, and the things that they wait for.

use std::collections::BTreeMap;

use kv_core::{
    cluster_settings::REPAIR_MINUTES_DEFAULT,
    types::{NodeId, ShardId},
};
use kv_proto::v1;

/// The changes that a cluster is about to make by itself, as the leader of its meta shard sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outlook {
    /// The nodes that are not heard, with their silent minutes within the last hour.
    pub silent: BTreeMap<NodeId, u32>,
    /// The silent minutes at which a node is replaced.
    pub repair_minutes: u32,
    /// The reason why none of them is replaced for now.
    pub hold: Option<RepairHold>,
    /// The size beyond which a shard is split; `None` if none is.
    pub split_bytes: Option<u64>,
    /// The shards that are larger.
    pub oversized: Vec<ShardId>,
    /// Shards are split until there are so many.
    pub shards_min: u64,
    /// Whether the leaders are gathered on few nodes, not spread over all.
    pub gathers_leaders: bool,
    /// Whether preferred leaders may still change.
    pub is_reordering: bool,
}

/// The reason why a cluster replaces no silent node for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RepairHold {
    /// Another node is being replaced.
    Replacing,
    /// All nodes of a zone are silent.
    ZoneSilent,
    /// More than a fifth of the nodes are silent, and more than one.
    ManySilent,
    /// The setting `repair-paused` is on.
    Paused,
}

impl Outlook {
    pub(crate) fn new(told: &v1::Outlook) -> Self {
        Self {
            silent: told.silent.iter().map(|silent| (NodeId(silent.node), silent.minutes)).collect(),
            hold: match told.hold() {
                v1::RepairHold::Unspecified => None,
                v1::RepairHold::Replacing => Some(RepairHold::Replacing),
                v1::RepairHold::ZoneSilent => Some(RepairHold::ZoneSilent),
                v1::RepairHold::ManySilent => Some(RepairHold::ManySilent),
                v1::RepairHold::Paused => Some(RepairHold::Paused),
            },
            split_bytes: Some(told.split_bytes).filter(|bytes| *bytes > 0),
            oversized: told.oversized.iter().copied().map(ShardId).collect(),
            repair_minutes: if told.repair_minutes == 0 { REPAIR_MINUTES_DEFAULT } else { told.repair_minutes },
            shards_min: told.shards_min,
            gathers_leaders: told.gathers_leaders,
            is_reordering: told.is_reordering,
        }
    }

    /// A sentence about a node that has been silent.
    pub(super) fn describe_unresponsive(&self, node: NodeId, takes_replicas: bool) -> Option<String> {
        let minutes = self.silent.get(&node)?;
        let fate = match self.hold {
            _ if !takes_replicas => "",
            None => &format!("; at {} its replicas are made anew where other nodes can take them", self.repair_minutes),
            Some(RepairHold::Paused) => "; repairs wait for `kv config unset repair-paused`",
            Some(RepairHold::Replacing) => "; its repair waits for that of another node",
            Some(RepairHold::ZoneSilent) => "; a whole zone is silent, so only `kv node remove` replaces it",
            Some(RepairHold::ManySilent) => "; many nodes are silent, so only `kv node remove` replaces it",
        };
        Some(format!("node {node} has been silent for {minutes} of the last 60 minutes{fate}"))
    }
}
