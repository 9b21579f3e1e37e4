//! Tests rolling restarts and upgrades: whether a node can safely stop, and holding the cluster's feature level.

use kv_client::NodeId;
use kv_core::level::Level;
use kv_server::testing::until;

use super::*;
use crate::support::{read_all, until_layout, write_all};

#[tokio::test]
async fn a_node_can_stop_unless_another_is_down_or_about_to_stop() {
    let mut cluster = start(3, |_| {}).await;
    let client = client(&cluster).await;
    let needs = async |node| client.detailed_status().await.unwrap().shards_that_need(NodeId(node)).len();
    until(async || needs(1).await == 0).await;
    cluster.server(2).unwrap().announce_shutdown();
    assert_eq!(needs(1).await, 3);
    write_all(&client, 0..10).await;
    stop(&mut cluster, 2).await;
    assert_eq!(needs(1).await, 3);
    until(async || needs(2).await == 0).await;
    cluster.restart(2).unwrap();
    until(async || needs(1).await == 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_level_is_held_so_that_each_node_can_go_back_until_the_upgrade_is_finished() {
    let mut cluster = start(3, |config| {
        config.settings.level = Level::SERVED_MIN;
        config.settings.raise_ticks = 1;
    })
    .await;
    let client = client(&cluster).await;
    let admin = client.admin();
    admin.hold_upgrade().await.unwrap();
    let (old, new) = (Level::SERVED_MIN, Level::NEWEST);
    for (node, level) in [(1, new), (2, new), (3, new), (3, old), (3, new)] {
        cluster.configure(node, |config| config.settings.level = level).unwrap();
        restart(&mut cluster, node).await;
        write_all(&client, 0..20).await;
        let has_run = |known: Node| known.report.is_ok_and(|report| report.uptime > Duration::from_secs(2));
        until(async || member(&client, node).await.is_some_and(has_run)).await;
        assert_eq!(until_layout(&admin, |layout| layout.is_level_held).await.level, old.0);
    }
    admin.finish_upgrade().await.unwrap();
    until_layout(&admin, |layout| layout.level == new.0 && !layout.is_level_held).await;
    read_all(&client, 0..20).await;

    // The hold survives a restart of all nodes.
    until(async || admin.hold_upgrade().await.ok()).await;
    (1..=3).for_each(|node| cluster.kill(node).unwrap());
    (1..=3).for_each(|node| cluster.restart(node).unwrap());
    until_layout(&admin, |layout| layout.is_level_held).await;
    until(async || admin.finish_upgrade().await.ok()).await;
    until_layout(&admin, |layout| !layout.is_level_held).await;
}
