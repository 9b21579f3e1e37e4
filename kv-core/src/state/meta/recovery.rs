//! Rebuilds the cluster state after a recovery from quorum loss.

use std::collections::BTreeMap;

use super::{
    Changes, ClusterRow, ClusterState, KIND_DOWNTIME, KIND_HOST, KIND_REMOVED, KIND_ROW, KIND_SPLIT,
    RECOVERY_NODE_ID_BUMP, key,
};
use crate::model::{
    shard_map::{NodeDescription, ShardMap, Standing},
    types::{LogIndex, NodeId, RECOVERY_BUMP, ReplicaId, ShardId},
};

impl ClusterState {
    /// Replaces the cluster's nodes and replicas with those in `map`, the survivors of a recovery from quorum loss. All
    /// other nodes are marked as removed. Returns the nodes in `map` that are not in `nodes` yet.
    pub(in crate::state) fn recover(
        &mut self,
        map: &ShardMap,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) -> Vec<NodeDescription> {
        let is_left = |node: &NodeId| map.nodes.iter().any(|left| left.node == *node);

        // The recovery's map replaces all rows, which also cancels their plans.
        for shard in std::mem::take(&mut self.rows).into_keys() {
            changes.push((key(KIND_ROW, shard.0), None));
        }
        for row in &map.shards {
            let row = ClusterRow { row: row.clone(), reported_index: LogIndex(0), plan: None };
            changes.push(row.record());
            self.rows.insert(row.row.shard, row);
        }
        self.unmark_all_chosen(changes);

        // Each surviving node deletes its other replicas automatically.
        for replica in std::mem::take(&mut self.removed).into_keys() {
            changes.push((key(KIND_REMOVED, replica.0), None));
        }
        for node in std::mem::take(&mut self.downtimes).into_keys() {
            changes.push((key(KIND_DOWNTIME, node.0), None));
        }
        for shard in std::mem::take(&mut self.splits).into_keys() {
            changes.push((key(KIND_SPLIT, shard.0), None));
        }

        for node in nodes.keys().filter(|node| !is_left(node)) {
            self.record_member_state(*node, Standing::Removed, changes);
        }

        // A surviving node accepts replicas again, even if it was marked as dead or removed. A drain or removal in
        // progress continues.
        for node in map.nodes.iter().map(|node| node.node) {
            if matches!(self.member_state(node), Standing::Active | Standing::Dead | Standing::Removed) {
                self.record_member_state(node, Standing::Filling, changes);
            }
        }

        for member in std::mem::take(&mut self.hosts.0).into_keys() {
            changes.push((key(KIND_HOST, member.0), None));
        }
        for (member, host) in &map.members.hosts.0 {
            self.record_host(*member, *host, changes);
        }

        // The lost nodes may have allocated ids that this state has not seen, so bump the counters past them.
        let replicas = map.shards.iter().flat_map(|row| &row.replicas).map(|place| place.replica).max();
        let last_node = map.nodes.iter().map(|node| node.node).chain(nodes.keys().copied()).max();
        let last_node = self.last_node.max(last_node.unwrap_or_default());
        self.last_node = NodeId((last_node.0 / RECOVERY_NODE_ID_BUMP + 1) * RECOVERY_NODE_ID_BUMP);
        self.last_replica = ReplicaId(self.last_replica.max(replicas.unwrap_or_default()).0 + RECOVERY_BUMP);
        let last_shard = map.shards.last().map_or_default(|row| row.shard).max(self.last_shard);
        // A shard's id is the prefix of its session ids, so it can't be bumped as far as the other counters.
        self.last_shard = ShardId(last_shard.0 + map.members.level.shards_max() as u64);
        changes.push(self.counters());

        let is_new = |node: &&NodeDescription| !nodes.contains_key(&node.node);
        map.nodes.iter().filter(is_new).cloned().collect()
    }
}
