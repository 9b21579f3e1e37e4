//! Attacks on a node's HTTP port.

use std::io;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::AttackState;

/// The start of an HTTP request whose header section is never terminated.
pub(super) const HEADERS_BEGIN: &[u8] = b"GET /metrics HTTP/1.1\r\nhost: kv\r\n";

/// Returns one filler header line, which is repeated to inflate an HTTP request.
pub(super) fn headers() -> Vec<u8> {
    format!("x-header: {}\r\n", "v".repeat(100)).into_bytes()
}

/// Returns an incomplete HTTP request that takes more than an hour to send at one byte per second.
pub(super) fn slow_request() -> Vec<u8> {
    [HEADERS_BEGIN, &headers().repeat(36)].concat()
}

/// Requests `/metrics` in a tight loop on one connection, until the server closes it.
pub(super) async fn scrapes(crowd: &AttackState, mut stream: TcpStream) -> io::Result<()> {
    let request = b"GET /metrics HTTP/1.1\r\nhost: kv\r\n\r\n";
    let mut buffer = vec![0; 256 * 1024];
    loop {
        stream.write_all(request).await?;
        crowd.sent(request.len());
        // Send the next request without waiting for the rest of the response.
        if stream.read(&mut buffer).await? == 0 {
            return Ok(());
        }
    }
}
