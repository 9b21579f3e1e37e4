//! Leaders hand over or freeze while clients write, and no call fails. The simulator judges how long the calls wait.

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
    support::{PATIENCE, address, client, keys},
};

/// The only shard with keys.
const SHARD: ShardId = ShardId(1);
const HAND_OVERS: u64 = 30;
/// Two for each node, so that the leader has both its own calls and forwarded ones.
const WRITERS: u64 = 6;

/// Three nodes with one shard.
async fn one_shard(change: impl Fn(&mut Config)) -> TestCluster {
    let starting = TestCluster::start_with(3, None, |config| {
        config.shards = 1;
        change(config);
    });
    let cluster = timeout(PATIENCE, starting).await.expect("the cluster becomes ready").unwrap();

    // A node that is found slow would pass each leadership on.
    let admin = client(&cluster).await.admin();
    until(async || admin.set("slow-ms", "0").await).await;
    cluster
}

async fn leader(admin: &Admin) -> NodeId {
    until(async || admin.layout().await.ok().and_then(|layout| layout.shard(SHARD)?.leader)).await
}

/// Requests a hand-over until the node leads. A request that meets an election may come to nothing.
async fn hand_over(admin: &Admin, to: NodeId) {
    until(async || {
        let requested = admin.transfer_leadership(SHARD, to).await;
        let leads = leader(admin).await;
        if leads == to { Ok(()) } else { Err((leads, requested)) }
    })
    .await;
}

/// Puts rising numbers by single calls without a session, until `is_done`. Returns the key and its last number.
async fn write_until(cluster: &TestCluster, writer: u64, puts: &Cell<u64>, is_done: &Cell<bool>) -> (String, u64) {
    let mut calls = raw::unary(&address(cluster, 1 + writer % 3)).await;
    let key = format!("writer-{writer}");

    let mut number = 0_u64;
    loop {
        let mut request = Request::new(raw::put(key.clone(), number.to_string()));
        request.set_timeout(PATIENCE);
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
async fn hand_overs_fail_no_put_that_has_no_session() {
    // A leader waits for its writes for half an election timeout, and an election may leave outcomes unknown. With a
    // long timeout, a busy machine causes neither.
    let cluster = one_shard(|config| config.settings.election_ticks = 100).await;
    let client = client(&cluster).await;
    let admin = client.admin();

    // Syncs that take a while keep writes pending at each hand-over, and the load light.
    for node in cluster.nodes() {
        cluster.faults(node).unwrap().slow_log(Duration::from_millis(5 * node));
    }

    let puts = Cell::new(0_u64);
    let is_done = Cell::new(false);
    let writers = join_all((0..WRITERS).map(|writer| write_until(&cluster, writer, &puts, &is_done)));
    let hand_overs = async {
        for _ in 0..HAND_OVERS {
            let before = puts.get();
            until(async || puts.get() >= before + WRITERS).await;

            let next = NodeId(1 + leader(&admin).await.0 % 3);
            hand_over(&admin, next).await;
        }
        is_done.set(true);
    };
    let (written, ()) = tokio::join!(writers, hand_overs);

    for (key, number) in written {
        assert_eq!(client.get(&key).await.unwrap().unwrap().value, number.to_string(), "{key}");
    }
}

#[tokio::test]
async fn a_paused_leader_stops_no_put_of_a_client() {
    let cluster = one_shard(|_| {}).await;
    let client = client(&cluster).await;
    // From here on the client has a connection to the leader, and sends its puts there.
    client.put("first", "before").await.unwrap();

    let paused = leader(&client.admin()).await;
    let faults = cluster.faults(paused.0).unwrap();
    faults.pause();
    for put in join_all(keys(20).map(|key| client.put(key, "during").into_future())).await {
        put.unwrap();
    }

    // The node wakes up with puts that were sent again to its successor. They must not undo later ones.
    for key in keys(20) {
        client.put(&key, "later").await.unwrap();
    }
    faults.resume();
    hand_over(&client.admin(), paused).await;
    for entry in client.get_many(keys(20)).await {
        assert_eq!(entry.unwrap().unwrap().value, "later");
    }
}
