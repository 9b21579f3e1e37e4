//! HTTP/2 settings of the node's gRPC connections, as server and as client. Every limit is set here; none is left to a
//! default.

use std::time::Duration;

use tonic::transport::{Endpoint, Server};

/// Streams of one connection at a time. The client's library delays calls beyond it.
const STREAMS_MAX: u32 = 256;
/// Streams that a client may reset before they were accepted. Beyond it the connection is closed (CVE-2023-44487).
pub(crate) const PENDING_RESETS_MAX: usize = 20;
/// The same for peers, which reset calls in ordinary operation when they lose contact.
pub(crate) const PEER_PENDING_RESETS_MAX: usize = 64;
/// Streams that were reset because of errors of the remote end. Beyond it the connection is closed (RUSTSEC-2024-0003).
const ERROR_RESETS_MAX: usize = 1_024;
/// Bytes of a call's headers. Beyond it the call is refused.
const HEADER_BYTES_MAX: u32 = 16 * 1024;
/// Interval of keepalive pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A connection that does not answer a ping for this long is closed.
const KEEPALIVE_WAIT: Duration = Duration::from_secs(5);
/// Flow-control window of a stream.
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Flow-control window of a connection.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Most bytes of one HTTP/2 frame.
const FRAME_BYTES_MAX: u32 = 256 * 1024;

/// Sets the limits of a connection to a peer.
pub(crate) fn peer_endpoint(endpoint: Endpoint) -> Endpoint {
    endpoint
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_WAIT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_adaptive_window(false)
}

/// A server with all limits set. The listener sets nodelay: tonic does so only for sockets that it accepts itself.
pub(crate) fn server(pending_resets_max: usize) -> Server {
    Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_pending_accept_reset_streams(Some(pending_resets_max))
        .http2_max_local_error_reset_streams(Some(ERROR_RESETS_MAX))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_WAIT))
        .http2_adaptive_window(Some(false))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
}
