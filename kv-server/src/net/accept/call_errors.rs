//! Ensures that every failed call completes before its deadline, with an `ErrorDetail` that says whether it may have
//! taken effect.
//!
//! The node's own errors already carry a detail, and this module adds one to errors from tonic. A message that is too
//! large or can't be decoded was never executed, but a call that tonic terminates after receiving its message may have
//! been.
//!
//! A call that is still running gets an error response shortly before its deadline. Otherwise the client library would
//! time it out, and the library can't know whether the call took effect. For the same reason, open calls get an error
//! response before their connection closes or the node stops.
//!
//! Errors also take the client's gRPC retry policy (gRFC A6) into account. A publish with a deduplication id never
//! forbids a retry. A failed retry of a write reports an unknown outcome, because the application only sees the last
//! attempt's error.

use std::{
    io::{Cursor, Write},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use kv_core::error::{Error, ErrorKind, Outcome};
use kv_proto::{
    convert::error_from_wire,
    limits::DEADLINE_MAX,
    methods::{CLIENT_SERVICES, Effect, Method},
    status::{PUSHBACK, from_details},
    v1,
};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{HeaderMap, HeaderName, HeaderValue, Request, Response},
};

use crate::{
    convert::{bounded_status, error_to_status, error_to_wire, parse_timeout},
    net::{admission::OpenCall, limits::eviction::CLOSE_TIMEOUT},
};

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// gRPC libraries add this header when their retry policy resends a call.
pub(crate) const PREVIOUS_ATTEMPTS: HeaderName = HeaderName::from_static("grpc-previous-rpc-attempts");
/// How long before its deadline an unfinished call gets a timeout response, so that the response still reaches a
/// distant client in time. This margin is capped at a tenth of the call's timeout.
///
/// The request handler's own deadline is earlier by the same margin again, which equals two Raft ticks at the default
/// tick length. That lets the handler time out first, with a more informative error.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);
/// In-flight calls get an error response this long before their connection is forcibly closed.
const CLOSE_MARGIN: Duration = Duration::from_millis(100);

/// Monitors one gRPC call to ensure that, if it fails, it gets a timely error response with an `ErrorDetail`.
pub(crate) struct CallMonitor {
    closing: CancellationToken,
    call: Arc<OpenCall>,
    is_read: bool,
    is_retried_write: bool,
    /// The latest time at which the response must be sent, if the call has a deadline.
    response_deadline: Option<Instant>,
}

impl CallMonitor {
    /// Starts monitoring a gRPC call, and shortens its deadline so that the node times out before the client does.
    /// Returns `None` if the call is not for one of kv's client services.
    pub(crate) fn new<B>(closing: &CancellationToken, call: &Arc<OpenCall>, request: &mut Request<B>) -> Option<Self> {
        let path = request.uri().path();
        if !CLIENT_SERVICES.iter().any(|service| path.starts_with(service)) {
            return None;
        }
        let method = Method::of_path(path);
        if matches!(method, Some(Method::PublishWith | Method::Execute)) {
            // Only the handler can tell whether the request has a deduplication id, so give it access to the call.
            request.extensions_mut().insert(Arc::clone(call));
        }

        let is_read = method.is_some_and(|method| method.effect() == Effect::Read);
        let is_retried_write = is_retried_write(method, request.headers());
        let response_deadline = shorten_deadline(request.headers_mut()).map(|left| Instant::now() + left);
        Some(Self { closing: closing.clone(), call: Arc::clone(call), is_read, is_retried_write, response_deadline })
    }

