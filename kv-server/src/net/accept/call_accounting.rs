//! Passes gRPC calls through [admission](crate::net::admission). Charges every open call, its partially received
//! messages and its unsent responses to its connection, and makes a client's call wait for its slot.
//!
//! Because this layer sees each call from start to finish, it also runs the [`CallMonitor`], which adds error details
//! to failed calls.

use std::{
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt,
    future::{BoxFuture, Either},
};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use kv_core::error::Error;
use kv_proto::methods::{Effect, Method};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body as TonicBody, codegen::http};

use super::call_errors::{CallMonitor, is_retried_write, set_outcome_unknown, timeout_in};
use crate::{
    convert::error_to_status,
    net::admission::{ConnectionState, Demand, OpenCall, PendingPermit, Permit, Resource, no_memory_for_request},
};

/// Per-header overhead in bytes that HTTP/2 counts in addition to the header's name and value.
const HEADER_BYTES: usize = 32;
/// Length of the prefix of each gRPC message, which holds a compression flag and the message length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// How long to keep discarding the body of a rejected call, so that the client has time to notice the rejection and
/// stop sending.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(3);

/// A handler that turns a call's HTTP request into its HTTP response.
pub(crate) type Route =
    Arc<dyn Fn(http::Request<TonicBody>) -> BoxFuture<'static, http::Response<TonicBody>> + Send + Sync>;

/// Dispatches a port's gRPC calls to its handler, and accounts for the memory that they use.
#[derive(Clone)]
pub(crate) struct CountedCalls {
    pub(crate) route: Route,
    /// A token that is cancelled when the node stops. It is only set for the client port, so it also identifies that
    /// port, where failed calls get an `ErrorDetail`.
    pub(crate) closing: Option<CancellationToken>,
}

impl CountedCalls {
    /// Handles one gRPC call. The connection's state is passed to the handler in the request's extensions.
    pub(super) fn answer(
        &self,
        connection: &Arc<ConnectionState>,
        request: http::Request<Incoming>,
    ) -> BoxFuture<'static, Result<http::Response<ResponseBody>, Infallible>> {
        let is_of_client = self.closing.is_some();
        let method = Method::of_path(request.uri().path());
        let demand = method.and_then(|method| slot_demand(method, request.headers()));
        let is_streaming = matches!(demand, Some(Demand::Stream { .. }));
        let admission = if is_of_client { admit(connection, demand.filter(|_| is_streaming)) } else { Ok(None) };
        let stream_slot = match admission {
            Ok(stream_slot) => stream_slot,
            Err(error) => {
                let is_retried_write = is_retried_write(method, request.headers());
                discard(request.into_body(), connection);
                // The response uses more memory than the error, so build it only when it is about to be sent.
                return Box::pin(async move {
                    let mut response = error_to_status(&error).into_http();
                    if is_retried_write {
                        set_outcome_unknown(response.headers_mut());
                    }
                    Ok(response.map(|body| ResponseBody { body, call: None, monitor: None }))
                });
            }
        };

        let header_bytes =
            request.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_BYTES);
        let call = connection.call(header_bytes.sum());
        let call = Arc::new(if is_streaming { call.streaming(method == Some(Method::Scan)) } else { call });

        let demand = demand.filter(|_| is_of_client && !is_streaming);
        let mut request = request.map(|body| RequestBody::new(Some(body), Arc::clone(&call), demand));
        request.extensions_mut().insert(Arc::clone(connection));

        let monitor = self.closing.as_ref().and_then(|closing| CallMonitor::new(closing, &call, &mut request));
        let time_limit = if monitor.is_none() { timeout_in(request.headers()) } else { None };
        let response = match method.zip(stream_slot) {
            Some((method, slot)) => Box::pin(route_streaming(Arc::clone(&self.route), method, slot, request)),
            None => (self.route)(request.map(TonicBody::new)),
        };

        // Boxing avoids copying the future several times as it is moved into a task.
        Box::pin(async move {
            let response = match (&monitor, time_limit) {
                (Some(monitor), _) => monitor.run(response).await,
                (None, Some(limit)) => {
                    timeout(limit, response).await.unwrap_or_else(|_| Status::cancelled("Timeout expired").into_http())
                }
                (None, None) => response.await,
            };
            Ok(response.map(|body| ResponseBody { body, call: Some(call), monitor }))
        })
    }
}

