//! The state of an accepted connection: what it holds, whether it is in use or stalled, and whether it is closing.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use tokio::{
    sync::{OwnedSemaphorePermit, SetOnce},
    time::Instant,
};

use super::{
    PortMemory, Resource, WeakList,
    ledger::{Ledger, UNSENT},
};
use crate::net::{replies::response_stream::ResponseQueue, tls::Credentials};
use crate::support::locks::lock;

/// Writes of up to this many bytes don't show that a client is reading its responses. They may be replies to pings.
const CONTROL_WRITE_BYTES_MAX: usize = 64;
/// The rate at which a client is assumed to read what it has accepted into its own buffers, in bytes per second.
///
/// gRPC libraries accept megabytes of a stream at once, and then nothing until the application has read half of them.
const BUFFER_DRAIN_RATE: u64 = 256 * 1024;
/// Maximum time for which a client is assumed to be reading from its own buffers.
const BUFFER_DRAIN_MAX: Duration = Duration::from_secs(15);

/// The state of one accepted connection, shared by its socket, its calls and its port. Times are on the port's clock.
pub(crate) struct ConnectionState {
    pub(crate) port: Arc<PortMemory>,
    pub(super) ledger: Ledger,
    pub(super) activity: Activity,
    /// The remote address, if known.
    pub(crate) address: Option<SocketAddr>,
    /// The credentials that the remote end presented. They are set by the handshake.
    pub(crate) credentials: OnceLock<Credentials>,
    /// The response queues of the connection's batch streams, one per stream.
    pub(crate) queues: WeakList<ResponseQueue>,
    /// Whether the remote end has sent HTTP/2 frames, and so understands a GOAWAY.
    speaks_http2: AtomicBool,
    /// The permits that this connection holds against the port's limits on connections.
    permits: Mutex<Vec<OwnedSemaphorePermit>>,
    /// Every open call polls this. A `CancellationToken` would take a lock for each check.
    closing: SetOnce<()>,
    is_aborted: AtomicBool,
    waker: AtomicWaker,
}

/// What a connection has done so far, and when it last did so.
#[derive(Default)]
pub(super) struct Activity {
    pub(super) has_called: AtomicBool,
    pub(super) open_calls: AtomicUsize,
    /// When the last call finished, or else when the connection was opened.
    pub(super) last_call: AtomicU64,
    /// When the client last accepted response bytes, or when it was last given some while it had none to read.
    last_read: AtomicU64,
    /// When the client will have read all that it has accepted, at `BUFFER_DRAIN_RATE`.
    drained_at: AtomicU64,
    /// When a streaming call, or a scan with its own snapshot, last got or released its slot without delay.
    stream_progress: AtomicU64,
    snapshot_progress: AtomicU64,
    /// Total size of all messages that were received completely, in bytes.
    complete_bytes: AtomicU64,
}

impl ConnectionState {
    /// Creates the state for a new connection, and registers it with its port's memory accounting.
    pub(crate) fn open(port: &Arc<PortMemory>, address: Option<SocketAddr>) -> Arc<Self> {
        let connection = Arc::new(Self {
            port: Arc::clone(port),
            ledger: Ledger::default(),
            activity: Activity { last_call: port.now().into(), ..Activity::default() },
            address,
            credentials: OnceLock::new(),
            queues: WeakList::new(),
            speaks_http2: AtomicBool::new(false),
            permits: Mutex::default(),
            closing: SetOnce::new(),
            is_aborted: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        });
        port.connections.add(&connection);
        connection
    }

    /// Returns how much of `resource` the connection holds.
    pub(crate) fn held(&self, resource: Resource) -> usize {
        self.ledger.get(resource)
    }

    /// Returns the size of the responses that are waiting for the client to read them, in bytes.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.ledger.sum(UNSENT)
    }

    /// Returns whether any call was ever made on this connection.
    pub(crate) fn has_called(&self) -> bool {
        self.activity.has_called.load(Ordering::Relaxed)
    }

    /// Returns whether the connection has neither open calls nor unsent responses.
    pub(crate) fn is_idle(&self) -> bool {
        self.held(Resource::CallBytes) == 0 && self.unsent_bytes() == 0
    }

    /// Returns when the connection last finished a call or sent a response, or else when it was opened.
    pub(crate) fn idle_since(&self) -> Instant {
        let Activity { last_call, last_read, .. } = &self.activity;
        self.port.instant_of(last_call.load(Ordering::Relaxed).max(last_read.load(Ordering::Relaxed)))
    }

    /// Records that the socket has accepted `bytes` bytes.
    pub(crate) fn record_sent(&self, bytes: usize) {
        if bytes > CONTROL_WRITE_BYTES_MAX && self.unsent_bytes() > 0 {
            let (Activity { last_read, drained_at, .. }, now) = (&self.activity, self.port.now());
            let drained =
                drained_at.load(Ordering::Relaxed).max(now) + bytes as u64 * 1_000_000_000 / BUFFER_DRAIN_RATE;
            drained_at.store(drained.min(now + BUFFER_DRAIN_MAX.as_nanos() as u64), Ordering::Relaxed);
            last_read.store(now, Ordering::Relaxed);
        }
    }

    pub(super) fn restart_stall_timer(&self) {
        self.activity.last_read.store(self.port.now(), Ordering::Relaxed);
    }

    /// Returns how long the connection has had unsent responses without accepting any bytes.
    pub(crate) fn stalled_for(&self) -> Duration {
        if self.unsent_bytes() == 0 {
            return Duration::ZERO;
        }
        self.port.time_since(self.activity.last_read.load(Ordering::Relaxed))
    }

    /// Returns [`Self::stalled_for`], without the time in which the client may have been reading from its own buffers.
    pub(super) fn stalled_since_drained(&self) -> Duration {
        self.stalled_for().min(self.port.time_since(self.activity.drained_at.load(Ordering::Relaxed)))
    }

    /// Returns when the calls that wait for a slot of `resource` last made progress, if such slots may be held
    /// indefinitely.
    pub(super) fn last_progress(&self, resource: Resource) -> Option<&AtomicU64> {
        match resource {
            Resource::Streams | Resource::ExtraStreams | Resource::ExtraWatches => Some(&self.activity.stream_progress),
            Resource::Snapshots => Some(&self.activity.snapshot_progress),
            Resource::TopicReaders => Some(&self.port.topic_reader_progress),
            _ => None,
        }
    }

    /// Returns the total size of all messages that were received completely on this connection.
    pub(crate) fn complete_bytes(&self) -> u64 {
        self.activity.complete_bytes.load(Ordering::Relaxed)
    }

    /// Adds `bytes` to the connection's total of completely received message bytes.
    pub(crate) fn count_complete(&self, bytes: usize) {
        self.activity.complete_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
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
        let _already_closing = self.closing.set(());
    }

    /// Waits until a graceful shutdown of the connection starts.
    pub(crate) async fn until_closing(&self) {
        self.closing.wait().await;
    }

    /// Returns whether the connection is shutting down or was aborted.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_aborted() || self.closing.initialized()
    }

    /// Returns `Ready` if the connection was aborted, and otherwise registers the task to be woken when it is.
    pub(crate) fn poll_aborted(&self, context: &Context<'_>) -> Poll<()> {
        self.waker.register(context.waker());
        if self.is_aborted() { Poll::Ready(()) } else { Poll::Pending }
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
