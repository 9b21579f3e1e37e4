//! Tests bursts of calls on one gRPC channel. Calls that exceed one of the node's limits must wait, instead of being
//! rejected or losing their connection.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use futures_util::{
    StreamExt,
    stream::{self, FuturesUnordered},
};
use kv_client::topics::TopicOptions;
use kv_proto::{
    limits::DEADLINE_MAX,
    v1::{
        self, batch_request_message::Message, kv_client::KvClient, snapshot_request::Action,
        topics_client::TopicsClient,
    },
};
use kv_server::testing::{TestCluster, until};
use tonic::{
    Status, Streaming,
    transport::{Channel, Endpoint},
};

use crate::{
    fan_out::with_deadline,
    support::{start_cluster, until_layout, until_metric},
};

const MIB: usize = 1024 * 1024;
/// The lowest memory budget for client requests and responses that a node can be configured with. It limits a
/// connection to 320 HTTP/2 streams, of which 256 can be streaming calls.
const SMALL_MEMORY_BYTES: usize = 8 * MIB;
const LARGE_VALUE_BYTES: usize = 150_000;
/// How long a node's call queue may stall. If no call finishes for this long, the node rejects the queued calls.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts one node, and stores a value of the given size under the key `k`.
async fn start(memory_bytes: usize, value_bytes: usize) -> TestCluster {
    let cluster = start_cluster(1, 1, |config| {
        config.unread_bytes_max = memory_bytes;
        config.settings.raise_ticks = 20;
    })
    .await;
    let client = cluster.client().await.unwrap();
    until_layout(&client.admin(), |layout| layout.level > 1).await;
    client.put("k", vec![7; value_bytes]).await.unwrap();
    cluster
}

fn endpoint(cluster: &TestCluster) -> Endpoint {
    Endpoint::from_shared(format!("http://{}", cluster.addresses(1).unwrap().client)).unwrap()
}

async fn channel(cluster: &TestCluster) -> Channel {
    endpoint(cluster).connect().await.unwrap()
}

/// Opens a channel whose small flow-control window makes responses pile up at the node, as a slow link does.
async fn slow_channel(cluster: &TestCluster) -> Channel {
    endpoint(cluster).initial_connection_window_size(65_535).connect().await.unwrap()
}

/// Makes `count` concurrent calls, and asserts that all succeed.
///
/// A slow machine can cause two rejections, which are retried. "Too many requests waiting" is always retried. A
/// rejection at the concurrency limit is retried only if the burst has already lasted `STALL_TIMEOUT`, and fails the
/// test otherwise.
async fn assert_all_succeed(count: usize, call: impl AsyncFn() -> Result<(), Status>) {
    let began = Instant::now();
    let retried = async || loop {
        match call().await {
            Err(status) if status.message().contains("too many requests waiting") => {}
            Err(status) if status.message().contains("at its limit of") && began.elapsed() >= STALL_TIMEOUT => {}
            result => return result,
        }
    };

    let mut calls: FuturesUnordered<_> = (0..count).map(|_| retried()).collect();
    let mut failures = BTreeMap::<String, usize>::new();
    while let Some(result) = calls.next().await {
        if let Err(status) = result {
            *failures.entry(status.message().to_owned()).or_default() += 1;
        }
    }
    assert_eq!(failures, BTreeMap::new());
}

async fn open_scan(channel: &Channel, request: v1::ScanRequest) -> Result<Streaming<v1::ScanResponse>, Status> {
    Ok(KvClient::new(channel.clone()).scan(with_deadline(request)).await?.into_inner())
}

/// Runs a scan to completion, and asserts that it returns exactly one entry.
async fn scan(channel: &Channel, request: v1::ScanRequest) -> Result<(), Status> {
    let mut pages = open_scan(channel, request).await?;
    let mut entries = 0;
    while let Some(page) = pages.message().await? {
        entries += page.entries.len();
    }
    assert_eq!(entries, 1);
    Ok(())
}

async fn put(channel: &Channel, value_bytes: usize) -> Result<(), Status> {
    let put = v1::PutRequest { key: "k".into(), value: vec![7; value_bytes].into(), ..Default::default() };
    KvClient::new(channel.clone()).put(with_deadline(put)).await.map(drop)
}

