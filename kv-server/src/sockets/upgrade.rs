//! The WebSocket opening handshake (RFC 6455). The implementation in `tokio-websockets` isn't used because it doesn't
//! limit the request size.

use std::{cell::Cell, io};

use axum::http::{StatusCode, Version};
use base64::{Engine, engine::general_purpose::STANDARD};
use kv_common::text::pasted;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::{
    http::{self, Refusal, Request, Response},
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
pub(super) async fn upgrade(io: Box<dyn Io>, origins: &Origins, log: &dyn Fn(&str)) -> io::Result<Upgraded> {
    let has_origin = Cell::new(false);
    let handle = async |request: &Request| {
        has_origin.set(request.headers().contains_key("origin"));
        accept(request, origins)
    };
    let io = http::serve(io, log, handle).await?.ok_or(io::ErrorKind::ConnectionRefused)?;
    Ok(Upgraded { io, has_origin: has_origin.get() })
}

/// Validates a WebSocket upgrade request, and returns the HTTP response that accepts it.
fn accept(request: &Request, origins: &Origins) -> Result<Response, Refusal> {
    let values =
        |name| Vec::from_iter(request.headers().get_all(name).iter().map(|value| value.to_str().unwrap_or("")));
    let items = |name| values(name).into_iter().flat_map(|value| value.split(',')).map(str::trim);
    let lists = |name, wanted| items(name).any(|item| item.eq_ignore_ascii_case(wanted));
    if !lists("connection", "upgrade") || !lists("upgrade", "websocket") {
        let reason = "this port serves only WebSockets; a proxy must pass on the headers Upgrade and Connection";
        return Err(Refusal(StatusCode::UPGRADE_REQUIRED, reason));
    }
    if values("sec-websocket-version") != ["13"] {
        return Err(Refusal(StatusCode::UPGRADE_REQUIRED, "use version 13 of WebSocket"));
    }
    if request.version() != Version::HTTP_11 || values("host").len() != 1 {
        return Err(Refusal(StatusCode::BAD_REQUEST, "use HTTP/1.1, with one Host header"));
    }
    let key = match values("sec-websocket-key")[..] {
        [key] if STANDARD.decode(key).is_ok_and(|bytes| bytes.len() == KEY_BYTES) => key,
        _ => return Err(Refusal(StatusCode::BAD_REQUEST, "send one Sec-WebSocket-Key, of 16 bytes in Base64")),
    };

    match values("origin")[..] {
        [] => {}
        [origin] if origins.contains(origin) => {}
        _ => return Err(Refusal(StatusCode::FORBIDDEN, "the page's origin is not allowed; list it in --origins")),
    }
    if !items("sec-websocket-protocol").any(|item| item == SUBPROTOCOL) {
        return Err(Refusal(StatusCode::BAD_REQUEST, "ask for the subprotocol kv.v1"));
    }

    let accept_key = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{KEY_SUFFIX}").as_bytes()));
    let response = hyper::Response::builder().status(StatusCode::SWITCHING_PROTOCOLS).header("connection", "Upgrade");
    let response = response.header("upgrade", "websocket").header("sec-websocket-protocol", SUBPROTOCOL);
    Ok(response.header("sec-websocket-accept", accept_key).body(String::new()).expect("the headers are valid"))
}
