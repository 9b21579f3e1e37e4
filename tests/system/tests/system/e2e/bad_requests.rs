//! Tests that invalid requests are rejected with a message that explains why, and have no effect.

use std::assert_matches;
use std::time::Duration;

use kv_client::{Client, ErrorKind, Outcome};
use kv_proto::v1::{self, Durability, Hello, Outcome as WireOutcome, op::Operation, put_request::Condition};
use kv_server::testing::TestCluster;
use tonic::Code;

use crate::e2e::{
    raw::{self, Stream, detail},
    support::{address, client, cluster, until_some, wait_until_healthy},
};

/// Starts a three-node cluster with a canary key, `witness`, that must be unchanged at the end of the test.
async fn cluster_with_canary() -> (TestCluster, Client) {
    add_canary(cluster(3).await).await
}

async fn add_canary(cluster: TestCluster) -> (TestCluster, Client) {
    let client = client(&cluster).await;
    wait_until_healthy(&cluster, &client).await;
    client.put("witness", "unharmed").await.unwrap();
    (cluster, client)
}

async fn assert_unharmed(cluster: &TestCluster, client: &Client) {
    assert_eq!(client.get("witness").await.unwrap().unwrap().value, "unharmed");
    client.put("after", "works").await.unwrap();
    for node in cluster.nodes() {
        assert_eq!(cluster.server(node).unwrap().ending(), None, "node {node}");
    }
}

/// Returns the shard map entry of the shard that owns `key`, and the client address of its leader.
async fn shard_and_leader_address(cluster: &TestCluster, client: &Client, key: &str) -> (v1::ShardRow, String) {
    let map = raw::topology(&address(cluster, 1)).await.map.unwrap();
    let position = kv_core::ring::position(key.as_bytes()).0;
    let holds = |row: &&v1::ShardRow| row.arc.as_ref().is_some_and(|arc| (arc.first..=arc.last).contains(&position));
    let row = map.shards.iter().find(holds).unwrap().clone();
    let status = client.status().await.unwrap();
    let leader = status.shards.iter().find(|shard| shard.shard.0 == row.shard).unwrap().leader.unwrap();
    (row, address(cluster, leader.0))
}

#[tokio::test]
async fn keys_and_values_out_of_bounds() {
    let (cluster, client) = cluster_with_canary().await;
    let long_key = vec![b'k'; kv_client::KEY_BYTES_MAX + 1];
    let long_value = vec![b'v'; kv_client::VALUE_BYTES_MAX + 1];

    // kv-client rejects these requests before sending anything.
    for error in [
        client.put("", "x").await.unwrap_err(),
        client.get("").await.unwrap_err(),
        client.put(&long_key, "x").await.unwrap_err(),
        client.put("x", long_value.clone()).await.unwrap_err(),
    ] {
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Invalid, Outcome::NotApplied), "{error}");
    }

    // Every node rejects them too, since other clients may not validate them.
    for node in cluster.nodes() {
        let mut unary = raw::unary(&address(&cluster, node)).await;
        for (request, says) in [
            (raw::put("", "x"), "key is empty"),
            (raw::put(long_key.clone(), "x"), "4097 bytes"),
            (raw::put("x", long_value.clone()), "1048577 bytes"),
        ] {
            let status = unary.put(request).await.unwrap_err();
            assert_eq!((status.code(), detail(&status).kind()), (Code::InvalidArgument, v1::ErrorKind::Invalid));
            assert_eq!(detail(&status).outcome(), WireOutcome::NotApplied);
            assert!(status.message().contains(says), "{status:?}");
        }

        let status = unary.get(raw::get("")).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);

        // The connection is still usable after the rejections.
        unary.put(raw::put("valid", node.to_string())).await.unwrap();
        assert_eq!(unary.get(raw::get("valid")).await.unwrap().into_inner().entry.unwrap().value, node.to_string());

        // A message that exceeds the size limit is rejected without being read.
        let status = unary.put(raw::put("x", vec![0; 5 * 1024 * 1024])).await.unwrap_err();
        assert_matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted, "{status:?}");
    }

    assert_eq!(client.get("x").await.unwrap(), None);
    assert_unharmed(&cluster, &client).await;
}

