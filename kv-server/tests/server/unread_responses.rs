//! Tests clients that request a lot of data and never read it: what the node closes, that other clients are unaffected,
//! and that the memory is freed. The clients read through transactions, because the node defers responses to plain
//! gets.

use kv_client::Client;
use kv_proto::v1::{
    self, batch_request_message::Message, cluster_client::ClusterClient, kv_client::KvClient, op::Operation,
};
use kv_server::testing::{TestCluster, until};
use tonic::{
    Code, Request, Status,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use crate::support::{start_cluster, until_metric};

const VALUE_BYTES: usize = 1024 * 1024;
const BOUND_BYTES: usize = 8 * 1024 * 1024;

async fn cluster() -> (TestCluster, Client) {
    let cluster = start_cluster(1, 1, |config| {
        config.unread_bytes_max = BOUND_BYTES;
        config.settings.raise_ticks = 20;
    })
    .await;
    let client = cluster.client().await.unwrap();
    client.put("large", vec![7; VALUE_BYTES]).await.unwrap();
    // A new cluster accepts transactions only after it has raised its level.
    until(async || KvClient::new(channel(&cluster).await).transact(long_read()).await.is_ok()).await;
    (cluster, client)
}

fn long_read() -> v1::TransactRequest {
    v1::TransactRequest { reads: vec!["large".into()], ..Default::default() }
}

/// Connects to node 1 with 64 KiB flow control windows, which are replenished only as responses are read.
async fn channel(cluster: &TestCluster) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.addresses(1).unwrap().client)).unwrap();
    let endpoint = endpoint.initial_stream_window_size(65_535).initial_connection_window_size(65_535);
    endpoint.connect().await.unwrap()
}

#[tokio::test]
async fn an_unread_stream_is_closed_and_others_continue() {
    let (cluster, client) = cluster().await;
    let channel = channel(&cluster).await;
    let topology =
        ClusterClient::new(channel.clone()).topology(v1::TopologyRequest::default()).await.unwrap().into_inner();
    let rows = topology.map.unwrap().shards;
    let row = rows.iter().find(|row| row.shard != 0).unwrap();

    let hello = v1::Hello { protocol: kv_proto::PROTOCOL, cluster: topology.cluster, ..Default::default() };
    let ops = (0..20).map(|id| v1::Op {
        user: 0,
        id,
        shard: row.shard,
        epoch: row.epoch,
        deadline_ms: 0,
        operation: Some(Operation::Transact(long_read())),
    });
    let batch = v1::BatchRequest { ops: ops.collect() };
    let messages = [Message::Hello(hello), Message::Batch(batch)];
    let messages = messages.map(|message| v1::BatchRequestMessage { message: Some(message) });
    // Keep the request stream open, so that only the node can close it.
    let outgoing = tokio_stream::StreamExt::chain(tokio_stream::iter(messages), tokio_stream::pending());
    let mut unread =
        KvClient::new(channel).max_decoding_message_size(usize::MAX).batch(outgoing).await.unwrap().into_inner();

    until_metric(&cluster, "kv_unread_closed_total{what=\"stream\"}", |closed| closed == 1).await;
    // The remaining bytes were handed to the connection before the stream was closed.
    until_metric(&cluster, "kv_unread_bytes", |bytes| bytes < 4 * VALUE_BYTES as u64).await;
    assert_eq!(client.get("large").await.unwrap().unwrap().value.len(), VALUE_BYTES);

    let mut answers = 0;
    let end = loop {
        match unread.message().await {
            Ok(Some(_)) => answers += 1,
            Ok(None) => panic!("the stream ended well"),
            Err(status) => break status,
        }
    };
    // The outcome of this stream's operations is unknown.
    assert_eq!((end.code(), end.message()), (Code::Unknown, "the client is not reading its responses"));
    assert!(answers < 8, "{answers} answers were kept");
    until_metric(&cluster, "kv_unread_bytes", |bytes| bytes == 0).await;
}

#[tokio::test]
async fn a_connection_with_unread_responses_is_aborted_and_others_continue() {
    let (cluster, client) = cluster().await;
    let channel = channel(&cluster).await;
    let path = PathAndQuery::from_static("/kv.v1.Kv/Transact");

    // Receive each response as a stream, so that the test controls when it is read.
    let mut unread = Vec::new();
    let mut refused: Option<Status> = None;
    for _ in 0..20 {
        let mut grpc = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
        grpc.ready().await.unwrap();
        let codec = ProstCodec::<v1::TransactRequest, v1::TransactResponse>::default();
        match grpc.server_streaming(Request::new(long_read()), path.clone(), codec).await {
            Ok(answer) => unread.push(answer.into_inner()),
            Err(status) => refused = Some(status),
        }
        if refused.is_some() {
            break;
        }
    }

    until_metric(&cluster, "kv_unread_closed_total{what=\"connection\"}", |closed| closed >= 1).await;
    assert!(unread.len() >= BOUND_BYTES / VALUE_BYTES - 2, "{} answers began", unread.len());
    let mut broken = 0;
    for mut answer in unread {
        broken += usize::from(answer.message().await.is_err());
    }
    assert!(broken >= BOUND_BYTES / VALUE_BYTES - 2, "{broken} answers ended with an error");

    until_metric(&cluster, "kv_unread_bytes", |bytes| bytes == 0).await;
    assert_eq!(client.get("large").await.unwrap().unwrap().value.len(), VALUE_BYTES);
}
