//! The node's three ports and their connection limits.
//!
//! Invariant: together, the ports use fewer file descriptors than the process's limit, because the node would stop if
//! the WAL could not open a file.

use std::time::Duration;

use super::limits::eviction::PortLimits;

/// Default limit on client connections, further capped at half of the process's open file limit. A full port evicts
/// idle connections or rejects new ones. See `eviction.rs`.
pub(crate) const CONNECTIONS_MAX: usize = 10_000;
/// Maximum number of connections to the peer port, further capped at an eighth of the process's open file limit. Each
/// peer needs up to three.
const PEER_CONNECTIONS_MAX: usize = 4_096;
/// Default connection limit for an HTTP port that does not serve the key-value API.
const PROBE_CONNECTIONS_MAX: usize = 256;
/// By default, an HTTP port that serves the key-value API allows one connection per this many bytes of the memory
/// budget, up to [`CONNECTIONS_MAX`].
const BUDGET_BYTES_PER_HTTP_CONNECTION: usize = 128 * 1024;
/// Number of file descriptors to keep in reserve when capping the HTTP port's configured connection limit. The cap is
/// three quarters of the open file limit, minus the other ports' limits and this reserve, but at least a sixteenth of
/// the open file limit.
const SPARE_FILES: usize = 256;
/// Time within which a new connection must make its first call, or it is closed.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Idle timeout for connections to the HTTP port. Only key-value API requests count as activity, so other requests,
/// such as health checks, must also complete within this time.
const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// One of a node's three listening ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    /// The port for client connections.
    Clients,
    /// The port for connections from other nodes.
    Peers,
    /// The HTTP port, for health checks, metrics and, if enabled, the key-value API.
    Http,
}

impl Port {
    /// Returns the value of the `port` label in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Peers => "peers",
            Self::Http => "http",
        }
    }

    /// Computes this port's connection limit and timeouts, leaving enough file descriptors for the WAL, the checkpoints
    /// and the other ports.
    pub(crate) fn limits(self, capacity: Capacity) -> PortLimits {
        let files = capacity.files;
        let clients = capacity.clients.min(files / 2);
        let peers = PEER_CONNECTIONS_MAX.min(files / 8);
        let unused = (files / 4 * 3).saturating_sub(clients + peers + SPARE_FILES);

        let (connections_max, first_call_timeout) = match self {
            Self::Clients => (clients, FIRST_CALL_TIMEOUT),
            Self::Peers => (peers, FIRST_CALL_TIMEOUT),
            Self::Http => (capacity.http.min(unused.max(files / 16)), HTTP_IDLE_TIMEOUT),
        };
        let idle_timeout = (self == Self::Http).then_some(HTTP_IDLE_TIMEOUT);
        PortLimits { connections_max: connections_max.max(1), first_call_timeout, idle_timeout }
    }
}

/// A node's configured connection limits and its open file limit.
#[derive(Clone, Copy)]
pub(crate) struct Capacity {
    pub(crate) clients: usize,
    pub(crate) http: usize,
    pub(crate) files: usize,
}

/// Returns the default connection limit for the HTTP port.
pub(crate) fn http_connections_default(serves_data: bool, budget_bytes: usize) -> usize {
    if serves_data {
        (budget_bytes / BUDGET_BYTES_PER_HTTP_CONNECTION).min(CONNECTIONS_MAX)
    } else {
        PROBE_CONNECTIONS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_limits_leave_file_descriptors_for_the_wal() {
        let connections = |files| {
            let capacity = Capacity { clients: CONNECTIONS_MAX, http: http_connections_default(true, 2 << 30), files };
            [Port::Clients, Port::Peers, Port::Http].map(|port| port.limits(capacity).connections_max)
        };
        assert_eq!(connections(1_000_000), [10_000, 4_096, 10_000]);
        assert_eq!(connections(32_768), [10_000, 4_096, 10_000]);
        assert_eq!(connections(16_384), [8_192, 2_048, 1_792]);
        assert_eq!(connections(1_024), [512, 128, 64]);
        assert_eq!(connections(1), [1, 1, 1]);
    }
}
