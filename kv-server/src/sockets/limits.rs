//! The socket server limits that an operator can configure.

/// The limits of a WebSocket server. Each limit must be at least 1. The per-user limits don't apply to clients whose
/// access ticket has the `all` permission.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum number of open sockets. Additional connections are rejected with status 503.
    pub sockets: usize,
    /// Maximum number of sockets that have not authenticated with a ticket yet. At the limit, the oldest is evicted to
    /// admit a new one.
    pub anonymous_sockets: usize,
    /// Maximum size of a user's request in bytes. A larger request closes the socket.
    pub request_bytes: usize,
    /// Maximum number of open sockets per user.
    pub user_sockets: usize,
    /// Maximum number of calls per user per second.
    pub user_calls_per_sec: usize,
    /// Maximum number of bytes that a user may send per second. The user may read 16 times as many bytes per second.
    /// Topic messages that the server reads once for several sockets don't count towards that read limit.
    pub user_bytes_per_sec: usize,
    /// Maximum number of feeds. A feed reads a single-partition topic once on behalf of all sockets that subscribe to
    /// it.
    pub feeds: usize,
    /// Maximum number of streams that can't share a reader with other sockets. These are key watches, and subscriptions
    /// to topics with several partitions.
    pub unshared_streams: usize,
    /// The server's memory budget in bytes. It covers buffered topic messages, in-flight calls, unsent frames and large
    /// requests.
    pub memory_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            sockets: 50_000,
            anonymous_sockets: 1_024,
            request_bytes: 64 * 1024,
            user_sockets: 16,
            user_calls_per_sec: 50,
            user_bytes_per_sec: 256 * 1024,
            feeds: 20_000,
            unshared_streams: 2_048,
            memory_bytes: 1 << 30,
        }
    }
}