/// Returns the slot that a client's call needs. Gets need none, because they wait for memory for their values instead.
fn slot_demand(method: Method, headers: &http::HeaderMap) -> Option<Demand> {
    use Method::{Batch, Claim, Get, GetTtl, Scan, Subscribe, Watch, WatchTopology};
    match method {
        Get | GetTtl => None,
        Batch | Claim | Scan | Subscribe | Watch | WatchTopology => {
            Some(Demand::Stream { is_watch: method == Watch, is_proxied: headers.contains_key("x-forwarded-proto") })
        }
        _ if method.effect() == Effect::Read => Some(Demand::Read),
        _ => Some(Demand::Write),
    }
}

/// Admits a client's call and, if it is a `stream`, returns the slot that it must wait for. This runs before the call
/// is set up, so that a flood of rejected calls uses little memory.
fn admit(connection: &Arc<ConnectionState>, stream: Option<Demand>) -> Result<Option<PendingPermit>, Error> {
    if connection.rejects_call(stream.is_some()) {
        return Err(no_memory_for_request());
    }
    match stream.map(|demand| connection.admit(demand)) {
        Some(Either::Left(decided)) => Ok(Some(Either::Left(std::future::ready(Ok(decided.into_inner()?))))),
        undecided => Ok(undecided),
    }
}

/// A request extension attached to a client's streaming call once it has its slot.
#[derive(Clone)]
pub(crate) struct AdmittedCall {
    pub(crate) call: Arc<OpenCall>,
    /// How long the call waited for its slot. The request's timeout header doesn't account for this time.
    pub(crate) waited: Duration,
}

/// Waits until a client's streaming call has its slot, and then passes it to the handler.
async fn route_streaming(
    route: Route,
    method: Method,
    slot: PendingPermit,
    mut request: http::Request<RequestBody>,
) -> http::Response<TonicBody> {
    let began = Instant::now();
    let call = Arc::clone(&request.body().call);
    let slot = tokio::select! {
        biased;
        slot = slot => slot,
        error = request.body_mut().read_ahead() => Err(error),
    };

    match slot {
        Ok(slot) => call.keep(slot),
        Err(error) => return request.body_mut().reject(&error).into_http(),
    }
    if method == Method::Scan {
        call.set_finite();
    }

    request.extensions_mut().insert(AdmittedCall { call, waited: began.elapsed() });
    route(request.map(TonicBody::new)).await
}

/// Reads and discards the rest of a rejected request's body in the background.
///
/// Resetting the stream instead could close the whole connection. The HTTP/2 library only remembers a few reset
/// streams, counts data on the others as client errors, and disconnects after too many.
fn discard(mut body: Incoming, connection: &Arc<ConnectionState>) {
    let Some(permit) = connection.try_admit(Demand::Discard) else { return };
    tokio::spawn(timeout(DISCARD_TIMEOUT, async move {
        while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {}
        drop(permit);
    }));
}

/// A request body that charges partially received gRPC messages to the connection's memory usage.
struct RequestBody {
    /// The underlying HTTP body, or `None` once it is exhausted or the call was rejected.
    body: Option<Incoming>,
    /// The slot that a client's unary call must ask for once its request has arrived.
    demand: Option<Demand>,
    /// The slot that the call has asked for, but not received yet.
    slot: Option<PendingPermit>,
    /// Request bytes that arrived while a streaming call was waiting for its slot.
    buffered: Vec<u8>,
    call: Arc<OpenCall>,
    /// Number of bytes of the current gRPC message that have arrived, including its prefix.
    received: usize,
    /// Number of bytes of the current message that have not arrived yet. It is only valid once the prefix has.
    missing: usize,
    /// Size of the last complete message, in bytes.
    complete_bytes: usize,
    /// The memory that is charged to the connection for this request body.
    charge: Permit,
    /// Number of gRPC messages that were received completely.
    complete_messages: usize,
}

