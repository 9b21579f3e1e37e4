//! Limits on HTTP data requests: their share of the port's connections, their body size, and their timeouts.
//!
//! A data request keeps its connection busy until the last byte of the response is written, so the port doesn't evict
//! that connection. The request and response bodies pass through [admission](crate::net::admission).
//!
//! Invariant: connections that have requested data, whether busy or idle, leave part of the port free. A health check
//! therefore always finds a free permit, or a connection without a call to evict.
//!
//! Invariant: no connection is dropped to free a slot. Instead, while slots are scarce, each response announces that
//! its connection will close. Long-running requests can't take all slots either, so the remaining slots serve one short
//! request after another.
//!
//! Request bodies of 4 KiB or more share two thirds of `--unread-bytes-max` while they are being received, and unread
//! values of 4 KiB or more share about seven eighths of it. A body waits up to 10 s for memory, and a get waits until
//! its timeout. Both then fail with 429.

use std::{sync::Arc, time::Duration};

use axum::{
    body::Body,
    http::{HeaderMap, StatusCode, header, request::Parts},
};
use bytes::Bytes;
use futures_util::StreamExt;
use http_body::Body as _;
use kv_core::{
    error::{Error, ErrorKind, RETRY_MUCH_LATER_MS},
    types::VALUE_BYTES_MAX,
};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};

use super::problem::Problem;
use crate::net::{
    accept::call_accounting::ResponseBody,
    admission::{
        ConnectionState, Demand, OpenCall, Permit, PortMemory, Resource, SMALL_VALUE_BYTES, no_memory_for_request,
    },
};

/// Maximum number of HTTP connections reserved for health checks. An eighth of the port's connections are reserved for
/// them, up to this limit.
///
/// Another eighth is reserved for short requests, up to `SHORT_REQUEST_SLOTS_MAX`.
const PROBE_CONNECTIONS_MAX: usize = 64;
const SHORT_REQUEST_SLOTS_MAX: usize = 128;
/// How long a request body may wait for memory before the request is rejected.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for receiving a request body, after which the request is rejected.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for draining the body of a rejected request, after which the error response is sent anyway.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval for checking during shutdown whether all requests have completed.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Admission control for the HTTP port. Each connection that requests data occupies one of a limited number of slots.
pub(super) struct Slots {
    connections_max: usize,
    free: Arc<Semaphore>,
    /// Number of HTTP connection slots that are reserved for short requests. Long-running requests, such as event
    /// streams, can't use them.
    free_min: usize,
    memory: Arc<PortMemory>,
}

impl Slots {
    /// Creates the admission control for an HTTP port that accepts at most `port_connections_max` connections.
    pub(super) fn new(port_connections_max: usize, memory: &Arc<PortMemory>) -> Self {
        let eighth = port_connections_max.div_ceil(8);
        let connections_max = port_connections_max - eighth.min(PROBE_CONNECTIONS_MAX);
        let free_min = eighth.min(SHORT_REQUEST_SLOTS_MAX).min(connections_max);
        Self { connections_max, free: Arc::new(Semaphore::new(connections_max)), free_min, memory: Arc::clone(memory) }
    }

    /// Admits an HTTP request and registers it as in flight on its connection. A connection's first request takes one
    /// of the port's limited connection slots, and fails if none is free. The slot is held until the connection closes.
    pub(super) fn take(&self, connection: &Arc<ConnectionState>, head: &Parts) -> Result<Slot, Error> {
        if !connection.has_called() {
            let permit = Arc::clone(&self.free).try_acquire_owned();
            connection.add_permit(permit.map_err(|_| overloaded_error(self.connections_max, "HTTP connections"))?);
        }

        let header_bytes: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        let target_bytes = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        connection.count_complete(header_bytes + target_bytes);

        let call = Arc::new(connection.call(header_bytes + target_bytes));
        call.keep(connection.charge(Resource::HttpRequests, 1));
        Ok(Slot { call, body: connection.charge(Resource::PartialBytes, 0), reserved: None, is_received: false })
    }

    /// Returns whether the HTTP port has so few free connection slots that they must be kept for short requests.
    pub(super) fn are_scarce(&self) -> bool {
        self.free.available_permits() < self.free_min
    }

