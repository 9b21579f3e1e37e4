//! Tests cluster settings that are changed at runtime.

use std::cell::Cell;

use futures_util::StreamExt;
use kv_client::{ErrorKind, admin::Layout};
use kv_server::testing::until;

use super::*;
use crate::{
    doctor::wait_for_finding,
    support::{read_all, until_layout, write_all},
};

/// Checks whether the setting `name` is in effect with `value` on every node.
fn all_have(layout: &Layout, name: &str, value: &str) -> bool {
    let nodes = layout.settings.iter().find(|setting| setting.name == name).and_then(|it| it.in_force.get(value));
    nodes.is_some_and(|nodes| nodes.len() == layout.nodes.len())
}

#[tokio::test]
#[ignore = "slow"]
async fn three_replicas_become_five_and_three_again_under_load() {
    let cluster = start(5, |_| {}).await;
    let client = client(&cluster).await;
    let admin = client.admin();
    let written = Cell::new(0);
    let load = async {
        loop {
            write_all(&client, written.get()..written.get() + 1).await;
            written.set(written.get() + 1);
        }
    };
    let changes = async {
        for replicas in [5, 3] {
            until(async || admin.set("replication", &replicas.to_string()).await).await;
            // Wait until no shard has a pending change, as `kv status --settled` does.
            let layout = until_layout(&admin, |layout| layout.shards.iter().all(|shard| shard.reason.is_none())).await;
            assert!(layout.shards[1..].iter().all(|shard| shard.replicas.len() == replicas), "{layout:?}");
            until_layout(&admin, |layout| layout.tolerance.node_failures == replicas / 2).await;
        }
    };
    tokio::select! { () = load => {}, () = changes => {} }
    read_all(&client, 0..written.get()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_value_reaches_all_nodes_survives_restarts_and_is_overridden_by_flags() {
    // The sixth node has no replica of the meta shard.
    let mut cluster = start(6, |config| config.settings.split_bytes = 1 << 30).await;
    let admin = client(&cluster).await.admin();
    until(async || admin.set("split-bytes", "2GiB").await.and(admin.set("log-level", "warn").await)).await;
    (1..=6).for_each(|node| cluster.kill(node).unwrap());
    (1..=6).for_each(|node| cluster.restart(node).unwrap());
    let planned = |layout: &Layout| layout.outlook.as_ref().and_then(|outlook| outlook.split_bytes);
    until_layout(&admin, |layout| all_have(layout, "split-bytes", "2GiB") && planned(layout) == Some(2 << 30)).await;
    until(async || cluster.server(6).unwrap().log_levels().next().await == Some(Some("warn"))).await;
    until(async || admin.unset("split-bytes").await).await;
    until_layout(&admin, |layout| all_have(layout, "split-bytes", "1GiB") && planned(layout) == Some(1 << 30)).await;
}

#[tokio::test]
async fn replication_is_not_lowered_while_a_replica_is_damaged() {
    let mut cluster = start(3, |_| {}).await;
    let client = client(&cluster).await;
    let admin = client.admin();
    cluster.faults(2).unwrap().panic_in_lookup();
    client.put("key", "1").if_absent().await.unwrap();
    wait_for_finding(&client, "replica-damaged", "node 2").await;

    let refused = admin.set("replication", "1").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Invalid, "{refused}");
    assert!(refused.to_string().contains("node 2 has a damaged replica"), "{refused}");
    until(async || admin.set("replication", "3").await).await;

    restart(&mut cluster, 2).await;
    until(async || admin.set("replication", "1").await).await;
}

#[tokio::test]
async fn a_change_is_audited_and_needs_enough_nodes() {
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 1).await.unwrap();
    let admin = client(&cluster).await.admin();
    until(async || admin.set("Repair_Minutes", "30").await).await;
    let refused = admin.set("replication", "3").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Invalid, "{refused}");
    assert!(refused.to_string().contains("add nodes"), "{refused}");
    assert_eq!(admin.acts().await.unwrap().last().unwrap().what, "set repair-minutes to 30");
}
