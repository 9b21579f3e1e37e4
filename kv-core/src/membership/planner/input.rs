//! The facts that the planner needs besides the map: room on disks, sizes of shards, and long silence.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{
    shard_map::Arc,
    types::{NodeId, ShardId},
};

/// The size of a shard at a checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardSize {
    /// Bytes of the users' entries.
    pub bytes: u64,
    /// The arc that has all these entries; `None` while some may be left of a shard that was split off, or while a
    /// split is not known to part them.
    pub arc: Option<Arc>,
}

/// The report of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes of data for which its disk has room.
    pub usable_free_bytes: u64,
    /// The shards that it leads.
    pub shards: Vec<(ShardId, ShardSize)>,
}

/// The facts about all nodes and shards. By the default there is room for everything, and nothing is split.
#[derive(Clone, Debug, Default)]
pub struct PlannerInput {
    /// Bytes of data for which a node has room; without an entry there is no limit.
    pub free_space: BTreeMap<NodeId, u64>,
    /// Bytes of data in each shard, as far as they are known.
    pub bytes: BTreeMap<ShardId, u64>,
    /// Shards that have been too large for a while.
    pub oversized: BTreeSet<ShardId>,
    /// Nodes that have been silent for long enough to be declared dead, whether or not a hold prevents that.
    pub long_unreachable: BTreeSet<NodeId>,
    /// An administrator has set the number of replicas, so a shard with more gives them up.
    pub lowers_replicas: bool,
    /// Shards are split until there are so many.
    pub shards_min: usize,
    /// No shard is split once there are so many.
    pub shards_max: usize,
    /// The leaders are gathered on few nodes, not spread over all.
    pub gathers_leaders: bool,
    /// The hash of the zone whose nodes should lead.
    pub leader_zone: Option<u64>,
    /// Shards whose preferred leader an operator has chosen.
    pub operator_chosen_leaders: BTreeSet<ShardId>,
}

impl PlannerInput {
    pub(super) fn bytes_of(&self, shard: ShardId) -> u64 {
        self.bytes.get(&shard).copied().unwrap_or(0)
    }
}
