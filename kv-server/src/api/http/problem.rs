//! Errors as `application/problem+json` (RFC 9457), with the same kind and outcome as in gRPC.
//!
//! Proxies, libraries and `curl --retry` retry a PUT or DELETE based on the status alone: after 408, 429 and most 5xx
//! codes.
//!
//! Invariant: a write that may have taken effect fails with [`UNKNOWN_OUTCOME`] and without `Retry-After`. No other
//! error uses that status.

use std::borrow::Cow;

use axum::{
    http::{HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use kv_core::error::{Error, ErrorKind, Outcome};
use serde::Serialize;
use serde_json::Value;
use tonic::{Code, Status};

use super::json;
use crate::{
    api::json::object::Object,
    convert::{error_from_status, error_to_wire},
};

/// The HTTP status (424) for a write that may or may not have taken effect. HTTP has no status with that meaning, so
/// this uses one that clients treat as a plain error and don't retry automatically.
const UNKNOWN_OUTCOME: StatusCode = StatusCode::FAILED_DEPENDENCY;

/// An error and the HTTP status to return it with.
#[derive(Debug)]
pub(super) struct Problem {
    status: StatusCode,
    error: Error,
    header: Option<Box<(HeaderName, HeaderValue)>>,
    /// The key that made a transaction or an increment fail, if any.
    key: Option<Box<[u8]>>,
}

/// The JSON body of an error response, as defined by RFC 9457.
#[derive(Default, Serialize)]
pub(super) struct Document<'a> {
    title: &'static str,
    status: u16,
    detail: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    current: Option<u64>,
    /// The counter's unchanged value, if an increment violated a bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    /// The key that the error is about. It is serialized as a `key` field, or in base64 as a `key64` field.
    #[serde(flatten)]
    key: Option<Value>,
}

impl Problem {
    /// Creates a 400 error for a request that can never succeed unchanged.
    pub(super) fn invalid(message: impl Into<Cow<'static, str>>) -> Self {
        Error::invalid(message).into()
    }

    /// Creates an error for an invalid request, with the HTTP status `status` instead of the usual 400.
    pub(super) fn refused(status: StatusCode, message: impl Into<Cow<'static, str>>) -> Self {
        Self::invalid(message).with_status(status)
    }

    /// Creates a 405 error whose `Allow` header lists the `allowed` methods.
    pub(super) fn method_not_allowed(allowed: &'static str, advice: &str) -> Self {
        let problem = Self::refused(StatusCode::METHOD_NOT_ALLOWED, format!("this path takes {allowed}; {advice}"));
        Self { header: Some(Box::new((header::ALLOW, HeaderValue::from_static(allowed)))), ..problem }
    }

    /// Converts a failed read's error into an HTTP error. Reads have no side effects, so the outcome is always reported
    /// as "not applied", and the request can be retried.
    pub(super) fn of_read(error: Error) -> Self {
        error.with_outcome(Outcome::NotApplied).into()
    }

    /// Replaces the error's HTTP status.
    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Attaches the key that the error concerns.
    pub(super) fn with_key(self, key: &[u8]) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Replaces the plain-text body of a rejection by the authorization middleware with an RFC 9457 JSON error. Other
    /// responses are returned unchanged.
    pub(super) fn replace_denial_body(mut page: Response) -> Response {
        let Some(refusal) = page.extensions_mut().remove::<Status>() else { return page };
        let error = match refusal.code() {
            Code::Unauthenticated | Code::PermissionDenied => Error::denied(refusal.message().to_owned()),
            _ => error_from_status(&refusal).with_outcome(Outcome::NotApplied),
        };
        let scheme = page.headers_mut().remove(header::WWW_AUTHENTICATE);
        let header = scheme.map(|scheme| Box::new((header::WWW_AUTHENTICATE, scheme)));
        Self { status: page.status(), error, header, key: None }.into_response()
    }

    /// Returns the error's JSON body.
    pub(super) fn document(&self) -> Document<'_> {
        let detail = error_to_wire(&self.error);
        Document {
            kind: Some(detail.kind().as_str_name()),
            outcome: Some(detail.outcome().as_str_name()),
            current: detail.current,
            value: detail.counter,
            retry_after_ms: self.retry_after_ms(),
            key: self.key.as_deref().map(|key| Object::default().bytes("key", Some(key)).into()),
            ..Document::new(self.status, self.error.to_string().into())
        }
    }

    fn retry_after_ms(&self) -> Option<u64> {
        self.error.retry_after_ms().filter(|_| self.error.outcome() == Outcome::NotApplied)
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let status = match error.kind() {
            _ if error.outcome() == Outcome::Unknown => UNKNOWN_OUTCOME,
            _ if error.is_denial() => StatusCode::FORBIDDEN,
            ErrorKind::NotLeader | ErrorKind::StaleEpoch | ErrorKind::NoQuorum => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Overloaded => StatusCode::TOO_MANY_REQUESTS,
            ErrorKind::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
            ErrorKind::Timeout => StatusCode::GATEWAY_TIMEOUT,
            ErrorKind::Conflict => StatusCode::PRECONDITION_FAILED,
            ErrorKind::HistoryLost => StatusCode::GONE,
            ErrorKind::Invalid => StatusCode::BAD_REQUEST,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self { status, error, header: None, key: None }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = self.document().response(self.status);
        let pause = self.retry_after_ms().map(|pause_ms| (header::RETRY_AFTER, pause_ms.div_ceil(1_000).into()));
        response.headers_mut().extend(pause.into_iter().chain(self.header.map(|header| *header)));
        response
    }
}

impl<'a> Document<'a> {
    fn new(status: StatusCode, detail: Cow<'a, str>) -> Self {
        Self {
            title: status.canonical_reason().unwrap_or_default(),
            status: status.as_u16(),
            detail,
            ..Self::default()
        }
    }

    fn response(&self, status: StatusCode) -> Response {
        (status, [(header::CONTENT_TYPE, "application/problem+json")], json::line(self)).into_response()
    }
}

/// Returns the 404 response for an absent key. gRPC doesn't treat an absent key as an error, so the body has no `kind`.
pub(super) fn key_not_found() -> Response {
    let document = Document::new(StatusCode::NOT_FOUND, "the key is absent".into());
    Document { current: Some(0), ..document }.response(StatusCode::NOT_FOUND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_outcome_maps_to_424_and_it_has_no_retry_hint() {
        for kind in ErrorKind::ALL {
            let paused = |error: Error| error.with(|detail| detail.retry_after_ms = Some(1_200));
            let unknown = Problem::from(paused(Error::unknown(kind, "so"))).into_response();
            assert_eq!(
                (unknown.status().as_u16(), unknown.headers().get(header::RETRY_AFTER)),
                (424, None),
                "{kind:?}"
            );
            for refusal in [
                Problem::from(paused(Error::not_applied(kind, "so"))),
                Problem::of_read(paused(Error::unknown(kind, "so"))),
            ] {
                let refusal = refusal.into_response();
                assert_ne!(refusal.status(), UNKNOWN_OUTCOME, "{kind:?}");
                assert_eq!(refusal.headers()[header::RETRY_AFTER], "2");
            }
        }
    }
}
