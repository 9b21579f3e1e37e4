//! State of one connection, shared between its socket, its calls and its port: whether it is in use, whether it is
//! closing, and how much memory it holds.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use tokio::{sync::OwnedSemaphorePermit, time::Instant};
use tokio_util::sync::CancellationToken;

use super::memory::{Consumer, PortMemory, StreamQueue, Usage};
use crate::{net::tls::Credentials, support::locks::lock};

/// Estimated cost of an open call beside its headers: its task, its stream and its buffers.
const CALL_BYTES: usize = 4 * 1024;

/// State of one connection, shared between its socket, its calls and the port.
pub(crate) struct ConnectionState {
    port: Arc<PortMemory>,
    from: Option<SocketAddr>,
    credentials: OnceLock<Credentials>,
    /// Response bytes given to the connection and not sent yet.
    held_bytes: AtomicUsize,
    /// Bytes of open calls and incomplete messages.
    request_bytes: AtomicUsize,
    /// The part of incomplete messages alone.
    partial_bytes: AtomicUsize,
    /// Bytes of messages that have arrived completely.
    whole_bytes: AtomicU64,
    opened: Instant,
    /// Calls made so far, and those that are open.
    calls: AtomicU64,
    calls_open: AtomicUsize,
    /// Time from opening the connection to the end of its last call.
    idle_nanos: AtomicU64,
    /// The batch streams of the connection; each has a queue.
    queues: Mutex<Vec<Weak<dyn StreamQueue>>>,
    /// It has sent HTTP/2 frames, so that it understands a GOAWAY.
    speaks_http2: AtomicBool,
    /// Its permit of the port's limit.
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    /// Its place in the node's queue of scans. It has one, however many scans it opens.
    pub(crate) scan_place: Arc<tokio::sync::Mutex<()>>,
    closing: CancellationToken,
    is_aborted: AtomicBool,
    waker: AtomicWaker,
}

impl ConnectionState {
    /// A new connection, which counts towards the memory of its port.
    pub(crate) fn open(port: &Arc<PortMemory>, from: Option<SocketAddr>) -> Arc<Self> {
        let connection = Arc::new(Self {
            port: Arc::clone(port),
            from,
            credentials: OnceLock::new(),
            held_bytes: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            partial_bytes: AtomicUsize::new(0),
            whole_bytes: AtomicU64::new(0),
            opened: Instant::now(),
            calls: AtomicU64::new(0),
            calls_open: AtomicUsize::new(0),
            idle_nanos: AtomicU64::new(0),
            queues: Mutex::default(),
            speaks_http2: AtomicBool::new(false),
            permit: Mutex::default(),
            scan_place: Arc::default(),
            closing: CancellationToken::new(),
            is_aborted: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        });
        port.add(Arc::<Self>::downgrade(&connection));
        connection
    }

    /// The memory account of its port.
    pub(crate) fn port_memory(&self) -> &Arc<PortMemory> {
        &self.port
    }

