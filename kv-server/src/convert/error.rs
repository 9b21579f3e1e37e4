//! Converts between errors and the gRPC status of a single call (as opposed to an operation on a batch stream).
//!
//! Client libraries, proxies and service meshes decide whether to retry a call from its gRPC code alone.
//!
//! Invariant: an operation that may have taken effect fails with a code that is not retried by default, and with a
//! trailer that forbids retries for clients that would otherwise retry. `call_errors.rs` makes two exceptions: a
//! publish with a deduplication id, and a call that the client library has already retried.
//!
//! A status is sent in headers, which nginx limits to 4 KiB by default. If a node exceeds that, nginx marks it as
//! failed for all clients. Each part of a status therefore has a size limit.

use kv_core::error::{Cause, Error, ErrorKind, Outcome};
use kv_proto::{
    convert::{error_from_wire, error_to_wire},
    status::{self, PUSHBACK},
    v1,
};
use tonic::{Code, Status};

/// When a conditional write fails, the gRPC status includes the key's current value if it is at most this many bytes.
/// The status is base64-encoded, which makes the value a third larger.
const STATUS_VALUE_BYTES_MAX: usize = 2 * 1024;
/// Maximum length of a gRPC status message, in bytes. The limit is low because the message is sent in two headers, and
/// the encoding of one of them can triple its size.
const STATUS_MESSAGE_BYTES_MAX: usize = 400;
/// Maximum length of the message inside the `ErrorDetail` attached to a gRPC status, in bytes. kv's own clients display
/// this message.
const DETAIL_MESSAGE_BYTES_MAX: usize = 1_400;

/// Encodes an error as the gRPC status of a single call, with the error detail in `grpc-status-details-bin`.
pub(crate) fn error_to_status(error: &Error) -> Status {
    let mut status = bounded_status(code(error), &error.to_string(), error_to_wire(error));
    if let Some(delay_ms) = pushback_ms(error) {
        status.metadata_mut().insert(PUSHBACK, delay_ms.into());
    }
    status
}

/// Builds a gRPC status with the given error detail, shortening or omitting any part that exceeds its size limit.
pub(crate) fn bounded_status(code: Code, message: &str, mut detail: v1::ErrorDetail) -> Status {
    let message = abridged(message, STATUS_MESSAGE_BYTES_MAX);
    detail.message = abridged(&detail.message, DETAIL_MESSAGE_BYTES_MAX);
    detail.current_entry = detail.current_entry.filter(|entry| entry.value.len() <= STATUS_VALUE_BYTES_MAX);

    let details = status::to_details(code.into(), &message, &detail);
    Status::with_details(code, message, details)
}

/// Shortens an error message to at most `bytes_max` bytes by cutting out the middle. The middle is where messages quote
/// the request, whereas the advice is at the end.
fn abridged(message: &str, bytes_max: usize) -> String {
    const GAP: &str = "[...]";
    if message.len() <= bytes_max {
        return message.to_owned();
    }

    let half = (bytes_max - GAP.len()) / 2;
    let is_boundary = |at: &usize| message.is_char_boundary(*at);
    let head_end = (0..=half).rfind(is_boundary).unwrap_or(0);
    let tail_start = (message.len() - half..message.len()).find(is_boundary).unwrap_or(message.len());
    [&message[..head_end], GAP, &message[tail_start..]].concat()
}

/// Returns the gRPC status for a method that this build does not implement.
pub(crate) fn unknown_call() -> Status {
    refused_call(Code::Unimplemented, "this version has no such method")
}

/// Returns the gRPC status for a call that was rejected before it started and that would be rejected again if retried.
pub(crate) fn refused_call(code: Code, message: &str) -> Status {
    let detail = v1::ErrorDetail {
        kind: v1::ErrorKind::Invalid.into(),
        outcome: v1::Outcome::NotApplied.into(),
        message: message.to_owned(),
        ..Default::default()
    };
    bounded_status(code, message, detail)
}

/// Converts the gRPC status of a call to another node into an error. A status without an error detail is treated as a
/// transport failure.
pub(crate) fn error_from_status(status: &Status) -> Error {
    if status.code() == Code::Unimplemented {
        let message =
            "it does not know this call: it runs an older version of kv-server, or this is another of its ports";
        return Error::not_applied(ErrorKind::NoQuorum, message).because(Cause::UnknownCall);
    }
    let detail = status::from_details(status.details());
    // A denial of this node, unlike that of a user, can be resolved by a new certificate, an invitation or a newer shard
    // map. Returning `Invalid` would make a joining node exit.
    let is_user_denied = detail.as_ref().is_some_and(|detail| detail.cause() == v1::ErrorCause::NoAdministrator);
    if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) && !is_user_denied {
        return Error::not_applied(ErrorKind::NoQuorum, status.message().to_owned());
    }
    let Some(detail) = detail else { return Error::unknown(ErrorKind::NoQuorum, status.message().to_owned()) };
    // These calls are admin operations and joins, whose callers don't need the shard map row or the revision.
    error_from_wire(v1::ErrorDetail { row: None, current: None, current_entry: None, ..detail })
}

/// Returns the gRPC retry pushback for an error: the delay before an automatic retry in milliseconds, or -1 to forbid
/// retries.
fn pushback_ms(error: &Error) -> Option<i32> {
    match error.outcome() {
        Outcome::Unknown => Some(-1),
        Outcome::NotApplied => error.retry_after_ms().map(|delay_ms| i32::try_from(delay_ms).unwrap_or(i32::MAX)),
    }
}

