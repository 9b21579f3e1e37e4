//! Logs operations that take too long.

use std::time::{Duration, Instant};

use crate::support::log_rate_limit::LogRateLimit;

/// Logs slow operations on one thread, such as an event loop turn, a WAL sync or the preparation of a WAL segment.
/// These delay requests and can trigger elections.
pub(crate) struct SlowStepLogger {
    threshold: Duration,
    log_limit: LogRateLimit,
}

impl SlowStepLogger {
    /// Creates a logger for operations that take at least `threshold`.
    pub(crate) fn new(threshold: Duration) -> Self {
        Self { threshold, log_limit: LogRateLimit::default() }
    }

    /// Returns the time elapsed since `began`, and logs a warning about operation `what` if it was slow. Logs at most
    /// once per second.
    pub(crate) fn measure(&self, what: &'static str, began: Instant) -> Duration {
        let took = began.elapsed();
        if took >= self.threshold
            && let Some(unnamed) = self.log_limit.check()
        {
            tracing::warn!(what, took_ms = took.as_millis() as u64, unnamed, "a step was slow");
        }
        took
    }
}
