//! The tracing span of a call, and the debug events about its attempts.
//!
//! Invariant: nothing here records a key, a value or an error message. Keys may be secrets such as session ids, and
//! error messages may quote keys.
//!
//! Each span field is recorded once, when the call ends, because some subscribers print every value that a field had.
//! Events don't depend on the span's fields, because the Python package's subscriber ignores spans.

use std::fmt::Debug;

use kv_core::{
    error::ErrorKind as CoreKind,
    types::{NodeId, ShardId},
};
use tracing::{
    Instrument, Level, Span, debug,
    field::{self, Empty},
};

use super::{Failure, PlannedAttempt};
use crate::{
    model::error::{ErrorKind, Outcome, Result},
    net::topology::routing::Routing,
};

const TARGET: &str = "kv_client";
const SPAN_NAME: &str = "kv";

/// Creates the span that covers a call and all its retries. `operation` is only evaluated if the span is enabled.
pub(crate) fn span(operation: impl FnOnce() -> &'static str) -> Span {
    tracing::debug_span!(
        target: TARGET,
        SPAN_NAME,
        operation = operation(),
        shard = Empty,
        node = Empty,
        attempts = Empty,
        error = Empty,
        outcome = Empty,
    )
}

/// Runs `call` in `span`. If the call fails or is cancelled, records that on the span and logs an event.
pub(crate) async fn traced<T>(
    span: Span,
    operation: &'static str,
    outcome_if_cancelled: Outcome,
    call: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut report = FailureReport { span: span.clone(), operation, failure: Some((None, outcome_if_cancelled)) };
    let result = call.instrument(span).await;
    report.failure = result.as_ref().err().map(|error| (Some(error.kind()), error.outcome()));
    drop(report);
    result
}

/// Reports a call's failure when it is dropped, which also happens if the caller cancels the call.
struct FailureReport {
    span: Span,
    operation: &'static str,
    /// The error kind and outcome, or `None` if the call succeeded. A cancelled call has no error kind.
    failure: Option<(Option<ErrorKind>, Outcome)>,
}

impl Drop for FailureReport {
    fn drop(&mut self) {
        let Some((kind, outcome)) = self.failure else { return };
        let error: &dyn Debug = match &kind {
            Some(kind) => kind,
            None => &Cancelled,
        };
        self.span.in_scope(|| debug!(target: TARGET, operation = self.operation, ?error, ?outcome, "a call failed"));
        self.span.record("error", field::debug(error)).record("outcome", field::debug(outcome));
    }
}

/// The value of the `error` field for a call whose future was dropped.
#[derive(Debug)]
struct Cancelled;

/// Tracks the attempts of one call. Dropping it records their number and the last target on the call's span.
pub(super) struct Trace {
    span: Span,
    attempts: u32,
    target: Option<(ShardId, NodeId)>,
}

impl Trace {
    /// Starts tracking the call in the current span. Returns `None` if debug events are disabled.
    pub(super) fn start() -> Option<Box<Self>> {
        tracing::enabled!(target: TARGET, Level::DEBUG).then(|| {
            // A background request has no span of its own, and must not overwrite the fields of an application's span.
            let span = Span::current();
            let is_own = span.metadata().is_some_and(|span| span.target() == TARGET && span.name() == SPAN_NAME);
            Box::new(Self { span: if is_own { span } else { Span::none() }, attempts: 0, target: None })
        })
    }

    #[cold]
    pub(super) fn record_attempt(&mut self, planned: &PlannedAttempt) {
        self.attempts += 1;
        self.target = Some((planned.shard, planned.node));
    }

    /// Logs why the latest attempt failed.
    #[cold]
    pub(super) fn record_failure(&self, failure: &Failure) {
        let Some((shard, node)) = self.target else { return };
        let reason = match failure {
            // This is an answer to the call, not a fault.
            Failure::Refused(error) if error.kind() == CoreKind::Conflict => return,
            Failure::Refused(error) if error.is_denial() => "Denied",
            Failure::Refused(error) => &format!("{:?}", error.kind()),
            Failure::LocalBackpressure(_) | Failure::TooManyWaits => "QueueFull",
            Failure::NodeDown => "Unreachable",
            Failure::NotSent | Failure::NewStream => "NotSent",
            Failure::ConnectionLost => "ConnectionLost",
            Failure::NoAnswer => "NoResponse",
        };
        let _entered = self.span.enter();
        debug!(target: TARGET, shard = shard.0, node = node.0, attempt = self.attempts, %reason, "an attempt failed");
    }

    /// Records that the shard's leader served the latest attempt, and logs an event if the leader has changed.
    #[cold]
    pub(super) fn record_leader(&self, routing: &Routing) {
        let Some((shard, node)) = self.target else { return };
        if let Some(previous) = routing.replace_traced_leader(shard, node).filter(|previous| *previous != node) {
            let _entered = self.span.enter();
            debug!(target: TARGET, shard = shard.0, node = node.0, previous = previous.0, "a shard has a new leader");
        }
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        if let Some((shard, node)) = self.target {
            self.span.record("shard", shard.0).record("node", node.0);
        }
        self.span.record("attempts", self.attempts);
    }
}
