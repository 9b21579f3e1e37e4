//! Tests the raw errors of failed calls, without a client library that could rewrite them. Every error must state
//! whether the call may have taken effect.

use std::{io::Write, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use kv_proto::v1::{self, ErrorDetail};
use kv_server::testing::TestCluster;
use prost::Message;
use tokio::{net::TcpStream, time::timeout};
use tonic::{
    Code, Status,
    codegen::http::{HeaderMap, Request},
};

/// Timeout for each test step, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Prepends gRPC's 5-byte message prefix (compression flag and length) to `message`.
fn framed(message: &[u8]) -> Bytes {
    let mut framed = BytesMut::with_capacity(5 + message.len());
    framed.put_u8(0);
    framed.put_u32(message.len() as u32);
    framed.put_slice(message);
    framed.freeze()
}

fn put(value_bytes: usize) -> Bytes {
    framed(
        &v1::PutRequest { key: "k".into(), value: vec![7; value_bytes].into(), ..Default::default() }.encode_to_vec(),
    )
}

/// Compresses the payload of a framed gRPC message with gzip, and frames it again with the compression flag set.
fn compressed(message: &[u8]) -> Bytes {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&message[5..]).unwrap();
    let mut compressed = framed(&encoder.finish().unwrap()).to_vec();
    compressed[0] = 1;
    compressed.into()
}

/// Calls a gRPC method on node 1 over raw HTTP/2, with one extra header and the given body. Returns the call's final
/// status.
async fn call(cluster: &TestCluster, method: &str, header: (&str, &str), mut body: Bytes) -> Status {
    let stream = TcpStream::connect(cluster.addresses(1).unwrap().client).await.unwrap();
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    let connection = tokio::spawn(connection);

    let mut request = Request::post(format!("http://kv/{method}"));
    for (name, value) in [("content-type", "application/grpc"), ("te", "trailers"), header] {
        request = request.header(name, value);
    }
    let mut client = client.ready().await.unwrap();
    let (answer, mut sender) = client.send_request(request.body(()).unwrap(), false).unwrap();

    let ends = async {
        while !body.is_empty() {
            let piece = body.split_to(body.len().min(16 * 1024));
            // The server rejected the call before the whole body was sent.
            if sender.send_data(piece, body.is_empty()).is_err() {
                break;
            }
        }

        let answer = answer.await.unwrap();
        if answer.headers().contains_key("grpc-status") {
            return answer.headers().clone();
        }
        let mut body = answer.into_body();
        while let Some(piece) = body.data().await {
            let bytes = piece.unwrap().len();
            body.flow_control().release_capacity(bytes).unwrap();
        }
        body.trailers().await.unwrap().unwrap()
    };

    let headers: HeaderMap = timeout(TIMEOUT, ends).await.expect("the call ends");
    connection.abort();
    Status::from_header_map(&headers).unwrap()
}

fn detail(status: &Status) -> ErrorDetail {
    let detail = kv_proto::status::from_details(status.details()).unwrap_or_else(|| panic!("no detail in {status:?}"));
    assert_eq!(detail.message, status.message());
    detail
}

#[tokio::test]
async fn an_undecodable_request_is_reported_as_not_executed() {
    let cluster = TestCluster::start(1).await.unwrap();
    // This message has a shard number in the field where a put has its key.
    let wrong = framed(&v1::TransferLeaderRequest { shard: 1, to: 2 }.encode_to_vec());
    let cases = [
        ("too long", put(4 * 1024 * 1024), "identity", Code::OutOfRange),
        ("too long once decompressed", compressed(&put(4 * 1024 * 1024)), "gzip", Code::OutOfRange),
        ("no message of this method", wrong, "identity", Code::InvalidArgument),
        ("half a message", put(100).slice(..50), "identity", Code::Internal),
        ("compressed in an unknown way", put(1), "br", Code::Unimplemented),
    ];
    for (what, body, encoding, code) in cases {
        let status = call(&cluster, "kv.v1.Kv/Put", ("grpc-encoding", encoding), body).await;
        let detail = detail(&status);
        assert_eq!(
            (status.code(), detail.kind(), detail.outcome()),
            (code, v1::ErrorKind::Invalid, v1::Outcome::NotApplied),
            "{what}: {status}"
        );
    }
    assert_eq!(cluster.client().await.unwrap().get("k").await.unwrap(), None);
}

