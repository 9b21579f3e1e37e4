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
//! Requests count as well: each open call with its headers, and the received part of each incomplete message. They can
//! only be freed by closing the connection.
//!
//! *Not counted*: responses of the turn that is running, which `Settings::answer_bytes_max` of the core limits, and
//! those to health checks and scrapes (short texts).

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

use super::connection_state::{ConnectionState, Usage};
use crate::{support::log_rate_limit::LogRateLimit, telemetry::metrics::UnreadCounters};

/// Default limit of unread responses and open requests of all clients, in bytes.
pub(crate) const UNREAD_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Lowest limit that can be configured: a message for each of a few clients.
pub(crate) const UNREAD_BYTES_LEAST: usize = 8 * 1024 * 1024;
/// Shorter answers never wait for memory.
const LONG_BYTES: usize = 64 * 1024;

/// Memory that the connections of a port hold.
pub(crate) struct PortMemory {
    bytes: AtomicUsize,
    request_bytes: AtomicUsize,
    bytes_max: usize,
    /// Connections whose reading is slowed down at the moment.
    throttled: AtomicUsize,
    connections: Mutex<Vec<Weak<ConnectionState>>>,
    /// Held while a consumer is chosen and closed, so that two loops don't close two where one is enough.
    enforcing: Mutex<()>,
    closed: UnreadCounters,
    log_limit: LogRateLimit,
}

impl PortMemory {
    /// Nothing is held yet.
    pub(crate) fn new(bytes_max: usize, closed: UnreadCounters) -> Arc<Self> {
        Arc::new(Self {
            bytes: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            bytes_max,
            throttled: AtomicUsize::new(0),
            connections: Mutex::default(),
            enforcing: Mutex::default(),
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
        bytes >= LONG_BYTES && self.bytes() + bytes > self.bytes_max / 2
    }

    /// Connections whose reading is slowed down at the moment.
    pub(crate) fn throttled(&self) -> usize {
        self.throttled.load(Ordering::Relaxed)
    }

    /// Counts one more slowed connection until the returned guard is dropped.
    pub(crate) fn throttle(self: &Arc<Self>) -> Throttled {
        self.throttled.fetch_add(1, Ordering::Relaxed);
        Throttled { port: Arc::clone(self) }
    }

    /// Registers a new connection.
    pub(crate) fn open_connection(self: &Arc<Self>, from: Option<SocketAddr>) -> Arc<ConnectionState> {
        let connection = ConnectionState::new(Arc::clone(self), from);
        let mut connections = lock(&self.connections);
        // Closed connections are removed only when the list would grow. Otherwise each new connection would search them
        // all.
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
        }
        connections.push(Arc::downgrade(&connection));
        connection
    }

    /// Adds to the bytes of unread responses. The caller may hold the lock of a queue, so that nothing is closed here.
    pub(in crate::net) fn add_responses(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts from the bytes of unread responses.
    pub(in crate::net) fn remove_responses(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Changes the bytes of requests.
    pub(in crate::net) fn count_requests(&self, more: usize, less: usize) {
        self.request_bytes.fetch_add(more, Ordering::Relaxed);
        self.request_bytes.fetch_sub(less, Ordering::Relaxed);
    }

    /// Closes the largest consumers until the rest is within the limit. The caller must not hold the lock of a queue.
    pub(crate) fn enforce_limit(&self) {
        while self.bytes() + self.request_bytes() > self.bytes_max {
            let _alone = lock(&self.enforcing);
            let connections: Vec<_> = lock(&self.connections).iter().filter_map(Weak::upgrade).collect();
            // The memory of an aborted connection is free in a moment.
            let connections = connections.iter().filter(|connection| !connection.is_aborted());
            let usages: Vec<_> = connections.map(|connection| (connection.usage(), connection)).collect();
            let total: usize = usages.iter().map(|(usage, _)| usage.held_bytes + usage.queued_bytes).sum();
            let most = usages.iter().max_by_key(|(usage, _)| usage.held_bytes + usage.queued_bytes);
            match most {
                Some((usage, connection)) if total > self.bytes_max => self.close_largest(usage, connection),
                _ => return,
            }
        }
    }

    fn close_largest(&self, usage: &Usage, connection: &ConnectionState) {
        let stream = usage.fullest.as_ref().filter(|_| usage.queued_bytes > usage.held_bytes);
        let closed = if stream.is_some() { "stream" } else { "connection" };
        if let Some(unsaid) = self.log_limit.check() {
            let bytes = usage.queued_bytes + usage.held_bytes;
            tracing::warn!(from = ?connection.address(), bytes, closed, unsaid, "a client does not read its answers");
        }
        match stream {
            Some(queue) => {
                queue.close_unread();
                self.closed.streams.increment(1);
            }
            None => {
                connection.abort();
                self.closed.connections.increment(1);
            }
        }
    }
}

/// Counts a slowed connection until it is dropped.
pub(crate) struct Throttled {
    port: Arc<PortMemory>,
}

impl Drop for Throttled {
    fn drop(&mut self) {
        self.port.throttled.fetch_sub(1, Ordering::Relaxed);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::task::Context;

    use bytes::Bytes;

    use super::*;
    use crate::net::replies::response_stream::{ResponseSender, tests::got};

    const MIB: usize = 1024 * 1024;

    fn memory(mib: usize) -> Arc<PortMemory> {
        PortMemory::new(mib * MIB, UnreadCounters::noop())
    }

    fn fill(sender: &ResponseSender, mib: u64) {
        for operation in 0..mib {
            sender.answer(operation, got(MIB));
        }
        sender.flush();
    }

    #[test]
    fn above_the_limit_the_fullest_stream_is_closed_and_its_memory_freed() {
        let memory = memory(16);
        let (few, most) = (memory.open_connection(None), memory.open_connection(None));
        let (patient, mut messages) = ResponseSender::new(&few);
        let (small, _small) = ResponseSender::new(&most);
        let (large, _large) = ResponseSender::new(&most);
        fill(&patient, 6);
        fill(&small, 2);
        fill(&large, 7);
        assert!(!large.is_closed(), "all is within the bound");
        fill(&patient, 1);
        fill(&small, 2);
        assert!(large.is_closed() && !small.is_closed() && !patient.is_closed());
        assert!(memory.bytes() < 12 * MIB, "{} bytes", memory.bytes());
        drop((large, _large, small, _small));
        while messages.try_next().is_some() {}
        assert_eq!(memory.bytes(), 0);
    }

    #[test]
    fn the_connection_that_holds_the_most_is_aborted() {
        let memory = memory(16);
        let (calls, streams) = (memory.open_connection(None), memory.open_connection(None));
        let (sender, _messages) = ResponseSender::new(&streams);
        fill(&sender, 5);
        let mut held: Vec<_> = (0..10).map(|_| calls.hold(Bytes::from(vec![7; MIB]))).collect();
        let context = Context::from_waker(std::task::Waker::noop());
        assert!(calls.poll_aborted(&context).is_pending());
        // This is twice the limit, and only one connection is the cause.
        held.extend((0..20).map(|_| calls.hold(Bytes::from(vec![7; MIB]))));
        assert!(calls.poll_aborted(&context).is_ready());
        assert!(streams.poll_aborted(&context).is_pending() && !sender.is_closed());
        assert_eq!(held[0], vec![7; MIB]);
        drop(held);
        assert!(memory.bytes() < 6 * MIB);
    }
}