    /// Waits for the call's response. Returns an error response instead if the deadline is near or the connection is
    /// about to close.
    pub(crate) async fn run(&self, response: impl Future<Output = Response<Body>>) -> Response<Body> {
        let late = async {
            match self.response_deadline {
                Some(last) => sleep_until(last).await,
                None => std::future::pending().await,
            }
        };
        let closed = async {
            self.call.connection().until_closing().await;
            let is_stopping = self.closing.is_cancelled();

            // Give the call until shortly before the connection is closed to finish normally.
            sleep(CLOSE_TIMEOUT - CLOSE_MARGIN).await;
            if is_stopping {
                "the node is shutting down; connect to another node"
            } else {
                "the connection is being closed to make room for others; reconnect"
            }
        };

        let abandon = |kind, message: &'static str| {
            error_to_status(&Error::not_applied(kind, message).with_outcome(self.outcome())).into_http()
        };
        let mut response = tokio::select! {
            biased;
            response = response => response,
            () = late => abandon(ErrorKind::Timeout, "the deadline passed before the node could respond"),
            message = closed => abandon(ErrorKind::NoQuorum, message),
        };

        let headers = response.headers_mut();
        self.add_detail(headers);
        if self.is_retried_write {
            set_outcome_unknown(headers);
        }
        if self.call.is_idempotent.load(Ordering::Relaxed) && headers.get(PUSHBACK).is_some_and(|pause| pause == "-1") {
            headers.remove(PUSHBACK);
        }
        response
    }

    /// Adds an `ErrorDetail` to a gRPC error status that doesn't have one.
    pub(crate) fn add_detail(&self, headers: &mut HeaderMap) {
        if headers.get(Status::GRPC_STATUS).is_none_or(|code| code == "0")
            || headers.contains_key(Status::GRPC_STATUS_DETAILS)
        {
            return;
        }
        let Some(mut status) = Status::from_header_map(headers) else { return };
        if status.code() == Code::Unimplemented && status.message().is_empty() {
            status = Status::unimplemented("this version has no such method");
        }

        let kind = match kind(status.code()) {
            // The request message itself was rejected, and a retry would be rejected too.
            v1::ErrorKind::Internal | v1::ErrorKind::Overloaded if !self.call.has_begun() => v1::ErrorKind::Invalid,
            kind => kind,
        };
        let outcome = match self.outcome() {
            Outcome::NotApplied => v1::Outcome::NotApplied,
            Outcome::Unknown => v1::Outcome::Unknown,
        };
        let detail = v1::ErrorDetail {
            kind: kind.into(),
            outcome: outcome.into(),
            message: status.message().to_owned(),
            ..Default::default()
        };

        // Client libraries must not retry a call that may have taken effect.
        let code = match (outcome, kind) {
            (v1::Outcome::Unknown, v1::ErrorKind::Timeout) => Code::DeadlineExceeded,
            (v1::Outcome::Unknown, _) => Code::Unknown,
            // The message exceeded the size limit after decompression.
            (v1::Outcome::NotApplied, v1::ErrorKind::Invalid) if status.code() == Code::ResourceExhausted => {
                Code::OutOfRange
            }
            _ => status.code(),
        };
        if outcome == v1::Outcome::Unknown {
            headers.insert(PUSHBACK, HeaderValue::from_static("-1"));
        }

        if bounded_status(code, status.message(), detail).add_header(headers).is_err() {
            tracing::error!(%status, "can't encode the error details of a failed call");
        }
    }

    fn outcome(&self) -> Outcome {
        if self.is_read || !self.call.has_begun() { Outcome::NotApplied } else { Outcome::Unknown }
    }
}

/// Returns whether this call is a write that the client's gRPC library is retrying.
pub(super) fn is_retried_write(method: Option<Method>, headers: &HeaderMap) -> bool {
    method.is_some_and(|method| method.effect() != Effect::Read) && headers.contains_key(PREVIOUS_ATTEMPTS)
}

