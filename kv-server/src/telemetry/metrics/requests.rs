//! Metrics for the number, outcome and latency of client requests.
//!
//! Invariant: a request is counted once in the cluster, at the node that the client sent it to. A request is either one
//! operation on a stream, or a unary call including all the work it causes on other nodes. Requests that another node
//! forwards on behalf of its clients are not counted as client requests here. Forwarding streams identify themselves
//! with map version `u64::MAX` in their handshake.
//!
//! Each request updates one histogram, whose handle is created at startup. Calls that gRPC rejects before decoding are
//! not counted, nor are requests that had no response yet when the node stopped.

use std::time::{Duration, Instant};

use kv_core::error::{Cause, Error, ErrorKind, Outcome};
use kv_proto::methods::{Effect, Method};
use prometheus::{Histogram, IntCounter};

use super::registry::{Buckets, Registry, sum_of};

/// Histogram buckets for request latency in seconds, ranging from a response served from memory to the longest that a
/// client should wait.
const BUCKETS: [f64; 17] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

/// The outcome of a client request, as used in metric labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestOutcome {
    /// The request succeeded.
    Ok,
    /// The request was a conditional write whose condition did not hold.
    Conflict,
    /// The request failed and was not executed.
    Refused,
    /// The request failed, but it may have been executed or may still be.
    Unknown,
}

impl RequestOutcome {
    const ALL: [Self; 4] = [Self::Ok, Self::Conflict, Self::Refused, Self::Unknown];

    fn of(error: Option<&Error>) -> Self {
        match error {
            None => Self::Ok,
            Some(error) if error.kind() == ErrorKind::Conflict => Self::Conflict,
            Some(error) if error.outcome() == Outcome::Unknown => Self::Unknown,
            Some(_) => Self::Refused,
        }
    }

    /// Returns the value of the `outcome` metric label for a request of `method`. `conflict` is only used for
    /// conditional writes, and `unknown` only for requests that modify data. All other failures are labelled `refused`.
    fn name(self, method: Method) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Conflict if method.effect() == Effect::ConditionalWrite => "conflict",
            Self::Unknown if method.effect() != Effect::Read => "unknown",
            _ => "refused",
        }
    }
}

/// Metrics for the number, outcome and latency of client requests.
pub(crate) struct RequestMetrics {
    received: IntCounter,
    from_nodes: IntCounter,
    limited: IntCounter,
    /// A failure counter for each error kind, in the order of [`ErrorKind::ALL`]. All are created at startup.
    failed: [IntCounter; ErrorKind::ALL.len()],
    /// Request latency histograms, indexed first by method and then by outcome, in the order of [`Method::ALL`] and
    /// [`RequestOutcome::ALL`]. Combinations that have the same metric labels share one histogram.
    seconds: [[Histogram; RequestOutcome::ALL.len()]; Method::ALL.len()],
}

impl RequestMetrics {
    pub(super) fn new(registry: &Registry) -> Self {
        let help = "Client requests that failed, by kind. A single call whose client stopped waiting counts as \
             Timeout.";
        let failed = registry.counters("kv_requests_failed_total", help, &["kind"]);
        let help = "Time from a client's request to its response, by method and outcome.";
        let seconds = registry.histograms("kv_request_seconds", help, &BUCKETS, &["method", "outcome"]);
        Self {
            received: registry.counter("kv_requests_total", "Client requests accepted."),
            from_nodes: registry.counter(
                "kv_requests_from_nodes_total",
                "Requests that other nodes forwarded. They count in kv_requests_total of the node that the client \
                 contacted.",
            ),
            limited: registry.counter(
                "kv_requests_limited_total",
                "Requests refused because their user was at its limit. They also count as failed, with the kind Overloaded.",
            ),
            failed: ErrorKind::ALL.map(|kind| failed.with_label_values(&[kind.name()])),
            seconds: Method::ALL
                .map(|method| RequestOutcome::ALL.map(|end| seconds.with_label_values(&[method.label(), end.name(method)]))),
        }
    }

    /// Counts `count` received requests, either sent directly by a client or forwarded by another node.
    pub(crate) fn record_received(&self, count: usize, is_from_node: bool) {
        let counter = if is_from_node { &self.from_nodes } else { &self.received };
        counter.inc_by(count as u64);
    }

    /// Records a response to a client, with its latency and its error, if any.
    pub(crate) fn record_response(&self, method: Method, took: Duration, error: Option<&Error>) {
        self.seconds[method as usize][RequestOutcome::of(error) as usize].observe(took.as_secs_f64());
        if let Some(error) = error {
            let kind = ErrorKind::ALL.iter().position(|kind| *kind == error.kind());
            let kind = kind.unwrap_or(ErrorKind::ALL.len() - 1);
            self.failed[kind].inc();
            if error.is(Cause::UserLimit) {
                self.limited.inc();
            }
        }
    }

    /// Returns the combined latency histogram of all executed key-value requests. Methods that block by design, such as
    /// long polls, are excluded.
    pub(super) fn latency_buckets(&self) -> Buckets {
        let is_timed = |method: &Method| {
            method.label() != "other" && !matches!(method, Method::WaitDurable | Method::Snapshot) && !method.is_poll()
        };
        let histograms = Method::ALL.into_iter().filter(is_timed).flat_map(|method| {
            let last =
                if method.effect() == Effect::ConditionalWrite { RequestOutcome::Conflict } else { RequestOutcome::Ok };
            &self.seconds[method as usize][..=last as usize]
        });
        sum_of(&BUCKETS, histograms)
    }

