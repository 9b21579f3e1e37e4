//! Per-port metrics for TLS and access control.

use prometheus::{Gauge, GaugeVec, IntCounter, IntCounterVec};

use super::registry::Registry;

/// One port's metrics for plaintext connections and failed TLS handshakes.
pub(crate) struct SocketCounters {
    /// Counts the connections that were accepted without TLS.
    pub(crate) plain: IntCounter,
    /// Number of currently open connections without TLS.
    pub(crate) plain_open: Gauge,
    pub(crate) handshakes_failed: IntCounter,
}

pub(super) struct SecurityMetrics {
    plain: IntCounterVec,
    plain_open: GaugeVec,
    handshakes_failed: IntCounterVec,
    pub(super) denied: IntCounterVec,
}

impl SecurityMetrics {
    pub(super) fn new(registry: &Registry) -> Self {
        let by_port = |name, help| registry.counters(name, help, &["port"]);
        Self {
            plain: by_port("kv_connections_plain_total", "Connections that came without TLS, by port."),
            plain_open: registry.gauges(
                "kv_connections_plain_open",
                "Open connections without TLS, by port.",
                &["port"],
            ),
            handshakes_failed: by_port("kv_tls_handshakes_failed_total", "TLS handshakes that failed, by port."),
            denied: by_port(
                "kv_calls_denied_total",
                "Calls denied because of the caller's credentials or rights, by port.",
            ),
        }
    }

    /// Returns the metrics for plaintext connections and failed TLS handshakes on `port`. Also initializes the port's
    /// counter of denied calls, so that it appears in scrapes.
    pub(super) fn sockets(&self, port: &'static str) -> SocketCounters {
        self.denied.with_label_values(&[port]);
        SocketCounters {
            plain: self.plain.with_label_values(&[port]),
            plain_open: self.plain_open.with_label_values(&[port]),
            handshakes_failed: self.handshakes_failed.with_label_values(&[port]),
        }
    }
}
