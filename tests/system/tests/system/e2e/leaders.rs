//! Tests that no request fails when a leader transfers leadership or freezes while clients are writing. The simulator
//! checks how long such requests are delayed.

use std::{cell::Cell, time::Duration};

use futures_util::future::join_all;
use kv_client::{NodeId, ShardId, admin::Admin};
use kv_server::{
    Config,
    testing::{TestCluster, until},
};
use tokio::time::timeout;
use tonic::Request;

use crate::e2e::{
    raw,
    support::{TIMEOUT, address, client, keys},
};

/// The test cluster's only data shard.
const SHARD: ShardId = ShardId(1);
const LEADER_TRANSFERS: u64 = 30;
/// Number of concurrent writers. There are two per node, so the leader handles both direct and forwarded requests.
const WRITERS: u64 = 6;

/// Starts a three-node cluster with a single data shard, applying `change` to each node's configuration.
async fn one_shard(change: impl Fn(&mut Config)) -> TestCluster {
    let starting = TestCluster::start_with(3, None, |config| {
        config.shards = 1;
        change(config);
    });
    let cluster = timeout(TIMEOUT, starting).await.expect("the cluster becomes ready").unwrap();

    // Disable slow-node detection, because a node flagged as slow would give up every leadership it receives.
    let admin = client(&cluster).await.admin();
    until(async || admin.set("slow-ms", "0").await).await;
    cluster
}

async fn leader(admin: &Admin) -> NodeId {
    until(async || admin.layout().await.ok().and_then(|layout| layout.shard(SHARD)?.leader)).await
}

/// Requests a leadership transfer repeatedly until node `to` is the leader. A request that races with an election may
/// have no effect.
async fn transfer_leadership(admin: &Admin, to: NodeId) {
    until(async || {
        let requested = admin.transfer_leadership(SHARD, to).await;
        let leads = leader(admin).await;
        if leads == to { Ok(()) } else { Err((leads, requested)) }
    })
    .await;
}

/// Writes increasing numbers to one key, using unary puts without a session, until `is_done` is set. Returns the key
/// and the last number written.
async fn write_until(cluster: &TestCluster, writer: u64, puts: &Cell<u64>, is_done: &Cell<bool>) -> (String, u64) {
    let mut calls = raw::unary(&address(cluster, 1 + writer % 3)).await;
    let key = format!("writer-{writer}");

    let mut number = 0_u64;
    loop {
        let mut request = Request::new(raw::put(key.clone(), number.to_string()));
        request.set_timeout(TIMEOUT);
        if let Err(status) = calls.put(request).await {
            panic!("put {number} of {key} failed: {status:?}");
        }

        puts.set(puts.get() + 1);
        if is_done.get() {
            return (key, number);
        }
        number += 1;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn leadership_transfers_fail_no_put_without_a_session() {
    // Before a transfer, the leader waits up to half an election timeout for its pending writes, and an election can
    // leave outcomes unknown. A long timeout keeps a busy machine from triggering either problem.
    let cluster = one_shard(|config| config.settings.election_ticks = 100).await;
    let client = client(&cluster).await;
    let admin = client.admin();

    // Slow fsyncs ensure that writes are pending during each leadership transfer, and keep the load light.
    for node in cluster.nodes() {
        cluster.faults(node).unwrap().slow_log(Duration::from_millis(5 * node));
    }

    let puts = Cell::new(0_u64);
    let is_done = Cell::new(false);
    let writers = join_all((0..WRITERS).map(|writer| write_until(&cluster, writer, &puts, &is_done)));
    let transfers = async {
        for _ in 0..LEADER_TRANSFERS {
            let before = puts.get();
            until(async || puts.get() >= before + WRITERS).await;

            let next = NodeId(1 + leader(&admin).await.0 % 3);
            transfer_leadership(&admin, next).await;
        }
        is_done.set(true);
    };
    let (written, ()) = tokio::join!(writers, transfers);

    for (key, number) in written {
        assert_eq!(client.get(&key).await.unwrap().unwrap().value, number.to_string(), "{key}");
    }
}

#[tokio::test]
async fn a_paused_leader_stops_no_put_of_a_client() {
    let cluster = one_shard(|_| {}).await;
    let client = client(&cluster).await;
    // After this write, the client is connected to the leader and sends its puts there.
    client.put("first", "before").await.unwrap();

    let paused = leader(&client.admin()).await;
    let faults = cluster.faults(paused.0).unwrap();
    faults.pause();
    for put in join_all(keys(20).map(|key| client.put(key, "during").into_future())).await {
        put.unwrap();
    }

    // When the paused node resumes, it still holds puts that were already retried on the new leader. They must not
    // overwrite these later writes.
    for key in keys(20) {
        client.put(&key, "later").await.unwrap();
    }
    faults.resume();
    transfer_leadership(&client.admin(), paused).await;
    for entry in client.get_many(keys(20)).await {
        assert_eq!(entry.unwrap().unwrap().value, "later");
    }
}