    /// Admits a request as long-running, such as a long poll or an event stream. Fails if the port already has its
    /// maximum number of long-running requests.
    pub(super) fn allow_wait(&self, slot: &Slot) -> Result<(), Error> {
        let slots = self.connections_max - self.free_min;
        let permit = slot.call.connection().try_admit(Demand::LongPoll { slots });
        slot.call.keep(permit.ok_or_else(|| overloaded_error(slots, "waiting HTTP requests"))?);
        Ok(())
    }

    /// Waits until all open requests have completed.
    pub(super) async fn until_idle(&self) {
        while self.memory.held(Resource::HttpRequests) > 0 {
            sleep(IDLE_POLL_INTERVAL).await;
        }
    }
}

fn overloaded_error(limit: usize, what: &str) -> Error {
    let message = format!(
        "this node serves {limit} {what} at a time; wait, try another node, or raise --http-connections-max and \
         ulimit -n"
    );
    Error::overloaded(message, RETRY_MUCH_LATER_MS)
}

/// Reads and discards the body of a rejected request. Otherwise a client that is still sending would see a broken
/// connection instead of the error response.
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

/// A handle to an admitted HTTP request. It tracks the memory used by the request and response bodies.
pub(super) struct Slot {
    call: Arc<OpenCall>,
    /// The memory of the part of the request's body that has arrived, and the reservation for the rest.
    body: Permit,
    reserved: Option<Permit>,
    is_received: bool,
}

impl Slot {
    /// Reads the request body. A body that is moderately over the size limit is read and discarded, so that the client
    /// gets to see the error response.
    pub(super) async fn receive(&mut self, headers: &HeaderMap, body: Body) -> Result<Bytes, Problem> {
        let too_long = || {
            let message =
                format!("the body is too large; a value or a transaction is limited to {VALUE_BYTES_MAX} bytes");
            Problem::refused(StatusCode::PAYLOAD_TOO_LARGE, message)
        };

        // A client that sends `Expect` waits before sending the body, so it sees a rejection immediately.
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
                let piece = piece.map_err(|_| Problem::invalid("the body is truncated or malformed; send it again"))?;
                self.call.connection().count_complete(piece.len());
                bytes += piece.len();
                if bytes > MESSAGE_BYTES_MAX {
                    return Err(too_long());
                }

                has_memory = has_memory && (bytes < SMALL_VALUE_BYTES || self.reserve_body_memory(length).await);
                if has_memory && bytes <= VALUE_BYTES_MAX {
                    value.extend_from_slice(&piece);
                    self.body.set(bytes);
                }
            }
            Ok(())
        };

        timeout(RECEIVE_TIMEOUT, receives).await.map_err(|_| {
            let message =
                format!("the body did not arrive within {} seconds; send it again", RECEIVE_TIMEOUT.as_secs());
            Problem::from(Error::not_applied(ErrorKind::Timeout, message)).with_status(StatusCode::REQUEST_TIMEOUT)
        })??;

        self.is_received = true;
        if !has_memory {
            return Err(no_memory_for_request().into());
        }
        // Drop spare capacity. The value may stay in a memtable for a long time, where only its length is accounted
        // for.
        if bytes > VALUE_BYTES_MAX { Err(too_long()) } else { Ok(value.into_boxed_slice().into()) }
    }

    /// Waits until there is memory to buffer the rest of a request body of at most `length` bytes. Returns `false` on
    /// timeout. Without this wait, concurrent uploads could exceed the memory limit, and the node would close their
    /// connections.
    async fn reserve_body_memory(&mut self, length: usize) -> bool {
        if self.reserved.as_ref().is_none_or(|reserved| reserved.amount() == 0) {
            let admitted = self.call.connection().admit(Demand::Body(length - self.body.amount()));
            self.reserved = timeout(MEMORY_TIMEOUT, admitted).await.ok().and_then(Result::ok);
        }
        self.reserved.is_some()
    }

    /// Returns whether the connection can be kept alive for another request.
    pub(super) fn can_keep_alive(&self) -> bool {
        self.is_received && !self.call.connection().is_closing()
    }

    /// Wraps a response body so that, until the body is fully written, the request counts as in flight and the unsent
    /// bytes count towards the memory limit.
    pub(super) fn send(self, body: Body) -> Body {
        Body::new(ResponseBody { body: tonic::body::Body::new(body), call: Some(self.call), monitor: None })
    }
}
