//! Incremental shard map updates. A map is sent as a diff against an older version, so that an update's size is
//! proportional to the change.
//!
//! For each shard row and node description, a node records the map version at which it saw it change. It can therefore
//! compute the diff since any version starting from its first map, even a version that it skipped.
//!
//! Invariant: applying a diff either reproduces the sender's map or fails. A row never returns to an earlier value,
//! since its epoch only increases. A node description can, so the diff includes a hash of all descriptions.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use crate::model::{
    leap::LEAP_MIN,
    level::Level,
    shard_map::{NodeDescription, ShardMap, Standing},
    types::{MapVersion, NodeId, ShardId},
};

/// A diff that updates an older shard map to a newer version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapChanges {
    /// The oldest map version to which this diff can be applied.
    pub since: MapVersion,
    /// The new shard map, with the unchanged nodes and rows omitted.
    pub changed: ShardMap,
    /// The hash of all node descriptions in the new map, used to verify the result of applying the diff.
    pub nodes_hash: u64,
}

impl MapChanges {
    /// Applies the diff to `map`, and returns the new map. Returns `None` if the diff doesn't apply, in which case the
    /// full map is needed.
    pub(super) fn applied_to(&self, map: ShardMap) -> Option<ShardMap> {
        if map.version < self.since {
            return None;
        }
        let ShardMap { version, nodes, shards, mut members } = self.changed.clone();

        // The diff only lists the nodes and hosts that changed. So merge both with the old lists, and use the member
        // states to drop the removed nodes.
        members.hosts.0.extend(map.members.hosts.0);
        members.hosts.0.retain(|member, _| self.changed.members.standing(*member) != Standing::Removed);
        let mut nodes = merged(map.nodes, nodes, |node| node.node.0);
        nodes.retain(|node| members.standing(node.node) != Standing::Removed);
        let shards = merged(map.shards, shards, |row| row.shard.0);
        (hash(&nodes) == self.nodes_hash).then_some(ShardMap { version, nodes, shards, members })
    }
}

/// Merges two lists into one that is sorted by id. An item in `new` replaces the item with the same id in `old`.
fn merged<T>(old: Vec<T>, mut new: Vec<T>, id: impl Fn(&T) -> u64) -> Vec<T> {
    // The sort is stable and `dedup` keeps the first of equal items, so the new items must come first.
    new.extend(old);
    new.sort_by_key(&id);
    new.dedup_by_key(|item| id(item));
    new
}

fn hash(nodes: &[NodeDescription]) -> u64 {
    let mut bytes = Vec::new();
    nodes.iter().for_each(|node| node.encode(&mut bytes));
    xxh3_64(&bytes)
}

/// Tracks the map version at which each shard row and node description last changed, for computing shard map diffs.
#[derive(Clone, Debug)]
pub(super) struct MapHistory {
    /// The map version at which tracking began. Changes up to and including this version are unknown.
    first: MapVersion,
    rows: BTreeMap<ShardId, MapVersion>,
    nodes: BTreeMap<NodeId, MapVersion>,
}

impl MapHistory {
    pub(super) fn new(first: MapVersion) -> Self {
        Self { first, rows: BTreeMap::new(), nodes: BTreeMap::new() }
    }

    /// Returns a copy of this history that also records the differences between the `old` and `new` shard maps. If a
    /// recovery from quorum loss lies between the two maps, returns an empty history instead.
    pub(super) fn after(&self, old: &ShardMap, new: &ShardMap) -> Self {
        // The versions that a recovery skips belong to the lost cluster, whose maps may have had different rows.
        if new.version.0.abs_diff(old.version.0) >= LEAP_MIN || new.recoveries() != old.recoveries() {
            return Self::new(new.version);
        }
        let mut history = self.clone();
        let rows = new.shards.iter().filter(|row| old.row(row.shard) != Some(row));
        history.rows.extend(rows.map(|row| (row.shard, new.version)));
        history.nodes.retain(|node, _| new.node(*node).is_some());
        let nodes = new.nodes.iter().filter(|node| old.node(node.node) != Some(node));
        history.nodes.extend(nodes.map(|node| (node.node, new.version)));
        history
    }

