//! Metrics of encryption and access, by port.

use metrics::{Counter, Gauge};
use prometheus::{GaugeVec, IntCounterVec};

use super::{
    Metrics,
    registry::{Registry, gauge_handle, handle},
};

/// Counters of how a port's connections begin.
pub(crate) struct SocketCounters {
    /// Connections without TLS.
    pub(crate) plain: Counter,
    /// Those of them that are open.
    pub(crate) plain_open: Gauge,
    pub(crate) handshakes_failed: Counter,
}

pub(super) struct Security {
    plain: IntCounterVec,
    plain_open: GaugeVec,
    handshakes_failed: IntCounterVec,
    denied: IntCounterVec,
}

impl Security {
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
            denied: by_port("kv_calls_denied_total", "Calls refused because of their caller, by port."),
        }
    }
}

impl Metrics {
    /// Counts how the connections of a port begin.
    pub(crate) fn sockets(&self, port: &'static str) -> SocketCounters {
        let security = &self.security;
        security.denied.with_label_values(&[port]);
        SocketCounters {
            plain: handle(security.plain.with_label_values(&[port])),
            plain_open: gauge_handle(security.plain_open.with_label_values(&[port])),
            handshakes_failed: handle(security.handshakes_failed.with_label_values(&[port])),
        }
    }

    /// Counts a call that was refused because of its caller.
    pub(crate) fn denied(&self, port: &'static str) {
        self.security.denied.with_label_values(&[port]).inc();
    }
}
