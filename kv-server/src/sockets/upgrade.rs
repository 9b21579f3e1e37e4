//! The WebSocket opening handshake (RFC 6455). The implementation in `tokio-websockets` isn't used because it doesn't
//! limit the request size.

use std::io::{self, Cursor};

use axum::http::StatusCode;
use base64::{Engine, engine::general_purpose::STANDARD};
use kv_common::text::pasted;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    http::{Refusal, Request, respond},
    session::connection::Io,
};
use crate::config::sites::origin;

const SUBPROTOCOL: &str = "kv.v1";
/// The GUID that RFC 6455 appends to the client's key before hashing it.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const KEY_BYTES: usize = 16;

/// The origins of the web pages that are allowed to open WebSockets.
pub(super) struct Origins(Vec<String>);

impl Origins {
    /// Parses and validates the values of `--origins`.
    pub(super) fn new(typed: &[String]) -> Result<Self, String> {
        let mut origins = Vec::new();
        for text in typed.iter().map(|text| pasted::text(text)).filter(|text| !text.is_empty()) {
            let invalid_origin = || {
                format!("{text:?} in --origins is not like https://app.example.com, with a scheme and no path or `*`")
            };
            let origin = origin(&text).ok_or_else(invalid_origin)?;
            if origin.contains('.') && !origin.starts_with("http://") && !origin.starts_with("https://") {
                tracing::warn!("only an app can have the origin {text:?}; for a web page, check its scheme");
            }
            origins.push(origin);
        }
        Ok(Self(origins))
    }

    fn contains(&self, text: &str) -> bool {
        origin(text).is_some_and(|origin| self.0.contains(&origin))
    }
}

/// A connection that completed the WebSocket upgrade and now carries frames.
pub(super) struct Upgraded {
    pub(super) io: Box<dyn Io>,
    /// Whether the request had an `Origin` header, which means that it came from a web page.
    pub(super) has_origin: bool,
}

/// Reads the HTTP upgrade request and responds to it. If the request is rejected, the reason is also passed to `log`.
pub(super) async fn upgrade(mut io: Box<dyn Io>, origins: &Origins, log: &dyn Fn(&str)) -> io::Result<Upgraded> {
    let request = Request::read(&mut *io).await?;
    let (response, request) = match request.and_then(|request| Ok((accept(&request, origins)?, request))) {
        Ok(accepted) => accepted,
        Err(Refusal(status, reason)) => {
            log(reason);
            respond(&mut *io, status, reason).await?;
            return Err(io::Error::other(reason));
        }
    };
    io.write_all(response.as_bytes()).await?;
    io.flush().await?;

    let has_origin = !request.values("origin").is_empty();
    if !request.rest.is_empty() {
        // The client sent frames without waiting for the response, so put those bytes back in front of the stream.
        let (reader, writer) = tokio::io::split(io);
        io = Box::new(tokio::io::join(Cursor::new(request.rest).chain(reader), writer));
    }
    Ok(Upgraded { io, has_origin })
}

/// Validates a WebSocket upgrade request, and returns the HTTP response that accepts it.
fn accept(request: &Request, origins: &Origins) -> Result<String, Refusal> {
    let lists = |name, wanted| request.items(name).iter().any(|item| item.eq_ignore_ascii_case(wanted));
    if !lists("connection", "upgrade") || !lists("upgrade", "websocket") {
        let reason = "this port serves only WebSockets; a proxy must pass on the headers Upgrade and Connection";
        return Err(Refusal(StatusCode::UPGRADE_REQUIRED, reason));
    }
    if request.values("sec-websocket-version") != ["13"] {
        return Err(Refusal(StatusCode::UPGRADE_REQUIRED, "use version 13 of WebSocket"));
    }
    if !request.is_http_1_1 || request.values("host").len() != 1 {
        return Err(Refusal(StatusCode::BAD_REQUEST, "use HTTP/1.1, with one Host header"));
    }
    let key = match request.values("sec-websocket-key")[..] {
        [key] if STANDARD.decode(key).is_ok_and(|bytes| bytes.len() == KEY_BYTES) => key,
        _ => return Err(Refusal(StatusCode::BAD_REQUEST, "send one Sec-WebSocket-Key, of 16 bytes in Base64")),
    };

    match request.values("origin")[..] {
        [] => {}
        [origin] if origins.contains(origin) => {}
        _ => return Err(Refusal(StatusCode::FORBIDDEN, "the page's origin is not allowed; list it in --origins")),
    }
    if !request.items("sec-websocket-protocol").contains(&SUBPROTOCOL) {
        return Err(Refusal(StatusCode::BAD_REQUEST, "ask for the subprotocol kv.v1"));
    }

    let accept_key = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{KEY_SUFFIX}").as_bytes()));
    Ok(format!(
        "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Accept: {accept_key}\r\nSec-WebSocket-Protocol: {SUBPROTOCOL}\r\n\r\n"
    ))
}