impl RequestBody {
    fn new(body: Option<Incoming>, call: Arc<OpenCall>, demand: Option<Demand>) -> Self {
        Self {
            body,
            demand,
            slot: None,
            buffered: Vec::new(),
            charge: call.connection().charge(Resource::PartialBytes, 0),
            call,
            received: 0,
            missing: 0,
            complete_bytes: 0,
            complete_messages: 0,
        }
    }

    /// Buffers the request body while the call waits for its slot. This future only completes, with an error, if
    /// there is no memory for the body.
    ///
    /// If the bytes stayed in the HTTP/2 layer, they would bypass the memory limit and use up the flow-control window
    /// that running calls need.
    async fn read_ahead(&mut self) -> Error {
        while let Some(body) = &mut self.body {
            let Some(Ok(frame)) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await else { break };
            let Some(piece) = frame.data_ref() else { break };
            if self.call.connection().rejects_waiting_request(piece.len()) {
                return no_memory_for_request();
            }
            self.buffered.extend_from_slice(piece);
            self.charge.set(self.buffered.capacity());
        }
        std::future::pending().await
    }

    /// Parses the gRPC framing of newly received bytes and updates the connection's memory usage. Only a trailing
    /// partial message counts towards that usage, since complete messages are decoded immediately.
    fn take(&mut self, mut piece: &[u8]) {
        while let Some(first) = piece.first() {
            // The prefix may be split across chunks too. It is a flag, followed by the length in big-endian order.
            let taken = if self.received < PREFIX_BYTES {
                self.missing = if self.received == 0 { 0 } else { self.missing << 8 | usize::from(*first) };
                1
            } else {
                let taken = self.missing.min(piece.len());
                self.missing -= taken;
                taken
            };
            self.received += taken;
            piece = &piece[taken..];

            if self.received >= PREFIX_BYTES && self.missing == 0 {
                self.complete_messages += 1;
                self.complete_bytes = std::mem::take(&mut self.received);
                self.call.connection().count_complete(self.complete_bytes);
            }
        }
        self.charge.set(self.received.saturating_sub(PREFIX_BYTES));
    }

    /// Returns whether to reject a unary call whose request is still arriving, in order to free memory.
    fn should_shed(&self) -> bool {
        let is_arriving = self.demand.is_some() && self.complete_messages == 0 && self.missing > 0;
        is_arriving && self.call.connection().rejects_upload(self.charge.amount())
    }

    /// Delays a unary call until it gets its slot, by withholding the end of its request body from the handler. While
    /// the call waits, its request counts towards the connection's memory usage. If the deadline expires first, the
    /// call fails with the outcome "not applied".
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(demand) = self.demand.take() {
            self.slot = Some(self.call.connection().admit(demand));
            if matches!(self.slot, Some(Either::Right(_))) {
                if self.call.connection().rejects_waiting_request(self.complete_bytes) {
                    return self.refuse();
                }
                self.charge.set(self.complete_bytes);
            }
        }
        if let Some(slot) = &mut self.slot {
            let Ok(slot) = ready!(slot.poll_unpin(context)) else { return self.refuse() };
            self.call.keep(slot);
            self.slot = None;
            self.charge.set(0);
        }

