//! Tests well-behaved clients that make very many concurrent calls on one connection. The node may throttle them or
//! reject individual calls, but must keep the connection open.

use bytes::Bytes;
use futures_util::future::join_all;
use kv_client::topics::TopicOptions;
use kv_proto::{
    limits::DEADLINE_MAX,
    v1::{self, cluster_client::ClusterClient, kv_client::KvClient, topics_client::TopicsClient},
};
use kv_server::testing::{TestCluster, until};
use tonic::{
    Code, Request, Response, Status,
    transport::{Channel, Endpoint},
};

use crate::support::{start_cluster, until_metric};

const MIB: usize = 1024 * 1024;

async fn channel(cluster: &TestCluster, node: u64) -> Channel {
    let address = cluster.addresses(node).unwrap().client;
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap()
}

/// Runs `attempt`, retrying while the node rejects it because too many requests are waiting. The node sheds load based
/// on queueing delay, so such rejections can happen on any busy machine.
async fn call<T>(attempt: impl AsyncFn() -> Result<Response<T>, Status>) -> Result<T, Code> {
    loop {
        match attempt().await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) if status.message().contains("too many requests waiting") => {}
            Err(status) => {
                println!("{}", status.message());
                return Err(status.code());
            }
        }
    }
}

pub(crate) fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(DEADLINE_MAX);
    request
}

async fn get(channel: &Channel) -> Result<usize, Code> {
    let get = v1::GetRequest { key: "k".into(), ..Default::default() };
    let response = call(async || KvClient::new(channel.clone()).get(with_deadline(get.clone())).await).await?;
    Ok(response.entry.map_or(0, |entry| entry.value.len()))
}

async fn put(channel: &Channel, value: &Bytes) -> Code {
    let put = v1::PutRequest { key: "k".into(), value: value.clone(), ..Default::default() };
    call(async || KvClient::new(channel.clone()).put(with_deadline(put.clone())).await).await.err().unwrap_or(Code::Ok)
}

#[tokio::test]
async fn large_values_of_several_times_the_memory_all_arrive_at_any_node() {
    let cluster = start_cluster(3, 1, |config| config.unread_bytes_max = 8 * MIB).await;
    let client = cluster.client().await.unwrap();
    client.put("k", vec![7; MIB]).await.unwrap();

    for node in cluster.nodes() {
        let channel = channel(&cluster, node).await;
        assert_eq!(join_all((0..30).map(|_| get(&channel))).await, [Ok(MIB); 30]);
    }
    for entry in join_all((0..30).map(|_| client.get("k").deadline(DEADLINE_MAX).into_future())).await {
        assert_eq!(entry.unwrap().unwrap().value.len(), MIB);
    }
}

#[tokio::test]
async fn large_puts_beyond_the_memory_are_refused_individually() {
    let cluster = start_cluster(1, 1, |config| config.unread_bytes_max = 8 * MIB).await;
    let channel = channel(&cluster, 1).await;
    let value = Bytes::from(vec![7; MIB]);

    let mut codes = join_all((0..100).map(|_| put(&channel, &value))).await;
    codes.retain(|code| *code != Code::ResourceExhausted);
    codes.dedup();
    assert_eq!(codes, [Code::Ok]);
}

#[tokio::test]
async fn writes_that_a_shard_would_refuse_wait_for_their_turn() {
    let cluster = start_cluster(1, 1, |config| config.memory_bytes = Some(512 * MIB)).await;
    let channel = channel(&cluster, 1).await;
    let value = Bytes::from(vec![7; 10_000]);
    let faults = cluster.faults(1).unwrap();

    faults.stall_log();
    let resumes = async {
        until_metric(&cluster, "kv_asking_bytes", |bytes| bytes > 13_000_000).await;
        faults.resume_log();
    };
    let (mut codes, ()) = tokio::join!(join_all((0..1_200).map(|_| put(&channel, &value))), resumes);
    codes.dedup();
    assert_eq!(codes, [Code::Ok]);
}

