//! Tests networks that drop large packets, reset connections, or are slow.

mod proxy;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use kv_client::{Client, NodeId, ShardId};
use kv_server::testing::{TestCluster, until};

use self::proxy::Proxy;
use crate::{
    doctor::{try_find_finding, wait_for_finding},
    support::{metric, random_value, start_cluster, until_layout},
};

/// Timeout for calls and waits. Only a failing test should reach it.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Starts a three-node cluster with one shard, whose peer traffic all passes through `proxy`.
async fn cluster_behind(proxy: &Arc<Proxy>) -> (TestCluster, Client) {
    let mut proxied = BTreeMap::new();
    let starting = start_cluster(3, 1, |config| {
        config.settings.shards_per_node = 0;
        for (node, address) in &mut config.members {
            *address = proxied.entry(*node).or_insert_with(|| proxy.listen_for(address.clone())).clone();
        }
    });
    let cluster = starting.await;

    // Disable slow node detection, so that a busy machine doesn't cause leadership transfers.
    let client = cluster.client().await.unwrap();
    until(async || client.admin().set("slow-ms", "0").await).await;
    (cluster, client)
}

async fn leader(client: &Client) -> NodeId {
    until(async || client.admin().layout().await.ok()?.shard(ShardId(1))?.leader).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_leader_whose_large_packets_are_lost_steps_down_and_the_doctor_names_the_mtu() {
    // The map has proxied addresses for nodes 2 and 3. Those two nodes are configured to reach each other directly.
    let proxy = Arc::<Proxy>::default();
    let mut proxied = BTreeMap::new();
    let starting = start_cluster(3, 1, |config| {
        config.settings.shards_per_node = 0;
        config.settings.hand_over_ticks = 10;
        for (node, address) in config.members.iter_mut().skip(1) {
            if config.node == NodeId(1) || config.node == *node {
                *address = proxied.entry(*node).or_insert_with(|| proxy.listen_for(address.clone())).clone();
            }
        }
    });
    let cluster = starting.await;
    let client = cluster.client().await.unwrap();
    let admin = client.admin();
    until(async || admin.set("slow-ms", "0").await).await;
    until(async || admin.transfer_leadership(ShardId(1), NodeId(1)).await).await;
    until(async || leader(&client).await == NodeId(1)).await;

    proxy.loses_large_packets.store(true, SeqCst);
    client.put("key", random_value("key", 100_000)).deadline(TIMEOUT).await.unwrap();
    wait_for_finding(&client, "links", "MTU").await;

    proxy.loses_large_packets.store(false, SeqCst);
    until_layout(&admin, |layout| layout.broken_links.is_empty()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn reset_connections_cost_no_leader_and_are_found() {
    let proxy = Arc::<Proxy>::default();
    let (cluster, client) = cluster_behind(&proxy).await;
    let term = async || metric(&cluster, 1, r#"kv_shard_term{shard="1"}"#).await;
    let reset = async || {
        proxy.reset.notify_waiters();
        client.put("key", "value").deadline(TIMEOUT).await.unwrap();
    };

    // On a busy machine a reconnect may take long enough to cause an election, so retry.
    until(async || {
        let before = term().await;
        for _ in 0..5 {
            reset().await;
        }
        term().await == before
    })
    .await;

    until(async || {
        reset().await;
        try_find_finding(&client, "broken-connections", "closed while that node was running").await
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn repeatedly_partitioned_leaders_are_found() {
    let cluster = start_cluster(3, 1, |config| config.settings.shards_per_node = 0).await;
    let client = cluster.client().await.unwrap();
    until(async || {
        cluster.partition(&[leader(&client).await.0], &[1, 2, 3]).unwrap();
        client.put("key", "value").deadline(TIMEOUT).await.unwrap();
        cluster.heal();
        until_layout(&client.admin(), |layout| layout.broken_links.is_empty()).await;
        try_find_finding(&client, "elections", "was disconnected").await
    })
    .await;
}

#[tokio::test]
async fn a_large_value_crosses_a_slow_link_once_in_each_direction() {
    let proxy = Arc::<Proxy>::default();
    let mut cluster = start_cluster(1, 1, |config| config.settings.shards_per_node = 0).await;
    let address = proxy.listen_for(cluster.addresses(1).unwrap().client.to_string());
    cluster.kill(1).unwrap();
    cluster.configure(1, |config| config.client_address = Some(address.clone())).unwrap();
    cluster.restart(1).unwrap();
    let client = Client::builder().endpoints([address.clone()]).deadline(TIMEOUT).connect().await.unwrap();
    until_layout(&client.admin(), |layout| layout.nodes[0].client_address == address).await;

    // Each transfer now takes longer than the first attempt's timeout, and each frame takes longer than a node may stay
    // unresponsive. A stall on a busy machine makes the node really unresponsive, so retry.
    proxy.pause_ms.store(40, SeqCst);
    until(async || {
        proxy.carried_bytes.store(0, SeqCst);
        client.put("key", vec![7; 1_000_000]).await.unwrap();
        client.get("key").await.unwrap();
        let bytes = proxy.carried_bytes.load(SeqCst);
        if (2_000_000..2_200_000).contains(&bytes) { Ok(()) } else { Err(bytes) }
    })
    .await;
}
