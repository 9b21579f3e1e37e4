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
use tokio::{
    sync::{MutexGuard, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    memory::{LARGE_MESSAGE_BYTES, MemoryConsumer, PortMemory, StreamQueue, Usage},
    permit_queue::{PermitQueue, QueuePermit},
};
use crate::{
    net::{
        http2::{CALLS_MIN, streaming_calls_max},
        tls::Credentials,
    },
    support::locks::lock,
};

/// Estimated cost of an open call beside its headers: its task, its stream and its buffers.
const CALL_BYTES: usize = 4 * 1024;
/// The first and the longest pause between two looks for room. Only one get of a connection looks.
const MEMORY_BACKOFF_MIN: Duration = Duration::from_millis(1);
const MEMORY_BACKOFF_MAX: Duration = Duration::from_millis(50);
/// Maximum number of a connection's scans that open their own snapshots concurrently: half of a user's limit.
const SNAPSHOT_SCANS_MAX: usize = 128;

/// State of one connection, shared between its socket, its calls and the port.
pub(crate) struct ConnectionState {
    port: Arc<PortMemory>,
    from: Option<SocketAddr>,
    credentials: OnceLock<Credentials>,
    /// Response bytes given to the connection and not sent yet.
    held_bytes: AtomicUsize,
    /// The part of them that answers single calls. A paused watch must not hold up the gets beside it.
    answer_bytes: AtomicUsize,
    /// The queue of its gets whose values have found no room.
    waiting_gets: tokio::sync::Mutex<()>,
    /// The queue of its scans that have not started yet.
    waiting_scans: tokio::sync::Mutex<()>,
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
    streaming_calls: AtomicUsize,
    /// Permits for single writes. Further ones wait here, where the shards would refuse them.
    pub(crate) running_writes: Arc<Semaphore>,
    /// Permits for single reads other than gets, and for claims that don't wait. They bound the number of unsent responses.
    pub(crate) running_reads: Arc<Semaphore>,
    /// Permits for all streaming calls.
    pub(crate) streams: Arc<PermitQueue>,
    /// Permits for the streaming calls that don't count towards the port's limit.
    pub(crate) first_streams: Arc<PermitQueue>,
    /// Permits for scans that open a snapshot.
    pub(crate) snapshot_scans: Arc<PermitQueue>,
    /// Time from opening the connection to the end of its last call.
    idle_nanos: AtomicU64,
    /// The batch streams of the connection; each has a queue.
    queues: Mutex<Vec<Weak<dyn StreamQueue>>>,
    /// It has sent HTTP/2 frames, so that it understands a GOAWAY.
    speaks_http2: AtomicBool,
    /// Its permits of the port's limits.
    permits: Mutex<Vec<OwnedSemaphorePermit>>,
    /// Its place in the node's queue of scans. It has one, however many scans it opens.
    pub(crate) scan_slot: Arc<tokio::sync::Mutex<()>>,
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
            answer_bytes: AtomicUsize::new(0),
            waiting_gets: tokio::sync::Mutex::default(),
            waiting_scans: tokio::sync::Mutex::default(),
            request_bytes: AtomicUsize::new(0),
            partial_bytes: AtomicUsize::new(0),
            whole_bytes: AtomicU64::new(0),
            opened: Instant::now(),
            calls: AtomicU64::new(0),
            calls_open: AtomicUsize::new(0),
            streaming_calls: AtomicUsize::new(0),
            running_writes: Arc::new(Semaphore::new(CALLS_MIN)),
            running_reads: Arc::new(Semaphore::new(CALLS_MIN)),
            streams: PermitQueue::new(streaming_calls_max(port.bytes_max())),
            first_streams: PermitQueue::new(CALLS_MIN),
            snapshot_scans: PermitQueue::new(SNAPSHOT_SCANS_MAX),
            idle_nanos: AtomicU64::new(0),
            queues: Mutex::default(),
            speaks_http2: AtomicBool::new(false),
            permits: Mutex::default(),
            scan_slot: Arc::default(),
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
        OpenCall {
            connection: Arc::clone(self),
            bytes,
            has_begun: AtomicBool::new(false),
            is_idempotent: AtomicBool::new(false),
            is_streaming: false,
            has_one_response: true,
            stream_permits: OnceLock::new(),
            running_permit: OnceLock::new(),
        }
    }

    /// Its open calls that are [streaming](OpenCall::streaming).
    pub(crate) fn streaming_calls(&self) -> usize {
        self.streaming_calls.load(Ordering::Relaxed)
    }

    /// Its other open calls.
    pub(crate) fn single_calls(&self) -> usize {
        self.calls_open.load(Ordering::Relaxed).saturating_sub(self.streaming_calls())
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

    /// Whether a single call may be answered with a value of this length now.
    pub(crate) fn admits_value(&self, bytes: usize) -> bool {
        self.port.admits_value(bytes, self.answer_bytes.load(Ordering::Relaxed))
    }

    /// Waits behind the connection's earlier gets until it may, and keeps that room.
    pub(crate) async fn reserve_value(&self, bytes: usize) -> Reservation<'_> {
        let _first = self.waiting_gets.lock().await;
        let mut pause = MEMORY_BACKOFF_MIN;
        while !self.admits_value(bytes) {
            sleep(pause).await;
            pause = (2 * pause).min(MEMORY_BACKOFF_MAX);
        }

        self.answer_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.port.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        Reservation { connection: self, bytes }
    }

    /// Waits until the connection's unsent streaming responses leave memory for another scan. Later scans wait until the
    /// returned guard is dropped.
    pub(crate) async fn admit_scan(&self) -> MutexGuard<'_, ()> {
        let first = self.waiting_scans.lock().await;
        let mut pause = MEMORY_BACKOFF_MIN;
        loop {
            let unsent = self.held_bytes().saturating_sub(self.answer_bytes.load(Ordering::Relaxed));
            // The client may need this scan before it resumes its paused ones, as when it merges them. So after a short
            // wait, scans start one by one up to a higher limit.
            let headroom = if pause < MEMORY_BACKOFF_MAX { unsent } else { unsent.min(self.port.bytes_max() / 8) };
            if unsent < LARGE_MESSAGE_BYTES || !self.port.is_near_limit_with(headroom) {
                return first;
            }
            sleep(pause).await;
            pause = (2 * pause).min(MEMORY_BACKOFF_MAX);
        }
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

    /// Replaces its permits, which frees the old ones.
    pub(crate) fn set_permit(&self, permit: Option<OwnedSemaphorePermit>) {
        *lock(&self.permits) = permit.into_iter().collect();
    }

    /// Keeps a further permit until the connection ends.
    pub(crate) fn add_permit(&self, permit: OwnedSemaphorePermit) {
        lock(&self.permits).push(permit);
    }

    /// Closes the connection in order: it takes no new calls, and open calls have some time to end.
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }

    /// Waits until the connection is told to close.
    pub(crate) async fn until_closing(&self) {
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

impl MemoryConsumer for ConnectionState {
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
    /// Set for a publish with a deduplication id, which the client may retry after an unknown outcome.
    pub(crate) is_idempotent: AtomicBool,
    is_streaming: bool,
    has_one_response: bool,
    stream_permits: OnceLock<Arc<StreamPermits>>,
    running_permit: OnceLock<Arc<OwnedSemaphorePermit>>,
}

/// The permits of a client's streaming call.
pub(crate) struct StreamPermits {
    /// From [`ConnectionState::streams`] and [`ConnectionState::first_streams`].
    pub(crate) of_connection: [Option<QueuePermit>; 2],
    pub(crate) _of_port: Option<OwnedSemaphorePermit>,
}

impl OpenCall {
    /// Marks a call that may stay open for long. If it has only one response, that counts like the response to a get.
    pub(crate) fn streaming(mut self, has_one_response: bool) -> Self {
        self.connection.streaming_calls.fetch_add(1, Ordering::Relaxed);
        self.is_streaming = true;
        self.has_one_response = has_one_response;
        self
    }

    /// Keeps the permits of a streaming call until its last response is sent, which frees its HTTP/2 stream.
    pub(crate) fn keep_stream_permits(&self, permits: StreamPermits) {
        self.stream_permits.get_or_init(|| Arc::new(permits));
    }

    /// Records that this streaming call waits for no event: see [`QueuePermit::set_finite`].
    pub(crate) fn set_finite(&self) {
        let permits = self.stream_permits.get().into_iter().flat_map(|permits| &permits.of_connection);
        permits.flatten().for_each(QueuePermit::set_finite);
    }

    /// Keeps the permit of a running call until its response is sent, because that response may be large.
    pub(crate) fn keep_running_permit(&self, permit: OwnedSemaphorePermit) {
        self.running_permit.get_or_init(|| Arc::new(permit));
    }

    /// Returns the same bytes of its response, which count for as long as the connection holds them.
    pub(crate) fn hold(&self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(HeldBytes {
            _unread: UnreadCharge::of_kind(Some(&self.connection), bytes.len(), self.has_one_response),
            _stream_permits: self.stream_permits.get().cloned(),
            _running_permit: self.running_permit.get().cloned(),
            bytes,
        })
    }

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
        connection.streaming_calls.fetch_sub(usize::from(self.is_streaming), Ordering::Relaxed);
        connection.calls_open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Room for the value of a get, until this is dropped.
pub(crate) struct Reservation<'a> {
    connection: &'a ConnectionState,
    bytes: usize,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.connection.answer_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.connection.port.reserved_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Memory that the node holds for a client. It counts as unread responses until this is dropped.
pub(crate) struct UnreadCharge {
    connection: Option<Arc<ConnectionState>>,
    bytes: usize,
    is_of_single_call: bool,
}

impl UnreadCharge {
    /// Counts so many bytes for a connection, if there is one.
    pub(crate) fn new(connection: Option<&Arc<ConnectionState>>, bytes: usize) -> Self {
        Self::of_kind(connection, bytes, false)
    }

    fn of_kind(connection: Option<&Arc<ConnectionState>>, bytes: usize, is_of_single_call: bool) -> Self {
        let mut unread = Self { connection: connection.cloned(), bytes: 0, is_of_single_call };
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
        if self.is_of_single_call {
            connection.answer_bytes.fetch_add(bytes, Ordering::Relaxed);
            connection.answer_bytes.fetch_sub(before, Ordering::Relaxed);
        }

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

impl Drop for UnreadCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Response bytes given to a connection. They are dropped once they are sent or the connection is closed.
struct HeldBytes {
    bytes: Bytes,
    _unread: UnreadCharge,
    _stream_permits: Option<Arc<StreamPermits>>,
    _running_permit: Option<Arc<OwnedSemaphorePermit>>,
}

impl AsRef<[u8]> for HeldBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
