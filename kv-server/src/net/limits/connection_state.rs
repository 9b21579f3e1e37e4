//! Per-connection state, shared by the connection's socket, its calls and its port: whether the connection is in use,
//! whether it is closing, and how much memory it holds.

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

/// Estimated memory cost of an open call in bytes, excluding its headers: its task, stream and buffers.
const CALL_BYTES: usize = 4 * 1024;
/// Initial delay between checks while a read waits for free memory. The delay doubles up to `MEMORY_BACKOFF_MAX`. Only
/// one waiting get per connection checks at a time.
const MEMORY_BACKOFF_MIN: Duration = Duration::from_millis(1);
const MEMORY_BACKOFF_MAX: Duration = Duration::from_millis(50);
/// Maximum number of concurrent scans per connection that open their own snapshot. This is half of the per-user
/// snapshot limit.
const SNAPSHOT_SCANS_MAX: usize = 128;

/// The state of one accepted connection, shared by its socket, its calls and its port.
pub(crate) struct ConnectionState {
    port: Arc<PortMemory>,
    from: Option<SocketAddr>,
    credentials: OnceLock<Credentials>,
    /// Number of response bytes that were passed to the connection but not sent yet.
    held_bytes: AtomicUsize,
    /// Memory held for responses to unary calls, in bytes, including memory reserved for responses that aren't built
    /// yet. It is tracked separately from streaming responses, so that a watch whose client is not reading doesn't
    /// block gets on the same connection.
    answer_bytes: AtomicUsize,
    /// Queues the connection's gets that are waiting for memory for their values.
    waiting_gets: tokio::sync::Mutex<()>,
    /// Queues the connection's scans that are waiting to start.
    waiting_scans: tokio::sync::Mutex<()>,
    /// Memory used by the connection's open calls and partially received messages, in bytes.
    request_bytes: AtomicUsize,
    /// Memory used by the connection's partially received messages, in bytes. Also included in `request_bytes`.
    partial_bytes: AtomicUsize,
    /// Total size of all messages that were received completely on this connection, in bytes.
    complete_bytes: AtomicU64,
    opened: Instant,
    /// Total number of calls made on this connection.
    calls: AtomicU64,
    calls_open: AtomicUsize,
    streaming_calls: AtomicUsize,
    /// Limits the number of concurrent unary write calls on the connection. Excess writes wait for a permit, so that
    /// the shards don't have to reject them.
    pub(crate) running_writes: Arc<Semaphore>,
    /// Limits the number of concurrent unary reads on the connection, which also bounds their unsent responses.
    /// Single-key gets don't need a permit. Requests for messages from a queue do, unless they are long polls.
    pub(crate) running_reads: Arc<Semaphore>,
    /// Limits the connection's total number of concurrent streaming calls.
    pub(crate) streams: Arc<PermitQueue>,
    /// Permits for the streaming calls that every connection is guaranteed. Calls that hold one of these permits don't
    /// count towards the port-wide limit on streaming calls.
    pub(crate) guaranteed_streams: Arc<PermitQueue>,
    /// Limits the connection's concurrent scans that open their own snapshot.
    pub(crate) snapshot_scans: Arc<PermitQueue>,
    /// When the connection's last call finished, in nanoseconds since the connection was opened.
    idle_nanos: AtomicU64,
    /// The response queues of the connection's batch streams, one per stream.
    queues: Mutex<Vec<Weak<dyn StreamQueue>>>,
    /// Whether the remote end has sent HTTP/2 frames, and so understands a GOAWAY.
    speaks_http2: AtomicBool,
    /// The permits that this connection holds against the port's limits.
    permits: Mutex<Vec<OwnedSemaphorePermit>>,
    /// A lock that each of the connection's scans holds while it is in the node-wide scan queue, so that the connection
    /// has at most one scan in that queue.
    pub(crate) scan_slot: Arc<tokio::sync::Mutex<()>>,
    closing: CancellationToken,
    is_aborted: AtomicBool,
    waker: AtomicWaker,
}

