//! Limits of requests for data: the share of the port that they take, the size of their bodies, and their time.
//!
//! Such a request counts as a call of its connection until the last byte of its answer is written, so the port neither
//! cuts nor evicts it. Its body and its answer count towards the memory of clients (see `net/limits/memory.rs`).
//!
//! Invariant: connections that have asked for data, open or idle, leave a part of the port free. So a health check
//! always finds a free permit, or a connection without a call to evict.
//!
//! Invariant: no connection is cut to make room. While slots are short, each answer says that its connection closes.
//! Requests that wait can't take all slots either, so the last ones serve one short request after the other.

use std::{
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    body::Body,
    http::{HeaderMap, StatusCode, header, request::Parts},
};
use bytes::Bytes;
use futures_util::StreamExt;
use http_body::{Body as _, Frame, SizeHint};
use kv_core::{
    error::{Error, ErrorKind, RETRY_MUCH_LATER_MS},
    types::VALUE_BYTES_MAX,
};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::AbortHandle,
    time::{sleep, timeout},
};

use super::problem::Problem;
use crate::net::limits::{
    connection_state::{ConnectionState, OpenCall},
    memory::{PortMemory, SMALL_VALUE_BYTES, no_memory_for_request},
};

/// An eighth of the port is for health checks, and another for short requests, but at most so many connections.
const PROBE_CONNECTIONS_MAX: usize = 64;
const SHORT_REQUEST_SLOTS_MAX: usize = 128;
/// Bodies are read freely until requests take one of so many bytes of the memory of clients. Then they take turns in as
/// many bytes again.
const BODIES_DIVISOR: usize = 3;
/// Time for a body to find that memory. After that the request is refused.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the body of a request to arrive. After that the request is refused.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the body of a refused request to arrive. After that the refusal is sent anyway.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a client to take an answer, or a piece of a stream of events. After that its connection is closed.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two looks at whether all requests are answered, while the node stops.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The connections that have asked for data.
pub(super) struct Slots {
    connections_max: usize,
    free: Arc<Semaphore>,
    /// With fewer free slots, they are short.
    free_min: usize,
    /// Permits for requests that wait.
    waits: Arc<Semaphore>,
    /// A permit for each byte that long bodies may take.
    body_memory: Arc<Semaphore>,
    /// Each open request has a clone.
    open: Arc<()>,
}

impl Slots {
    /// The slots of a port with this limit of connections.
    pub(super) fn new(port_connections_max: usize, memory: &PortMemory) -> Self {
        let eighth = port_connections_max.div_ceil(8);
        let connections_max = port_connections_max - eighth.min(PROBE_CONNECTIONS_MAX);
        let free_min = eighth.min(SHORT_REQUEST_SLOTS_MAX).min(connections_max);
        Self {
            connections_max,
            free: Arc::new(Semaphore::new(connections_max)),
            free_min,
            waits: Arc::new(Semaphore::new(connections_max - free_min)),
            body_memory: Arc::new(Semaphore::new((memory.bytes_max() / BODIES_DIVISOR).min(Semaphore::MAX_PERMITS))),
            open: Arc::default(),
        }
    }

    /// Opens a call. A connection keeps its slot from its first call to its end.
    pub(super) fn take(&self, connection: &Arc<ConnectionState>, head: &Parts) -> Result<Slot, Error> {
        if !connection.has_called() {
            let permit = Arc::clone(&self.free).try_acquire_owned();
            connection.add_permit(permit.map_err(|_| overloaded_error(self.connections_max, "HTTP connections"))?);
        }

        let header_bytes: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        let target_bytes = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        connection.count_complete(header_bytes + target_bytes);

        let request = OpenRequest {
            call: connection.call(header_bytes + target_bytes),
            wait: OnceLock::new(),
            _open: Arc::clone(&self.open),
        };
        let body_memory = Arc::clone(&self.body_memory);
        Ok(Slot { request: Arc::new(request), body_memory, reserved: None, body_bytes: 0, is_received: false })
    }

    /// Whether the free slots must be kept for short requests.
    pub(super) fn are_scarce(&self) -> bool {
        self.free.available_permits() < self.free_min
    }

    /// Lets a request keep its slot for long.
    pub(super) fn allow_wait(&self, slot: &Slot) -> Result<(), Error> {
        let permit = Arc::clone(&self.waits).try_acquire_owned();
        let permit =
            permit.map_err(|_| overloaded_error(self.connections_max - self.free_min, "waiting HTTP requests"))?;
        slot.request.wait.get_or_init(|| permit);
        Ok(())
    }

    /// Waits until no request is open.
    pub(super) async fn until_idle(&self) {
        while Arc::strong_count(&self.open) > 1 {
            sleep(IDLE_POLL_INTERVAL).await;
        }
    }
}

fn overloaded_error(limit: usize, what: &str) -> Error {
    let message = format!(
        "this node serves {limit} {what} at a time; wait, ask another node, or raise --http-connections-max and ulimit -n"
    );
    Error::overloaded(message, RETRY_MUCH_LATER_MS)
}

/// Reads and drops the body of a refused request. A client that is still sending would see a broken connection, and
/// not the refusal.
pub(super) async fn discard(connection: &ConnectionState, body: Body) {
    let mut pieces = body.into_data_stream();
    let reads = async {
        let mut bytes = 0;
        while bytes <= MESSAGE_BYTES_MAX
            && let Some(Ok(piece)) = pieces.next().await
        {
            connection.count_complete(piece.len());
            bytes += piece.len();
        }
    };
    let _late = timeout(DISCARD_TIMEOUT, reads).await;
}

