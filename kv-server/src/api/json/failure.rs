//! Errors of JSON calls and streams.

use std::time::Duration;

use kv_client::{ErrorKind, Outcome};
use kv_common::text::millis;
use serde_json::Value;

use super::object::Object;

// JSON-RPC error codes.
pub(crate) const PARSE_ERROR: i32 = -32700;
pub(crate) const INVALID_REQUEST: i32 = -32600;
pub(crate) const METHOD_NOT_FOUND: i32 = -32601;
const INVALID_PARAMS: i32 = -32602;
const SERVER_ERROR: i32 = -32000;

/// The retry delay suggested for an overload when the server can't predict how long it will last.
const RETRY_AFTER: Duration = Duration::from_secs(1);
const QUOTED_BYTES_MAX: usize = 128;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// An error to report to a WebSocket client as a JSON-RPC error object.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) kind: ErrorKind,
    pub(crate) message: String,
    /// Whether the error came from a call to the cluster, rather than from the WebSocket server itself.
    pub(crate) is_from_cluster: bool,
    code: i32,
    pub(crate) outcome: Outcome,
    retry_after: Option<Duration>,
    /// The key's actual revision, if the error is a failed revision precondition. For a transaction, the `key` field
    /// identifies the key.
    current: Option<u64>,
    /// The counter's unchanged value, if an increment violated a bound.
    counter: Option<i64>,
    key: Option<Box<[u8]>>,
}

impl Failure {
    /// Creates an error for a call that had no effect.
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let code = if kind == ErrorKind::Invalid { INVALID_PARAMS } else { SERVER_ERROR };
        let outcome = Outcome::NotApplied;
        Self {
            kind,
            message: message.into(),
            is_from_cluster: false,
            code,
            outcome,
            retry_after: None,
            current: None,
            counter: None,
            key: None,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn denied(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Denied, message)
    }

    pub(crate) fn overloaded(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Overloaded, message).with_retry_after(RETRY_AFTER)
    }

    pub(crate) fn timeout() -> Self {
        Self::new(ErrorKind::Timeout, "the cluster did not respond in time; try again, or set a longer timeout")
    }

    pub(crate) fn with_code(self, code: i32) -> Self {
        Self { code, ..self }
    }

    pub(crate) fn with_outcome(self, outcome: Outcome) -> Self {
        Self { outcome, ..self }
    }

    pub(crate) fn with_retry_after(self, pause: Duration) -> Self {
        Self { retry_after: Some(pause), ..self }
    }

    /// Converts the error to a JSON-RPC error object.
    pub(crate) fn json(&self) -> Value {
        let retry_after = self.retry_after.filter(|_| self.outcome == Outcome::NotApplied);
        let data = Object::default()
            .with("kind", format!("{:?}", self.kind))
            .with("outcome", format!("{:?}", self.outcome))
            .optional("retry_after_ms", retry_after.map(|pause| millis(pause).max(1)))
            .optional("current", self.current.map(|revision| revision.to_string()))
            .optional("value", self.counter.map(|counter| counter.to_string()))
            .bytes("key", self.key.as_deref());
        Object::default().with("code", self.code).with("message", self.message.as_str()).with("data", data).into()
    }
}

impl From<kv_client::Error> for Failure {
    fn from(error: kv_client::Error) -> Self {
        let current = error.current().map_or(0, |revision| revision.0);
        Self {
            is_from_cluster: true,
            outcome: error.outcome(),
            retry_after: error.retry_after(),
            current: (error.kind() == ErrorKind::Conflict && error.counter().is_none()).then_some(current),
            counter: error.counter(),
            key: error.key().map(Into::into),
            ..Self::new(error.kind(), error.message())
        }
    }
}

/// Truncates, escapes and quotes user input for an error message or a log line.
pub(crate) fn quoted(text: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(&text[..text.len().min(QUOTED_BYTES_MAX)]))
}