/// Rewrites a failed call's `ErrorDetail` to say that the call may or may not have taken effect. The gRPC code and
/// retry pushback are preserved, because client retry policies depend on them.
pub(super) fn set_outcome_unknown(headers: &mut HeaderMap) {
    let Some(status) = Status::from_header_map(headers) else { return };
    let Some(error) = from_details(status.details()).map(error_from_wire) else { return };
    // Within a session, a conflict is the stored result of the first attempt, so the outcome is known.
    if error.kind() == ErrorKind::Conflict {
        return;
    }

    let error = error.with_outcome(Outcome::Unknown);
    if bounded_status(status.code(), &error.to_string(), error_to_wire(&error)).add_header(headers).is_err() {
        tracing::error!(%status, "can't encode the error details of a failed call");
    }
}

/// Returns the call's timeout from its `grpc-timeout` header, if present and valid.
pub(crate) fn timeout_in(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get(TIMEOUT)?.to_str().ok()?)
}

/// Shortens the timeout in the `grpc-timeout` header, so that the request handler times out before the client does.
/// Returns the time within which a response must be sent, or `None` if the call has no timeout.
fn shorten_deadline(headers: &mut HeaderMap) -> Option<Duration> {
    let theirs = timeout_in(headers)?;
    let early = (theirs / 10).min(ANSWER_MARGIN);
    let own = theirs.saturating_sub(2 * early).min(DEADLINE_MAX);
    // The `grpc-timeout` format allows at most 8 digits.
    let mut text = Cursor::new([0; 9]);
    write!(text, "{}u", own.as_micros() as u32).ok()?;
    headers.insert(TIMEOUT, HeaderValue::from_bytes(&text.get_ref()[..text.position() as usize]).ok()?);
    Some(theirs.saturating_sub(early))
}