/// A request, until the last byte of its answer is written.
struct OpenRequest {
    call: OpenCall,
    wait: OnceLock<OwnedSemaphorePermit>,
    _open: Arc<()>,
}

/// A request that has a slot.
pub(super) struct Slot {
    request: Arc<OpenRequest>,
    body_memory: Arc<Semaphore>,
    /// Its part of that memory.
    reserved: Option<OwnedSemaphorePermit>,
    /// Bytes of its body that are counted.
    body_bytes: usize,
    is_received: bool,
}

impl Slot {
    /// Reads the body. One that is somewhat too long is read and dropped, so that its sender gets to see the refusal.
    pub(super) async fn receive(&mut self, headers: &HeaderMap, body: Body) -> Result<Bytes, Problem> {
        let too_long = || {
            let message = format!("the body is too long; a value or a transaction has at most {VALUE_BYTES_MAX} bytes");
            Problem::refused(StatusCode::PAYLOAD_TOO_LARGE, message)
        };

        // A sender with `Expect` waits before it sends the body, so it sees a refusal at once.
        let bytes_max = if headers.contains_key(header::EXPECT) { VALUE_BYTES_MAX } else { MESSAGE_BYTES_MAX };
        if body.size_hint().lower() > bytes_max as u64 {
            return Err(too_long());
        }

        let length = body.size_hint().exact().map_or(VALUE_BYTES_MAX, |length| VALUE_BYTES_MAX.min(length as usize));
        let mut pieces = body.into_data_stream();
        let mut value = Vec::new();
        let mut bytes = 0;
        let mut has_memory = true;
        let receives = async {
            while let Some(piece) = pieces.next().await {
                let piece = piece.map_err(|_| Problem::invalid("the body is cut short or malformed; send it again"))?;
                self.request.call.connection().count_complete(piece.len());
                bytes += piece.len();
                if bytes > MESSAGE_BYTES_MAX {
                    return Err(too_long());
                }

                has_memory = has_memory && (bytes < SMALL_VALUE_BYTES || self.reserve_body_memory(length).await);
                if has_memory && bytes <= VALUE_BYTES_MAX {
                    value.extend_from_slice(&piece);
                    self.count_body(bytes);
                }
            }
            Ok(())
        };

        timeout(RECEIVE_TIMEOUT, receives).await.map_err(|_| {
            let message =
                format!("the body has not arrived within {} seconds; send it again", RECEIVE_TIMEOUT.as_secs());
            Problem::from(Error::not_applied(ErrorKind::Timeout, message)).with_status(StatusCode::REQUEST_TIMEOUT)
        })??;

        self.is_received = true;
        if !has_memory {
            return Err(no_memory_for_request().into());
        }
        // The value may stay in a table for long, which counts only its length.
        if bytes > VALUE_BYTES_MAX { Err(too_long()) } else { Ok(value.into_boxed_slice().into()) }
    }

    /// Waits until more of a body of at most this length may be kept. Bodies that all arrived at once would exceed the
    /// limit, and cost their connections.
    async fn reserve_body_memory(&mut self, length: usize) -> bool {
        let memory = self.request.call.connection().port_memory();
        if self.reserved.is_some() || memory.request_bytes() < memory.bytes_max() / BODIES_DIVISOR {
            return true;
        }

        let permits = Arc::clone(&self.body_memory).acquire_many_owned((length - self.body_bytes) as u32);
        self.reserved = timeout(MEMORY_TIMEOUT, permits).await.ok().and_then(Result::ok);
        self.reserved.is_some()
    }

    fn count_body(&mut self, bytes: usize) {
        self.request.call.connection().count_partial(std::mem::replace(&mut self.body_bytes, bytes), bytes);
    }

    /// Whether the connection can serve another request.
    pub(super) fn can_keep_alive(&self) -> bool {
        self.is_received && !self.request.call.connection().is_closing()
    }

    /// Returns the same body, which keeps the call open and is counted until it is written.
    pub(super) fn send(self, body: Body) -> Body {
        Body::new(ResponseBody { body, request: Arc::clone(&self.request) })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.count_body(0);
    }
}

/// The body of a response.
struct ResponseBody {
    body: Body,
    request: Arc<OpenRequest>,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        polled.map_ok(|frame| frame.map_data(|bytes| Bytes::from_owner(UnsentChunk::new(bytes, &self.request))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A piece of a response. It is dropped once it is written or the connection is closed.
struct UnsentChunk {
    bytes: Bytes,
    timer: AbortHandle,
    _request: Arc<OpenRequest>,
}

impl UnsentChunk {
    fn new(bytes: Bytes, request: &Arc<OpenRequest>) -> Self {
        let connection = Arc::clone(request.call.connection());
        let bytes = request.call.hold(bytes);
        let timer = tokio::spawn(async move {
            sleep(SEND_TIMEOUT).await;
            connection.abort();
        });
        Self { bytes, timer: timer.abort_handle(), _request: Arc::clone(request) }
    }
}

impl AsRef<[u8]> for UnsentChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for UnsentChunk {
    fn drop(&mut self) {
        self.timer.abort();
    }
}
