//! Logs requests that took too long.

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