#[tokio::test]
async fn invalid_shards_and_options() {
    let cluster = TestCluster::start(3);
    let (cluster, client) = add_canary(cluster.await.unwrap()).await;
    let (row, leader) = shard_and_leader_address(&cluster, &client, "witness").await;
    let mut stream = Stream::to(&leader).await;
    let overwrite = raw::put("witness", "overwritten");

    let refused = stream.expect_refusal(999, 1, Operation::Put(overwrite.clone())).await;
    assert_eq!((refused.kind(), refused.outcome()), (v1::ErrorKind::Invalid, WireOutcome::NotApplied));
    assert!(refused.message.contains("no shard 999"), "{refused:?}");

    let other = row.shard % 12 + 1;
    let refused = stream.expect_refusal(other, 0, Operation::Put(overwrite.clone())).await;
    assert_eq!((refused.kind(), refused.outcome()), (v1::ErrorKind::NotOwner, WireOutcome::NotApplied));

    let conditional = v1::PutRequest {
        condition: Some(Condition::IfAbsent(true)),
        durability: Durability::Async.into(),
        ..overwrite.clone()
    };
    let returning = v1::PutRequest { return_previous: true, durability: Durability::Async.into(), ..overwrite.clone() };
    for request in [conditional, returning] {
        let refused = stream.expect_refusal(row.shard, row.epoch, Operation::Put(request.clone())).await;
        assert_eq!((refused.kind(), refused.outcome()), (v1::ErrorKind::Invalid, WireOutcome::NotApplied));
        assert!(refused.message.contains("async"), "{refused:?}");
        let status = raw::unary(&leader).await.put(request).await.unwrap_err();
        assert_eq!((status.code(), detail(&status).kind()), (Code::InvalidArgument, v1::ErrorKind::Invalid));
    }

    let stamp = v1::SessionStamp { session: 1 << 60, sequence: 1, floor: 1 };
    let unknown_session = v1::PutRequest { session: Some(stamp), ..overwrite };
    let refused = stream.expect_refusal(row.shard, row.epoch, Operation::Put(unknown_session)).await;
    assert_eq!((refused.kind(), refused.outcome()), (v1::ErrorKind::SessionExpired, WireOutcome::NotApplied));
    assert_unharmed(&cluster, &client).await;
}

#[tokio::test]
async fn a_cluster_that_is_not_ours() {
    let (cluster, client) = cluster_with_canary().await;
    let at = address(&cluster, 1);
    let ours = Stream::to(&at).await.welcome.cluster;
    assert_eq!(ours, raw::topology(&at).await.cluster);
    let protocol = kv_proto::PROTOCOL;

    let hello = Hello { protocol, cluster: vec![7; 16].into(), ..Hello::default() };
    let status = Stream::open(&at, hello).await.err().unwrap();
    assert_eq!(detail(&status).kind(), v1::ErrorKind::WrongCluster);
    assert!(status.message().contains("check the addresses"), "{status:?}");

    let hello = Hello { protocol, cluster: vec![7; 3].into(), ..Hello::default() };
    assert_eq!(detail(&Stream::open(&at, hello).await.err().unwrap()).kind(), v1::ErrorKind::Invalid);

    let hello = Hello { protocol: protocol + 1, ..Hello::default() };
    let status = Stream::open(&at, hello).await.err().unwrap();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("version"), "{status:?}");

    let mut request = tonic::Request::new(raw::put("witness", "overwritten"));
    request.metadata_mut().insert(kv_proto::CLUSTER, "0".repeat(32).parse().unwrap());
    let status = raw::unary(&at).await.put(request).await.unwrap_err();
    assert_eq!(detail(&status).kind(), v1::ErrorKind::WrongCluster);
    assert_unharmed(&cluster, &client).await;
}

#[tokio::test]
async fn a_client_with_addresses_of_two_clusters() {
    let (one, client) = cluster_with_canary().await;
    let other = cluster(1).await;
    let error = Client::builder().endpoints([address(&one, 1), address(&other, 1)]).connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WrongCluster, "{error}");
    assert_unharmed(&one, &client).await;
}

#[tokio::test]
async fn a_full_disk_refuses_writes_and_serves_reads() {
    // Require more free space than any disk has.
    let full = |config: &mut kv_server::Config| config.settings.disk_reserve_bytes = u64::MAX;
    let cluster = TestCluster::start_with(3, None, full).await.unwrap();
    let client = client(&cluster).await;
    // Nodes check their free space once per second, so the first writes may still succeed.
    let error = until_some("a write is refused", || async {
        client.put("hello", "world").deadline(Duration::from_secs(2)).await.err()
    })
    .await;
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::DiskFull, Outcome::NotApplied), "{error}");
    let before = client.get("hello").await.unwrap();
    for node in cluster.nodes() {
        let mut unary = raw::unary(&address(&cluster, node)).await;
        let mut request = tonic::Request::new(raw::put("hello", "world"));
        request.set_timeout(Duration::from_secs(2));
        let status = unary.put(request).await.unwrap_err();
        assert_eq!((status.code(), detail(&status).kind()), (Code::ResourceExhausted, v1::ErrorKind::DiskFull));
        assert_eq!(cluster.server(node).unwrap().ending(), None);
    }
    assert_eq!(client.get("hello").await.unwrap(), before);
}
