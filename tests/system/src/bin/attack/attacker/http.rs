//! Attacks on the HTTP port.

use std::io;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::AttackState;

/// The beginning of a request whose headers never end.
pub(super) const HEADERS_BEGIN: &[u8] = b"GET /metrics HTTP/1.1\r\nhost: kv\r\n";

/// A part of its headers.
pub(super) fn headers() -> Vec<u8> {
    format!("x-header: {}\r\n", "v".repeat(100)).into_bytes()
}

/// Sends a request at a byte a second. It is not complete after an hour.
pub(super) fn slow_request() -> Vec<u8> {
    [HEADERS_BEGIN, &headers().repeat(36)].concat()
}

/// Asks for the metrics again and again, on one connection for as long as it lasts.
pub(super) async fn scrapes(crowd: &AttackState, mut stream: TcpStream) -> io::Result<()> {
    let request = b"GET /metrics HTTP/1.1\r\nhost: kv\r\n\r\n";
    let mut buffer = vec![0; 256 * 1024];
    loop {
        stream.write_all(request).await?;
        crowd.sent(request.len());
        // The next request does not wait for the end of the answer.
        if stream.read(&mut buffer).await? == 0 {
            return Ok(());
        }
    }
}
