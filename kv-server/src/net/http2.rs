//! HTTP/2 settings for the node's incoming and outgoing gRPC connections.
//!
//! The server's limits are set explicitly, so that a library upgrade can't change them. Outgoing connections keep the
//! protocol's default frame size and hyper's 1 MiB send buffer per stream, for which tonic has no setting.

use std::time::Duration;

use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tonic::transport::Endpoint;

use super::port::Port;

/// Number of concurrent calls that every connection is guaranteed. For connections between nodes, this is also the
/// maximum. gRPC client libraries queue any calls beyond a connection's limit.
pub(crate) const CALLS_MIN: usize = 256;
/// Memory budgeted for each streaming call, in bytes. Dividing the port's memory limit by this gives the maximum number
/// of concurrent streaming calls per client connection, up to `STREAMING_CALLS_MAX`.
const BYTES_PER_STREAMING_CALL: usize = 48 * 1024;
const STREAMING_CALLS_MAX: usize = 1_024;
/// Maximum number of streams that may be reset because of the remote end's errors before the connection is closed
/// (RUSTSEC-2024-0003).
const ERROR_RESETS_MAX: usize = 1_024;
/// Maximum total size of a call's headers, in bytes. Calls with larger headers are rejected.
const HEADER_BYTES_MAX: u32 = 16 * 1024;
/// Interval between HTTP/2 keepalive pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Keepalive timeout for connections between nodes. A connection is closed if a ping is not acknowledged within this
/// time.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Keepalive timeout for client connections. It is long because a proxy stops acknowledging pings while the client
/// behind it is not reading.
const CLIENT_KEEPALIVE_TIMEOUT: Duration = Duration::from_mins(1);
/// HTTP/2 flow-control window per stream, in bytes.
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// HTTP/2 flow-control window per connection, in bytes.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Maximum size of an HTTP/2 frame, in bytes.
const FRAME_BYTES_MAX: u32 = 256 * 1024;
/// Maximum number of response bytes per stream that are buffered for the socket. Above this, the stream's next message
/// is not polled.
const SEND_BUFFER_BYTES_MAX: usize = 400 * 1024;

/// Applies the HTTP/2 limits and keepalive settings to an outgoing peer connection.
pub(crate) fn peer_endpoint(endpoint: Endpoint) -> Endpoint {
    endpoint
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_adaptive_window(false)
}

/// A configured hyper HTTP/2 builder, used to serve accepted connections.
pub(crate) type Server = Builder<TokioExecutor>;

/// Returns the maximum number of concurrent streaming calls, such as watches and subscriptions, per client connection.
///
/// Excess calls wait in a queue, and are rejected if that queue stops moving. The connection's HTTP/2 stream limit is
/// 25% higher, to leave streams for unary calls and for the queued calls.
pub(crate) fn streaming_calls_max(memory_bytes: usize) -> usize {
    (memory_bytes / BYTES_PER_STREAMING_CALL).clamp(CALLS_MIN, STREAMING_CALLS_MAX)
}

/// Builds the HTTP/2 server for a port, with all limits set. `TCP_NODELAY` is set separately by the listener.
pub(crate) fn server(port: Port, client_memory_bytes: usize) -> Server {
    let is_for_clients = port == Port::Clients;
    let streams_max = if is_for_clients { streaming_calls_max(client_memory_bytes) * 5 / 4 } else { CALLS_MIN };

    let mut server = Builder::new(TokioExecutor::new());
    server
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams_max as u32)
        // Above this limit, the connection is closed (CVE-2023-44487). The rate limiter throttles a client long before
        // that.
        .max_pending_accept_reset_streams(streams_max)
        .max_local_error_reset_streams(ERROR_RESETS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(if is_for_clients { CLIENT_KEEPALIVE_TIMEOUT } else { KEEPALIVE_TIMEOUT })
        .adaptive_window(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES_MAX)
        // gRPC does not use the `Date` header.
        .auto_date_header(false);
    server
}
