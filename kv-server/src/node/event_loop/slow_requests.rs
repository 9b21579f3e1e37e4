//! Records and logs slow requests.

use kv_core::types::Time;
use kv_proto::v1;

use crate::{
    node::event_loop::pending_requests::PendingRequest,
    support::{clock, log_rate_limit::LogRateLimit},
    telemetry::{metrics::Method, vitals::Vitals},
};

/// Requests that take at least this many microseconds are recorded as slow in the node's statistics (vitals).
const SLOW_MICROS: u64 = 100_000;
/// Requests that take at least this many microseconds are also logged as a warning.
const LOGGED_MICROS: u64 = 1_000_000;

/// Records and logs slow requests, at most one per second.
#[derive(Default)]
pub(crate) struct SlowRequests {
    log_limit: LogRateLimit,
    vitals_limit: LogRateLimit,
}

impl SlowRequests {
    /// Records a completed request if it was slow. Called for every response.
    pub(crate) fn record(&self, pending: &PendingRequest, now: Time, succeeded: bool, vitals: &Vitals) {
        let took = now.micros_since(pending.since);
        // Waiting for durability, a snapshot cut or changes is expected to be slow.
        if took < SLOW_MICROS
            || matches!(pending.method, Method::WaitDurable | Method::Snapshot)
            || pending.method.is_poll()
        {
            return;
        }
        let what = pending.method.label();
        let shard = pending.shard;
        let took_ms = took / 1_000;
        let logged = (took >= LOGGED_MICROS).then(|| self.log_limit.check()).flatten();
        if let Some(unnamed) = logged {
            tracing::warn!(what, %shard, took_ms, succeeded, unnamed, "a request was slow");
        }
        // Always record a logged request in the statistics too, so that the two are consistent.
        if self.vitals_limit.check().or(logged).is_some() {
            let seconds = clock::seconds();
            let method = what.to_owned();
            vitals.record_slow(v1::SlowOperation { seconds, method, shard: shard.0, took_ms, succeeded });
        }
    }
}