/// Publishes `count` messages of the given size, and asserts that `count` concurrent claim calls each receive one
/// message.
async fn assert_all_claimed(cluster: &TestCluster, channel: Channel, count: usize, message_bytes: usize) {
    let topic = cluster.client().await.unwrap().topic("t");
    until(async || topic.create(TopicOptions::queue()).await).await;
    for _ in 0..count / 10 {
        topic.publish_batch(vec![vec![7; message_bytes]; 10]).deadline(DEADLINE_MAX).await.unwrap();
    }

    let stub = TopicsClient::new(channel);
    let claim = v1::ClaimRequest { topic: "t".into(), group: "g".into(), visibility_ms: 600_000, ..Default::default() };
    assert_all_succeed(count, async || {
        assert_eq!(stub.clone().claim(with_deadline(claim.clone())).await?.into_inner().deliveries.len(), 1);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn snapshot_gets_of_large_values_wait_for_memory() {
    let cluster = start(SMALL_MEMORY_BYTES, LARGE_VALUE_BYTES).await;
    let stub = KvClient::new(slow_channel(&cluster).await);
    let open = v1::SnapshotRequest { id: String::new(), action: Some(Action::Open(v1::KeyRange::default())) };
    let id = until(async || stub.clone().snapshot(open.clone()).await).await.into_inner().id;

    let get = v1::SnapshotRequest { id, action: Some(Action::Get("k".into())) };
    assert_all_succeed(400, async || {
        let entry = stub.clone().snapshot(with_deadline(get.clone())).await?.into_inner().entry;
        assert_eq!(entry.unwrap().value.len(), LARGE_VALUE_BYTES);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn scans_of_large_values_wait_for_memory() {
    let cluster = start(SMALL_MEMORY_BYTES, MIB).await;
    let channel = slow_channel(&cluster).await;
    assert_all_succeed(50, async || scan(&channel, v1::ScanRequest::default()).await).await;
}

#[tokio::test]
async fn scans_beyond_the_limit_of_streaming_calls_wait() {
    let cluster = start(SMALL_MEMORY_BYTES, 1).await;
    let channel = channel(&cluster).await;
    assert_all_succeed(700, async || scan(&channel, v1::ScanRequest::default()).await).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn scans_beyond_the_limit_of_snapshots_wait() {
    let cluster = start(64 * MIB, 1).await;
    let channel = channel(&cluster).await;
    let request = v1::ScanRequest { consistency: v1::Consistency::Snapshot.into(), ..Default::default() };
    assert_all_succeed(1_024, async || scan(&channel, request.clone()).await).await;
}

#[tokio::test]
async fn short_batch_streams_beyond_the_limit_of_streaming_calls_wait() {
    let cluster = start(SMALL_MEMORY_BYTES, 1).await;
    let stub = KvClient::new(channel(&cluster).await);
    let hello = v1::Hello { protocol: kv_proto::PROTOCOL, ..Default::default() };
    let hello = v1::BatchRequestMessage { message: Some(Message::Hello(hello)) };

    assert_all_succeed(700, async || {
        let mut responses = stub.clone().batch(tokio_stream::iter([hello.clone()])).await?.into_inner();
        assert!(responses.message().await?.is_some(), "the node has read the handshake");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn claims_beyond_the_limit_of_streaming_calls_wait() {
    let cluster = start(SMALL_MEMORY_BYTES, 1).await;
    assert_all_claimed(&cluster, channel(&cluster).await, 500, 1).await;
}

#[tokio::test]
async fn claims_of_large_messages_wait_for_memory() {
    let cluster = start(SMALL_MEMORY_BYTES, 1).await;
    assert_all_claimed(&cluster, slow_channel(&cluster).await, 100, 100_000).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn claims_beyond_the_nodes_limit_of_readers_wait() {
    let cluster = start(64 * MIB, 1).await;
    let topic = cluster.client().await.unwrap().topic("t");
    until(async || topic.create(TopicOptions::default()).await).await;

    // Use up all but 24 of the node's topic reader permits with subscriptions.
    let stub = TopicsClient::new(channel(&cluster).await);
    let subscribe = v1::SubscribeRequest { topic: "t".into(), position: String::new() };
    let open = |_| until(async || stub.clone().subscribe(subscribe.clone()).await);
    let _subscriptions: Vec<_> = stream::iter(0..1_000).map(open).buffer_unordered(50).collect().await;

    let stub = TopicsClient::new(channel(&cluster).await);
    let claim = v1::ClaimRequest { topic: "t".into(), group: "g".into(), ..Default::default() };
    assert_all_succeed(200, async || stub.clone().claim(with_deadline(claim.clone())).await.map(drop)).await;
}

#[tokio::test]
async fn paused_scans_do_not_block_writes() {
    let cluster = start(SMALL_MEMORY_BYTES, LARGE_VALUE_BYTES).await;
    let endpoint = endpoint(&cluster).initial_stream_window_size(1_024).initial_connection_window_size(1 << 30);
    let channel = endpoint.connect().await.unwrap();

    // Open more scans than the connection has streams, and read none of them.
    let scans: FuturesUnordered<_> = (0..500).map(|_| open_scan(&channel, v1::ScanRequest::default())).collect();
    let paused: Vec<_> = scans.filter_map(async |opened| opened.ok()).collect().await;
    assert_eq!(paused.len(), 256);
    until_metric(&cluster, "kv_unread_bytes", |bytes| bytes > 3 * MIB as u64).await;
    assert_all_succeed(10, async || put(&channel, LARGE_VALUE_BYTES).await).await;

    let mut scans: FuturesUnordered<_> =
        paused.into_iter().map(async |mut pages| pages.message().await.map(|page| page.is_some())).collect();
    while let Some(has_page) = scans.next().await {
        assert!(has_page.unwrap());
    }
}
