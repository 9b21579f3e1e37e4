//! Tests that clients which pause their streams, or which all want a large message at once, harm nobody.

use futures_util::future::join_all;
use kv_client::{Client, topics::TopicOptions};
use kv_proto::{
    limits::DEADLINE_MAX,
    v1::{self, kv_client::KvClient, topics_client::TopicsClient},
};
use kv_server::testing::{TestCluster, until};
use tonic::{
    Streaming,
    transport::{Channel, Endpoint},
};

use crate::{
    fan_out::with_deadline,
    support::{metric, start_cluster, until_metric},
};

const MIB: usize = 1024 * 1024;
const LIMIT_BYTES: usize = 16 * MIB;

/// Starts a node with the queue `t`.
async fn start() -> (TestCluster, Client) {
    let cluster = start_cluster(1, 1, |config| config.unread_bytes_max = LIMIT_BYTES).await;
    let client = cluster.client().await.unwrap();
    until(async || client.topic("t").create(TopicOptions::queue()).await).await;
    (cluster, client)
}

/// Opens a channel on which a stream that isn't read receives only 64 KiB.
async fn channel(cluster: &TestCluster) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.addresses(1).unwrap().client)).unwrap();
    endpoint.initial_stream_window_size(65_535).connect().await.unwrap()
}

async fn scan(channel: &Channel, key: &'static str) -> Streaming<v1::ScanResponse> {
    let range = v1::KeyRange { prefix: key.into(), ..Default::default() };
    let request = v1::ScanRequest { range: Some(range), ..Default::default() };
    KvClient::new(channel.clone()).scan(with_deadline(request)).await.unwrap().into_inner()
}

#[tokio::test]
async fn paused_scans_stop_neither_claims_nor_the_scans_within_them() {
    let (cluster, client) = start().await;
    client.put("large", vec![7; MIB]).await.unwrap();
    client.put("small", "v").await.unwrap();
    client.topic("t").publish(vec![7; 8_192]).await.unwrap();

    // These scans hold more than three quarters of the memory.
    let mut paused = Vec::new();
    for count in 1..=13 {
        let channel = channel(&cluster).await;
        paused.push((scan(&channel, "large").await, channel));
        until_metric(&cluster, "kv_unread_bytes", |bytes| bytes >= count * MIB as u64).await;
    }

    let claim = with_deadline(v1::ClaimRequest { topic: "t".into(), group: "g".into(), ..Default::default() });
    let claimed = TopicsClient::new(channel(&cluster).await).claim(claim).await.unwrap();
    assert_eq!(claimed.into_inner().deliveries.len(), 1);
    for (_, channel) in &paused {
        assert_eq!(scan(channel, "small").await.message().await.unwrap().unwrap().entries.len(), 1);
    }
    for (mut outer, _) in paused {
        assert_eq!(outer.message().await.unwrap().unwrap().entries[0].value.len(), MIB);
    }
}

#[tokio::test]
async fn a_large_message_reaches_more_subscribers_than_fit_in_memory() {
    let (cluster, client) = start().await;
    let publish = async |byte| client.topic("t").publish(vec![byte; MIB / 2]).deadline(DEADLINE_MAX).await.unwrap();
    // Each subscription reads this message to verify its position, and must not keep its memory while it waits.
    publish(1).await;

    let mut subscriptions = Vec::new();
    for _ in 0..40 {
        let request = with_deadline(v1::SubscribeRequest { topic: "t".into(), position: String::new() });
        subscriptions.push(TopicsClient::new(channel(&cluster).await).subscribe(request).await.unwrap().into_inner());
    }
    assert!(metric(&cluster, 1, "kv_unread_bytes").await < (4 * MIB) as f64);

    let receives = subscriptions.iter_mut().map(async |subscription| {
        until(async || subscription.message().await.unwrap().unwrap().message.ok_or("a keepalive")).await.value
    });
    let (values, _) = tokio::join!(join_all(receives), publish(2));
    assert!(values.iter().all(|value| *value == vec![2; MIB / 2]));
}
