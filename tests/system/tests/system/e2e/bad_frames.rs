//! Tests that malformed input at worst closes the connection it arrived on. The node and all other connections keep
//! working.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    time::Duration,
};

use tonic::Code;

use crate::e2e::{
    raw,
    support::{TIMEOUT, address, client, cluster, wait_until_healthy},
};

/// The connection preface that every HTTP/2 client sends first.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Sends `bytes` on a new connection and reads until the server closes it. Panics if the server leaves the connection
/// open.
fn send_garbage(address: SocketAddr, bytes: &[u8]) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // The server may close or reset the connection while we are still sending. Both are acceptable.
    let _sent = stream.write_all(bytes);
    let _closed = stream.shutdown(Shutdown::Write);
    let mut answer = Vec::new();
    if let Err(error) = stream.read_to_end(&mut answer) {
        let timed_out = matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut);
        assert!(!timed_out, "the connection was left open after {:?}", &bytes[..bytes.len().min(32)]);
    }
}

/// Encodes an HTTP/2 frame. `length` doesn't have to match the payload.
fn frame(length: u32, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

fn garbage() -> Vec<Vec<u8>> {
    let mut random = fastrand::Rng::with_seed(1);
    let noise: Vec<u8> = (0..10_000).map(|_| random.u8(..)).collect();
    let after_preface = |bytes: &[u8]| [PREFACE, bytes].concat();
    vec![
        Vec::new(),
        b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(),
        vec![0; 1_000],
        noise.clone(),
        PREFACE[..10].to_vec(),
        after_preface(&noise),
        // An oversized frame, an unknown frame type, invalid headers, and data on an unopened stream.
        after_preface(&frame(0x00ff_ffff, 0, 0, 1, &[0; 100])),
        after_preface(&[frame(0, 4, 0, 0, &[]), frame(8, 0xee, 0xff, 1, &[1; 8])].concat()),
        after_preface(&[frame(0, 4, 0, 0, &[]), frame(16, 1, 4, 1, &[0xff; 16])].concat()),
        after_preface(&[frame(0, 4, 0, 0, &[]), frame(4, 0, 1, 77, &[1; 4])].concat()),
        // The peer framing protocol: no frames, random bytes, empty frames, a truncated frame, and a frame that isn't a
        // valid message.
        raw::FRAMES_PREFACE.to_vec(),
        [raw::FRAMES_PREFACE, &noise].concat(),
        [raw::FRAMES_PREFACE, &[0; 1_000]].concat(),
        [raw::FRAMES_PREFACE, &raw::peer_frame(&noise)[..100]].concat(),
        [raw::FRAMES_PREFACE, &raw::peer_frame(&noise)].concat(),
        // An invalid SETTINGS frame.
        after_preface(&frame(6, 4, 0, 0, &[0, 5, 0, 0, 0, 1])),
    ]
}

#[tokio::test]
async fn garbage_on_all_ports() {
    let cluster = cluster(3).await;
    let client = client(&cluster).await;
    wait_until_healthy(&cluster, &client).await;
    client.put("witness", "unharmed").await.unwrap();
    let addresses = cluster.addresses(1).unwrap();
    for port in [addresses.client, addresses.peer, addresses.http.unwrap()] {
        for bytes in garbage() {
            tokio::task::spawn_blocking(move || send_garbage(port, &bytes)).await.unwrap();
        }
    }
    assert_eq!(cluster.server(1).unwrap().ending(), None);
    assert_eq!(client.get("witness").await.unwrap().unwrap().value, "unharmed");
    let mut unary = raw::unary(&address(&cluster, 1)).await;
    unary.put(raw::put("after", "works")).await.unwrap();
    wait_until_healthy(&cluster, &client).await;
}

#[tokio::test]
async fn frames_that_hold_no_message_of_ours() {
    let cluster = cluster(3).await;
    let client = client(&cluster).await;
    wait_until_healthy(&cluster, &client).await;
    client.put("witness", "unharmed").await.unwrap();
    let addresses = cluster.addresses(1).unwrap();
    let clients = addresses.client.to_string();
    let peers = addresses.peer.to_string();

    let mut random = fastrand::Rng::with_seed(2);
    let noise: Vec<u8> = (0..1_000).map(|_| random.u8(..)).collect();
    // An invalid wire type, a length that runs past the end, an unterminated varint, and random bytes.
    let messages: [&[u8]; 4] =
        [&[0x0f], &[0x0a, 0x7f, 1], &[0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff], &noise];
    for (at, path) in [
        (&clients, "/kv.v1.Kv/Get"),
        (&clients, "/kv.v1.Kv/Put"),
        (&clients, "/kv.v1.Kv/Delete"),
        (&clients, "/kv.v1.Kv/Batch"),
        (&clients, "/kv.v1.Cluster/TransferLeader"),
        (&peers, "/kv.v1.Peer/Exchange"),
    ] {
        for message in messages {
            let status = raw::call_with_bytes(at, path, message).await;
            assert_eq!(status.code(), Code::InvalidArgument, "{path} with {message:?}: {status:?}");
            assert!(!status.message().is_empty(), "{path} with {message:?}: {status:?}");
        }
    }

    // An unknown method, a peer method on the client port, and a client method on the peer port.
    for (at, path) in
        [(&clients, "/kv.v1.Kv/Frobnicate"), (&clients, "/kv.v1.Peer/Exchange"), (&peers, "/kv.v1.Kv/Put")]
    {
        assert_eq!(raw::call_with_bytes(at, path, &[]).await.code(), Code::Unimplemented, "{path}");
    }

    assert_eq!(cluster.server(1).unwrap().ending(), None);
    assert_eq!(client.get("witness").await.unwrap().unwrap().value, "unharmed");
    client.put("after", "works").deadline(Duration::from_secs(30)).await.unwrap();
    wait_until_healthy(&cluster, &client).await;
}