/// Returns the error kind for a gRPC code that came without an error detail.
fn kind(code: Code) -> v1::ErrorKind {
    match code {
        Code::DeadlineExceeded | Code::Cancelled => v1::ErrorKind::Timeout,
        Code::InvalidArgument | Code::FailedPrecondition => v1::ErrorKind::Invalid,
        Code::ResourceExhausted => v1::ErrorKind::Overloaded,
        Code::Unavailable => v1::ErrorKind::NoQuorum,
        _ => v1::ErrorKind::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        net::admission::{ConnectionState, PortMemory, UNREAD_BYTES_MAX},
        telemetry::metrics::UnreadCounters,
    };

    #[test]
    fn the_response_deadline_and_node_timeout_precede_the_clients_deadline() {
        let shortened = |timeout: &str| {
            let mut headers = HeaderMap::from_iter([(TIMEOUT, timeout.parse().unwrap())]);
            let last = shorten_deadline(&mut headers).unwrap();
            (last.as_micros(), headers[TIMEOUT].to_str().unwrap().to_owned())
        };
        assert_eq!(shortened("5S"), (4_900_000, "4800000u".to_owned()));
        assert_eq!(shortened("100m"), (90_000, "80000u".to_owned()));
        assert_eq!(shortened("1m"), (900, "800u".to_owned()));
        assert_eq!(shortened("99999999H").1, "60000000u");
        assert_eq!(shorten_deadline(&mut HeaderMap::new()), None);
    }

    /// Creates a monitor for a call of `method` on a new connection.
    fn call(method: &str, timeout: Option<&'static str>) -> CallMonitor {
        let memory = PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered());
        let call = Arc::new(ConnectionState::open(&memory, None).call(0));
        let mut request = Request::builder().uri(format!("http://kv/kv.v1.Kv/{method}"));
        if let Some(timeout) = timeout {
            request = request.header(TIMEOUT, timeout);
        }
        CallMonitor::new(&CancellationToken::new(), &call, &mut request.body(Body::empty()).unwrap()).unwrap()
    }

    fn error_detail(headers: &HeaderMap) -> (Code, v1::ErrorKind, v1::Outcome) {
        let status = Status::from_header_map(headers).unwrap();
        let detail = from_details(status.details()).unwrap();
        (status.code(), detail.kind(), detail.outcome())
    }

    async fn termination_detail(monitor: &CallMonitor) -> (Code, v1::ErrorKind, v1::Outcome) {
        error_detail(monitor.run(std::future::pending()).await.headers())
    }

    #[tokio::test]
    async fn a_terminated_call_reports_whether_it_may_have_taken_effect() {
        let write = call("Put", Some("1m"));
        let read = call("Get", Some("1m"));
        assert_eq!(
            termination_detail(&write).await,
            (Code::DeadlineExceeded, v1::ErrorKind::Timeout, v1::Outcome::NotApplied)
        );
        write.call.set_begun();
        assert_eq!(
            termination_detail(&write).await,
            (Code::DeadlineExceeded, v1::ErrorKind::Timeout, v1::Outcome::Unknown)
        );
        read.call.set_begun();
        assert_eq!(
            termination_detail(&read).await,
            (Code::DeadlineExceeded, v1::ErrorKind::Timeout, v1::Outcome::NotApplied)
        );

        let without_deadline = call("Put", None);
        without_deadline.call.set_begun();
        without_deadline.closing.cancel();
        without_deadline.call.connection().close();
        assert_eq!(
            termination_detail(&without_deadline).await,
            (Code::Unknown, v1::ErrorKind::NoQuorum, v1::Outcome::Unknown)
        );
    }

    #[tokio::test]
    async fn an_idempotent_call_may_be_retried_when_the_node_stops() {
        let publish = call("Execute", None);
        publish.call.set_begun();
        publish.call.is_idempotent.store(true, Ordering::Relaxed);
        publish.closing.cancel();
        publish.call.connection().close();

        let response = publish.run(std::future::pending()).await;
        assert_eq!(error_detail(response.headers()), (Code::Unknown, v1::ErrorKind::NoQuorum, v1::Outcome::Unknown));
        assert_eq!(response.headers().get(PUSHBACK), None);
    }

    #[test]
    fn a_failed_retry_has_an_unknown_outcome_unless_it_is_a_conflict() {
        let retried = |error: Error| {
            let mut response = error_to_status(&error).into_http::<Body>();
            set_outcome_unknown(response.headers_mut());
            response
        };

        let overloaded = retried(Error::overloaded("busy", 30));
        assert_eq!(
            error_detail(overloaded.headers()),
            (Code::ResourceExhausted, v1::ErrorKind::Overloaded, v1::Outcome::Unknown)
        );
        assert_eq!(overloaded.headers()[PUSHBACK], "30");
        let conflict = retried(Error::conflict(kv_core::types::Revision(3)));
        assert_eq!(error_detail(conflict.headers()).2, v1::Outcome::NotApplied);
    }

    #[test]
    fn an_error_of_tonic_gets_a_detail_with_the_same_message() {
        let write = call("Put", None);
        let failed = |status: &Status| {
            let mut headers = HeaderMap::new();
            status.add_header(&mut headers).unwrap();
            write.add_detail(&mut headers);
            headers
        };
        let too_long = Status::out_of_range("too long");
        let headers = failed(&too_long);
        assert_eq!(error_detail(&headers), (Code::OutOfRange, v1::ErrorKind::Invalid, v1::Outcome::NotApplied));
        let detail = from_details(Status::from_header_map(&headers).unwrap().details()).unwrap();
        assert_eq!(detail.message, "too long");
        write.call.set_begun();
        for (code, expected_code) in [(Code::Unavailable, Code::Unknown), (Code::Cancelled, Code::DeadlineExceeded)] {
            let headers = failed(&Status::new(code, "gone"));
            assert_eq!((error_detail(&headers).0, error_detail(&headers).2), (expected_code, v1::Outcome::Unknown));
            assert_eq!(headers[PUSHBACK], "-1");
        }
        let own = error_to_status(&Error::invalid("fix it"));
        assert_eq!(
            error_detail(&failed(&own)),
            (Code::InvalidArgument, v1::ErrorKind::Invalid, v1::Outcome::NotApplied)
        );
        assert!(!failed(&Status::ok("")).contains_key(Status::GRPC_STATUS_DETAILS));
    }
}
