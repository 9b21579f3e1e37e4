//! Logs steps of a thread that took too long.

use std::time::{Duration, Instant};

use crate::support::log_rate_limit::LogRateLimit;

/// Logs slow steps of one thread: a turn, a sync, the preparation of a segment. They delay requests and can cause
/// elections.
pub(crate) struct SlowStepLogger {
    threshold: Duration,
    log_limit: LogRateLimit,
}

impl SlowStepLogger {
    /// Logs steps that take at least this long.
    pub(crate) fn new(threshold: Duration) -> Self {
        Self { threshold, log_limit: LogRateLimit::default() }
    }

    /// Returns how long a step took that began at `began`. Logs a slow one, at most one a second.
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
