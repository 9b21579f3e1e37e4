//! In the quiet phase, each shard's preferred leader matches the cluster settings (specific to kv), unless an operator
//! chose a different one.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    cluster_settings::{ClusterSettings, Setting, zone_hash},
    shard_map::{ShardMap, ShardRow},
    types::{NodeId, ShardId},
};

/// The property name that failure reports use when leader placement doesn't match the cluster settings.
pub const NAME: &str = "in quiet, leaders are where the settings put them";

/// Checks that each shard's preferred leader matches the cluster settings, assuming that all nodes have the same
/// weight. A shard is skipped if an operator picked its leader (it is in `chosen`), or if `serves` returns false for
/// any of its nodes.
///
/// # Errors
/// Returns a description of a shard that should prefer a different node.
pub fn check(
    map: &ShardMap,
    settings: &ClusterSettings,
    chosen: &BTreeSet<ShardId>,
    serves: impl Fn(NodeId) -> bool,
) -> Result<(), String> {
    let rows = &map.shards[1..];
    let prefers = |node: NodeId| rows.iter().filter(|row| row.preferred_leader() == Some(node)).count();
    let is_in_zone = |node: NodeId| settings.get(Setting::LeaderZone) == Some(zone_hash(map.zone_of(node)));
    let is_checked = |row: &&ShardRow| !chosen.contains(&row.shard) && row.nodes().into_iter().all(&serves);

    // Used if leaders are gathered on one node: for each pair of nodes, the first shard that prefers the first node
    // over the second.
    let mut outranks = BTreeMap::new();
    for row in rows.iter().filter(is_checked) {
        let shard = row.shard;
        let leader = row.replicas[0].node;
        for other in row.nodes().into_iter().skip(1) {
            if is_in_zone(other) != is_in_zone(leader) {
                if is_in_zone(other) {
                    return Err(format!("shard {shard} prefers node {leader} to node {other} of the leader zone"));
                }
            } else if settings.gathers_leaders() {
                outranks.entry((leader, other)).or_insert(shard);
                if let Some(contrary) = outranks.get(&(other, leader)) {
                    return Err(format!(
                        "shard {shard} prefers node {leader} to {other}, and shard {contrary} does not"
                    ));
                }
            } else if prefers(leader) >= prefers(other) + 2 {
                let counts = [leader, other].map(prefers);
                return Err(format!("shard {shard} prefers node {leader} to {other}, which lead {counts:?} shards"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_core::testing::bootstrap_record;

    use super::*;

    fn led_by(leaders: [u64; 3]) -> ShardMap {
        let mut map = bootstrap_record(3, 3, 3).layout();
        map.nodes[0].zone = "near".to_owned();
        for (row, leader) in map.shards[1..].iter_mut().zip(leaders) {
            row.replicas.sort_by_key(|place| place.node != NodeId(leader));
        }
        map
    }

    #[test]
    fn misplaced_leaders_are_rejected() {
        let [spread, mut gathered, mut near] = [ClusterSettings::default(); 3];
        gathered.set(Setting::Leaders, Some(1));
        near.set(Setting::LeaderZone, Some(zone_hash("near")));

        for (settings, right, wrong) in
            [(spread, [1, 2, 3], [1, 2, 2]), (gathered, [2, 2, 2], [2, 2, 3]), (near, [1, 1, 1], [1, 1, 2])]
        {
            let none = BTreeSet::new();
            assert_eq!(check(&led_by(right), &settings, &none, |_| true), Ok(()));
            check(&led_by(wrong), &settings, &none, |_| true).unwrap_err();

            let chosen = BTreeSet::from([ShardId(2), ShardId(3)]);
            assert_eq!(check(&led_by(wrong), &settings, &chosen, |_| true), Ok(()));
        }
    }
}
