//! Logs requests and steps of a thread that took too long.

use std::time::{Duration, Instant};

use kv_core::types::Time;

use crate::{
    node::event_loop::pending_requests::Pending, support::log_rate_limit::LogRateLimit, telemetry::metrics::Method,
};

/// Requests that take longer are logged.
const SLOW_MICROS: u64 = 1_000_000;

/// Logs slow requests, at most one a second.
#[derive(Default)]
pub(crate) struct SlowRequests {
    log_limit: LogRateLimit,
}

impl SlowRequests {
    /// Called when a request is answered.
    pub(crate) fn answered(&self, pending: &Pending, now: Time, succeeded: bool) {
        let took = now.micros_since(pending.since);
        // Waiting for durability or for changes is expected to take long.
        if took < SLOW_MICROS || matches!(pending.method, Method::WaitDurable | Method::Changes) {
            return;
        }
        let Some(unnamed) = self.log_limit.check() else { return };
        let (what, shard, took_ms) = (pending.method.label(), pending.shard, took / 1_000);
        tracing::warn!(what, %shard, took_ms, succeeded, unnamed, "a request was slow");
    }
}

/// Logs slow steps of one thread: a turn, a sync, the preparation of a segment. They delay requests and can cause
/// elections.
pub(crate) struct SlowSteps {
    slow: Duration,
    log_limit: LogRateLimit,
}

impl SlowSteps {
    /// Logs steps that take at least this long.
    pub(crate) fn new(slow: Duration) -> Self {
        Self { slow, log_limit: LogRateLimit::default() }
    }

    /// Returns how long a step took that began at `began`. Logs a slow one, at most one a second.
    pub(crate) fn took(&self, what: &'static str, began: Instant) -> Duration {
        let took = began.elapsed();
        if took >= self.slow
            && let Some(unnamed) = self.log_limit.check()
        {
            tracing::warn!(what, took_ms = took.as_millis() as u64, unnamed, "a step was slow");
        }
        took
    }
}
