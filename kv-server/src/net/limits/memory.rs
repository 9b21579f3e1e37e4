//! Limits the total memory held by all connections of a port: responses that clients have not read, and requests that
//! are open or partially received.
//!
//! A response counts from when it is queued until its last byte is written to the socket. This includes bytes that
//! HTTP/2 holds back because the client's flow-control window is exhausted. When the limit is exceeded, the connection
//! that holds the most memory is penalized. Its fullest stream is closed and that stream's queue is freed or, if most
//! of its bytes have already left our queues, the whole connection is closed. The affected operations fail with an
//! unknown outcome, as on any broken stream.
//!
//! A client that does not read its responses is therefore the first to be penalized, but it can still slow down other
//! clients, because all connections of the client and HTTP ports share one limit. The peer port has its own limit, so
//! that no client can cause a peer connection to be closed.
//!
//! A client can't know in advance how large a scan page or a shard's changes will be. So once half of the limit is
//! used, large responses are deferred before any connection is closed because of them. See `response_stream.rs` and
//! `mailbox.rs`.
//!
//! The value of a get can be read again, so it is dropped unless [enough memory is
//! available](PortMemory::admits_value). A batch stream then rejects the get, whereas a single call waits. A scan waits
//! before its first page.
//!
//! Requests count too: each open call with its headers, and the received part of each incomplete message. Near the
//! limit, a connection with several large messages in flight has some of them rejected.
//!
//! *Not counted*: responses of the current event loop turn, which the core's `Settings::answer_bytes_max` limits, and
//! the short text responses to health checks and metrics scrapes.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use kv_core::error::{Error, RETRY_IMMEDIATELY_MS, RETRY_LATER_MS};
use tokio::{sync::Semaphore, time::Instant};

use crate::{
    support::{locks::lock, log_rate_limit::LogRateLimit},
    telemetry::metrics::UnreadCounters,
};

/// Default limit on the memory for unread responses and open requests across all clients, in bytes.
pub(crate) const UNREAD_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Lowest configurable limit on the memory for unread responses and open requests: enough for one message each for a
/// few clients.
pub(crate) const UNREAD_BYTES_MIN: usize = 8 * 1024 * 1024;
/// Minimum size of a response that counts as large, in bytes. Smaller responses don't wait for free memory, unless
/// their connection already has many unsent responses.
pub(super) const LARGE_MESSAGE_BYTES: usize = 64 * 1024;
/// Values smaller than this never wait for memory, since the call itself already uses about as much.
pub(crate) const SMALL_VALUE_BYTES: usize = 4 * 1024;
/// Even when a port's memory is full, it lets one get response through per this interval. This deliberately pushes the
/// port over its limit, so that it disconnects the clients that never read their responses. Those clients could
/// otherwise block all large gets.
const OVERDRAFT_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of streaming calls per port, not counting the first 256 of each connection. Each call has about 10
/// KiB of buffers that the port's memory limit doesn't account for. Watches have smaller buffers and are exempt.
const EXTRA_STREAMS_MAX: usize = 2_048;
/// Maximum number of streaming calls per port that may wait for permits. Additional calls are rejected immediately.
const WAITING_STREAMS_MAX: usize = 4_096;
/// Maximum number of rejected calls per port whose request bodies are being drained to give the client time to stop
/// sending. Additional rejected calls are reset immediately.
const DISCARDS_MAX: usize = 4_096;

/// Returns the overload error for a get that is rejected because there is no memory for its value.
pub(crate) fn no_memory_for_value() -> Error {
    Error::overloaded(
        "too many large values are waiting to be sent; read faster, or ask for fewer at once",
        RETRY_IMMEDIATELY_MS,
    )
}

/// Returns the overload error for a request that is rejected because there is no memory for its message or body.
pub(crate) fn no_memory_for_request() -> Error {
    Error::overloaded(
        "in-flight requests have used up the memory for clients; retry, with fewer at a time",
        RETRY_LATER_MS,
    )
}

/// A connection as seen by its port's memory accounting, which can query the connection's usage and abort it.
pub(super) trait MemoryConsumer: Send + Sync {
    /// Returns the memory that the connection currently holds, or `None` if it was aborted, since its memory is about
    /// to be freed.
    fn usage(&self) -> Option<Usage>;

    /// Aborts the connection, which frees all the memory that it holds.
    fn abort(&self);
}