impl ConnectionState {
    /// Creates the state for a new connection, and registers it with its port's memory accounting.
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
            complete_bytes: AtomicU64::new(0),
            opened: Instant::now(),
            calls: AtomicU64::new(0),
            calls_open: AtomicUsize::new(0),
            streaming_calls: AtomicUsize::new(0),
            running_writes: Arc::new(Semaphore::new(CALLS_MIN)),
            running_reads: Arc::new(Semaphore::new(CALLS_MIN)),
            streams: PermitQueue::new(streaming_calls_max(port.bytes_max())),
            guaranteed_streams: PermitQueue::new(CALLS_MIN),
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

    /// Returns the memory accounting of the connection's port.
    pub(crate) fn port_memory(&self) -> &Arc<PortMemory> {
        &self.port
    }

    /// Returns the connection's remote address, if known.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.from
    }

    /// Returns the credentials that the remote end presented, or `None` before the handshake.
    pub(crate) fn credentials(&self) -> Option<&Credentials> {
        self.credentials.get()
    }

    /// Stores the credentials established by the handshake. Later calls have no effect.
    pub(crate) fn set_credentials(&self, credentials: Credentials) {
        self.credentials.get_or_init(|| credentials);
    }

    /// Returns whether any call was ever made on this connection.
    pub(crate) fn has_called(&self) -> bool {
        self.calls.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the connection has no open calls.
    pub(crate) fn is_idle(&self) -> bool {
        self.calls_open.load(Ordering::Relaxed) == 0
    }

    /// Returns when the connection's last call finished, or when the connection was opened if no call has finished yet.
    pub(crate) fn idle_since(&self) -> Instant {
        self.opened + Duration::from_nanos(self.idle_nanos.load(Ordering::Relaxed))
    }

    /// Registers a new open call whose headers take `header_bytes`, and charges its memory to the connection.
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

    /// Returns the number of open [streaming](OpenCall::streaming) calls on this connection.
    pub(crate) fn streaming_calls(&self) -> usize {
        self.streaming_calls.load(Ordering::Relaxed)
    }

    /// Returns the number of open non-streaming calls on this connection.
    pub(crate) fn single_calls(&self) -> usize {
        self.calls_open.load(Ordering::Relaxed).saturating_sub(self.streaming_calls())
    }

    /// Returns the number of bytes held for partially received messages.
    pub(crate) fn partial_bytes(&self) -> usize {
        self.partial_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total size of all messages that were received completely on this connection.
    pub(crate) fn complete_bytes(&self) -> u64 {
        self.complete_bytes.load(Ordering::Relaxed)
    }

    /// Adds `bytes` to the connection's total of completely received message bytes.
    pub(crate) fn count_complete(&self, bytes: usize) {
        self.complete_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Updates the memory charged for a partially received message from `before` to `now` bytes.
    pub(crate) fn count_partial(&self, before: usize, now: usize) {
        self.partial_bytes.fetch_add(now.saturating_sub(before), Ordering::Relaxed);
        self.partial_bytes.fetch_sub(before.saturating_sub(now), Ordering::Relaxed);
        self.count_requests(before, now);
    }

    /// Updates a request's memory charge from `before` to `now` bytes, and enforces the port's memory limit if the
    /// charge grew.
    fn count_requests(&self, before: usize, now: usize) {
        let (more, less) = (now.saturating_sub(before), before.saturating_sub(now));
        self.request_bytes.fetch_add(more, Ordering::Relaxed);
        self.request_bytes.fetch_sub(less, Ordering::Relaxed);
        self.port.count_requests(more, less);
        if more > 0 {
            self.port.enforce_limit();
        }
    }

    /// Registers the response queue of a batch stream on this connection.
    pub(crate) fn add_stream(&self, queue: Weak<dyn StreamQueue>) {
        let mut queues = lock(&self.queues);
        queues.retain(|queue| queue.strong_count() > 0);
        queues.push(queue);
    }

    /// Makes the connection's batch streams notify the client that a large message is still being received.
    pub(crate) fn report_progress(&self) {
        let queues: Vec<_> = lock(&self.queues).iter().filter_map(Weak::upgrade).collect();
        queues.iter().for_each(|queue| queue.report_progress());
    }

    /// Adds queued response bytes to the port's memory usage. This doesn't enforce the memory limit, because the caller
    /// holds the response queue's lock. See [`PortMemory::enforce_limit`].
    pub(crate) fn add_queued(&self, bytes: usize) {
        self.port.add_responses(bytes);
    }

    /// Releases the charge for queued response bytes that were passed to the connection or dropped.
    pub(crate) fn remove_queued(&self, bytes: usize) {
        self.port.remove_responses(bytes);
    }

    /// Returns whether there is currently enough memory to respond to a unary call with a value of `bytes` bytes.
    pub(crate) fn admits_value(&self, bytes: usize) -> bool {
        self.port.admits_value(bytes, self.answer_bytes.load(Ordering::Relaxed))
    }

    /// Reserves memory for a get's value of `bytes` bytes. Waits behind the connection's earlier gets, and then until
    /// enough memory is available.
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

    /// Waits until there is enough memory to start another scan on this connection. The more streaming response data
    /// the connection has yet to send, the more memory must be free. Later scans on the connection wait until the
    /// returned guard is dropped.
    pub(crate) async fn admit_scan(&self) -> MutexGuard<'_, ()> {
        let first = self.waiting_scans.lock().await;
        let mut pause = MEMORY_BACKOFF_MIN;
        loop {
            let unsent = self.held_bytes().saturating_sub(self.answer_bytes.load(Ordering::Relaxed));
            // The client may need this scan before it resumes its paused ones, for example to merge them. So after a
            // short wait, start scans one at a time, up to a higher limit.
            let headroom = if pause < MEMORY_BACKOFF_MAX { unsent } else { unsent.min(self.port.bytes_max() / 8) };
            if unsent < LARGE_MESSAGE_BYTES || !self.port.is_near_limit_with(headroom) {
                return first;
            }
            sleep(pause).await;
            pause = (2 * pause).min(MEMORY_BACKOFF_MAX);
        }
    }

    /// Returns the number of response bytes that were passed to the connection but not sent yet.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }

    /// Records that HTTP/2 frames were received on this connection.
    pub(crate) fn set_speaks_http2(&self) {
        self.speaks_http2.store(true, Ordering::Relaxed);
    }

    /// Returns whether the remote end uses HTTP/2, and so understands a GOAWAY.
    pub(crate) fn speaks_http2(&self) -> bool {
        self.speaks_http2.load(Ordering::Relaxed)
    }

    /// Replaces all permits held by the connection with `permit`, releasing the old ones.
    pub(crate) fn set_permit(&self, permit: Option<OwnedSemaphorePermit>) {
        *lock(&self.permits) = permit.into_iter().collect();
    }

    /// Adds a permit that is held until the connection closes.
    pub(crate) fn add_permit(&self, permit: OwnedSemaphorePermit) {
        lock(&self.permits).push(permit);
    }

    /// Starts a graceful shutdown of the connection. It accepts no new calls, and open calls get some time to finish.
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }

    /// Waits until a graceful shutdown of the connection starts.
    pub(crate) async fn until_closing(&self) {
        self.closing.cancelled().await;
    }

    /// Returns whether the connection is shutting down or was aborted.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_aborted() || self.closing.is_cancelled()
    }

    /// Returns `Ready` if the connection was aborted, and otherwise registers the task to be woken when it is.
    pub(crate) fn poll_aborted(&self, context: &Context<'_>) -> Poll<()> {
        self.waker.register(context.waker());
        if self.is_aborted.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns whether the connection was aborted.
    pub(crate) fn is_aborted(&self) -> bool {
        self.is_aborted.load(Ordering::Acquire)
    }

    /// Aborts the connection, which makes its pending reads and writes fail.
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

/// Tracks an in-flight call on a connection. Dropping it marks the call as finished and releases its memory charge.
pub(crate) struct OpenCall {
    connection: Arc<ConnectionState>,
    bytes: usize,
    has_begun: AtomicBool,
    /// Whether the call is a publish with a deduplication id, which the client may safely retry after an unknown
    /// outcome.
    pub(crate) is_idempotent: AtomicBool,
    is_streaming: bool,
    has_one_response: bool,
    stream_permits: OnceLock<Arc<StreamPermits>>,
    running_permit: OnceLock<Arc<OwnedSemaphorePermit>>,
}

/// The concurrency permits held by a client's streaming call.
pub(crate) struct StreamPermits {
    /// The streaming call's two per-connection permits. The first is from [`ConnectionState::streams`], which limits
    /// all of the connection's streaming calls. The second is from [`ConnectionState::guaranteed_streams`], and exempts
    /// the call from the port-wide limit.
    pub(crate) of_connection: [Option<QueuePermit>; 2],
    pub(crate) _of_port: Option<OwnedSemaphorePermit>,
}

impl OpenCall {
    /// Marks this call as a streaming call, which may stay open for a long time. Set `has_one_response` if the call
    /// only ever sends one response, to have that response's memory accounted for as in a unary call.
    pub(crate) fn streaming(mut self, has_one_response: bool) -> Self {
        self.connection.streaming_calls.fetch_add(1, Ordering::Relaxed);
        self.is_streaming = true;
        self.has_one_response = has_one_response;
        self
    }

    /// Stores a streaming call's concurrency permits, so that they are held until its last response is sent and its
    /// HTTP/2 stream is freed.
    pub(crate) fn keep_stream_permits(&self, permits: StreamPermits) {
        self.stream_permits.get_or_init(|| Arc::new(permits));
    }

    /// Records that this streaming call will finish without waiting for an external event. See
    /// [`QueuePermit::set_finite`].
    pub(crate) fn set_finite(&self) {
        let permits = self.stream_permits.get().into_iter().flat_map(|permits| &permits.of_connection);
        permits.flatten().for_each(QueuePermit::set_finite);
    }

    /// Stores a unary call's concurrency permit, so that it is held until the response is sent. This limits the number
    /// of unsent responses, which may be large.
    pub(crate) fn keep_running_permit(&self, permit: OwnedSemaphorePermit) {
        self.running_permit.get_or_init(|| Arc::new(permit));
    }

    /// Wraps a chunk of this call's response for memory accounting. Until the returned bytes are dropped, they count
    /// towards the connection's memory usage, and the call's concurrency permits are not released.
    pub(crate) fn hold(&self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(HeldBytes {
            _unread: UnreadCharge::of_kind(Some(&self.connection), bytes.len(), self.has_one_response),
            _stream_permits: self.stream_permits.get().cloned(),
            _running_permit: self.running_permit.get().cloned(),
            bytes,
        })
    }

    /// Returns the state of the connection that this call runs on.
    pub(crate) fn connection(&self) -> &Arc<ConnectionState> {
        &self.connection
    }

    /// Records that the request was received completely, which means that the server may now execute it.
    pub(crate) fn set_begun(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    /// Returns whether the request may have been executed.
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

/// Memory reserved for the value in a get response. Released on drop.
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

/// Memory that the node holds on behalf of a client. It counts towards the limit on unread responses until this value
/// is dropped.
pub(crate) struct UnreadCharge {
    connection: Option<Arc<ConnectionState>>,
    bytes: usize,
    is_of_single_call: bool,
}

impl UnreadCharge {
    /// Charges `bytes` to `connection` as unread responses. Nothing is charged if `connection` is `None`.
    pub(crate) fn new(connection: Option<&Arc<ConnectionState>>, bytes: usize) -> Self {
        Self::of_kind(connection, bytes, false)
    }

    fn of_kind(connection: Option<&Arc<ConnectionState>>, bytes: usize, is_of_single_call: bool) -> Self {
        let mut unread = Self { connection: connection.cloned(), bytes: 0, is_of_single_call };
        unread.set(bytes);
        unread
    }

    /// Returns the number of bytes currently charged.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the amount of unread response data charged to the connection to `bytes`. If the port then exceeds its
    /// memory limit, the connection that holds the most memory is closed.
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

/// A chunk of response bytes that was passed to a connection, along with its memory charge and permits. Dropped once
/// the bytes are sent or the connection is closed.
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
