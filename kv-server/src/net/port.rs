//! The node's three ports, and how many connections each accepts.
//!
//! Invariant: the ports together use fewer files than the process may open. A log that can't open a file would stop the
//! node.

use std::time::Duration;

use super::limits::eviction::PortLimits;

/// Default limit of client connections. A port also takes at most a fixed share of the files that the process may open:
/// half of them for clients. A full port closes connections without open calls, or refuses new ones: see `eviction.rs`.
pub(crate) const CONNECTIONS_MAX: usize = 10_000;
/// The same for peers, of which each needs up to three, with an eighth of the files.
const PEER_CONNECTIONS_MAX: usize = 4_096;
/// The default for an HTTP port that serves no data.
const PROBE_CONNECTIONS_MAX: usize = 256;
/// One that serves data takes a connection for so many bytes of the memory budget, up to [`CONNECTIONS_MAX`].
const BUDGET_BYTES_PER_HTTP_CONNECTION: usize = 128 * 1024;
/// The HTTP port has a sixteenth of the files, or what the other ports leave of three quarters, less these.
const SPARE_FILES: usize = 256;
/// A connection that makes no call for this long after it was opened is closed.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A connection to the HTTP port is closed after this time without an open call. Only requests for data are calls, so it is
/// also the time limit of every other request with its response.
const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A port of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    /// For clients.
    Clients,
    /// For peers.
    Peers,
    /// For health checks, metrics, and data if the node serves it there.
    Http,
}

impl Port {
    /// The value of the label `port` in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Peers => "peers",
            Self::Http => "http",
        }
    }

    /// Its limits. They leave files to the log, the checkpoints and the other ports.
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

/// The connections that a node is configured to take, and the files that it may open.
#[derive(Clone, Copy)]
pub(crate) struct Capacity {
    pub(crate) clients: usize,
    pub(crate) http: usize,
    pub(crate) files: usize,
}

/// The default limit of connections to the HTTP port.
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
    fn ports_leave_files_to_the_log() {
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
