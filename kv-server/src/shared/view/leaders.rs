//! Caches which node leads each shard, so that unary calls can be forwarded without consulting the core first.
//!
//! If the shard has a local replica, that replica reports every leader change. When it loses contact with the leader,
//! the entry is removed, so that calls don't wait for a dead node. For other shards, the entry is based on the most
//! recent response. Either source can be stale, which costs one rejected request. There is at most one entry per shard.

use std::{collections::BTreeMap, sync::Mutex};

use kv_core::types::{NodeId, ShardId};

use crate::support::locks::lock;

/// A cache of each shard's leader, for shards that are led by other nodes.
#[derive(Debug, Default)]
pub(crate) struct KnownLeaders {
    known: Mutex<BTreeMap<ShardId, NodeId>>,
}

impl KnownLeaders {
    /// Updates the cached leader of `shard` from a report by the local replica. The entry is removed if that replica is
    /// the leader itself (`leads_here`) or knows of no leader.
    pub(crate) fn record_replica_report(&self, shard: ShardId, leads_here: bool, leader: Option<NodeId>) {
        let mut known = lock(&self.known);
        match leader.filter(|_| !leads_here) {
            Some(leader) => known.insert(shard, leader),
            None => known.remove(&shard),
        };
    }

    /// Updates the cached leader of a shard that has no local replica, after a request to `node`. If `answered` is set,
    /// `node` responded as the leader and is cached. If not, `node` is no longer cached as that shard's leader.
    pub(crate) fn record_response(&self, shard: ShardId, node: NodeId, answered: bool) {
        let mut known = lock(&self.known);
        if answered {
            known.insert(shard, node);
        } else if known.get(&shard) == Some(&node) {
            known.remove(&shard);
        }
    }

    /// Returns the cached leader of `shard`, or `None` if the leader is unknown or is this node.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        lock(&self.known).get(&shard).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(3);

    #[test]
    fn a_leader_is_evicted_when_the_replica_loses_contact_with_it() {
        let leaders = KnownLeaders::default();
        leaders.record_replica_report(SHARD, false, Some(NodeId(2)));
        assert_eq!(leaders.leader_of(SHARD), Some(NodeId(2)));
        leaders.record_replica_report(SHARD, false, None);
        assert_eq!(leaders.leader_of(SHARD), None);
        leaders.record_replica_report(SHARD, false, Some(NodeId(3)));
        leaders.record_replica_report(SHARD, true, Some(NodeId(1)));
        assert_eq!(leaders.leader_of(SHARD), None, "this node asks itself first in any case");
    }

    #[test]
    fn only_the_failed_leader_is_evicted() {
        let leaders = KnownLeaders::default();
        leaders.record_response(SHARD, NodeId(2), true);
        leaders.record_response(SHARD, NodeId(3), false);
        assert_eq!(leaders.leader_of(SHARD), Some(NodeId(2)));
        leaders.record_response(SHARD, NodeId(2), false);
        assert_eq!(leaders.leader_of(SHARD), None);
    }
}
