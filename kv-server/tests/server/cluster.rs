//! Tests real servers under faults inside a node, such as panics and failed fsyncs. Also covers their batch streams and
//! health probes.
//!
//! Bootstrap, killed nodes, network partitions and corrupt data directories are tested in
//! `tests/system/tests/system/e2e/`.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use kv_client::{Client, Durability, Followed, NodeId, ShardStatus};
use kv_proto::v1::{self, kv_client::KvClient};
use kv_server::{Ending, Trouble, testing::TestCluster};
use tonic::{Code, transport::Channel};

use crate::support::{http_get, read_all, start_cluster, write_all};

async fn unary(cluster: &TestCluster, node: u64) -> KvClient<Channel> {
    let address = cluster.addresses(node).unwrap().client;
    KvClient::connect(format!("http://{address}")).await.unwrap()
}

#[tokio::test]
async fn a_stream_answers_every_operation_and_requires_a_handshake() {
    let cluster = TestCluster::start(1).await.unwrap();
    let mut unary = unary(&cluster, 1).await;
    let message = |message| v1::BatchRequestMessage { message: Some(message) };
    let batch = |ops| message(v1::batch_request_message::Message::Batch(v1::BatchRequest { ops }));
    let hello = message(v1::batch_request_message::Message::Hello(v1::Hello { protocol: 1, ..Default::default() }));
    let op = |id, shard, epoch, key: &'static str| v1::Op {
        user: 0,
        id,
        shard,
        epoch,
        deadline_ms: 5_000,
        operation: Some(v1::op::Operation::Get(v1::GetRequest { key: key.into(), ..Default::default() })),
    };

    let no_handshake = tokio_stream::iter([batch(vec![op(1, 1, 1, "a")])]);
    let mut answers = unary.batch(no_handshake).await.unwrap().into_inner();
    assert_eq!(answers.message().await.unwrap_err().code(), Code::InvalidArgument);

    let nothing = v1::Op { operation: None, ..op(4, 1, 1, "") };
    let ops = vec![op(1, 99, 1, "a"), op(2, 99, 77, "a"), op(3, 1, 1, ""), nothing];
    let mut answers = unary.batch(tokio_stream::iter([hello, batch(ops)])).await.unwrap().into_inner();
    let mut kinds = std::collections::BTreeMap::new();
    while let Some(answer) = answers.message().await.unwrap() {
        if let Some(v1::batch_response_message::Message::Batch(batch)) = answer.message {
            for result in batch.results {
                let Some(v1::result::Result::Error(error)) = &result.result else { panic!("{result:?}") };
                kinds.insert(result.id, error.kind());
            }
        }
    }
    assert_eq!(kinds.len(), 4, "{kinds:?}");
    assert_eq!(kinds[&2], v1::ErrorKind::NoQuorum);
    assert_eq!((kinds[&3], kinds[&4]), (v1::ErrorKind::Invalid, v1::ErrorKind::Invalid));
}

