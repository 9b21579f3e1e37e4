//! Notes requests that took too long.

use kv_core::types::Time;
use kv_proto::v1;

use crate::{
    node::event_loop::pending_requests::PendingRequest,
    support::{clock, log_rate_limit::LogRateLimit},
    telemetry::{metrics::Method, vitals::Vitals},
};

/// Requests that take longer go into the vitals.
const SLOW_MICROS: u64 = 100_000;
/// Those that take longer still are logged too.
const LOGGED_MICROS: u64 = 1_000_000;

/// Notes and logs slow requests, at most one a second.
#[derive(Default)]
pub(crate) struct SlowRequests {
    log_limit: LogRateLimit,
    vitals_limit: LogRateLimit,
}

impl SlowRequests {
    /// Called when a request is answered.
    pub(crate) fn record(&self, pending: &PendingRequest, now: Time, succeeded: bool, vitals: &Vitals) {
        let took = now.micros_since(pending.since);
        // Waiting for durability, for a cut or for changes is expected to take long.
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
        // A request that is logged goes into the vitals in any case, so that the two agree.
        if self.vitals_limit.check().or(logged).is_some() {
            let seconds = clock::seconds();
            let method = what.to_owned();
            vitals.record_slow(v1::SlowOperation { seconds, method, shard: shard.0, took_ms, succeeded });
        }
    }
}
