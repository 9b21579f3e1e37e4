//! Bounds the memory that all connections of a port hold: responses that clients have not read, and requests that are
//! open or incomplete.
//!
//! A response counts from when it is queued until its last byte is handed to the socket. That includes bytes that
//! HTTP/2 holds back because the client grants no window. Above the limit, the connection that holds the most loses:
//! its fullest stream is closed and its queue freed; if most of the bytes have left our queues, the whole connection is
//! closed. Its operations end with an unknown outcome, as on any broken stream.
//!
//! Invariant: a client that does not read harms only itself. The ports for clients and for HTTP share one limit. The
//! port for peers has its own, so that no client costs a peer its connection.
//!
//! A caller can't know how long a page or the changes of a shard will be. So from half of the limit on, long ones are
//! put off before anybody is closed for them: see `response_stream.rs` and `mailbox.rs`.
//!
//! The value of a get can be read again, so it is dropped unless it [finds room](PortMemory::admits_value). A batch stream
//! then refuses the get, and a single call waits. A scan waits before its first page.
//!
//! Requests count as well: each open call with its headers, and the received part of each incomplete message. Near the
//! limit, a connection with several long messages under way has some of them refused.
//!
//! *Not counted*: responses of the turn that is running, which `Settings::answer_bytes_max` of the core limits, and
//! those to health checks and scrapes (short texts).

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

/// Default limit of unread responses and open requests of all clients, in bytes.
pub(crate) const UNREAD_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Lowest limit that can be configured: a message for each of a few clients.
pub(crate) const UNREAD_BYTES_MIN: usize = 8 * 1024 * 1024;
/// A shorter message does not wait for memory, unless its connection has many.
pub(super) const LARGE_MESSAGE_BYTES: usize = 64 * 1024;
/// A shorter value never waits: its call takes as much memory.
pub(crate) const SMALL_VALUE_BYTES: usize = 4 * 1024;
/// A full port admits one value in this time. Clients that never read are thus closed, and can't stop all long gets.
const OVERDRAFT_INTERVAL: Duration = Duration::from_millis(50);
/// Streaming calls of a port beyond the first 256 of their connections. Each has about 10 KiB of buffers that the limit
/// of bytes does not see. Watches have smaller ones, and don't count.
const EXTRA_STREAMS_MAX: usize = 2_048;
/// Maximum number of a port's streaming calls that wait for permits. Further ones are rejected immediately.
const WAITING_STREAMS_MAX: usize = 4_096;
/// Refused calls of a port whose senders get time to stop. Further ones are reset at once.
const DISCARDS_MAX: usize = 4_096;

/// The refusal of a get whose value finds no room.
pub(crate) fn no_memory_for_value() -> Error {
    Error::overloaded(
        "too many large values are waiting to be sent; read faster, or ask for fewer at once",
        RETRY_IMMEDIATELY_MS,
    )
}

/// The refusal of a request whose message or body finds no room.
pub(crate) fn no_memory_for_request() -> Error {
    Error::overloaded(
        "in-flight requests have used up the memory for clients; retry, with fewer at a time",
        RETRY_LATER_MS,
    )
}

/// A connection, as the port's limit sees it.
pub(super) trait MemoryConsumer: Send + Sync {
    /// The memory that it holds now; `None` once it is aborted, since that memory is free in a moment.
    fn usage(&self) -> Option<Usage>;

    /// Aborts it, which frees all that it holds.
    fn abort(&self);
}

/// The queue of a batch stream, as the port's limit sees it.
pub(crate) trait StreamQueue: Send + Sync {
    /// Bytes that wait for the connection.
    fn bytes(&self) -> usize;

    /// Closes the stream because its client does not read. Its queue is dropped, and only the error is sent.
    fn close_unread(&self);

    /// Tells the client that its long message is still arriving, if it has asked for that.
    fn report_progress(&self) {}
}

/// Memory that one connection holds.
pub(crate) struct Usage {
    /// The client's address, if known.
    pub(super) from: Option<SocketAddr>,
    /// Bytes that only closing the connection frees: unsent responses that left our queues, and requests.
    pub(crate) held_bytes: usize,
    /// Bytes in the queues of its batch streams.
    pub(crate) queued_bytes: usize,
    /// The batch stream with the most queued bytes.
    pub(crate) fullest: Option<Arc<dyn StreamQueue>>,
}