    /// Returns the number of successful requests for `method`.
    pub(crate) fn succeeded(&self, method: Method) -> u64 {
        self.seconds[method as usize][RequestOutcome::Ok as usize].get_sample_count()
    }

    /// Returns the number of successful requests for keys and topics, excluding long polls.
    pub(crate) fn served(&self) -> u64 {
        let is_for_data = |method: &Method| method.label() != "other" && !method.is_poll();
        Method::ALL.into_iter().filter(is_for_data).map(|method| self.succeeded(method)).sum()
    }

    /// Returns the total number of failed requests, excluding failed conditions and redirects.
    pub(super) fn failures(&self) -> u64 {
        let is_usual = |kind| matches!(kind, ErrorKind::Conflict | ErrorKind::NotLeader | ErrorKind::StaleEpoch);
        ErrorKind::ALL
            .into_iter()
            .zip(&self.failed)
            .filter(|(kind, _)| !is_usual(*kind))
            .map(|(_, failed)| failed.get())
            .sum()
    }

    /// Counts a unary call that was rejected without being executed, and returns `error` unchanged.
    pub(crate) fn record_refusal(&self, method: Method, error: Error) -> Error {
        self.record_received(1, false);
        self.record_response(method, Duration::ZERO, Some(&error));
        error
    }

    /// Counts a unary client call, and returns a guard that records its latency and outcome.
    pub(crate) fn call(&self, method: Method) -> Call<'_> {
        self.record_received(1, false);
        Call { requests: self, method, started_at: Instant::now(), is_answered: false }
    }
}

/// A guard that measures an in-flight unary call. If it is dropped before the call finishes, because the client
/// disconnected or the deadline passed, it records a timeout.
pub(crate) struct Call<'a> {
    requests: &'a RequestMetrics,
    method: Method,
    started_at: Instant,
    is_answered: bool,
}

impl Call<'_> {
    /// Records the call's latency and outcome, and returns `result` unchanged.
    pub(crate) fn finish<T>(mut self, result: Result<T, Error>) -> Result<T, Error> {
        self.is_answered = true;
        self.requests.record_response(self.method, self.started_at.elapsed(), result.as_ref().err());
        result
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            let gone = Error::unknown(ErrorKind::Timeout, "the client stopped waiting");
            self.requests.record_response(self.method, self.started_at.elapsed(), Some(&gone));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_proto::v1;

    fn text(work: impl FnOnce(&RequestMetrics)) -> String {
        let registry = Registry::default();
        work(&RequestMetrics::new(&registry));
        registry.text()
    }

    #[test]
    fn every_error_kind_has_a_counter_from_the_start() {
        let text = text(|_| {});
        for kind in (1..).map_while(|number| v1::ErrorKind::try_from(number).ok()) {
            let name = kind.as_str_name().trim_start_matches("ERROR_KIND_").to_lowercase();
            let kind: String =
                name.split('_').map(|word| word.split_at(1)).map(|(first, rest)| first.to_uppercase() + rest).collect();
            assert!(text.contains(&format!("kv_requests_failed_total{{kind=\"{kind}\"}} 0\n")), "{kind}: {text}");
        }
        assert!(text.contains("kv_request_seconds_count{method=\"put\",outcome=\"unknown\"} 0\n"), "{text}");
        assert!(!text.contains("method=\"get\",outcome=\"conflict\""), "labels that can't be are left out: {text}");
    }

    #[test]
    fn a_request_is_counted_once_by_method_and_outcome() {
        let text = text(|requests| {
            requests.record_received(4, false);
            requests.record_received(2, true);
            let took = Duration::from_micros(800);
            requests.record_response(Method::Put, took, None);
            requests.record_response(Method::Put, took, Some(&Error::conflict(kv_core::types::Revision(3))));
            requests.record_response(Method::Get, took, Some(&Error::unknown(ErrorKind::Timeout, "late")));
            requests.record_response(Method::Other, took, Some(&Error::invalid("what?")));
            assert!(requests.call(Method::Delete).finish(Ok::<_, Error>(())).is_ok());
            drop(requests.call(Method::Delete));
        });

        for line in [
            "kv_requests_total 6",
            "kv_requests_from_nodes_total 2",
            "kv_request_seconds_bucket{method=\"put\",outcome=\"ok\",le=\"0.0005\"} 0",
            "kv_request_seconds_bucket{method=\"put\",outcome=\"ok\",le=\"0.001\"} 1",
            "kv_request_seconds_sum{method=\"put\",outcome=\"ok\"} 0.0008",
            "kv_request_seconds_count{method=\"put\",outcome=\"conflict\"} 1",
            "kv_request_seconds_count{method=\"get\",outcome=\"refused\"} 1",
            "kv_request_seconds_count{method=\"other\",outcome=\"refused\"} 1",
            "kv_request_seconds_count{method=\"delete\",outcome=\"ok\"} 1",
            "kv_request_seconds_count{method=\"delete\",outcome=\"unknown\"} 1",
            "kv_requests_failed_total{kind=\"Conflict\"} 1",
            "kv_requests_failed_total{kind=\"Invalid\"} 1",
            "kv_requests_failed_total{kind=\"Timeout\"} 2",
        ] {
            assert!(text.contains(&format!("{line}\n")), "{line} is not in {text}");
        }
    }
}
