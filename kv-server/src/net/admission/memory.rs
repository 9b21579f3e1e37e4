//! Tracks the memory held by all connections of a port, finds those that are stalled, and enforces the limit.
//!
//! A response counts from when it is read until its last byte is written to the socket. This includes bytes that HTTP/2
//! holds back because the client's flow-control window is exhausted. To free memory, a connection's fullest batch
//! stream is closed or, if most of its bytes have already left our queues, the whole connection. The affected
//! operations fail with an unknown outcome, as on any broken stream.

use std::{
    sync::{Arc, Mutex, MutexGuard, atomic::AtomicU64},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    ConnectionState, Resource, WeakList,
    ledger::{Ledger, REQUESTS},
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
/// A connection is paused once it has had unsent responses for this long without accepting any bytes. Other demands
/// then stop waiting for it to finish its turn.
pub(super) const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection is stalled once it has had unsent responses for this long without accepting any bytes. Other demands
/// may then take its memory, which closes it.
///
/// A steady reader accepts bytes in large steps, because TCP and HTTP/2 only reopen a window once much of it was read.
/// The timeout must still be well below the default deadline.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// What the connections of a port hold in total, and the demands that are waiting.
pub(crate) struct PortMemory {
    pub(super) ledger: Ledger,
    pub(super) waiters: Waiters,
    /// When a call last got or released a [`Resource::TopicReaders`] slot without delay.
    pub(super) topic_reader_progress: AtomicU64,
    /// Queues the connections that are waiting to open another batch of calls. See `limits::rate_limit`.
    pub(crate) call_batches: Arc<tokio::sync::Mutex<()>>,
    /// The limit on the combined memory of unread responses and requests.
    pub(crate) bytes_max: usize,
    opened: Instant,
    pub(super) connections: WeakList<ConnectionState>,
    census: Mutex<Census>,
    closed: UnreadCounters,
    log_limit: LogRateLimit,
}

/// A recent count of what a port's paused connections hold. It is only taken while memory is scarce.
#[derive(Default)]
pub(super) struct Census {
    /// The connections that have accepted no bytes for a while. Gets have deadlines, and wait no longer for them.
    pub(super) silent: NotReading,
    /// Those of them that have also had the time to read their own buffers. Streams wait for that.
    pub(super) drained: NotReading,
    /// When the count was taken, or `None` if it is out of date.
    taken: Option<u64>,
    /// When a large demand of each purpose last got its turn while memory was scarce.
    pub(super) last_turns: [u64; 4],
    /// When a demand was last admitted out of turn.
    pub(super) last_overdraft: u64,
}

/// What a group of paused connections holds.
#[derive(Default)]
pub(super) struct NotReading {
    pub(super) paused: Ledger,
    /// The part of their memory that stalled connections use or have reserved.
    pub(super) stalled_bytes: usize,
}

impl NotReading {
    fn count(&mut self, ledger: &Ledger, stalled_for: Duration) {
        if stalled_for >= PAUSE_TIMEOUT {
            self.paused.add_all(ledger);
        }
        if stalled_for >= STALL_TIMEOUT {
            self.stalled_bytes += ledger.committed();
        }
    }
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
            connections: WeakList::new(),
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

    /// Returns how much of `resource` the port's connections hold in total.
    pub(crate) fn held(&self, resource: Resource) -> usize {
        self.ledger.get(resource)
    }

    /// Returns the time on the port's clock, in nanoseconds. Unlike an `Instant`, it fits in an atomic.
    pub(super) fn now(&self) -> u64 {
        self.opened.elapsed().as_nanos() as u64
    }

    pub(super) fn time_since(&self, time: u64) -> Duration {
        self.instant_of(time).elapsed()
    }

    pub(super) fn instant_of(&self, time: u64) -> Instant {
        self.opened + Duration::from_nanos(time)
    }

    /// Returns the port's connections, except the aborted ones, whose memory is about to be freed.
    fn live_connections(&self) -> Vec<Arc<ConnectionState>> {
        self.connections.all().into_iter().filter(|connection| !connection.is_aborted()).collect()
    }

    /// Returns the current census, taking a new one if necessary.
    pub(super) fn census(&self) -> MutexGuard<'_, Census> {
        let mut census = lock(&self.census);
        if census.taken.is_none_or(|taken| self.time_since(taken) >= RECHECK_INTERVAL) {
            (census.silent, census.drained) = Default::default();
            census.taken = Some(self.now());
            for connection in self.live_connections() {
                census.silent.count(&connection.ledger, connection.stalled_for());
                census.drained.count(&connection.ledger, connection.stalled_since_drained());
            }
        }
        census
    }

    /// Closes streams or connections until the port is within its limit. The caller must not hold a queue's lock.
    pub(crate) fn enforce_limit(&self) {
        while self.ledger.used() > self.bytes_max {
            let connections = self.live_connections();
            let used = |connection: &&Arc<ConnectionState>| connection.ledger.used();
            let excess =
                connections.iter().map(|connection| used(&connection)).sum::<usize>().saturating_sub(self.bytes_max);
            let Some(largest) = connections.iter().max_by_key(used).filter(|_| excess > 0) else { return };

            // Connections that aren't reading pay, however little each holds, if they have filled most of the memory.
            // They also pay for memory that admission granted: the largest connection's responses, within its share.
            let responses = largest.ledger.responses();
            let is_admitted = responses > largest.ledger.sum(REQUESTS) && responses <= self.bytes_max / 4 * 3;
            let not_reading = [STALL_TIMEOUT, PAUSE_TIMEOUT].into_iter().find_map(|timeout| {
                let candidates = connections.iter().filter(|connection| connection.stalled_for() >= timeout);
                let bytes: usize = candidates.clone().map(|connection| used(&connection)).sum();
                let victim = candidates
                    .max_by_key(|connection| (connection.stalled_since_drained() >= timeout, used(connection)));
                victim.filter(|_| bytes > self.bytes_max / 2 || (is_admitted && bytes >= excess))
            });
            self.close(not_reading.unwrap_or(largest));
            lock(&self.census).taken = None;
        }
    }

    fn close(&self, connection: &ConnectionState) {
        let bytes = connection.ledger.used();
        let is_mostly_queued = connection.ledger.get(Resource::Queued) > bytes / 2;
        let stream = connection.queues.all().into_iter().max_by_key(|queue| queue.bytes()).filter(|_| is_mostly_queued);
        if let Some(unsaid) = self.log_limit.check() {
            let closed = if stream.is_some() { "stream" } else { "connection" };
            tracing::warn!(from = ?connection.address, bytes, closed, unsaid, "a client is not reading its responses");
        }
        if let Some(queue) = stream {
            queue.close_unread();
            self.closed.streams.inc();
        } else {
            connection.abort();
            self.closed.connections.inc();
        }
    }
}
