//! Hand-written HTTP/2 frames, for sending input that no client library would produce.
#![allow(dead_code, reason = "each test that takes it in uses a part")]

use tokio::{io::AsyncReadExt, net::tcp::OwnedReadHalf};

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const WINDOW_UPDATE: u8 = 8;

/// Returns the bytes that open an HTTP/2 client connection: the preface, an empty SETTINGS frame, and an
/// acknowledgement of the server's settings.
pub(crate) fn handshake() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frame(SETTINGS, 0, 0, &[])[..], &frame(SETTINGS, 1, 0, &[])].concat()
}

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Returns the HPACK header block of a gRPC POST request to `path`. The method and scheme come from the static table,
/// and all other headers are literals.
pub(crate) fn headers(path: &str) -> Vec<u8> {
    let mut block = vec![0x83, 0x86];
    for (name, value) in
        [(":path", path), (":authority", "kv"), ("content-type", "application/grpc"), ("te", "trailers")]
    {
        block.push(0);
        for text in [name, value] {
            block.push(text.len() as u8);
            block.extend(text.as_bytes());
        }
    }
    block
}

/// An HTTP/2 frame received from the server.
pub(crate) struct Frame {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: Vec<u8>,
}

/// Reads the next HTTP/2 frame from the socket.
pub(crate) async fn read_frame(read: &mut OwnedReadHalf) -> std::io::Result<Frame> {
    let mut header = [0; 9];
    read.read_exact(&mut header).await?;
    let [high, middle, low, kind, flags, stream @ ..] = header;
    let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
    read.read_exact(&mut payload).await?;
    Ok(Frame { kind, flags, stream: u32::from_be_bytes(stream), payload })
}