        if self.complete_messages == 1 {
            self.call.set_begun();
        }
        Poll::Ready(None)
    }

    fn refuse(&mut self) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(Some(Err(self.reject(&no_memory_for_request()))))
    }

    /// Discards the rest of the body and releases its memory. Returns the status for `error`.
    fn reject(&mut self, error: &Error) -> Status {
        if let Some(body) = self.body.take() {
            discard(body, self.call.connection());
        }
        (self.demand, self.slot) = (None, None);
        self.charge.set(0);
        error_to_status(error)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.should_shed() {
            return self.refuse();
        }

        let frame = if self.buffered.is_empty() {
            let Some(body) = &mut self.body else { return self.poll_end(context) };
            let Some(frame) = ready!(Pin::new(body).poll_frame(context)) else {
                self.body = None;
                return self.poll_end(context);
            };
            frame.map_err(|error| Status::from_error(error.into()))
        } else {
            self.charge.set(0);
            Ok(Frame::data(std::mem::take(&mut self.buffered).into()))
        };
        let piece = frame.as_ref().ok().and_then(Frame::data_ref);
        if let Some(piece) = piece {
            self.take(piece);
        }
        // A call with one request message may start once that message is complete and the body has ended. A stream may
        // start once a message follows its handshake.
        if self.complete_messages > 1 || (piece.is_none() && self.complete_messages == 1) {
            self.call.set_begun();
        }
        Poll::Ready(Some(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.buffered.is_empty() && self.body.as_ref().is_some_and(Body::is_end_stream)
    }
}

/// A response body that charges each chunk to the connection's memory usage when the chunk is passed to the HTTP
/// library. The HTTP port uses it too.
pub(crate) struct ResponseBody {
    pub(crate) body: TonicBody,
    /// Keeps the call open until the response body is dropped. `None` for a rejected call, which was never opened.
    pub(crate) call: Option<Arc<OpenCall>>,
    pub(crate) monitor: Option<CallMonitor>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, call: Some(call), monitor } = &mut *self else { return Poll::Ready(None) };

        // Send no more data on an aborted HTTP/2 connection. Otherwise its streams would keep producing until the
        // connection's own task runs and terminates them.
        if call.connection().is_aborted() && call.connection().speaks_http2() {
            return Poll::Pending;
        }
        let mut polled = Pin::new(body).poll_frame(context);
        if let (Poll::Ready(Some(Ok(frame))), Some(monitor)) = (&mut polled, monitor)
            && let Some(trailers) = frame.trailers_mut()
        {
            monitor.add_detail(trailers);
        }
        polled.map_ok(|frame| frame.map_data(|piece| call.hold(piece)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::net::admission::{PortMemory, UNREAD_BYTES_MAX};
    use crate::telemetry::metrics::UnreadCounters;

    #[test]
    fn an_incomplete_message_counts_until_it_is_complete() {
        let memory = PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered());
        let connection = ConnectionState::open(&memory, None);
        let call = Arc::new(connection.call(100));
        let own = memory.request_bytes();
        assert!(own > 100);
        assert!(connection.has_called());
        assert!(!connection.is_idle());

        let mut asked = RequestBody::new(None, Arc::clone(&call), None);
        let counts = |asked: &mut RequestBody, piece: &[u8]| {
            asked.take(piece);
            memory.request_bytes() - own
        };

        // A 3-byte message, followed by the prefix of a 1,000-byte message split across two chunks.
        assert_eq!(counts(&mut asked, &[0, 0, 0, 0, 3, 7, 7, 7, 0, 0]), 0);
        assert_eq!(counts(&mut asked, &[0, 3, 0xe8]), 0);
        assert_eq!(counts(&mut asked, &[7; 600]), 600);
        assert_eq!(counts(&mut asked, &[7; 399]), 999);
        assert_eq!(counts(&mut asked, &[7, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 7]), 1);
        assert_eq!((connection.held(Resource::PartialBytes), connection.complete_bytes()), (1, 3 + 5 + 1_000 + 5 + 5));

        drop(asked);
        assert_eq!((memory.request_bytes(), connection.held(Resource::PartialBytes)), (own, 0));
        drop(call);
        assert_eq!(memory.request_bytes(), 0);
        assert!(connection.is_idle());
    }

    #[test]
    fn above_the_limit_the_largest_sender_is_aborted() {
        let memory = PortMemory::new(1_000_000, UnreadCounters::unregistered());
        let greedy = ConnectionState::open(&memory, None);
        let modest = ConnectionState::open(&memory, None);
        let small = modest.call(0);
        let call = Arc::new(greedy.call(0));
        let mut asked: Vec<_> = (0..10).map(|_| RequestBody::new(None, Arc::clone(&call), None)).collect();
        for asked in &mut asked {
            asked.take(&[0, 0xff, 0xff, 0xff, 0xff]);
            asked.take(&vec![7; 90_000]);
        }
        assert!(!greedy.is_aborted());
        asked[0].take(&vec![7; 100_000]);
        assert!(greedy.is_aborted());
        assert!(!modest.is_aborted());
        drop((asked, call, small));
        assert_eq!(memory.request_bytes(), 0);
    }
}
