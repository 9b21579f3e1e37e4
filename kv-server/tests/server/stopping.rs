//! Tests stopping nodes that are in use, both one at a time, as in a rolling restart, and all together.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use kv_client::Client;
use kv_proto::v1::{self, cluster_client::ClusterClient, kv_client::KvClient};
use kv_server::{Ending, testing::TestCluster};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use crate::support::start_cluster;

/// Deadline for each call, far longer than any call should take.
const TIMEOUT: Duration = Duration::from_mins(1);

async fn status(cluster: &TestCluster, node: u64) -> Option<v1::StatusResponse> {
    let address = cluster.addresses(node).unwrap().client;
    let mut client = ClusterClient::connect(format!("http://{address}")).await.ok()?;
    Some(client.status(v1::StatusRequest {}).await.ok()?.into_inner())
}

/// Waits until every node is ready and caught up, which is the condition that `kv status --wait` uses.
async fn all_have_caught_up(cluster: &TestCluster) {
    for node in cluster.nodes() {
        while !status(cluster, node).await.is_some_and(|status| status.ready && status.caught_up == Some(true)) {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Returns the sum of all shards' Raft terms, as a measure of the number of elections so far.
async fn elections(cluster: &TestCluster) -> u64 {
    let mut terms = std::collections::BTreeMap::new();
    for node in cluster.nodes() {
        for shard in status(cluster, node).await.unwrap().shards {
            let term = terms.entry(shard.shard).or_insert(0);
            *term = shard.term.max(*term);
        }
    }
    terms.values().sum()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_rolling_restart_causes_no_errors() {
    let mut cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();

    let is_over = Cell::new(false);
    let written = RefCell::new(Vec::new());
    let longest = Cell::new(Duration::ZERO);
    let call = |task: u64| {
        let (client, is_over, written, longest) = (&client, &is_over, &written, &longest);
        async move {
            for number in (0..).take_while(|_| !is_over.get()) {
                let key = format!("{task}-{number}");
                let began = Instant::now();
                client.put(&key, "v").deadline(TIMEOUT).await.unwrap_or_else(|error| panic!("{key}: {error}"));
                let read = client.get(&key).deadline(TIMEOUT).await;
                assert!(read.unwrap_or_else(|error| panic!("{key}: {error}")).is_some(), "{key} is lost");
                longest.set(longest.get().max(began.elapsed()));
                written.borrow_mut().push(key);
            }
        }
    };

    let restart_all = async {
        all_have_caught_up(&cluster).await;
        for node in 1..=3 {
            let before = elections(&cluster).await;
            let goal = written.borrow().len() + 200;
            let server = cluster.server(node).unwrap();
            server.shutdown();
            assert_eq!(server.ended().await, Ending::Shutdown);
            while written.borrow().len() < goal {
                sleep(Duration::from_millis(1)).await;
            }

            cluster.kill(node).unwrap();
            cluster.restart(node).unwrap();
            all_have_caught_up(&cluster).await;
            // The node transferred all its leaderships, so no shard had to wait for an election timeout.
            let more = elections(&cluster).await - before;
            assert!(more <= 2 * 5, "{more} elections of 5 shards for one restart");
        }
        is_over.set(true);
    };
    tokio::join!(futures_util::future::join_all((0..8).map(call)), restart_all);
    println!("{} writes and reads, the longest pair took {:?}", written.borrow().len(), longest.get());

    let written = written.into_inner();
    for part in written.chunks(256) {
        for (key, entry) in part.iter().zip(client.get_many(part).await) {
            assert!(entry.unwrap().is_some(), "{key} was acknowledged and is lost");
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn all_nodes_stop_together_without_an_election_and_lose_nothing() {
    let mut cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    let before = elections(&cluster).await;
    for number in 0..50 {
        client.put(format!("key-{number}"), "v").durability(kv_client::Durability::Async).await.unwrap();
    }
    cluster.nodes().for_each(|node| cluster.server(node).unwrap().shutdown());
    for node in 1..=3 {
        let server = cluster.server(node).unwrap();
        assert_eq!(server.unready().as_deref(), Some("the node is shutting down"));
        assert_eq!(server.ended().await, Ending::Shutdown);
    }
    for node in 1..=3 {
        cluster.kill(node).unwrap();
    }
    for node in 1..=3 {
        cluster.restart(node).unwrap();
    }
    all_have_caught_up(&cluster).await;
    let more = elections(&cluster).await - before;
    assert!(more <= 4 * 5, "{more} elections of 5 shards");
    for number in 0..50 {
        assert!(client.get(format!("key-{number}")).await.unwrap().is_some(), "key-{number} is lost");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stopping_node_finishes_the_calls_that_it_has_forwarded() {
    let cluster = start_cluster(3, 1, |_| {}).await;
    let client = cluster.client().await.unwrap();
    client.put("key", "1").await.unwrap();
    let leader = leader(&client).await;
    let others: Vec<u64> = cluster.nodes().filter(|node| *node != leader).collect();
    let address = cluster.addresses(others[0]).unwrap();
    let mut caller: KvClient<Channel> = KvClient::connect(format!("http://{}", address.client)).await.unwrap();

    // Stall both followers' WALs, so that no write can reach a quorum.
    others.iter().for_each(|node| cluster.faults(*node).unwrap().stall_log());
    let put = v1::PutRequest { key: "key".into(), value: "2".into(), ..Default::default() };

    let stop = async {
        while status(&cluster, leader).await.unwrap().requests_outstanding == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        let server = cluster.server(others[0]).unwrap();
        server.shutdown();
        // The node refuses new connections while its last call is still in flight.
        while tokio::net::TcpStream::connect(address.client).await.is_ok() {
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(server.unready().as_deref(), Some("the node is shutting down"));
        // The in-flight call must not be aborted during this time.
        sleep(Duration::from_millis(500)).await;
        others.iter().for_each(|node| cluster.faults(*node).unwrap().resume_log());
        server.ended().await
    };

    let (put, ended) = tokio::join!(caller.put(put), stop);
    assert!(put.unwrap().into_inner().revision.is_some());
    assert_eq!(ended, Ending::Shutdown);
    assert_eq!(client.get("key").await.unwrap().unwrap().value, "2");
}

async fn leader(client: &Client) -> u64 {
    loop {
        let status = client.status().await.unwrap();
        if let Some(leader) = status.shards.iter().find(|shard| shard.shard.0 == 1).and_then(|shard| shard.leader) {
            return leader.0;
        }
        sleep(Duration::from_millis(20)).await;
    }
}
