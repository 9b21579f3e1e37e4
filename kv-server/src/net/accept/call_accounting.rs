//! Accounts for the memory that gRPC calls hold on a connection: every open call, partially received request messages,
//! and response bytes from when they are passed to HTTP/2 until they are sent. A client call that exceeds one of its
//! connection's limits waits for a permit. It is rejected if the port's memory is full of requests, or if it would have
//! to wait behind streams that don't finish.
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

use bytes::{Buf, Bytes};
use futures_util::{FutureExt, future::BoxFuture};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use kv_core::error::{Error, RETRY_MUCH_LATER_MS};
use kv_proto::methods::{Effect, Method};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, PollSemaphore};
use tonic::{Status, body::Body as TonicBody, codegen::http};

use super::call_errors::{CallMonitor, is_retried_write, set_outcome_unknown, timeout_in};
use crate::{
    convert::error_to_status,
    net::{
        http2::{CALLS_MIN, streaming_calls_max},
        limits::{
            connection_state::{ConnectionState, OpenCall, StreamPermits},
            memory::no_memory_for_request,
        },
    },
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
        let is_streaming = method.is_some_and(is_streaming);
        let admission = if is_of_client { admit(connection, method, request.headers()) } else { Ok(None) };
        let pending_permits = match admission {
            Ok(pending_permits) => pending_permits,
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
        let call = Arc::new(if is_streaming { call.streaming(method == Some(Method::Claim)) } else { call });

        // Gets don't need a permit, because they wait for a memory reservation for their values instead.
        let permits = match method.filter(|_| is_of_client && !is_streaming) {
            None | Some(Method::Get | Method::GetTtl) => None,
            Some(method) if method.effect() == Effect::Read => Some(&connection.running_reads),
            Some(_) => Some(&connection.running_writes),
        };
        let permits = permits.cloned().map(PollSemaphore::new);
        let mut request = request.map(|body| RequestBody::new(Some(body), Arc::clone(&call), permits));
        request.extensions_mut().insert(Arc::clone(connection));

        let monitor = self.closing.as_ref().and_then(|closing| CallMonitor::new(closing, &call, &mut request));
        let time_limit = if monitor.is_none() { timeout_in(request.headers()) } else { None };
        let response = match method.zip(pending_permits) {
            Some((method, permits)) => Box::pin(route_streaming(Arc::clone(&self.route), method, permits, request)),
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

/// Returns whether calls of this method may keep their HTTP/2 stream open for a long time.
fn is_streaming(method: Method) -> bool {
    use Method::{Batch, Claim, Scan, Subscribe, Watch, WatchTopology};
    matches!(method, Batch | Claim | Scan | Subscribe | Watch | WatchTopology)
}

type PendingPermits = BoxFuture<'static, Result<StreamPermits, Error>>;

/// Performs admission control for a client call. This runs before the call is set up, so that a flood of rejected calls
/// uses little memory.
///
/// Rejects the call if the port has no memory for it, or if it would have to wait and too many calls are waiting
/// already. For a streaming call, returns a future that resolves to the call's concurrency permits.
fn admit(
    connection: &Arc<ConnectionState>,
    method: Option<Method>,
    headers: &http::HeaderMap,
) -> Result<Option<PendingPermits>, Error> {
    let streaming = method.filter(|method| is_streaming(*method));
    let memory = connection.port_memory();
    let open = if streaming.is_some() { connection.streaming_calls() } else { connection.single_calls() };
    if open >= CALLS_MIN && memory.is_full_of_requests_with(0) {
        return Err(no_memory_for_request());
    }

    let Some(method) = streaming else { return Ok(None) };
    let mut permits = stream_permits(Arc::clone(connection), method, headers.contains_key("x-forwarded-proto")).boxed();
    if let Some(available) = (&mut permits).now_or_never() {
        return Ok(Some(std::future::ready(Ok(available?)).boxed()));
    }

    let place = Arc::clone(&memory.waiting_streams).try_acquire_owned().map_err(|_| no_memory_for_request())?;
    Ok(Some(permits.inspect(move |_| drop(place)).boxed()))
}

/// A request extension attached to a client's streaming call once it has acquired its permits.
#[derive(Clone)]
pub(crate) struct AdmittedCall {
    pub(crate) call: Arc<OpenCall>,
    /// How long the call waited for its concurrency permits. The request's timeout header doesn't account for this
    /// time.
    pub(crate) waited: Duration,
}

/// Waits until a client's streaming call has acquired its permits, and then passes it to the handler.
async fn route_streaming(
    route: Route,
    method: Method,
    permits: PendingPermits,
    mut request: http::Request<RequestBody>,
) -> http::Response<TonicBody> {
    let began = Instant::now();
    let call = Arc::clone(&request.body().call);
    let permits = tokio::select! {
        biased;
        permits = permits => permits,
        error = request.body_mut().read_ahead() => Err(error),
    };

    match permits {
        Ok(permits) => call.keep_stream_permits(permits),
        Err(error) => {
            request.body_mut().discard();
            return error_to_status(&error).into_http();
        }
    }
    if method == Method::Scan {
        call.set_finite();
    }

    request.extensions_mut().insert(AdmittedCall { call, waited: began.elapsed() });
    route(request.map(TonicBody::new)).await
}

/// Acquires the concurrency permits for a streaming call. If none is free, waits for as long as other calls keep
/// finishing and releasing theirs, and otherwise fails with an overload error.
async fn stream_permits(
    connection: Arc<ConnectionState>,
    method: Method,
    is_proxied: bool,
) -> Result<StreamPermits, Error> {
    let memory = connection.port_memory();

    // A proxy can open another connection when this one runs out of streams, so a rejection would only hurt its
    // clients.
    let stream = if is_proxied { connection.streams.try_acquire() } else { connection.streams.acquire().await };
    if stream.is_none() && !is_proxied {
        let message = format!(
            "the connection is at its limit of {} watches, scans, subscriptions and claims; open another channel, or put \
             several watches on one stream",
            streaming_calls_max(memory.bytes_max())
        );
        return Err(Error::overloaded(message, RETRY_MUCH_LATER_MS));
    }

    let mut first = connection.guaranteed_streams.try_acquire();
    let mut of_port = None;
    if first.is_none() && method != Method::Watch {
        of_port = Arc::clone(&memory.extra_streams).try_acquire_owned().ok();
        if of_port.is_none() {
            first = Some(connection.guaranteed_streams.acquire().await.ok_or_else(no_memory_for_request)?);
        }
    }
    Ok(StreamPermits { of_connection: [stream, first], _of_port: of_port })
}

/// Reads and discards the rest of a rejected request's body in the background.
///
/// Resetting the stream instead could close the whole connection. The HTTP/2 library only remembers a few reset
/// streams, counts data on the others as client errors, and disconnects after too many.
fn discard(mut body: Incoming, connection: &ConnectionState) {
    let Ok(permit) = Arc::clone(&connection.port_memory().discards).try_acquire_owned() else { return };
    tokio::spawn(timeout(DISCARD_TIMEOUT, async move {
        while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {}
        drop(permit);
    }));
}

/// A request body that charges partially received gRPC messages to the connection's memory usage.
struct RequestBody {
    /// The underlying HTTP body, or `None` once it is exhausted or the call was rejected.
    body: Option<Incoming>,
    /// The semaphore from which a client's unary call must acquire a permit before it runs. `None` if the call needs no
    /// permit or already has one.
    permits: Option<PollSemaphore>,
    /// Request bytes that arrived while a streaming call was waiting for its permits.
    buffered: Vec<u8>,
    call: Arc<OpenCall>,
    prefix: [u8; PREFIX_BYTES],
    prefix_bytes: usize,
    /// Number of bytes of the current gRPC message that have not arrived yet. The `received` field counts the bytes
    /// that have.
    missing: usize,
    received: usize,
    /// Number of bytes currently charged to the connection for this request body.
    counted: usize,
    /// Number of gRPC messages that were received completely.
    complete_messages: usize,
}

impl RequestBody {
    fn new(body: Option<Incoming>, call: Arc<OpenCall>, permits: Option<PollSemaphore>) -> Self {
        Self {
            body,
            permits,
            buffered: Vec::new(),
            call,
            prefix: [0; PREFIX_BYTES],
            prefix_bytes: 0,
            missing: 0,
            received: 0,
            counted: 0,
            complete_messages: 0,
        }
    }

    /// Buffers the request body while the call waits for its concurrency permits. This future only completes, with an
    /// error, if there is no memory for the body.
    ///
    /// If the bytes stayed in the HTTP/2 layer, they would bypass the memory limit and use up the flow-control window
    /// that running calls need.
    async fn read_ahead(&mut self) -> Error {
        while let Some(body) = &mut self.body {
            let Some(Ok(frame)) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await else { break };
            let Some(piece) = frame.data_ref() else { break };
            if self.call.connection().port_memory().is_full_of_requests_with(piece.len()) {
                return no_memory_for_request();
            }
            self.buffered.extend_from_slice(piece);
            self.count(self.buffered.capacity());
        }
        std::future::pending().await
    }

    /// Parses the gRPC framing of newly received bytes and updates the connection's memory usage. Only a trailing
    /// partial message counts towards that usage, since complete messages are decoded immediately.
    fn take(&mut self, mut piece: &[u8]) {
        let mut complete_bytes = 0;
        while !piece.is_empty() {
            // A message's length prefix can also be split across several chunks.
            if self.missing == 0 {
                let taken = (PREFIX_BYTES - self.prefix_bytes).min(piece.len());
                self.prefix[self.prefix_bytes..self.prefix_bytes + taken].copy_from_slice(&piece[..taken]);
                self.prefix_bytes += taken;
                piece = &piece[taken..];
                if self.prefix_bytes == PREFIX_BYTES {
                    let [_, length @ ..] = self.prefix;
                    self.missing = u32::from_be_bytes(length) as usize;
                    self.received = 0;
                    self.prefix_bytes = 0;
                    if self.missing == 0 {
                        self.complete_messages += 1;
                        complete_bytes += PREFIX_BYTES;
                    }
                }
                continue;
            }

            let taken = self.missing.min(piece.len());
            self.missing -= taken;
            self.received += taken;
            piece = &piece[taken..];
            if self.missing == 0 {
                self.complete_messages += 1;
                complete_bytes += PREFIX_BYTES + self.received;
            }
        }

        if complete_bytes > 0 {
            self.call.connection().count_complete(complete_bytes);
        }
        let counts = if self.missing == 0 { 0 } else { self.received };
        self.count(counts);
    }

    /// Returns whether to reject a call whose request is still arriving, in order to free memory. This happens if the
    /// port is low on memory, and the connection's other incomplete requests use a significant share of it. The call's
    /// own bytes don't count, so some requests always get to complete.
    fn should_shed(&self) -> bool {
        let connection = self.call.connection();
        let memory = connection.port_memory();
        self.permits.is_some()
            && self.complete_messages == 0
            && self.missing > 0
            && memory.is_near_limit_with(0)
            && connection.partial_bytes().saturating_sub(self.counted) > memory.bytes_max() / 32
    }

    /// Delays a unary call until it gets a concurrency permit, by withholding the end of its request body from the
    /// handler. While the call waits, its request counts towards the connection's memory usage. If the deadline expires
    /// first, the call fails with the outcome "not applied".
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(permits) = &mut self.permits {
            let acquired = permits.poll_acquire(context);
            if acquired.is_pending() && self.counted == 0 {
                if self.call.connection().port_memory().is_full_of_requests_with(self.received) {
                    return self.refuse();
                }
                self.count(self.received);
            }

            self.call.keep_running_permit(ready!(acquired).expect("nothing closes the semaphore"));
            self.permits = None;
            self.count(0);
        }

        if self.complete_messages == 1 {
            self.call.set_begun();
        }
        Poll::Ready(None)
    }

    fn refuse(&mut self) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.discard();
        Poll::Ready(Some(Err(error_to_status(&no_memory_for_request()))))
    }

    fn discard(&mut self) {
        if let Some(body) = self.body.take() {
            discard(body, self.call.connection());
        }
        self.permits = None;
        self.count(0);
    }

    fn count(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.counted, bytes);
        if before != bytes {
            self.call.connection().count_partial(before, bytes);
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.count(0);
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.should_shed() {
            return self.refuse();
        }

        let polled = if self.buffered.is_empty() {
            let Some(body) = &mut self.body else { return self.poll_end(context) };
            Pin::new(body).poll_frame(context).map_err(|error| Status::from_error(error.into()))
        } else {
            self.count(0);
            Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.buffered).into()))))
        };
        let mut is_over = false;
        match &polled {
            Poll::Ready(Some(Ok(frame))) => match frame.data_ref() {
                Some(piece) => self.take(piece.chunk()),
                None => is_over = true,
            },
            Poll::Ready(Some(Err(_))) => is_over = true,
            Poll::Ready(None) => {
                self.body = None;
                return self.poll_end(context);
            }
            Poll::Pending => {}
        }
        // A call with one request message may start once that message is complete and the body has ended. A stream may
        // start once a message follows its handshake.
        if self.complete_messages > 1 || (is_over && self.complete_messages == 1) {
            self.call.set_begun();
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.buffered.is_empty() && self.body.as_ref().is_some_and(Body::is_end_stream)
    }
}

/// A response body that charges each chunk to the connection's memory usage when the chunk is passed to HTTP/2.
pub(crate) struct ResponseBody {
    body: TonicBody,
    /// Keeps the call open until the response body is dropped. `None` for a rejected call, which was never opened.
    call: Option<Arc<OpenCall>>,
    monitor: Option<CallMonitor>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, call: Some(call), monitor } = &mut *self else { return Poll::Ready(None) };

        // Send no more data on an aborted connection. Otherwise its streams would keep producing until the connection's
        // own task runs and terminates them.
        if call.connection().is_aborted() {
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
    use crate::net::limits::memory::{PortMemory, UNREAD_BYTES_MAX};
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
        assert_eq!((connection.partial_bytes(), connection.complete_bytes()), (1, 3 + 5 + 1_000 + 5 + 5));

        drop(asked);
        assert_eq!((memory.request_bytes(), connection.partial_bytes()), (own, 0));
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
