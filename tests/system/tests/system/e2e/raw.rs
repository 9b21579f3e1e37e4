//! Helpers for raw gRPC calls that bypass kv-client, both to act like clients in other languages and to send requests
//! that kv-client never would.

use std::{net::SocketAddr, time::Duration};

use bytes::{Buf, BufMut, Bytes};
use kv_proto::v1::{
    self, BatchRequest, BatchRequestMessage, BatchResponseMessage, ErrorDetail, GetRequest, Hello, Op, PutRequest,
    Welcome, batch_request_message, batch_response_message, cluster_client::ClusterClient, kv_client::KvClient, op,
    result,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc,
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Status, Streaming,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    transport::{Channel, Endpoint},
};

use crate::e2e::support::TIMEOUT;

/// Opens a gRPC channel to `address`.
pub(crate) async fn channel(address: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    endpoint.timeout(TIMEOUT).connect().await.unwrap()
}

/// Connects a raw gRPC client for making unary calls to the node at `address`.
pub(crate) async fn unary(address: &str) -> KvClient<Channel> {
    KvClient::new(channel(address).await).max_encoding_message_size(16 * 1024 * 1024)
}

/// Fetches a node's view of the topology, which includes the shard map and the cluster id.
pub(crate) async fn topology(address: &str) -> v1::TopologyResponse {
    let mut client = ClusterClient::new(channel(address).await);
    client.topology(v1::TopologyRequest::default()).await.unwrap().into_inner()
}

/// Scrapes a node's metrics and returns the value of the counter `name` with the given `reason` label, or 0 if it is
/// absent.
pub(crate) async fn counter_value(http: SocketAddr, name: &str, reason: &str) -> u64 {
    let mut connection = TcpStream::connect(http).await.unwrap();
    connection.write_all(b"GET /metrics HTTP/1.1\r\nhost: kv\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut page = String::new();
    timeout(TIMEOUT, connection.read_to_string(&mut page)).await.unwrap().unwrap();
    let start = format!("{name}{{reason=\"{reason}\"}} ");
    page.lines().find_map(|line| line.strip_prefix(&start)).map_or(0, |count| count.trim().parse().unwrap())
}

/// Decodes the `ErrorDetail` attached to a gRPC error status. Panics if there is none.
pub(crate) fn detail(status: &Status) -> ErrorDetail {
    kv_proto::status::from_details(status.details()).unwrap_or_else(|| panic!("no detail in {status:?}"))
}

/// Builds an unconditional put request.
pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

/// Builds a linearizable get request.
pub(crate) fn get(key: impl Into<Bytes>) -> GetRequest {
    GetRequest { key: key.into(), ..GetRequest::default() }
}

/// A raw gRPC batch stream that has completed its handshake.
pub(crate) struct Stream {
    outgoing: mpsc::Sender<BatchRequestMessage>,
    incoming: Streaming<BatchResponseMessage>,
    pub(crate) welcome: Welcome,
}

impl Stream {
    /// Opens a batch stream and performs the handshake using `hello`.
    pub(crate) async fn open(address: &str, hello: Hello) -> Result<Self, Status> {
        let (outgoing, requests) = mpsc::channel(16);
        let first = BatchRequestMessage { message: Some(batch_request_message::Message::Hello(hello)) };
        outgoing.send(first).await.unwrap();
        let mut client = KvClient::new(channel(address).await);
        let mut incoming = client.batch(ReceiverStream::new(requests)).await?.into_inner();
        match next(&mut incoming).await? {
            batch_response_message::Message::Welcome(welcome) => Ok(Self { outgoing, incoming, welcome }),
            other => panic!("no welcome but {other:?}"),
        }
    }

    /// Opens a batch stream to `address` without specifying an expected cluster id.
    pub(crate) async fn to(address: &str) -> Self {
        Self::open(address, Hello { protocol: kv_proto::PROTOCOL, ..Hello::default() }).await.unwrap()
    }

    /// Sends a single operation on the stream and waits for its result.
    pub(crate) async fn ask(&mut self, shard: u64, epoch: u64, operation: op::Operation) -> result::Result {
        let deadline_ms = TIMEOUT.as_millis() as u32;
        let op = Op { id: 7, user: 0, shard, epoch, deadline_ms, operation: Some(operation) };
        let batch = batch_request_message::Message::Batch(BatchRequest { ops: vec![op] });
        self.outgoing.send(BatchRequestMessage { message: Some(batch) }).await.unwrap();
        loop {
            match next(&mut self.incoming).await.unwrap() {
                batch_response_message::Message::Batch(batch) => {
                    if let Some(result) = batch.results.into_iter().next() {
                        assert_eq!(result.id, 7);
                        return result.result.unwrap();
                    }
                }
                other => panic!("no batch but {other:?}"),
            }
        }
    }

    /// Sends a single operation and returns the error it was rejected with. Panics if it succeeds.
    pub(crate) async fn expect_refusal(&mut self, shard: u64, epoch: u64, operation: op::Operation) -> ErrorDetail {
        match self.ask(shard, epoch, operation).await {
            result::Result::Error(error) => error,
            other => panic!("not refused: {other:?}"),
        }
    }
}

async fn next(incoming: &mut Streaming<BatchResponseMessage>) -> Result<batch_response_message::Message, Status> {
    let message = timeout(TIMEOUT, incoming.message()).await.expect("an answer comes")?;
    message.and_then(|message| message.message).ok_or_else(|| Status::internal("the stream ended"))
}

/// Calls the gRPC method at `path` with arbitrary bytes as the request message, and returns the error status. Panics if
/// the call succeeds.
pub(crate) async fn call_with_bytes(address: &str, path: &'static str, message: &[u8]) -> Status {
    let mut client = tonic::client::Grpc::new(channel(address).await);
    client.ready().await.unwrap();
    let mut request = tonic::Request::new(Bytes::copy_from_slice(message));
    request.set_timeout(Duration::from_secs(20));
    let requests = tokio_stream::once(request.into_inner());
    let streaming = client.streaming(tonic::Request::new(requests), path.parse().unwrap(), BytesCodec).await;
    match streaming {
        Err(status) => status,
        Ok(response) => match timeout(TIMEOUT, response.into_inner().message()).await.expect("an answer comes") {
            Err(status) => status,
            Ok(message) => panic!("{path} took garbage and answered {message:?}"),
        },
    }
}

/// A gRPC codec that passes messages through as raw bytes.
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let length = buffer.remaining();
        Ok(Some(buffer.copy_to_bytes(length)))
    }
}

/// The preface of a peer connection that uses length-prefixed frames instead of HTTP/2.
pub(crate) const FRAMES_PREFACE: &[u8] = b"kv frames 1\n";

/// Encodes `message` as a length-prefixed frame of the peer protocol.
pub(crate) fn peer_frame(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u32).to_be_bytes(), message].concat()
}
