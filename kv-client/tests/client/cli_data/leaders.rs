//! Tests the `leaders` and `leader-zone` settings, and how `kv status` reports their effect.

use serde_json::Value;

use super::*;

/// Starts a cluster with three shards on three nodes, each node in its own zone. The nodes are configured to start
/// leadership transfers within a second.
fn three_zones() -> Cluster {
    let cluster = Cluster::of(TestCluster::start_with(3, None, |config| {
        config.shards = 3;
        config.zone = ["east", "west", "north"][config.node.0 as usize - 1].to_owned();
        config.settings.hand_over_ticks = 10;
        config.settings.hand_over_pause_ticks = 10;
    }));

    // Disable slow-node detection. On a busy machine a node could be flagged as slow, and would then lead no shards.
    set(&cluster, "slow-ms 0");
    cluster
}

/// Runs `kv config set`, retrying until the cluster has reached a feature level that supports the setting.
#[track_caller]
fn set(cluster: &Cluster, name_and_value: &str) {
    block_until(|| cluster.kv(&format!("config set {name_and_value}")).code == 0);
}

/// Returns the sorted node ids of the data shards' leaders. The meta shard is excluded because the leader settings
/// don't apply to it.
fn leaders_of(status: &Value) -> Vec<u64> {
    let with_keys = status["shards"].as_array().unwrap().iter().filter(|shard| shard["shard"].as_u64() != Some(0));
    let mut leaders: Vec<u64> = with_keys.map(|shard| shard["leader"].as_u64().unwrap()).collect();
    leaders.sort_unstable();
    leaders
}

/// Waits until rebalancing has finished, and the node ids of the shard leaders satisfy the predicate `holds`. The
/// status must also report the expected leader placement: concentrated on a few nodes if `is_gathered` is true, and
/// spread out otherwise.
#[track_caller]
fn until_settled(cluster: &Cluster, is_gathered: bool, holds: impl Fn(&[u64]) -> bool) {
    block_until(|| {
        let ran = cluster.kv("status --wait 30s --settled -o json");
        if ran.code != 0 {
            return false;
        }
        let status = json(&ran.out);
        status["leaders_gathered"].as_bool() == Some(is_gathered) && holds(&leaders_of(&status))
    });
}

#[test]
#[ignore = "slow"]
fn gathered_leaders_end_on_one_node_and_the_status_names_the_mode() {
    let cluster = three_zones();
    until_settled(&cluster, false, |leaders| leaders == [1, 2, 3]);
    assert!(!cluster.kv("status").out.contains("gathered"));

    set(&cluster, "leaders gathered");
    until_settled(&cluster, true, |leaders| leaders == [leaders[0]; 3]);
    block_until(|| cluster.kv("status").out.contains("leaders gathered"));

    set(&cluster, "leaders spread");
    until_settled(&cluster, false, |leaders| leaders == [1, 2, 3]);
}

#[test]
#[ignore = "slow"]
fn an_unknown_leader_zone_is_refused_with_the_nearest_and_a_known_one_gets_all_leaders() {
    let cluster = three_zones();
    let listed = || json(&cluster.ok("config list -o json"))["leader-zone"]["value"].clone();

    cluster.kv("config set leader-zone westt").fails(2, r#"no node is in the zone "westt"; the nearest is "west""#);
    assert_eq!(listed(), Value::Null);

    set(&cluster, "leader-zone west");
    until_settled(&cluster, false, |leaders| leaders == [2, 2, 2]);
    block_until(|| listed().as_str() == Some("west"));
}

#[test]
fn a_cluster_without_zones_refuses_a_leader_zone_and_says_how_to_get_zones() {
    let cluster = Cluster::start();
    // The cluster now accepts settings, so the next command can only be rejected because of the zone.
    set(&cluster, "leaders spread");
    cluster.kv("config set leader-zone east").fails(2, "start the nodes with `--zone` first");
}
