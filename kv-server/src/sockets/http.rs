//! Serves the single HTTP request of a connection, which must be a GET without a body. Callers must apply a timeout.

use std::{
    cell::Cell,
    convert::Infallible,
    future::poll_fn,
    io::{self, Cursor},
    time::Duration,
};

use hyper::{
    Method, StatusCode,
    body::{Body, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use super::session::connection::Io;

const HEAD_BYTES_MAX: usize = 16 * 1024;
const HEADERS_MAX: usize = 128;
/// How long to wait for the client to close its side of the connection after a response.
const LINGER: Duration = Duration::from_secs(1);

pub(super) type Request = hyper::Request<Incoming>;
pub(super) type Response = hyper::Response<String>;

/// The HTTP status code and message with which a request is rejected.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refusal(pub(super) StatusCode, pub(super) &'static str);

/// Reads a request, and sends the response of `handle`. Returns the connection if the response switched protocols, and
/// otherwise closes it. The reason for a rejection is passed to `log`.
pub(super) async fn serve(
    io: Box<dyn Io>,
    log: &dyn Fn(&str),
    handle: impl AsyncFn(&Request) -> Result<Response, Refusal>,
) -> io::Result<Option<Box<dyn Io>>> {
    let is_upgraded = Cell::new(false);
    let respond = async |request: Request| {
        let response = match *request.method() {
            Method::GET if request.body().is_end_stream() => handle(&request).await,
            Method::GET => Err(Refusal(StatusCode::BAD_REQUEST, "send the request without a body")),
            _ => Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, "this port takes only GET")),
        };
        let response =
            response.inspect_err(|refusal| log(refusal.1)).unwrap_or_else(|Refusal(status, why)| text(status, why));
        is_upgraded.set(response.status() == StatusCode::SWITCHING_PROTOCOLS);
        Ok::<_, Infallible>(response)
    };

    let mut builder = http1::Builder::new();
    builder.half_close(true).title_case_headers(true).max_headers(HEADERS_MAX).max_header_size(HEAD_BYTES_MAX);
    // Boxed, because the task of an open socket would otherwise keep this much memory.
    let mut connection =
        Box::new(builder.serve_connection(TokioIo::new(io), service_fn(|request| Box::pin(respond(request)))));
    match poll_fn(|context| connection.poll_without_shutdown(context)).await {
        Err(error) if error.is_parse_too_large() => {
            log("a request is limited to 16 KiB and 128 headers; send fewer cookies")
        }
        Err(error) if error.is_parse() => log("this is not an HTTP request; check ws:// against wss://"),
        served => served.map_err(io::Error::other)?,
    }
    let http1::Parts { io, read_buf, .. } = connection.into_parts();
    let mut io = io.into_inner();

    if !is_upgraded.get() {
        io.shutdown().await?;
        // Closing with unread input would reset the connection, and the client could lose the response.
        timeout(LINGER, tokio::io::copy(&mut io.take(4 * HEAD_BYTES_MAX as u64), &mut tokio::io::sink())).await??;
        return Ok(None);
    }
    if !read_buf.is_empty() {
        // The client sent frames without waiting for the response, so put those bytes back in front of the stream.
        let (reader, writer) = tokio::io::split(io);
        io = Box::new(tokio::io::join(Cursor::new(read_buf.to_vec()).chain(reader), writer));
    }
    Ok(Some(io))
}

/// Returns a plain text response that closes the connection.
pub(super) fn text(status: StatusCode, text: &str) -> Response {
    let response = hyper::Response::builder().status(status).header("connection", "close");
    let response = match status {
        StatusCode::METHOD_NOT_ALLOWED => response.header("allow", "GET"),
        StatusCode::UPGRADE_REQUIRED => response.header("upgrade", "websocket").header("sec-websocket-version", "13"),
        StatusCode::SERVICE_UNAVAILABLE => response.header("retry-after", "1"),
        _ => response,
    };
    response
        .header("content-type", "text/plain; charset=utf-8")
        .body(format!("{text}\n"))
        .expect("the headers are valid")
}
