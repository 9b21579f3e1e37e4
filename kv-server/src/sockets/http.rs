//! Reads and responds to the single HTTP request of a connection, which must be a GET without a body. Callers must
//! apply a timeout.
//!
//! hyper isn't used, because it rejects a malformed or oversized request without a text that says what to change.

use std::{io, time::Duration};

use axum::http::StatusCode;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use super::session::connection::Io;

const HEAD_BYTES_MAX: usize = 16 * 1024;
const HEADERS_MAX: usize = 128;
const READ_BYTES: usize = 1024;
/// How long to wait for the client to close its side of the connection after a response.
const LINGER: Duration = Duration::from_secs(1);

const MALFORMED: Refusal = Refusal(StatusCode::BAD_REQUEST, "this is not an HTTP request; check ws:// against wss://");
const TOO_LARGE: Refusal = Refusal(
    StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
    "a request is limited to 16 KiB and 128 headers; send fewer cookies",
);

/// The HTTP status code and message with which a request is rejected.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refusal(pub(super) StatusCode, pub(super) &'static str);

pub(super) struct Request {
    /// The request path, without the query string.
    pub(super) path: String,
    pub(super) is_http_1_1: bool,
    headers: Vec<(String, String)>,
    /// Bytes that were read past the end of the HTTP request.
    pub(super) rest: Vec<u8>,
}

impl Request {
    /// Reads and parses an HTTP request. The outer error means that the connection failed or closed, and the inner
    /// error that the request is rejected.
    pub(super) async fn read(io: &mut dyn Io) -> io::Result<Result<Self, Refusal>> {
        let mut head = Vec::new();
        while head.len() < HEAD_BYTES_MAX {
            let known = head.len();
            head.resize(HEAD_BYTES_MAX.min(known + READ_BYTES), 0);
            match io.read(&mut head[known..]).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => head.truncate(known + read),
            }

            // Only parse once the request is complete. Otherwise a request that arrives byte by byte would take
            // quadratic time.
            let mut latest = head[known.saturating_sub(2)..].windows(3);
            let is_complete = latest.any(|bytes| bytes == b"\n\r\n" || bytes.ends_with(b"\n\n"));
            let is_binary = !head[0].is_ascii_alphabetic();
            if is_complete || is_binary {
                return Ok(Self::parse(&head));
            }
        }
        Ok(Err(TOO_LARGE))
    }

    fn parse(head: &[u8]) -> Result<Self, Refusal> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut parsed = httparse::Request::new(&mut headers);
        let length = match parsed.parse(head) {
            Ok(httparse::Status::Complete(length)) => length,
            Err(httparse::Error::TooManyHeaders) => return Err(TOO_LARGE),
            _ => return Err(MALFORMED),
        };
        if parsed.method != Some("GET") {
            return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, "this port takes only GET"));
        }

        let headers = parsed.headers.iter();
        let request = Self {
            path: parsed.path.and_then(|target| target.split('?').next()).unwrap_or_default().to_owned(),
            is_http_1_1: parsed.version == Some(1),
            headers: headers.map(|header| (header.name.into(), String::from_utf8_lossy(header.value).into())).collect(),
            rest: head[length..].to_vec(),
        };

        let has_length = request.values("content-length").iter().any(|length| *length != "0");
        if has_length || !request.values("transfer-encoding").is_empty() {
            return Err(Refusal(StatusCode::BAD_REQUEST, "send the request without a body"));
        }
        Ok(request)
    }

    /// Returns the values of all headers named `wanted`, ignoring case.
    pub(super) fn values(&self, wanted: &str) -> Vec<&str> {
        let named = self.headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case(wanted));
        named.map(|(_, value)| value.as_str()).collect()
    }

    /// Returns the items of all comma-separated headers named `name`.
    pub(super) fn items(&self, name: &str) -> Vec<&str> {
        self.values(name).into_iter().flat_map(|value| value.split(',')).map(str::trim).collect()
    }
}

/// Sends a plain text HTTP response and closes the connection.
pub(super) async fn respond(io: &mut dyn Io, status: StatusCode, text: &str) -> io::Result<()> {
    let advice = match status {
        StatusCode::METHOD_NOT_ALLOWED => "Allow: GET\r\n",
        StatusCode::UPGRADE_REQUIRED => "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n",
        StatusCode::SERVICE_UNAVAILABLE => "Retry-After: 1\r\n",
        _ => "",
    };
    let length = text.len() + 1;
    let response = format!(
        "HTTP/1.1 {status}\r\n{advice}Connection: close\r\nContent-Type: text/plain; charset=utf-8\r\n\
         Content-Length: {length}\r\n\r\n{text}\n"
    );
    io.write_all(response.as_bytes()).await?;
    io.shutdown().await?;

    // Closing with unread input would reset the connection, and the client could lose the response.
    let mut unread = io.take(4 * HEAD_BYTES_MAX as u64);
    timeout(LINGER, tokio::io::copy(&mut unread, &mut tokio::io::sink())).await??;
    Ok(())
}