/// The response queue of a batch stream (a gRPC stream that carries many operations), as seen by the connection and by
/// the port's memory accounting.
pub(crate) trait StreamQueue: Send + Sync {
    /// Returns the total size in bytes of the responses that are queued on this stream and not yet passed to the
    /// connection.
    fn bytes(&self) -> usize;

    /// Closes the stream because its client is not reading. The queued responses are dropped, and only an error is
    /// sent.
    fn close_unread(&self);

    /// Notifies the client that its large message is still being received, if the client opted in to progress
    /// notifications.
    fn report_progress(&self) {}
}

/// The memory currently held by one connection.
pub(crate) struct Usage {
    /// The connection's remote address, if known.
    pub(super) from: Option<SocketAddr>,
    /// Bytes that can only be freed by closing the whole connection: its requests, and the unsent responses that were
    /// already passed to HTTP/2.
    pub(crate) held_bytes: usize,
    /// Total bytes in the response queues of the connection's batch streams.
    pub(crate) queued_bytes: usize,
    /// The connection's batch stream with the most queued bytes.
    pub(crate) fullest: Option<Arc<dyn StreamQueue>>,
}

/// Tracks and limits the total memory held by the connections of a port.
pub(crate) struct PortMemory {
    bytes: AtomicUsize,
    request_bytes: AtomicUsize,
    /// Bytes reserved for the values of pending gets. This memory is not in use yet, so it never causes a connection to
    /// be closed.
    pub(super) reserved_bytes: AtomicUsize,
    bytes_max: usize,
    /// Limits the port's total number of streaming calls to [`EXTRA_STREAMS_MAX`], not counting those that each
    /// connection is always allowed to open. The two semaphores below enforce [`WAITING_STREAMS_MAX`] and
    /// [`DISCARDS_MAX`].
    pub(crate) extra_streams: Arc<Semaphore>,
    pub(crate) waiting_streams: Arc<Semaphore>,
    pub(crate) discards: Arc<Semaphore>,
    /// Number of connections whose reads are currently throttled.
    throttled: AtomicUsize,
    connections: Mutex<Vec<Weak<dyn MemoryConsumer>>>,
    /// Held while choosing and closing a stream or connection to free memory. Without it, two threads could each close
    /// one when a single one would be enough.
    enforcing: Mutex<()>,
    next_overdraft: Mutex<Instant>,
    closed: UnreadCounters,
    log_limit: LogRateLimit,
}

