//! Remembers which node leads each shard, so that single calls can be forwarded without asking the core first.
//!
//! If the shard has a replica here, the replica reports each change; a leader that it no longer hears is forgotten, so
//! that no call waits for a dead node. For other shards the last result counts. Either may be outdated, which costs one
//! refused request. There is at most one entry for each shard.

use std::{collections::BTreeMap, sync::Mutex};

use kv_core::types::{NodeId, ShardId};

use crate::support::locks::lock;

/// Known leaders, except this node itself.
#[derive(Debug, Default)]
pub(crate) struct KnownLeaders {
    known: Mutex<BTreeMap<ShardId, NodeId>>,
}

impl KnownLeaders {
    /// A replica here reports that it leads, or whom it knows as the leader.
    pub(crate) fn record_replica_report(&self, shard: ShardId, leads_here: bool, leader: Option<NodeId>) {
        let mut known = lock(&self.known);
        match leader.filter(|_| !leads_here) {
            Some(leader) => known.insert(shard, leader),
            None => known.remove(&shard),
        };
    }

    /// Notes whether a node answered as the leader of a shard that has no replica here.
    pub(crate) fn record_response(&self, shard: ShardId, node: NodeId, answered: bool) {
        let mut known = lock(&self.known);
        if answered {
            known.insert(shard, node);
        } else if known.get(&shard) == Some(&node) {
            known.remove(&shard);
        }
    }

    /// The node that leads the shard, if it is another one.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        lock(&self.known).get(&shard).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(3);

    #[test]
    fn a_leader_is_forgotten_when_the_replica_no_longer_hears_it() {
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
    fn only_the_failed_leader_is_forgotten() {
        let leaders = KnownLeaders::default();
        leaders.record_response(SHARD, NodeId(2), true);
        leaders.record_response(SHARD, NodeId(3), false);
        assert_eq!(leaders.leader_of(SHARD), Some(NodeId(2)));
        leaders.record_response(SHARD, NodeId(2), false);
        assert_eq!(leaders.leader_of(SHARD), None);
    }
}
