//! HTTP/2 settings of the node's gRPC connections, as server and as client.
//!
//! The server's limits are set here, so that a new version of a library can't change them. As a client, the node keeps
//! the protocol's frame size, and hyper's send buffer of 1 MiB for each stream, for which tonic has no setting.

use std::time::Duration;

use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tonic::transport::Endpoint;

use super::port::Port;

/// Calls that any connection may have open, and all that a peer has. A client's library delays calls beyond its streams.
pub(crate) const CALLS_MIN: usize = 256;
/// A client may have one streaming call for so many bytes of the port's memory, up to a limit.
const BYTES_PER_STREAMING_CALL: usize = 48 * 1024;
const STREAMING_CALLS_MAX: usize = 1_024;
/// Streams that were reset because of errors of the remote end. Beyond it the connection is closed (RUSTSEC-2024-0003).
const ERROR_RESETS_MAX: usize = 1_024;
/// Bytes of a call's headers. Beyond it the call is refused.
const HEADER_BYTES_MAX: u32 = 16 * 1024;
/// Interval of keepalive pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A connection between nodes that does not answer a ping for this long is closed.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for clients. A proxy answers no ping while its own client does not read.
const CLIENT_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Flow-control window of a stream.
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Flow-control window of a connection.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Most bytes of one HTTP/2 frame.
const FRAME_BYTES_MAX: u32 = 256 * 1024;
/// Bytes of a response that wait for the socket. Beyond it the stream's next message is not taken.
const SEND_BUFFER_BYTES_MAX: usize = 400 * 1024;

/// Sets the limits of a connection to a peer.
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

/// The settings with which connections are served.
pub(crate) type Server = Builder<TokioExecutor>;

/// Streaming calls of one client's connection at a time, such as watches and subscriptions. Further ones wait while
/// earlier ones finish, and are rejected otherwise. The connection has a quarter more streams, for single calls and for
/// those that wait.
pub(crate) fn streaming_calls_max(memory_bytes: usize) -> usize {
    (memory_bytes / BYTES_PER_STREAMING_CALL).clamp(CALLS_MIN, STREAMING_CALLS_MAX)
}

/// A server with all limits set. The listener sets nodelay.
pub(crate) fn server(port: Port, client_memory_bytes: usize) -> Server {
    let is_for_clients = port == Port::Clients;
    let streams_max = if is_for_clients { streaming_calls_max(client_memory_bytes) * 5 / 4 } else { CALLS_MIN };

    let mut server = Builder::new(TokioExecutor::new());
    server
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams_max as u32)
        // Beyond it the connection is closed (CVE-2023-44487). The rate limit slows a client down long before.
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
        // gRPC has no use for a date.
        .auto_date_header(false);
    server
}
