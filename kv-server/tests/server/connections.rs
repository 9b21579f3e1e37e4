//! Tests which client connections the server closes, and how many calls a client may reset.

use std::{net::SocketAddr, time::Duration};

use frames::{DATA, Frame, HEADERS, frame, handshake, headers, read_frame};
use kv_client::Client;
use kv_proto::v1;
use kv_server::testing::TestCluster;
use prost::Message;
use tokio::{
    io::AsyncWriteExt,
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    time::{sleep, timeout},
};

use crate::{
    frames,
    support::{start_cluster, until_metric},
};

/// Timeout for each test step. It is much longer than any step needs, even on a busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);
const CONNECTIONS_MAX: usize = 8;
const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const ACK: u8 = 1;

async fn cluster() -> (TestCluster, SocketAddr) {
    let cluster = start_cluster(1, 1, |config| {
        config.connections_max = CONNECTIONS_MAX;
    })
    .await;
    let address = cluster.addresses(1).unwrap().client;
    (cluster, address)
}

/// Encodes the HTTP/2 frames of a `Get` call on the given stream.
fn get(stream: u32) -> Vec<u8> {
    let message = v1::GetRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    [frame(HEADERS, END_HEADERS, stream, &headers("/kv.v1.Kv/Get")), frame(DATA, END_STREAM, stream, &body)].concat()
}

/// Encodes HTTP/2 frames that open `count` calls and immediately reset each one. Stream ids start at `stream`.
fn reset_calls(stream: u32, count: u32) -> Vec<u8> {
    let block = headers("/kv.v1.Kv/Get");
    let each = (0..count).map(|number| stream + 2 * number).flat_map(|stream| {
        [frame(HEADERS, END_HEADERS, stream, &block), frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes())].concat()
    });
    each.collect()
}

/// A minimal, well-behaved HTTP/2 client that acknowledges pings as any real client would.
struct RawH2Client {
    read: OwnedReadHalf,
    write: OwnedWriteHalf,
}

impl RawH2Client {
    async fn connect(address: SocketAddr) -> Self {
        let (read, write) = TcpStream::connect(address).await.unwrap().into_split();
        let mut this = Self { read, write };
        this.send(&handshake()).await;
        this
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.write.write_all(bytes).await.unwrap();
    }

    /// Reads frames until one matches `is_it` and returns it, acknowledging any pings on the way. Fails if the
    /// connection closes.
    async fn next(&mut self, is_it: impl Fn(&Frame) -> bool) -> std::io::Result<Frame> {
        let read = async {
            loop {
                let came = read_frame(&mut self.read).await?;
                if (came.kind, came.flags) == (PING, 0) {
                    self.write.write_all(&frame(PING, ACK, 0, &came.payload)).await?;
                }
                if is_it(&came) {
                    return Ok(came);
                }
            }
        };
        timeout(TIMEOUT, read).await.expect("something comes, or the connection ends")
    }

    /// Waits until the call on the given stream completes. Fails if the server sends GOAWAY or closes the connection.
    async fn wait_for_response(&mut self, stream: u32) -> Result<(), String> {
        let last =
            self.next(|came| came.kind == GOAWAY || (came.stream, came.flags & END_STREAM) == (stream, END_STREAM));
        match last.await {
            Ok(came) if came.kind == GOAWAY => Err(String::from_utf8_lossy(&came.payload[8..]).into_owned()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}

#[tokio::test]
async fn an_idle_connection_gets_a_goaway_before_it_is_closed() {
    let (_cluster, address) = cluster().await;
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        let mut honest = RawH2Client::connect(address).await;
        honest.send(&get(1)).await;
        honest.wait_for_response(1).await.unwrap();
        idle.push(honest);
    }
    let client = Client::builder().endpoints([address.to_string()]).deadline(TIMEOUT).connect().await.unwrap();
    client.put("k", "v").await.unwrap();
    // This connection has been idle the longest, so the server is closing it. The client has not read the GOAWAY yet,
    // and its call still gets a response.
    let leaving = &mut idle[0];
    leaving.send(&get(3)).await;
    let goaway = leaving.next(|came| came.kind == GOAWAY).await.unwrap();
    assert_eq!(goaway.payload[4..8], [0; 4], "it has done nothing wrong");
    leaving.next(|came| (came.stream, came.flags & END_STREAM) == (3, END_STREAM)).await.unwrap();
    let end = leaving.next(|_| false).await.err().unwrap();
    assert_eq!(end.kind(), std::io::ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn resets_during_a_stall_do_not_cost_the_connection() {
    let (cluster, address) = cluster().await;
    let mut honest = RawH2Client::connect(address).await;
    honest.send(&get(1)).await;
    honest.wait_for_response(1).await.unwrap();
    let faults = cluster.faults(1).unwrap();
    faults.pause();
    sleep(Duration::from_millis(200)).await;
    honest.send(&[reset_calls(3, 150), get(303), reset_calls(305, 50)].concat()).await;
    sleep(Duration::from_millis(200)).await;
    faults.resume();
    assert_eq!(honest.wait_for_response(303).await, Ok(()));
}

#[tokio::test]
async fn a_flood_of_resets_is_slowed_down_and_keeps_its_connection() {
    let (cluster, address) = cluster().await;
    let mut flooder = RawH2Client::connect(address).await;
    flooder.send(&[reset_calls(1, 6_000), get(12_001)].concat()).await;
    assert_eq!(flooder.wait_for_response(12_001).await, Ok(()));
    until_metric(&cluster, "kv_connections_slowed_total{port=\"clients\"}", |pauses| pauses > 0).await;
}
