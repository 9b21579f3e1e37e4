//! Limits of requests for data: the share of the port that they take, the size of their bodies, and their time.
//!
//! Such a request counts as a call of its connection until the last byte of its answer is written, so the port neither
//! cuts nor evicts it. Its body and its answer count towards the memory of clients (see `net/limits/memory.rs`).
//!
//! Invariant: connections that have asked for data, open or idle, take at most three quarters of the port. So a health
//! check always finds a free permit, or a connection without a call to evict.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, Weak},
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
    error::{Error, ErrorKind},
    types::VALUE_BYTES_MAX,
};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};

use super::problem::Problem;
use crate::{
    net::limits::connection_state::{ConnectionState, OpenCall},
    support::locks::lock,
};

/// Time for the body of a request to arrive. After that the request is refused.
const RECEIVE_WAIT: Duration = Duration::from_secs(30);
/// Time for a client to take an answer, or a piece of a stream of events. After that its connection is closed.
const SEND_WAIT: Duration = Duration::from_secs(60);
/// Pause between two looks at whether all requests are answered, while the node stops.
const IDLE_PAUSE: Duration = Duration::from_millis(10);

/// The connections that have asked for data.
pub(super) struct Slots {
    connections_max: usize,
    connections: Mutex<Vec<Weak<ConnectionState>>>,
}

impl Slots {
    /// The slots of a port with this limit of connections.
    pub(super) fn new(port_connections_max: usize) -> Self {
        Self { connections_max: port_connections_max * 3 / 4, connections: Mutex::default() }
    }

    /// Opens a call. A connection without a slot takes a free one, or that of the connection that is idle for longest.
    pub(super) fn take(&self, connection: &Arc<ConnectionState>, head: &Parts) -> Result<Slot, Error> {
        if !connection.has_called() {
            let mut connections = lock(&self.connections);
            connections.retain(|other| other.upgrade().is_some_and(|other| !(other.is_closing() && other.is_idle())));
            if connections.len() >= self.connections_max {
                let others = connections.iter().enumerate().filter_map(|(at, other)| Some((at, other.upgrade()?)));
                let idle = others.filter(|(_, other)| other.is_idle()).min_by_key(|(_, other)| other.idle_since());
                let (at, idle) = idle.ok_or_else(|| self.full())?;
                idle.abort();
                connections.swap_remove(at);
            }
            connections.push(Arc::downgrade(connection));
        }
        let header_bytes: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        let target_bytes = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        Ok(Slot { call: Arc::new(connection.call(header_bytes + target_bytes)), body_bytes: 0, is_received: false })
    }

    fn full(&self) -> Error {
        let limit = self.connections_max;
        Error::overloaded(format!("this node serves {limit} HTTP requests at a time; wait, or ask another"), 1_000)
    }

    /// Waits until no request is open.
    pub(super) async fn until_idle(&self) {
        while lock(&self.connections).iter().filter_map(Weak::upgrade).any(|connection| !connection.is_idle()) {
            sleep(IDLE_PAUSE).await;
        }
    }
}

/// A request that has a slot.
pub(super) struct Slot {
    call: Arc<OpenCall>,
    /// Bytes of its body that are counted.
    body_bytes: usize,
    is_received: bool,
}

impl Slot {
    /// Reads the body. One that is somewhat too long is read and dropped, so that its sender gets to see the refusal.
    pub(super) async fn receive(&mut self, headers: &HeaderMap, body: Body) -> Result<Bytes, Problem> {
        let too_long = || {
            let message = format!("the body is too long; a value has at most {VALUE_BYTES_MAX} bytes");
            Problem::refused(StatusCode::PAYLOAD_TOO_LARGE, message)
        };

        // A sender with `Expect` waits before it sends the body, so it sees a refusal at once.
        let bytes_max = if headers.contains_key(header::EXPECT) { VALUE_BYTES_MAX } else { MESSAGE_BYTES_MAX };
        if body.size_hint().lower() > bytes_max as u64 {
            return Err(too_long());
        }

        let mut pieces = body.into_data_stream();
        let mut value = Vec::new();
        let mut bytes = 0;
        let receives = async {
            while let Some(piece) = pieces.next().await {
                let piece = piece.map_err(|_| Problem::invalid("the body is cut short or malformed; send it again"))?;
                bytes += piece.len();
                if bytes > MESSAGE_BYTES_MAX {
                    return Err(too_long());
                }
                if bytes <= VALUE_BYTES_MAX {
                    value.extend_from_slice(&piece);
                    self.count_body(bytes);
                }
            }
            Ok(())
        };

        timeout(RECEIVE_WAIT, receives).await.map_err(|_| {
            let message = format!("the body has not arrived within {} seconds; send it again", RECEIVE_WAIT.as_secs());
            Problem::from(Error::not_applied(ErrorKind::Timeout, message)).with_status(StatusCode::REQUEST_TIMEOUT)
        })??;

        self.is_received = true;
        // The value may stay in a table for long, which counts only its length.
        if bytes > VALUE_BYTES_MAX { Err(too_long()) } else { Ok(value.into_boxed_slice().into()) }
    }

    fn count_body(&mut self, bytes: usize) {
        self.call.connection().count_partial(std::mem::replace(&mut self.body_bytes, bytes), bytes);
    }

    /// Whether the connection can serve another request.
    pub(super) fn may_stay(&self) -> bool {
        self.is_received && !self.call.connection().is_closing()
    }

    /// Returns the same body, which keeps the call open and is counted until it is written.
    pub(super) fn send(self, body: Body) -> Body {
        Body::new(Answer { body, call: Arc::clone(&self.call) })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.count_body(0);
    }
}

/// The body of a response.
struct Answer {
    body: Body,
    call: Arc<OpenCall>,
}

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        polled.map_ok(|frame| frame.map_data(|bytes| Bytes::from_owner(Unsent::new(bytes, &self.call))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A piece of a response. It is dropped once it is written or the connection is closed.
struct Unsent {
    bytes: Bytes,
    timer: AbortHandle,
    _call: Arc<OpenCall>,
}

impl Unsent {
    fn new(bytes: Bytes, call: &Arc<OpenCall>) -> Self {
        let connection = Arc::clone(call.connection());
        let bytes = connection.hold(bytes);
        let timer = tokio::spawn(async move {
            sleep(SEND_WAIT).await;
            connection.abort();
        });
        Self { bytes, timer: timer.abort_handle(), _call: Arc::clone(call) }
    }
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.timer.abort();
    }
}