    /// The client's address, if known.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.from
    }

    /// The proof that the caller has given of who it is; `None` before the handshake.
    pub(crate) fn credentials(&self) -> Option<&Credentials> {
        self.credentials.get()
    }

    /// Notes the result of the handshake.
    pub(crate) fn set_credentials(&self, credentials: Credentials) {
        self.credentials.get_or_init(|| credentials);
    }

    /// Whether a call was ever made on it.
    pub(crate) fn has_called(&self) -> bool {
        self.calls.load(Ordering::Relaxed) > 0
    }

    /// Whether no call is open on it.
    pub(crate) fn is_idle(&self) -> bool {
        self.calls_open.load(Ordering::Relaxed) == 0
    }

    /// When its last call ended, or when it was opened if there was none.
    pub(crate) fn idle_since(&self) -> Instant {
        self.opened + Duration::from_nanos(self.idle_nanos.load(Ordering::Relaxed))
    }

    /// Registers a call with headers of this length.
    pub(crate) fn call(self: &Arc<Self>, header_bytes: usize) -> OpenCall {
        self.calls.fetch_add(1, Ordering::Relaxed);
        self.calls_open.fetch_add(1, Ordering::Relaxed);
        let bytes = CALL_BYTES + header_bytes;
        self.count_requests(0, bytes);
        OpenCall { connection: Arc::clone(self), bytes, has_begun: AtomicBool::new(false) }
    }

    /// Received bytes of incomplete messages.
    pub(crate) fn partial_bytes(&self) -> usize {
        self.partial_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of messages that have arrived completely so far.
    pub(crate) fn whole_bytes(&self) -> u64 {
        self.whole_bytes.load(Ordering::Relaxed)
    }

    /// Adds to the bytes of complete messages.
    pub(crate) fn count_complete(&self, bytes: usize) {
        self.whole_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Changes the count of incomplete messages from `before` bytes to `now`.
    pub(crate) fn count_partial(&self, before: usize, now: usize) {
        self.partial_bytes.fetch_add(now.saturating_sub(before), Ordering::Relaxed);
        self.partial_bytes.fetch_sub(before.saturating_sub(now), Ordering::Relaxed);
        self.count_requests(before, now);
    }

    /// Changes the count of requests.
    fn count_requests(&self, before: usize, now: usize) {
        let (more, less) = (now.saturating_sub(before), before.saturating_sub(now));
        self.request_bytes.fetch_add(more, Ordering::Relaxed);
        self.request_bytes.fetch_sub(less, Ordering::Relaxed);
        self.port.count_requests(more, less);
        if more > 0 {
            self.port.enforce_limit();
        }
    }

    /// Registers a batch stream.
    pub(crate) fn add_stream(&self, queue: Weak<dyn StreamQueue>) {
        let mut queues = lock(&self.queues);
        queues.retain(|queue| queue.strong_count() > 0);
        queues.push(queue);
    }

    /// Has its batch streams tell the client that a long message is still arriving.
    pub(crate) fn report_progress(&self) {
        let queues: Vec<_> = lock(&self.queues).iter().filter_map(Weak::upgrade).collect();
        queues.iter().for_each(|queue| queue.report_progress());
    }

    /// Counts queued bytes. It closes nothing, since the caller holds the queue's lock: see
    /// [`PortMemory::enforce_limit`].
    pub(crate) fn add_queued(&self, bytes: usize) {
        self.port.add_responses(bytes);
    }

    /// Queued bytes were given to the connection or dropped.
    pub(crate) fn remove_queued(&self, bytes: usize) {
        self.port.remove_responses(bytes);
    }

    /// Returns the same bytes, which count for as long as the connection holds them.
    pub(crate) fn hold(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        self.held_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        self.port.add_responses(bytes.len());
        let held = Bytes::from_owner(HeldBytes { bytes, connection: Arc::clone(self) });
        self.port.enforce_limit();
        held
    }

    /// Response bytes that it was given and has not sent yet.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }

    /// Notes that HTTP/2 frames have arrived.
    pub(crate) fn set_speaks_http2(&self) {
        self.speaks_http2.store(true, Ordering::Relaxed);
    }

    /// Whether it speaks HTTP/2 and understands a GOAWAY.
    pub(crate) fn speaks_http2(&self) -> bool {
        self.speaks_http2.load(Ordering::Relaxed)
    }

    /// Replaces its permit, which frees the old one.
    pub(crate) fn set_permit(&self, permit: Option<OwnedSemaphorePermit>) {
        *lock(&self.permit) = permit;
    }

    /// Closes the connection in order: it takes no new calls, and open calls have some time to end.
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }

    /// Waits until the connection is told to close.
    pub(crate) async fn told_to_close(&self) {
        self.closing.cancelled().await;
    }

    /// Whether it is closing or aborted.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_aborted() || self.closing.is_cancelled()
    }

    /// Ready once the connection is aborted. Wakes the task when that happens.
    pub(crate) fn poll_aborted(&self, context: &Context<'_>) -> Poll<()> {
        self.waker.register(context.waker());
        if self.is_aborted.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether it was aborted.
    pub(crate) fn is_aborted(&self) -> bool {
        self.is_aborted.load(Ordering::Acquire)
    }

    /// Aborts the connection.
    pub(crate) fn abort(&self) {
        self.is_aborted.store(true, Ordering::Release);
        self.waker.wake();
    }
}

impl Consumer for ConnectionState {
    fn usage(&self) -> Option<Usage> {
        if self.is_aborted() {
            return None;
        }
        let queues: Vec<_> = lock(&self.queues).iter().filter_map(Weak::upgrade).collect();
        let queues: Vec<_> = queues.into_iter().map(|queue| (queue.bytes(), queue)).collect();
        Some(Usage {
            from: self.from,
            held_bytes: self.held_bytes.load(Ordering::Relaxed) + self.request_bytes.load(Ordering::Relaxed),
            queued_bytes: queues.iter().map(|(bytes, _)| bytes).sum(),
            fullest: queues.into_iter().max_by_key(|(bytes, _)| *bytes).map(|(_, queue)| queue),
        })
    }

    fn abort(&self) {
        Self::abort(self);
    }
}

/// An open call. It ends when this is dropped.
pub(crate) struct OpenCall {
    connection: Arc<ConnectionState>,
    bytes: usize,
    has_begun: AtomicBool,
}

impl OpenCall {
    /// The state of its connection.
    pub(crate) fn connection(&self) -> &Arc<ConnectionState> {
        &self.connection
    }

    /// The request has arrived completely and may be executed from now on.
    pub(crate) fn set_begun(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    /// Whether the request may have been executed.
    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let connection = &self.connection;
        connection.count_requests(self.bytes, 0);
        let nanos = u64::try_from(connection.opened.elapsed().as_nanos()).unwrap_or(u64::MAX);
        connection.idle_nanos.store(nanos, Ordering::Relaxed);
        connection.calls_open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Memory that a scan or a watch holds for its client. It counts as unread responses until this is dropped.
pub(crate) struct Unread {
    connection: Option<Arc<ConnectionState>>,
    bytes: usize,
}

impl Unread {
    /// Counts so many bytes for a connection, if there is one.
    pub(crate) fn new(connection: Option<&Arc<ConnectionState>>, bytes: usize) -> Self {
        let mut unread = Self { connection: connection.cloned(), bytes: 0 };
        unread.set(bytes);
        unread
    }

    /// The bytes that it counts.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts so many bytes from now on. Above the port's limit, the connection that holds the most is closed.
    pub(crate) fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        let Some(connection) = &self.connection else { return };
        if bytes > before {
            connection.held_bytes.fetch_add(bytes - before, Ordering::Relaxed);
            connection.port.add_responses(bytes - before);
            connection.port.enforce_limit();
        } else {
            connection.held_bytes.fetch_sub(before - bytes, Ordering::Relaxed);
            connection.port.remove_responses(before - bytes);
        }
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Response bytes given to a connection. They are dropped once they are sent or the connection is closed.
struct HeldBytes {
    bytes: Bytes,
    connection: Arc<ConnectionState>,
}

impl AsRef<[u8]> for HeldBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.connection.held_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
        self.connection.port.remove_responses(self.bytes.len());
    }
}