/// Memory that the connections of a port hold.
pub(crate) struct PortMemory {
    bytes: AtomicUsize,
    request_bytes: AtomicUsize,
    /// Room that is promised to gets. It holds no memory yet, so nobody is closed for it.
    pub(super) reserved_bytes: AtomicUsize,
    bytes_max: usize,
    /// Permits for [`EXTRA_STREAMS_MAX`], [`WAITING_STREAMS_MAX`] and [`DISCARDS_MAX`].
    pub(crate) extra_streams: Arc<Semaphore>,
    pub(crate) waiting_streams: Arc<Semaphore>,
    pub(crate) discards: Arc<Semaphore>,
    /// Connections whose reading is slowed down at the moment.
    throttled: AtomicUsize,
    connections: Mutex<Vec<Weak<dyn MemoryConsumer>>>,
    /// Held while a consumer is chosen and closed, so that two threads don't close two where one is enough.
    enforcing: Mutex<()>,
    next_overdraft: Mutex<Instant>,
    closed: UnreadCounters,
    log_limit: LogRateLimit,
}

impl PortMemory {
    /// Nothing is held yet.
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

    /// Bytes of unread responses.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Bytes of open calls and incomplete messages.
    pub(crate) fn request_bytes(&self) -> usize {
        self.request_bytes.load(Ordering::Relaxed)
    }

    /// Limit of the sum of both.
    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Whether an answer of so many bytes should wait, if it can, because half of the limit would be in use.
    pub(crate) fn is_tight_for(&self, bytes: usize) -> bool {
        bytes >= LARGE_MESSAGE_BYTES && self.bytes() + bytes > self.bytes_max / 2
    }

    /// Whether so many more bytes would fill over three quarters of the limit.
    pub(crate) fn is_near_limit_with(&self, bytes: usize) -> bool {
        self.bytes() + self.request_bytes() + bytes > self.bytes_max / 4 * 3
    }

    /// Checks whether a request that needs `bytes` more must be rejected. Unsent responses alone don't reject a small
    /// request, because reads wait for memory, and a burst of them must not get their connection's next calls rejected.
    pub(crate) fn is_full_of_requests_with(&self, bytes: usize) -> bool {
        self.is_near_limit_with(bytes)
            && (bytes >= SMALL_VALUE_BYTES || self.request_bytes() + bytes > self.bytes_max / 4)
    }

    /// Whether a value may be sent to a reader for whom so many bytes wait already.
    ///
    /// A reader with a backlog gets as much as it leaves free, so the next reader always finds room too.
    pub(crate) fn admits_value(&self, bytes: usize, unsent_bytes: usize) -> bool {
        if bytes < SMALL_VALUE_BYTES || unsent_bytes + bytes < LARGE_MESSAGE_BYTES {
            return true;
        }

        let reserved = self.reserved_bytes.load(Ordering::Relaxed);
        if unsent_bytes >= LARGE_MESSAGE_BYTES {
            return !self.is_near_limit_with(reserved + unsent_bytes + bytes);
        }
        self.bytes() + self.request_bytes() + reserved + bytes <= self.bytes_max / 8 * 7
            || (reserved == 0 && self.takes_overdraft())
    }

    fn takes_overdraft(&self) -> bool {
        let now = Instant::now();
        let mut next = lock(&self.next_overdraft);
        let is_due = now >= *next;
        if is_due {
            *next = now + OVERDRAFT_INTERVAL;
        }
        is_due
    }

    /// Connections whose reading is slowed down at the moment.
    pub(crate) fn throttled(&self) -> usize {
        self.throttled.load(Ordering::Relaxed)
    }

    /// Counts one more slowed connection until the returned guard is dropped.
    pub(crate) fn throttle(self: &Arc<Self>) -> ThrottleGuard {
        self.throttled.fetch_add(1, Ordering::Relaxed);
        ThrottleGuard { port: Arc::clone(self) }
    }

    /// Registers a new connection.
    pub(super) fn add(&self, connection: Weak<dyn MemoryConsumer>) {
        let mut connections = lock(&self.connections);
        // Closed connections are removed only when the list would grow. Otherwise each new connection would search them
        // all.
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
        }
        connections.push(connection);
    }

    /// Adds to the bytes of unread responses. The caller may hold the lock of a queue, so that nothing is closed here.
    pub(crate) fn add_responses(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts from the bytes of unread responses.
    pub(crate) fn remove_responses(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Changes the bytes of requests.
    pub(crate) fn count_requests(&self, more: usize, less: usize) {
        self.request_bytes.fetch_add(more, Ordering::Relaxed);
        self.request_bytes.fetch_sub(less, Ordering::Relaxed);
    }

    /// Closes the largest consumers until the rest is within the limit. The caller must not hold the lock of a queue.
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

/// Counts a slowed connection until it is dropped.
pub(crate) struct ThrottleGuard {
    port: Arc<PortMemory>,
}

impl Drop for ThrottleGuard {
    fn drop(&mut self) {
        self.port.throttled.fetch_sub(1, Ordering::Relaxed);
    }
}
