//! The shard map matches the actual state (specific to kv): once all moves have finished, each row in the meta shard
//! lists the same replicas as that shard's Raft configuration.
//!
//! Only the Raft group decides which replicas it has, and the row is updated afterwards. During a move, the row may lag
//! behind.

use kv_core::shard_map::ShardMap;

use crate::invariants::facts::groups::ConfigurationHistory;

/// The property name that failure reports use when the shard map disagrees with a Raft group's configuration.
pub const NAME: &str = "map is state";

/// Checks that each row of the shard map lists exactly the voters in that shard's latest Raft configuration.
///
/// # Errors
/// Returns a description of the first row that differs.
pub fn check(map: &ShardMap, groups: &ConfigurationHistory) -> Result<(), String> {
    for row in &map.shards {
        let Some(group) = groups.newest(row.shard) else {
            return Err(format!("the map has shard {}, and there is no such group", row.shard));
        };
        let mut listed = row.replicas.clone();
        listed.sort_unstable();
        if !group.voter_places().eq(listed.iter().copied()) {
            let voters: Vec<_> = group.voter_places().collect();
            return Err(format!("the row of shard {} has {listed:?}, and its group {voters:?}", row.shard));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_core::{
        shard_map::{ReplicaPlace, ShardRow},
        types::{Epoch, NodeId, ReplicaId, ShardId},
    };

    use super::*;
    use crate::invariants::facts::testing::configured;

    fn verdict(row: &[(u64, u64)], voters: &[u64]) -> Result<(), String> {
        let place = |(replica, node): &(u64, u64)| ReplicaPlace { replica: ReplicaId(*replica), node: NodeId(*node) };
        let replicas = row.iter().map(place).collect();
        let shards = vec![ShardRow { shard: ShardId(1), arc: None, epoch: Epoch(1), replicas }];
        let mut groups = ConfigurationHistory::default();
        groups.observe(&configured(1, voters));
        check(&ShardMap { shards, ..ShardMap::default() }, &groups)
    }

    #[test]
    fn a_row_with_the_groups_voters_is_accepted_in_any_order() {
        assert_eq!(verdict(&[(3, 3), (1, 1), (2, 2)], &[1, 2, 3]), Ok(()));
    }

    #[test]
    fn a_row_with_other_replicas_is_rejected() {
        verdict(&[(1, 1), (2, 2)], &[1, 2, 3]).unwrap_err();
        verdict(&[(1, 1), (2, 2), (4, 4)], &[1, 2, 3]).unwrap_err();
        verdict(&[(1, 1), (2, 2), (3, 4)], &[1, 2, 3]).unwrap_err();
        let mut other = ConfigurationHistory::default();
        other.observe(&configured(1, &[1]));
        let row = ShardRow { shard: ShardId(2), arc: None, epoch: Epoch(1), replicas: Vec::new() };
        check(&ShardMap { shards: vec![row], ..ShardMap::default() }, &other).unwrap_err();
    }
}
