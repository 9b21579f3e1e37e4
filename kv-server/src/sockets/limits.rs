//! The limits that an operator can set.

/// The limits of one socket server. Each is at least 1. Those of a user don't apply to tickets with `all`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Open sockets. Further connections get status 503.
    pub sockets: usize,
    /// Sockets that have not shown a ticket yet. The oldest gives way to a new one.
    pub anonymous_sockets: usize,
    /// The bytes of a user's request. A longer one closes its socket.
    pub request_bytes: usize,
    /// The sockets of one user.
    pub user_sockets: usize,
    /// The calls of one user in a second.
    pub user_calls_per_sec: usize,
    /// The bytes that one user sends in a second. The server reads 16 times as many for that user alone.
    pub user_bytes_per_sec: usize,
    /// The rooms that the server follows.
    pub feeds: usize,
    /// Watches, and subscriptions to topics with several partitions.
    pub unshared_streams: usize,
    /// The memory for feeds, calls, unsent frames and long requests.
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