/// Waits until every shard's leader reports a follower status for `node` that satisfies `is_so`. Shards that `node`
/// itself leads are exempt.
async fn until_seen(client: &Client, node: NodeId, is_so: fn(&Followed) -> bool) {
    loop {
        let status = client.status().await.unwrap();
        let is_so = |shard: &ShardStatus| {
            let replica = shard.replicas.iter().find(|replica| replica.node == node).unwrap();
            shard.leader.is_some() && replica.followed.as_ref().map_or(shard.leader == Some(node), is_so)
        };
        if status.shards.iter().all(is_so) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn leaders_that_shut_down_under_async_load_lose_nothing_and_cause_no_errors() {
    let mut cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();

    // Async writes are acknowledged before they reach any disk or follower, so at any moment some are not yet
    // committed.
    let acknowledged = RefCell::new(Vec::new());
    let is_over = Cell::new(false);
    let write = |task: u64| {
        let (client, acknowledged, is_over) = (&client, &acknowledged, &is_over);
        async move {
            for number in 0.. {
                if is_over.get() {
                    break;
                }
                let key = format!("{task}-{number}");
                // The deadline is much longer than a put takes, so every put must eventually succeed through retries.
                let put = client.put(&key, "v").durability(Durability::Async).deadline(Duration::from_mins(1));
                put.await.unwrap_or_else(|error| panic!("{key}: {error}"));
                acknowledged.borrow_mut().push(key);
            }
        }
    };

    let more = |count: usize| {
        let acknowledged = &acknowledged;
        let goal = acknowledged.borrow().len() + count;
        async move {
            while acknowledged.borrow().len() < goal {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    };

    let stops = async {
        for node in 1..=3 {
            more(300).await;
            // Initially, every shard is led by its preferred leader. Later, elections decide who takes over the shards
            // of stopped nodes.
            if node == 1 {
                until_leads(&client, NodeId(node), |leads| leads > 0).await;
            }
            let server = cluster.server(node).unwrap();
            server.shutdown();
            assert_eq!(server.ended().await, Ending::Shutdown);
            more(300).await;
            cluster.kill(node).unwrap();
            cluster.restart(node).unwrap();
            cluster.ready().await.unwrap();
        }
        is_over.set(true);
    };
    tokio::join!(futures_util::future::join_all((0..16).map(write)), stops);

    let acknowledged = acknowledged.into_inner();
    for part in acknowledged.chunks(256) {
        for (key, entry) in part.iter().zip(client.get_many(part).await) {
            assert!(entry.unwrap().is_some(), "{key} was acknowledged and is lost");
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_panic_in_a_turn_stops_the_node_with_a_message_and_the_cluster_keeps_serving() {
    let mut cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..20).await;
    cluster.faults(1).unwrap().panic_in_turn();
    let ending = cluster.server(1).unwrap().ended().await;
    let Ending::Failed(failure) = ending else { panic!("{ending:?}") };
    assert_eq!((failure.trouble, failure.trouble.exit_code()), (Trouble::Internal, 1));
    assert!(failure.message.starts_with("a turn panicked, which is a bug: "), "{failure}");
    write_all(&client, 20..40).await;
    cluster.kill(1).unwrap();
    cluster.restart(1).unwrap();
    cluster.ready().await.unwrap();
    read_all(&client, 0..40).await;
}

#[tokio::test]
async fn a_call_at_a_node_whose_replica_is_out_of_service_is_served_by_another() {
    let cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    cluster.faults(2).unwrap().panic_in_lookup();
    // A conditional put makes every replica of the shard look up the key, which triggers the panic.
    client.put("key", "1").if_absent().await.unwrap();
    let address = format!("http://{}", cluster.addresses(2).unwrap().client);
    let mut admin = v1::cluster_client::ClusterClient::connect(address).await.unwrap();
    let quarantine_reason = loop {
        let status = admin.status(v1::StatusRequest {}).await.unwrap().into_inner();
        let out = status.shards.into_iter().find(|shard| shard.role() == v1::ReplicaRole::Quarantined);
        if let Some(shard) = out {
            break shard.trouble;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert!(quarantine_reason.contains("out of service"), "{quarantine_reason}");
    assert!(quarantine_reason.contains("by request"), "{quarantine_reason}");
    let mut unary = unary(&cluster, 2).await;
    let get = v1::GetRequest { key: "key".into(), ..Default::default() };
    assert_eq!(unary.get(get).await.unwrap().into_inner().entry.unwrap().value, "1");
    let put = v1::PutRequest { key: "key".into(), value: "2".into(), ..Default::default() };
    unary.put(put).await.unwrap();
    unary.delete(v1::DeleteRequest { key: "key".into(), ..Default::default() }).await.unwrap();
    assert_eq!(client.get("key").await.unwrap(), None);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_with_an_unresponsive_wal_transfers_its_leaderships() {
    let mut cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..20).await;
    until_leads(&client, NodeId(1), |leads| leads > 0).await;
    cluster.faults(1).unwrap().stall_log();
    // The leaders detect the stalled WAL only when something is written.
    write_all(&client, 20..40).await;
    until_leads(&client, NodeId(1), |leads| leads == 0).await;
    write_all(&client, 40..60).await;
    read_all(&client, 0..60).await;
    cluster.faults(1).unwrap().resume_log();
    // Once node 2 is killed, the quorum needs node 1's acknowledgements again.
    until_seen(&client, NodeId(1), |followed| followed.active).await;
    cluster.kill(2).unwrap();
    write_all(&client, 60..80).await;
    read_all(&client, 0..80).await;
}

#[tokio::test]
async fn a_failed_sync_stops_the_node_and_nothing_acknowledged_is_lost() {
    let mut cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..20).await;
    cluster.faults(2).unwrap().fail_log();
    write_all(&client, 20..40).await;
    let ending = cluster.server(2).unwrap().ended().await;
    let Ending::Failed(failure) = ending else { panic!("{ending:?}") };
    assert_eq!((failure.trouble, failure.trouble.exit_code()), (Trouble::Disk, 6), "{failure}");
    write_all(&client, 40..60).await;
    cluster.kill(2).unwrap();
    cluster.restart(2).unwrap();
    cluster.ready().await.unwrap();
    cluster.kill(3).unwrap();
    read_all(&client, 0..60).await;
}

/// Waits until every shard has a leader, and the number of shards that `node` leads satisfies `is_so`.
async fn until_leads(client: &Client, node: NodeId, is_so: fn(usize) -> bool) {
    loop {
        let status = client.status().await.unwrap();
        let leads = status.shards.iter().filter(|shard| shard.leader == Some(node)).count();
        if is_so(leads) && status.shards.iter().all(|shard| shard.leader.is_some()) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn health_readiness_and_metrics_are_served_over_http() {
    let cluster = start_cluster(1, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..3).await;
    assert!(http_get(&cluster, 1, "/health").await.starts_with("HTTP/1.1 200"));
    assert!(http_get(&cluster, 1, "/ready").await.starts_with("HTTP/1.1 200"));
    let metrics = http_get(&cluster, 1, "/metrics").await;
    for name in [
        "kv_turns_total",
        "kv_log_sync_seconds_bucket",
        "kv_shard_leads{shard=\"1\"} 1",
        "kv_ready 1",
        "kv_shard_followers_silent",
    ] {
        assert!(metrics.contains(name), "{name} is not in {metrics}");
    }
}
