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
/// The same for the HTTP port, with a sixteenth of the files.
const HTTP_CONNECTIONS_MAX: usize = 256;
/// A connection that makes no call for this long after it was opened is closed.
const FIRST_CALL_WAIT: Duration = Duration::from_secs(20);
/// A connection to the HTTP port is closed after this time without an open call. Only requests for data are calls, so it is
/// also the time limit of every other request with its response.
const HTTP_WAIT: Duration = Duration::from_secs(10);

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

    /// The limits, if the process may open so many files. Most of them are left to the log, the checkpoints and the
    /// other ports.
    pub(super) fn limits(self, client_connections_max: usize, files_max: usize) -> PortLimits {
        let (connections_max, share, first_call_wait) = match self {
            Self::Clients => (client_connections_max, 2, FIRST_CALL_WAIT),
            Self::Peers => (PEER_CONNECTIONS_MAX, 8, FIRST_CALL_WAIT),
            Self::Http => (HTTP_CONNECTIONS_MAX, 16, HTTP_WAIT),
        };
        let idle_wait = (self == Self::Http).then_some(HTTP_WAIT);
        PortLimits { connections_max: connections_max.min(files_max / share).max(1), first_call_wait, idle_wait }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_leave_files_to_the_log() {
        let connections = |files_max| {
            [Port::Clients, Port::Peers, Port::Http].map(|port| port.limits(CONNECTIONS_MAX, files_max).connections_max)
        };
        assert_eq!(connections(1_000_000), [10_000, 4_096, 256]);
        assert_eq!(connections(1_024), [512, 128, 64]);
        assert_eq!(connections(1), [1, 1, 1]);
    }
}
