//! The planner's inputs other than the shard map: free disk space, shard sizes, and nodes that have long been
//! unreachable.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{
    shard_map::Arc,
    types::{NodeId, ShardId},
};

/// The size of a shard as of a checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardSize {
    /// Total size of the shard's user data in bytes.
    pub bytes: u64,
    /// The hash range that the size was measured for, or `None` if the size must not trigger a split. It is `None` if
    /// the size may still include data that an earlier split moved away, or if it isn't known whether a split would
    /// divide the data.
    pub arc: Option<Arc>,
}

/// A node's report of its free disk space and shard sizes, sent to the meta shard's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// How many more bytes of data the node's disk can hold.
    pub usable_free_bytes: u64,
    /// The sizes of the shards that the node leads.
    pub shards: Vec<(ShardId, ShardSize)>,
}

/// The cluster-wide measurements and settings that the planner needs in addition to the shard map. With the default
/// value, disk space is unlimited and no shard is split.
#[derive(Clone, Debug, Default)]
pub struct PlannerInput {
    /// How many more bytes of data each node can hold. A node without an entry has no limit.
    pub free_space: BTreeMap<NodeId, u64>,
    /// The data size of each shard in bytes, where known.
    pub bytes: BTreeMap<ShardId, u64>,
    /// The shards that have been above the split size for a while.
    pub oversized: BTreeSet<ShardId>,
    /// The nodes that have been unreachable for long enough to be declared dead, even if that is currently suspended,
    /// for example because repair is paused.
    pub long_unreachable: BTreeSet<NodeId>,
    /// Whether shards with more replicas than the replication factor should drop their extra replicas. True if an
    /// administrator set the replication factor explicitly.
    pub lowers_replicas: bool,
    /// Minimum number of data shards. The planner splits shards until the cluster has this many.
    pub shards_min: usize,
    /// Maximum number of data shards. The planner stops splitting once the cluster has this many.
    pub shards_max: usize,
    /// Whether leaders should be concentrated on a few nodes instead of spread across all nodes.
    pub gathers_leaders: bool,
    /// The hash of the name of the zone in which leaders should be placed, if one is configured.
    pub leader_zone: Option<u64>,
    /// The shards whose preferred leader was chosen by an operator, and which the planner must not reorder.
    pub operator_chosen_leaders: BTreeSet<ShardId>,
}

impl PlannerInput {
    pub(super) fn bytes_of(&self, shard: ShardId) -> u64 {
        self.bytes.get(&shard).copied().unwrap_or(0)
    }
}
