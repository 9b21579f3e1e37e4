//! Helpers that start test clusters and make raw gRPC calls to their nodes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::Client;
use kv_proto::v1::{self, WatchNews, kv_client::KvClient};
use kv_server::{
    Config,
    testing::{TestCluster, until},
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Streaming, transport::Channel};

use crate::support::start_cluster;

/// Timeout for calls and waits. Only a failing test should reach it.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);

/// Starts a cluster and waits until it reaches the newest feature level, so that it supports every operation. Returns
/// the cluster and a connected client.
pub(crate) async fn cluster(nodes: u64, shards: u32, mut change: impl FnMut(&mut Config)) -> (TestCluster, Client) {
    let cluster = start_cluster(nodes, shards, |config| {
        config.settings.raise_ticks = 4;
        change(config);
    })
    .await;
    let client = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap();
    until(async || client.admin().layout().await.unwrap().level == kv_core::level::Level::NEWEST.0).await;
    (cluster, client)
}

pub(crate) async fn node(cluster: &TestCluster, node: u64) -> KvClient<Channel> {
    KvClient::connect(format!("http://{}", cluster.addresses(node).unwrap().client)).await.unwrap()
}

pub(crate) fn with_deadline<M>(message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

pub(crate) fn prefix(prefix: &str) -> Option<v1::KeyRange> {
    Some(v1::KeyRange { prefix: prefix.to_owned().into(), ..Default::default() })
}

/// Writes `count` keys named `PREFIX0000`, `PREFIX0001` and so on, and returns the keys.
pub(crate) async fn fill(client: &Client, prefix: &str, count: usize, value_bytes: usize) -> Vec<Bytes> {
    let keys: Vec<Bytes> = (0..count).map(|number| format!("{prefix}{number:04}").into()).collect();
    let puts = stream::iter(keys.clone()).map(|key| client.put(key, vec![7; value_bytes]).into_future());
    puts.buffer_unordered((1 << 20) / value_bytes.max(4_096)).try_collect::<Vec<_>>().await.unwrap();
    keys
}

/// The client side of a bidirectional `Watch` stream, which can carry many watches.
pub(crate) struct Watches {
    requests: mpsc::UnboundedSender<v1::WatchRequest>,
    pub(crate) responses: Streaming<v1::WatchResponse>,
}

impl Watches {
    pub(crate) async fn open(mut node: KvClient<Channel>) -> Self {
        let (requests, sent) = mpsc::unbounded_channel();
        Self { requests, responses: node.watch(UnboundedReceiverStream::new(sent)).await.unwrap().into_inner() }
    }

    pub(crate) fn send(&self, request: v1::WatchRequest) {
        self.requests.send(request).unwrap();
    }

    /// Creates a watch, waits for its `Started` response, and returns its initial resume token. The other watches on
    /// the stream must not have any pending notifications.
    pub(crate) async fn start(&mut self, request: v1::WatchRequest) -> Bytes {
        let id = request.id;
        self.send(request);
        let first = self.next().await;
        assert_eq!((first.id, first.news()), (id, WatchNews::Started), "{first:?}");
        first.token
    }

    /// Returns the next watch response, skipping progress responses that carry only a token.
    pub(crate) async fn next(&mut self) -> v1::WatchResponse {
        let read = async {
            loop {
                let response = self.responses.message().await.unwrap().unwrap();
                if response.news() != WatchNews::Events || !response.events.is_empty() {
                    return response;
                }
            }
        };
        timeout(TIMEOUT, read).await.unwrap()
    }

    /// Receives at least `count` events. Returns them with the watch token that resumes after the last event.
    pub(crate) async fn events(&mut self, count: usize) -> (Vec<v1::Event>, Bytes) {
        let mut events = Vec::new();
        let mut token = Bytes::new();
        while events.len() < count {
            let response = self.next().await;
            assert_eq!(response.news(), WatchNews::Events, "{response:?}");
            events.extend(response.events);
            token = response.token;
        }
        (events, token)
    }
}

pub(crate) fn watch(id: u64, keys: &str) -> v1::WatchRequest {
    v1::WatchRequest { id, range: prefix(keys), ..Default::default() }
}

pub(crate) fn sorted_keys(events: &[v1::Event]) -> Vec<Bytes> {
    let mut keys: Vec<_> = events.iter().map(|event| event.key.clone()).collect();
    keys.sort();
    keys
}