    /// Returns the diff from version `since` to `map`, which must be the newest shard map. Returns `None` if the
    /// history doesn't reach back that far, or if the cluster is at feature level 1. Also returns `None` if `since` is
    /// 0, which may mean that the receiver has no map at all.
    pub(super) fn changes(&self, map: &ShardMap, since: MapVersion) -> Option<MapChanges> {
        if since < self.first || since == MapVersion(0) || map.members.level < Level::MEMBERS {
            return None;
        }
        let nodes = self.nodes.iter().filter(|(_, at)| **at > since).filter_map(|(node, _)| map.node(*node));
        let rows = self.rows.iter().filter(|(_, at)| **at > since).filter_map(|(shard, _)| map.row(*shard));
        let nodes = nodes.cloned().collect();
        let shards = rows.cloned().collect();
        let mut changed = ShardMap { version: map.version, nodes, shards, members: map.members.clone() };
        // A member never changes hosts, so its host is only sent along with its description.
        changed.members.hosts.0.retain(|member, _| self.nodes.get(member).is_some_and(|at| *at > since));
        Some(MapChanges { since, changed, nodes_hash: hash(&map.nodes) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{membership::bootstrap::tests::record, model::shard_map::CheckedMap};

    /// Returns shard maps with versions 1 to 6, each of which changes one more row.
    fn maps() -> Vec<ShardMap> {
        let mut map = record(4, 8, 3).layout();
        map.members.level = Level::MEMBERS;
        let next = |version: usize| {
            map.version = MapVersion(version as u64);
            map.shards[version].epoch = map.shards[version].epoch.next();
            map.clone()
        };
        (1..=6).map(next).collect()
    }

    fn seen(maps: &[&ShardMap]) -> CheckedMap {
        let mut checked = CheckedMap::new(maps[0].clone()).unwrap();
        maps[1..].iter().for_each(|map| assert_eq!(checked.take_map(map), Ok(true)));
        checked
    }

    #[test]
    fn changes_give_the_map_from_versions_that_the_sender_skipped() {
        let maps = maps();
        let sender = seen(&[&maps[1], &maps[4], &maps[5]]);
        for map in &maps[1..] {
            let changes = sender.changes_since(map.version).unwrap();
            assert_eq!(seen(&[map]).with_changes(&changes).as_ref(), Some(&maps[5]));
        }
        let last = sender.changes_since(maps[4].version).unwrap();
        assert_eq!((last.changed.nodes.len(), last.changed.shards.len()), (0, 1));
        assert_eq!(seen(&[&maps[3]]).with_changes(&last), None, "a change in between is missing");
        assert_eq!(sender.changes_since(maps[0].version), None, "older than the sender's first map");
    }

    #[test]
    fn changes_name_only_the_hosts_of_new_members() {
        let mut maps = maps();
        for (version, members) in [(0, &[5][..]), (1, &[5, 6]), (2, &[6])] {
            let map = &mut maps[version];
            for node in members.iter().copied().map(NodeId) {
                map.nodes.push(NodeDescription { node, ..map.nodes[0].clone() });
                map.members.hosts.0.insert(node, NodeId(1));
            }
        }
        maps[2].members.standings.insert(NodeId(5), Standing::Removed);
        for (pair, named) in maps.windows(2).zip([1, 0]) {
            let changes = seen(&[&pair[0], &pair[1]]).changes_since(pair[0].version).unwrap();
            assert_eq!(changes.changed.members.hosts.0.len(), named);
            assert_eq!(seen(&[&pair[0]]).with_changes(&changes).as_ref(), Some(&pair[1]));
        }
    }

    #[test]
    fn an_address_that_changed_forth_and_back_is_noticed() {
        let mut maps = maps();
        maps[1].nodes[0].client_address = "elsewhere:1".to_owned();
        let changes = seen(&[&maps[0], &maps[2]]).changes_since(maps[1].version).unwrap();
        assert_eq!(seen(&[&maps[1]]).with_changes(&changes), None);
    }

    #[test]
    fn a_diff_ignores_rows_taken_from_errors() {
        let maps = maps();
        let mut receiver = seen(&[&maps[0]]);
        let mut halved = maps[5].shards[6].clone();
        halved.arc.as_mut().unwrap().last.0 -= 1_000;
        assert_eq!(receiver.take_row(&halved), Ok(true));
        let changes = seen(&[&maps[0], &maps[1]]).changes_since(maps[0].version).unwrap();
        assert_eq!(receiver.with_changes(&changes).as_ref(), Some(&maps[1]));
    }

    #[test]
    fn no_diff_spans_a_recovery_with_a_small_bump() {
        let mut maps = maps();
        maps[1].version.0 += 1_000;
        maps[1].shards.iter_mut().for_each(|row| row.epoch.0 += crate::model::types::RECOVERY_BUMP);
        assert_eq!(seen(&[&maps[0], &maps[1]]).changes_since(maps[3].version), None);
    }

    #[test]
    fn no_diff_spans_a_recovery() {
        let mut maps = maps();
        maps[1].version.0 += LEAP_MIN;
        assert_eq!(seen(&[&maps[0], &maps[1]]).changes_since(maps[3].version), None);
    }
}