impl PortMemory {
    /// Creates the memory accounting for a port, with a limit of `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize, closed: UnreadCounters) -> Arc<Self> {
        Arc::new(Self {
            bytes: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            reserved_bytes: AtomicUsize::new(0),
            bytes_max,
            extra_streams: Arc::new(Semaphore::new(EXTRA_STREAMS_MAX)),
            waiting_streams: Arc::new(Semaphore::new(WAITING_STREAMS_MAX)),
            discards: Arc::new(Semaphore::new(DISCARDS_MAX)),
            throttled: AtomicUsize::new(0),
            connections: Mutex::default(),
            enforcing: Mutex::default(),
            next_overdraft: Mutex::new(Instant::now()),
            closed,
            log_limit: LogRateLimit::default(),
        })
    }

    /// Returns the total size of the port's unread responses, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the memory used by the port's open calls and partially received messages, in bytes.
    pub(crate) fn request_bytes(&self) -> usize {
        self.request_bytes.load(Ordering::Relaxed)
    }

    /// Returns the limit on the combined memory of unread responses and requests, in bytes.
    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Checks whether a response of `bytes` bytes should be deferred if possible. That is the case if it is large and
    /// would bring the port's unread responses above half of the memory limit.
    pub(crate) fn is_tight_for(&self, bytes: usize) -> bool {
        bytes >= LARGE_MESSAGE_BYTES && self.bytes() + bytes > self.bytes_max / 2
    }

    /// Checks whether `bytes` additional bytes would bring memory usage above three quarters of the limit.
    pub(crate) fn is_near_limit_with(&self, bytes: usize) -> bool {
        self.bytes() + self.request_bytes() + bytes > self.bytes_max / 4 * 3
    }

    /// Checks whether a request that needs `bytes` more memory must be rejected because the port is near its memory
    /// limit.
    ///
    /// A small request is only rejected if much of that memory is used by other requests, rather than by unsent
    /// responses. Reads wait for memory for their responses, so a burst of reads must not cause the connection's next
    /// calls to be rejected.
    pub(crate) fn is_full_of_requests_with(&self, bytes: usize) -> bool {
        self.is_near_limit_with(bytes)
            && (bytes >= SMALL_VALUE_BYTES || self.request_bytes() + bytes > self.bytes_max / 4)
    }

    /// Checks whether there is enough memory to send a value of `bytes` bytes to a client that already has
    /// `unsent_bytes` of unsent responses.
    ///
    /// A client with many unsent responses may only use as much memory as it leaves free, so that some is always left
    /// for the next client.
    pub(crate) fn admits_value(&self, bytes: usize, unsent_bytes: usize) -> bool {
        if bytes < SMALL_VALUE_BYTES || unsent_bytes + bytes < LARGE_MESSAGE_BYTES {
            return true;
        }

        let reserved = self.reserved_bytes.load(Ordering::Relaxed);
        if unsent_bytes >= LARGE_MESSAGE_BYTES {
            return !self.is_near_limit_with(reserved + unsent_bytes + bytes);
        }
        self.bytes() + self.request_bytes() + reserved + bytes <= self.bytes_max / 8 * 7
            || (reserved == 0 && self.try_take_overdraft())
    }

    fn try_take_overdraft(&self) -> bool {
        let now = Instant::now();
        let mut next = lock(&self.next_overdraft);
        let is_due = now >= *next;
        if is_due {
            *next = now + OVERDRAFT_INTERVAL;
        }
        is_due
    }

    /// Returns the number of connections whose reads are currently throttled.
    pub(crate) fn throttled(&self) -> usize {
        self.throttled.load(Ordering::Relaxed)
    }

    /// Counts one more connection as throttled until the returned guard is dropped.
    pub(crate) fn throttle(self: &Arc<Self>) -> ThrottleGuard {
        self.throttled.fetch_add(1, Ordering::Relaxed);
        ThrottleGuard { port: Arc::clone(self) }
    }

    /// Registers a new connection with the port's memory accounting.
    pub(super) fn add(&self, connection: Weak<dyn MemoryConsumer>) {
        let mut connections = lock(&self.connections);
        // Only prune closed connections when the vector would have to grow. Otherwise every new connection would scan
        // the whole list.
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
        }
        connections.push(connection);
    }

    /// Adds `bytes` to the total of unread responses. This does not enforce the limit, because the caller may hold a
    /// queue's lock.
    pub(crate) fn add_responses(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts `bytes` from the total of unread responses.
    pub(crate) fn remove_responses(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Adjusts the total memory used by requests, adding `more` and subtracting `less` bytes.
    pub(crate) fn count_requests(&self, more: usize, less: usize) {
        self.request_bytes.fetch_add(more, Ordering::Relaxed);
        self.request_bytes.fetch_sub(less, Ordering::Relaxed);
    }

    /// Closes the streams or connections that use the most memory until the port is within its limit. The caller must
    /// not hold a queue's lock.
    pub(crate) fn enforce_limit(&self) {
        while self.bytes() + self.request_bytes() > self.bytes_max {
            let _alone = lock(&self.enforcing);
            let connections: Vec<_> = lock(&self.connections).iter().filter_map(Weak::upgrade).collect();
            let usages: Vec<_> =
                connections.iter().filter_map(|connection| Some((connection.usage()?, connection.as_ref()))).collect();
            let total: usize = usages.iter().map(|(usage, _)| usage.held_bytes + usage.queued_bytes).sum();
            let most = usages.iter().max_by_key(|(usage, _)| usage.held_bytes + usage.queued_bytes);
            match most {
                Some((usage, connection)) if total > self.bytes_max => self.close_largest(usage, *connection),
                _ => return,
            }
        }
    }

    fn close_largest(&self, usage: &Usage, connection: &dyn MemoryConsumer) {
        let stream = usage.fullest.as_ref().filter(|_| usage.queued_bytes > usage.held_bytes);
        let closed = if stream.is_some() { "stream" } else { "connection" };
        if let Some(unsaid) = self.log_limit.check() {
            let bytes = usage.queued_bytes + usage.held_bytes;
            tracing::warn!(from = ?usage.from, bytes, closed, unsaid, "a client is not reading its responses");
        }
        match stream {
            Some(queue) => {
                queue.close_unread();
                self.closed.streams.inc();
            }
            None => {
                connection.abort();
                self.closed.connections.inc();
            }
        }
    }
}

/// Counts a connection as throttled until this guard is dropped.
pub(crate) struct ThrottleGuard {
    port: Arc<PortMemory>,
}

impl Drop for ThrottleGuard {
    fn drop(&mut self) {
        self.port.throttled.fetch_sub(1, Ordering::Relaxed);
    }
}