#[tokio::test]
async fn a_method_of_another_version_is_reported_as_not_executed() {
    let cluster = TestCluster::start(1).await.unwrap();
    let status = call(&cluster, "kv.v1.Kv/Explode", ("grpc-encoding", "identity"), put(1)).await;
    assert_eq!((status.code(), detail(&status).outcome()), (Code::Unimplemented, v1::Outcome::NotApplied), "{status}");
}

#[tokio::test]
async fn a_request_that_is_no_grpc_call_is_refused_by_its_http_status() {
    let cluster = TestCluster::start(1).await.unwrap();
    let store = cluster.client().await.unwrap();
    let stream = TcpStream::connect(cluster.addresses(1).unwrap().client).await.unwrap();
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);

    let cases = [
        ("GET", Some("application/grpc"), 405),
        ("POST", Some("application/json"), 415),
        ("POST", None, 415),
        ("POST", Some("application/grpc+proto"), 200),
    ];
    for (method, content_type, status) in cases {
        let mut request = Request::builder().method(method).uri("http://kv/kv.v1.Kv/Put");
        if let Some(content_type) = content_type {
            request = request.header("content-type", content_type);
        }
        let request = request.body(()).unwrap();
        let (answer, mut sender) = client.clone().ready().await.unwrap().send_request(request, false).unwrap();
        sender.send_data(put(1), true).unwrap();

        assert_eq!(answer.await.unwrap().status(), status);
        assert_eq!(store.get("k").await.unwrap().is_some(), status == 200);
    }
}

#[tokio::test]
async fn the_peer_port_requires_the_content_type_too() {
    let cluster = TestCluster::start(1).await.unwrap();
    let stream = TcpStream::connect(cluster.addresses(1).unwrap().peer).await.unwrap();
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);

    let request = Request::post("http://kv/kv.v1.Peer/Join").body(()).unwrap();
    let (answer, _sender) = client.ready().await.unwrap().send_request(request, true).unwrap();
    assert_eq!(answer.await.unwrap().status(), 415);
}

#[tokio::test]
async fn a_status_fits_into_the_default_buffer_of_nginx() {
    let cluster = TestCluster::start(1).await.unwrap();
    let store = cluster.client().await.unwrap();
    let mut statuses = Vec::new();

    let condition = Some(v1::put_request::Condition::IfAbsent(true));
    let conflict = v1::PutRequest { key: "k".into(), condition, return_previous: true, ..Default::default() };
    for bytes in [2_048, 3_000, 4_096] {
        store.put("k", vec![7_u8; bytes]).await.unwrap();
        let status = call(&cluster, "kv.v1.Kv/Put", ("grpc-timeout", "60S"), framed(&conflict.encode_to_vec())).await;
        assert_eq!(status.code(), Code::FailedPrecondition);
        statuses.push(status);
    }

    // These errors may quote the request.
    let subscribe = v1::SubscribeRequest { topic: "t".into(), position: "€".repeat(3_000) };
    let subscribe = framed(&subscribe.encode_to_vec());
    statuses.push(call(&cluster, "kv.v1.Topics/Subscribe", ("grpc-timeout", "60S"), subscribe).await);
    statuses.push(call(&cluster, "kv.v1.Kv/Put", ("grpc-encoding", &"%".repeat(5_000)), put(1)).await);

    for status in statuses {
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).unwrap();
        let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        assert!(bytes < 4_000, "{bytes} bytes for {status}");
    }
}

#[tokio::test]
async fn a_deadline_is_answered_by_the_node() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    for method in ["Put", "Get"] {
        for timeout in ["300m", "20m", "1n"] {
            let status = call(&cluster, &format!("kv.v1.Kv/{method}"), ("grpc-timeout", timeout), put(1)).await;
            let decoded = kv_proto::status::from_details(status.details());
            let detail = decoded.unwrap_or_else(|| panic!("{method} within {timeout}: no detail in {status:?}"));
            assert!(
                method == "Put" || detail.outcome() == v1::Outcome::NotApplied,
                "{method} within {timeout}: {status}"
            );
        }
    }
}