#[tokio::test]
async fn short_calls_of_several_connections_fit_the_smallest_budget() {
    let cluster = start_cluster(1, 1, |config| config.memory_bytes = Some(128 * MIB)).await;
    let channels = join_all((0..3).map(|_| channel(&cluster, 1))).await;
    let value = Bytes::from("v");

    let mut codes = join_all(channels.iter().cycle().take(2_400).map(|channel| put(channel, &value))).await;
    codes.dedup();
    assert_eq!(codes, [Code::Ok]);
}

#[tokio::test]
async fn streaming_calls_leave_streams_to_single_calls() {
    let cluster = start_cluster(1, 1, |config| config.memory_bytes = Some(512 * MIB)).await;
    let channel = channel(&cluster, 1).await;
    let open = async || ClusterClient::new(channel.clone()).watch_topology(v1::WatchTopologyRequest::default()).await;

    let (streams, refusals): (Vec<_>, Vec<_>) =
        join_all((0..1_400).map(|_| open())).await.into_iter().partition(Result::is_ok);
    assert_eq!(streams.len(), 1_024);
    assert!(refusals.into_iter().all(|refusal| refusal.unwrap_err().code() == Code::ResourceExhausted));
    assert_eq!(get(&channel).await, Ok(0));

    drop(streams);
    until(async || open().await.is_ok()).await;
}

#[tokio::test]
async fn subscribers_that_replay_a_topic_concurrently_share_the_memory() {
    let cluster = start_cluster(1, 1, |config| config.unread_bytes_max = 8 * MIB).await;
    let topic = cluster.client().await.unwrap().topic("t");
    until(async || topic.create(TopicOptions::default()).await).await;
    for number in 0..60 {
        topic.publish(vec![number; 20_000]).deadline(DEADLINE_MAX).await.unwrap();
    }

    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.addresses(1).unwrap().client)).unwrap();
    let endpoint = endpoint.initial_stream_window_size(64 * 1024);
    let mut streams = Vec::new();
    for _ in 0..12 {
        let mut stub = TopicsClient::new(endpoint.connect().await.unwrap());
        let request = with_deadline(v1::SubscribeRequest { topic: "t".into(), position: "start".into() });
        streams.push(stub.subscribe(request).await.unwrap().into_inner());
    }

    for number in 0..60 {
        for stream in &mut streams {
            let message = until(async || stream.message().await.unwrap().unwrap().message.ok_or("a beat")).await;
            assert!(message.value == vec![number; 20_000]);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn publishes_wait_for_checkpoints() {
    let cluster = start_cluster(1, 1, |config| config.memory_bytes = Some(128 * MIB)).await;
    let topic = cluster.client().await.unwrap().topic("t");
    until(async || topic.create(TopicOptions::default()).await).await;

    let publish = v1::PublishRequest { topic: "t".into(), values: vec![vec![7; MIB / 4].into()], ..Default::default() };
    let publisher = async || {
        let stub = TopicsClient::new(channel(&cluster, 1).await);
        for _ in 0..6 {
            call(async || stub.clone().publish(with_deadline(publish.clone())).await).await.unwrap();
        }
    };
    join_all((0..16).map(|_| publisher())).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn connections_share_the_streaming_calls_beyond_their_first() {
    let cluster = start_cluster(1, 1, |config| config.memory_bytes = Some(512 * MIB)).await;
    let mut streams = Vec::new();
    for _ in 0..4 {
        let stub = ClusterClient::new(channel(&cluster, 1).await);
        let open = async || stub.clone().watch_topology(v1::WatchTopologyRequest::default()).await;
        streams.extend(join_all((0..1_024).map(|_| open())).await.into_iter().flatten());
    }
    assert_eq!(streams.len(), 4 * 256 + 2_048);
}
