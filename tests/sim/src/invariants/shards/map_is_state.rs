//! The map is the state (ours): once nothing moves, each row of the meta shard names the replicas that the shard's own
//! group has.
//!
//! A group alone decides which replicas it has, and the row follows. While replicas move, a row may be behind its group.

use kv_core::shard_map::ShardMap;

use crate::invariants::facts::groups::ConfigurationHistory;

/// The name of the property.
pub const NAME: &str = "map is state";

/// Compares the rows of a map with the groups.
///
/// # Errors
/// The first row that differs from its group.
pub fn check(map: &ShardMap, groups: &ConfigurationHistory) -> Result<(), String> {
    for row in &map.shards {
        let Some(group) = groups.newest(row.shard) else {
            return Err(format!("the map has shard {}, and there is no such group", row.shard));
        };
        let mut told = row.replicas.clone();
        told.sort_unstable();
        if !group.voter_places().eq(told.iter().copied()) {
            let voters: Vec<_> = group.voter_places().collect();
            return Err(format!("the row of shard {} has {told:?}, and its group {voters:?}", row.shard));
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
    fn a_row_with_the_groups_voters_is_good_in_any_order() {
        assert_eq!(verdict(&[(3, 3), (1, 1), (2, 2)], &[1, 2, 3]), Ok(()));
    }

    #[test]
    fn a_row_with_others_is_bad() {
        verdict(&[(1, 1), (2, 2)], &[1, 2, 3]).unwrap_err();
        verdict(&[(1, 1), (2, 2), (4, 4)], &[1, 2, 3]).unwrap_err();
        verdict(&[(1, 1), (2, 2), (3, 4)], &[1, 2, 3]).unwrap_err();
        let mut other = ConfigurationHistory::default();
        other.observe(&configured(1, &[1]));
        let row = ShardRow { shard: ShardId(2), arc: None, epoch: Epoch(1), replicas: Vec::new() };
        check(&ShardMap { shards: vec![row], ..ShardMap::default() }, &other).unwrap_err();
    }
}