/// Returns the gRPC code that best matches the error, for clients that ignore the error detail.
fn code(error: &Error) -> Code {
    match error.kind() {
        ErrorKind::Timeout => Code::DeadlineExceeded,
        _ if error.outcome() == Outcome::Unknown => Code::Unknown,
        ErrorKind::NotLeader | ErrorKind::StaleEpoch | ErrorKind::NoQuorum => Code::Unavailable,
        ErrorKind::Overloaded | ErrorKind::DiskFull => Code::ResourceExhausted,
        ErrorKind::SessionExpired | ErrorKind::Conflict | ErrorKind::WrongCluster | ErrorKind::HistoryLost => {
            Code::FailedPrecondition
        }
        _ if error.is_denial() => Code::PermissionDenied,
        ErrorKind::Invalid => Code::InvalidArgument,
        ErrorKind::Corrupt => Code::DataLoss,
        _ => Code::Internal,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kv_core::types::{Entry, Revision, Value};

    use super::*;

    /// Returns an error for every combination of kind and outcome, with and without a retry delay.
    fn errors() -> impl Iterator<Item = Error> {
        ErrorKind::ALL.into_iter().flat_map(|kind| {
            [None, Some(0), Some(30), Some(u64::MAX)].into_iter().flat_map(move |delay_ms| {
                [Error::not_applied(kind, "so"), Error::unknown(kind, "so")]
                    .map(|error| error.with(|detail| detail.retry_after_ms = delay_ms))
            })
        })
    }

    fn pushback(status: &Status) -> Option<i32> {
        status.metadata().get(PUSHBACK).map(|value| value.to_str().unwrap().parse().unwrap())
    }

    #[test]
    fn an_operation_that_may_have_taken_effect_is_never_retried_automatically() {
        let wire_kinds: BTreeSet<i32> =
            ErrorKind::ALL.map(|kind| error_to_wire(&Error::unknown(kind, "so")).kind).into();
        let on_the_wire = (1..).map_while(|number| v1::ErrorKind::try_from(number).ok()).map(i32::from);
        assert_eq!(wire_kinds, on_the_wire.collect(), "a kind is missing here");
        for error in errors().filter(|error| error.outcome() == Outcome::Unknown) {
            let status = error_to_status(&error);
            let expected = if error.kind() == ErrorKind::Timeout { Code::DeadlineExceeded } else { Code::Unknown };
            assert_eq!((status.code(), pushback(&status)), (expected, Some(-1)), "{error:?}");
        }
    }

    #[test]
    fn a_rejection_has_a_retry_code_and_a_pushback_trailer() {
        for error in errors().filter(|error| error.outcome() == Outcome::NotApplied) {
            let status = error_to_status(&error);
            let expected = match error.kind() {
                ErrorKind::NotLeader | ErrorKind::StaleEpoch | ErrorKind::NoQuorum => Code::Unavailable,
                ErrorKind::Overloaded | ErrorKind::DiskFull => Code::ResourceExhausted,
                ErrorKind::Timeout => Code::DeadlineExceeded,
                ErrorKind::SessionExpired | ErrorKind::Conflict | ErrorKind::WrongCluster | ErrorKind::HistoryLost => {
                    Code::FailedPrecondition
                }
                ErrorKind::Invalid => Code::InvalidArgument,
                ErrorKind::Corrupt => Code::DataLoss,
                _ => Code::Internal,
            };
            assert_eq!(status.code(), expected, "{error:?}");
            let delay_ms = error.retry_after_ms().map(|delay_ms| delay_ms.min(i32::MAX as u64) as i32);
            assert_eq!(pushback(&status), delay_ms, "{error:?}");
        }
    }

    #[test]
    fn a_status_carries_the_same_error_as_a_result_of_a_stream() {
        for error in errors() {
            let status = error_to_status(&error);
            assert_eq!(status::from_details(status.details()), Some(error_to_wire(&error)));
            let decoded = error_from_status(&status);
            assert_eq!((decoded.kind(), decoded.outcome()), (error.kind(), error.outcome()));
            assert_eq!((decoded.message(), decoded.retry_after_ms()), (error.message(), error.retry_after_ms()));
            let rpc = <status::RpcStatus as prost::Message>::decode(status.details()).unwrap();
            assert_eq!((rpc.code, rpc.message.as_str()), (status.code().into(), status.message()));
        }
    }

    #[test]
    fn a_status_omits_a_value_that_is_too_long_for_a_header() {
        let conflict = |bytes| {
            let value = Value::new(vec![7; bytes]).unwrap();
            let entry = Entry { revision: Revision(3), value };
            Error::conflict(Revision(3)).with(|detail| detail.current_entry = Some(entry))
        };
        let carried = |error| status::from_details(error_to_status(&error).details()).unwrap().current_entry;
        assert_eq!(carried(conflict(STATUS_VALUE_BYTES_MAX)).map(|entry| entry.revision), Some(3));
        assert_eq!(carried(conflict(STATUS_VALUE_BYTES_MAX + 1)), None);
        assert!(error_to_wire(&conflict(1024 * 1024)).current_entry.is_some(), "a stream has room for it");
    }
}
