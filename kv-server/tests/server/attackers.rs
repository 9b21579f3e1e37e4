//! Tests how a node handles clients that hold resources without using them: which connections it closes, and that it
//! keeps serving other clients.
//!
//! Latencies and floods are not covered here. The `attack` binary in kv-tests measures those against real processes.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use frames::{DATA, HEADERS, WINDOW_UPDATE, frame, handshake, headers, read_frame};
use kv_client::Client;
use kv_server::testing::TestCluster;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, tcp::OwnedReadHalf},
    sync::Semaphore,
    task::JoinSet,
    time::timeout,
};

use crate::{
    frames,
    support::{start_cluster, until_metric},
};

/// Timeout for each test step. It is much longer than any step needs, even on a busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);
const CONNECTIONS_MAX: usize = 20;
const UNREAD_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The server's limit on concurrent connections to its HTTP port.
const HTTP_CONNECTIONS_MAX: usize = 256;

async fn cluster() -> TestCluster {
    start_cluster(1, 1, |config| {
        config.connections_max = CONNECTIONS_MAX;
        config.unread_bytes_max = UNREAD_BYTES_MAX;
    })
    .await
}

async fn get_page(cluster: &TestCluster, path: &str) -> String {
    let mut stream = TcpStream::connect(cluster.addresses(1).unwrap().http.unwrap()).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: kv\r\n\r\n").as_bytes()).await.unwrap();
    let mut page = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut page)).await.expect("it is closed after its answer").unwrap();
    page
}

async fn open_idle_connections(address: SocketAddr, count: usize) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for _ in 0..count {
        streams.push(TcpStream::connect(address).await.unwrap());
    }
    streams
}

#[tokio::test]
async fn idle_connections_are_evicted_for_active_clients() {
    let cluster = cluster().await;
    let address = cluster.addresses(1).unwrap().client;
    let early = cluster.client().await.unwrap();
    early.put("early", "1").await.unwrap();
    let _silent = open_idle_connections(address, 2 * CONNECTIONS_MAX).await;
    // Both a client that connects while the port is at its connection limit and a client that connected earlier are
    // served.
    let late = Client::builder().endpoints([address.to_string()]).deadline(TIMEOUT).connect().await.unwrap();
    late.put("late", "2").await.unwrap();
    assert_eq!(late.get("early").await.unwrap().unwrap().value, "1");
    assert_eq!(early.get("late").await.unwrap().unwrap().value, "2");
    until_metric(&cluster, "kv_connections_left_total{port=\"clients\"}", |left| left > 0).await;
}

#[tokio::test]
async fn idle_connections_cannot_block_the_http_port() {
    let cluster = cluster().await;
    let _silent = open_idle_connections(cluster.addresses(1).unwrap().http.unwrap(), HTTP_CONNECTIONS_MAX + 20).await;
    assert!(get_page(&cluster, "/health").await.contains("alive"));
    until_metric(&cluster, "kv_connections_left_total{port=\"http\"}", |left| left > 0).await;
}

#[tokio::test]
async fn endless_headers_at_the_http_port_count_and_cost_their_connection() {
    let cluster = cluster().await;
    let head = format!("GET /health HTTP/1.1\r\nlong: {}", "v".repeat(390_000));
    let mut streams = open_idle_connections(cluster.addresses(1).unwrap().http.unwrap(), 30).await;
    for stream in &mut streams {
        let _closed = stream.write_all(head.as_bytes()).await;
    }
    until_metric(&cluster, "kv_unread_closed_total{what=\"connection\"}", |closed| closed > 0).await;

    drop(streams);
    until_metric(&cluster, "kv_asking_bytes", |bytes| bytes == 0).await;
}

const PIECE: usize = 16 * 1024;
const MIB: usize = 1024 * 1024;

/// Reads HTTP/2 frames until the connection closes, and adds each connection-level window update to `window` as
/// permits.
async fn read_grants(mut read: OwnedReadHalf, window: &Semaphore) -> std::io::Result<()> {
    loop {
        let frame = read_frame(&mut read).await?;
        if (frame.kind, frame.stream) == (WINDOW_UPDATE, 0) {
            window.add_permits(u32::from_be_bytes(frame.payload.try_into().unwrap()) as usize);
        }
    }
}

