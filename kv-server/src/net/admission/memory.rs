//! Tracks the memory held by all connections of a port, finds those that are stalled, and enforces the limit.
//!
//! A response counts from when it is read until its last byte is written to the socket. This includes bytes that HTTP/2
//! holds back because the client's flow-control window is exhausted. To free memory, a connection's fullest batch
//! stream is closed or, if most of its bytes have already left our queues, the whole connection. The affected
//! operations fail with an unknown outcome, as on any broken stream.

use std::{
    sync::{Arc, Mutex, MutexGuard, Weak, atomic::AtomicU64},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    ConnectionState, Resource,
    ledger::{Ledger, REQUESTS},
    rules::BACKLOG_BYTES,
    waiters::{RECHECK_INTERVAL, Waiters},
};
use crate::{
    support::{locks::lock, log_rate_limit::LogRateLimit},
    telemetry::metrics::UnreadCounters,
};

/// Default limit on the memory for unread responses and open requests across all clients, in bytes.
pub(crate) const UNREAD_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Lowest configurable limit on the memory for unread responses and open requests: enough for one message each for a
/// few clients.
pub(crate) const UNREAD_BYTES_MIN: usize = 8 * 1024 * 1024;
/// A connection is stalled once it has had unsent responses for this long without accepting any bytes.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The response queue of a batch stream (a gRPC stream that carries many operations), as seen by its connection.
pub(crate) trait StreamQueue: Send + Sync {
    /// Returns the total size in bytes of the responses that are queued on this stream and not yet passed to the
    /// connection.
    fn bytes(&self) -> usize;

    /// Closes the stream because its client is not reading. The queued responses are dropped, and only an error is
    /// sent.
    fn close_unread(&self);

    /// Notifies the client that its large message is still being received, if the client opted in to progress
    /// notifications.
    fn report_progress(&self);
}

/// What the connections of a port hold in total, and the demands that are waiting.
pub(crate) struct PortMemory {
    pub(super) ledger: Ledger,
    pub(super) waiters: Waiters,
    /// When a call last got or released a [`Resource::TopicReaders`] slot without delay.
    pub(super) topic_reader_progress: AtomicU64,
    /// Queues the connections that are waiting to open another batch of calls. See `limits::rate_limit`.
    pub(crate) call_batches: Arc<tokio::sync::Mutex<()>>,
    bytes_max: usize,
    opened: Instant,
    connections: Mutex<Vec<Weak<ConnectionState>>>,
    census: Mutex<Census>,
    closed: UnreadCounters,
    log_limit: LogRateLimit,
}

/// A recent count of what a port's stalled connections hold. It is only taken while memory is scarce.
#[derive(Default)]
pub(super) struct Census {
    pub(super) stalled: Ledger,
    expires: u64,
    /// When a large demand of each purpose last got its turn while memory was scarce.
    pub(super) last_turns: [u64; 4],
    /// When a demand was last admitted out of turn.
    pub(super) last_overdraft: u64,
}

impl PortMemory {
    /// Creates the memory accounting for a port, with a limit of `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize, closed: UnreadCounters) -> Arc<Self> {
        Arc::new(Self {
            ledger: Ledger::default(),
            waiters: Waiters::default(),
            topic_reader_progress: AtomicU64::new(0),
            call_batches: Arc::default(),
            bytes_max,
            opened: Instant::now(),
            connections: Mutex::default(),
            census: Mutex::default(),
            closed,
            log_limit: LogRateLimit::default(),
        })
    }

    /// Returns the total size of the port's unread responses, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.ledger.responses()
    }

    /// Returns the memory used by the port's open calls and partially received messages, in bytes.
    pub(crate) fn request_bytes(&self) -> usize {
        self.ledger.sum(REQUESTS)
    }

    /// Returns the limit on the combined memory of unread responses and requests, in bytes.
    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns how much of `resource` the port's connections hold in total.
    pub(crate) fn held(&self, resource: Resource) -> usize {
        self.ledger.get(resource)
    }

    /// Returns the time on the port's clock, in nanoseconds. Unlike an `Instant`, it fits in an atomic.
    pub(super) fn now(&self) -> u64 {
        self.time_in(Duration::ZERO)
    }

    pub(super) fn time_in(&self, delay: Duration) -> u64 {
        (self.opened.elapsed() + delay).as_nanos() as u64
    }

    pub(super) fn time_since(&self, time: u64) -> Duration {
        self.instant_of(time).elapsed()
    }

    pub(super) fn instant_of(&self, time: u64) -> Instant {
        self.opened + Duration::from_nanos(time)
    }

    pub(super) fn add(&self, connection: &Arc<ConnectionState>) {
        let mut connections = lock(&self.connections);
        // Only prune closed connections when the vector would have to grow. Otherwise every new connection would scan
        // the whole list.
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
        }
        connections.push(Arc::downgrade(connection));
    }

    /// Returns the port's connections, except the aborted ones, whose memory is about to be freed.
    fn live_connections(&self) -> Vec<Arc<ConnectionState>> {
        lock(&self.connections).iter().filter_map(Weak::upgrade).filter(|connection| !connection.is_aborted()).collect()
    }

    /// Returns the current census, taking a new one if necessary.
    pub(super) fn census(&self) -> MutexGuard<'_, Census> {
        let mut census = lock(&self.census);
        if self.now() >= census.expires {
            census.stalled = Ledger::default();
            census.expires = self.time_in(RECHECK_INTERVAL);
            let connections = self.live_connections();
            for connection in connections.iter().filter(|connection| connection.stalled_for() >= STALL_TIMEOUT) {
                census.stalled.add_all(&connection.ledger);
            }
        }
        census
    }

    /// Closes streams or connections until the port is within its limit. The caller must not hold a queue's lock.
    pub(crate) fn enforce_limit(&self) {
        while self.ledger.used() > self.bytes_max {
            let connections = self.live_connections();
            let used = |connection: &&Arc<ConnectionState>| connection.ledger.used();
            let is_exceeded = connections.iter().map(|connection| used(&connection)).sum::<usize>() > self.bytes_max;
            let Some(largest) = connections.iter().max_by_key(used).filter(|_| is_exceeded) else { return };

            // The largest connection is spared if admission granted its memory: it holds responses, within its share.
            let responses = largest.ledger.responses();
            let is_admitted = responses > largest.ledger.sum(REQUESTS) && responses <= self.bytes_max / 4 * 3;
            let stalled = connections.iter().filter(|connection| {
                is_admitted && used(connection) >= BACKLOG_BYTES && connection.stalled_for() >= STALL_TIMEOUT
            });
            self.close(stalled.max_by_key(used).unwrap_or(largest));
            lock(&self.census).expires = 0;
        }
    }

    fn close(&self, connection: &ConnectionState) {
        let bytes = connection.ledger.used();
        let is_mostly_queued = connection.ledger.get(Resource::Queued) > bytes / 2;
        let stream = connection.streams().into_iter().max_by_key(|queue| queue.bytes()).filter(|_| is_mostly_queued);
        if let Some(unsaid) = self.log_limit.check() {
            let closed = if stream.is_some() { "stream" } else { "connection" };
            let from = connection.address();
            tracing::warn!(?from, bytes, closed, unsaid, "a client is not reading its responses");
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