/// Connects to `address` and sends incomplete gRPC messages, each on its own HTTP/2 stream. Returns only when the
/// connection is closed or fails.
///
/// Each element of `messages` gives the length that a message declares, and the number of bytes to actually send. The
/// sender obeys HTTP/2 flow control, because a protocol violation would close the connection.
async fn send_partial_messages(address: SocketAddr, messages: &[(usize, usize)]) {
    let (read, mut write) = TcpStream::connect(address).await.unwrap().into_split();
    let window = Semaphore::new(65_535);
    let sends = async {
        write.write_all(&handshake()).await?;
        for (number, (claimed, sent)) in (1..).step_by(2).zip(messages) {
            write.write_all(&frame(HEADERS, 4, number, &headers("/kv.v1.Kv/Put"))).await?;
            write.write_all(&frame(DATA, 0, number, &[&[0], &(*claimed as u32).to_be_bytes()[..]].concat())).await?;
            for _ in 0..sent / PIECE {
                window.acquire_many(PIECE as u32).await.unwrap().forget();
                write.write_all(&frame(DATA, 0, number, &[7; PIECE])).await?;
            }
        }
        std::future::pending::<std::io::Result<()>>().await
    };
    tokio::select! {
        // A failed write means that the connection is gone, just as a reset does.
        _sent = sends => {}
        _read = read_grants(read, &window) => {}
    }
}

#[tokio::test]
async fn endless_messages_cost_their_connection() {
    let cluster = cluster().await;
    let client = cluster.client().await.unwrap();
    client.put("witness", "unharmed").await.unwrap();
    // Each connection has only one message, so the node cannot reject one message in favour of another. The third
    // connection exceeds the memory limit.
    let address = cluster.addresses(1).unwrap().client;
    let speakers = [(); 3].map(|()| Box::pin(send_partial_messages(address, &[(4 * MIB, 3 * MIB)])));
    drop(timeout(TIMEOUT, futures_util::future::select_all(speakers)).await.expect("a connection is ended"));
    until_metric(&cluster, "kv_unread_closed_total{what=\"connection\"}", |closed| closed == 1).await;
    until_metric(&cluster, "kv_asking_bytes", |bytes| bytes < 1024 * 1024).await;
    assert_eq!(client.get("witness").await.unwrap().unwrap().value, "unharmed");
}

#[tokio::test]
async fn unfinished_frames_at_the_port_for_peers_are_slowed_down() {
    let cluster = cluster().await;
    let address = cluster.addresses(1).unwrap().peer;
    let frame = Arc::new([&b"kv frames 1\n"[..], &(8 * MIB as u32).to_be_bytes(), &vec![1; 8 * MIB - 1]].concat());
    // Together, these frames exceed the port's memory limit. Each sender reconnects when its connection is closed.
    let mut speakers = JoinSet::new();
    for frame in std::iter::repeat_n(frame, 40) {
        speakers.spawn(async move {
            while let Ok(mut stream) = TcpStream::connect(address).await {
                let _sent = stream.write_all(&frame).await;
                let _closed = stream.read_to_end(&mut Vec::new()).await;
            }
        });
    }
    until_metric(&cluster, "kv_connections_slowed_total{port=\"peers\"}", |waits| waits > 0).await;
    cluster.client().await.unwrap().put("k", "v").await.unwrap();
}

#[tokio::test]
async fn only_connections_that_send_useless_bytes_are_slowed_down() {
    let cluster = cluster().await;
    let client = cluster.client().await.unwrap();
    let address = cluster.addresses(1).unwrap().client;
    // Each message is rejected as oversized as soon as its length is read, so its remaining bytes belong to no message.
    let oversized = vec![(5 * MIB, 5 * MIB); 20];
    let speaker = tokio::spawn(async move { send_partial_messages(address, &oversized).await });
    until_metric(&cluster, "kv_connections_slowed_total{port=\"clients\"}", |waits| waits > 0).await;
    client.put("large", vec![7; MIB]).await.unwrap();
    assert_eq!(client.get("large").await.unwrap().unwrap().value.len(), MIB);
    assert!(!speaker.is_finished(), "it is slow, and not closed");
    speaker.abort();
}
