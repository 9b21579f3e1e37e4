//! Decides which connections to evict when a port is full.
//!
//! Invariant: no client can block a port by holding connections open. To admit a new connection, a full port evicts, in
//! order of preference:
//!
//! 1. the oldest connection that never made a call;
//! 2. the connections that have been idle the longest;
//! 3. if one address holds more than half of the port's connections, those of its connections that have gone longest
//!    without finishing a call, but only for a new connection from a different address.
//!
//! If there is no such connection, the new connection is closed immediately, and its client tries another node.
//!
//! A connection that makes no call soon after it is opened is closed even if the port is not full. This covers
//! incomplete handshakes, endless headers and port scanners. A connection that has made a call may stay idle for as
//! long as it responds to keepalive pings. The HTTP port has no pings, so it also has an idle timeout, and closes a
//! connection that has stopped reading.
//!
//! HTTP/2 connections are sent a GOAWAY first. A call that is being sent at that moment is either served or retried
//! elsewhere, so no call is lost. The connection's permit is released immediately, and the connection has
//! [`CLOSE_TIMEOUT`] to finish. Other connections are aborted immediately, as are HTTP/2 connections if too many are
//! already closing.
//!
//! *Limitation*: clients are distinguished only by IP address. All clients behind one NAT count as one address, and
//! together keep at least half of a port's connections.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use tokio::{sync::Semaphore, time::Instant};

use crate::net::admission::{ConnectionState, WeakList};

/// A full port evicts connections in batches of `1 / EVICTION_DIVISOR` of its connection limit, so that it doesn't have
/// to search for a victim for every new connection. Connections that never made a call are the exception: they are
/// evicted first, one at a time.
const EVICTION_DIVISOR: usize = 256;
/// Interval between sweeps that close connections that were idle for too long, or that didn't make their first call in
/// time.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Grace period for a connection's open calls to finish after a GOAWAY. The connection is then closed.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections per port that may be closing gracefully at the same time. Beyond this limit,
/// connections are aborted instead.
///
/// Closing connections don't count towards the port's connection limit, so their number is also capped at an eighth of
/// that limit.
const CLOSING_MAX: usize = 128;

/// On a port with an idle timeout, a connection is closed once it has read nothing of its response for this long.
const READ_TIMEOUT: Duration = Duration::from_mins(1);

/// The connection limit and timeouts of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PortLimits {
    /// Maximum number of concurrent connections. At the limit, existing connections are evicted or new ones are
    /// rejected.
    pub(crate) connections_max: usize,
    /// Time within which a new connection must make its first call, or it is closed.
    pub(crate) first_call_timeout: Duration,
    /// Maximum idle time between calls before a connection is closed, or `None` for no limit.
    pub(crate) idle_timeout: Option<Duration>,
}

/// Tracks a port's connections, and closes those that time out or must be evicted for new ones.
pub(crate) struct Evictor {
    pub(crate) limits: PortLimits,
    pub(crate) connections: WeakList<ConnectionState>,
    /// Limits the number of connections that are closing gracefully at the same time.
    closing_permits: Arc<Semaphore>,
}

impl Evictor {
    /// Creates an evictor for a port that has no connections yet.
    pub(crate) fn new(limits: PortLimits) -> Arc<Self> {
        let closing_permits = Arc::new(Semaphore::new((limits.connections_max / 8).clamp(1, CLOSING_MAX)));
        Arc::new(Self { limits, connections: WeakList::new(), closing_permits })
    }

    /// Evicts connections to free a slot for a new connection from the address `newcomer`. Returns the number evicted.
    pub(crate) fn evict_for(&self, newcomer: IpAddr) -> usize {
        if let Some(silent) = self.oldest_unused() {
            return self.close_all([&silent]);
        }
        let count = (self.limits.connections_max / EVICTION_DIVISOR).max(1);
        let mut candidates = self.connections.all();
        candidates.retain(|connection| !connection.is_closing());
        let mut idle: Vec<_> = candidates.iter().filter(|connection| connection.is_idle()).collect();
        if !idle.is_empty() {
            idle.sort_by_cached_key(|connection| connection.idle_since());
            return self.close_all(idle.into_iter().take(count));
        }
        let mut by_address: HashMap<IpAddr, usize> = HashMap::new();
        for address in candidates.iter().filter_map(|connection| connection.address) {
            *by_address.entry(address.ip()).or_default() += 1;
        }
        let most = by_address.into_iter().max_by_key(|(_, connections)| *connections);
        let Some((address, _)) =
            most.filter(|(address, count)| *address != newcomer && *count > self.limits.connections_max / 2)
        else {
            return 0;
        };
        candidates.retain(|connection| connection.address.map(|from| from.ip()) == Some(address));
        candidates.sort_by_key(|connection| connection.idle_since());
        self.close_all(candidates.iter().take(count))
    }

    /// Closes the connections that were idle or stalled for too long, or that didn't make their first call in time.
    /// Returns the number closed.
    pub(crate) fn close_unused(&self, now: Instant) -> usize {
        let late = |connection: &Arc<ConnectionState>| {
            let wait =
                if connection.has_called() { self.limits.idle_timeout } else { Some(self.limits.first_call_timeout) };
            let is_unused =
                connection.is_idle() && wait.is_some_and(|wait| now.duration_since(connection.idle_since()) >= wait);
            let is_stalled = self.limits.idle_timeout.is_some() && connection.stalled_for() >= READ_TIMEOUT;
            (is_unused || is_stalled) && !connection.is_closing()
        };
        self.close_all(self.connections.all().iter().filter(|connection| late(connection)))
    }

    /// Returns the oldest connection that never made a call and is not closing.
    pub(crate) fn oldest_unused(&self) -> Option<Arc<ConnectionState>> {
        self.connections.find(|connection| !connection.has_called() && !connection.is_closing())
    }

    /// Closes the given connections, gracefully where possible, and returns how many there were.
    fn close_all<'a>(&self, connections: impl IntoIterator<Item = &'a Arc<ConnectionState>>) -> usize {
        let each = connections.into_iter().map(|connection| {
            let closing_permit =
                connection.speaks_http2().then(|| Arc::clone(&self.closing_permits).try_acquire_owned());
            match closing_permit {
                Some(Ok(permit)) => {
                    connection.set_permit(Some(permit));
                    connection.close();
                }
                _ => connection.abort(),
            }
        });
        each.count()
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::net::admission::{PortMemory, UNREAD_BYTES_MAX};
    use crate::telemetry::metrics::UnreadCounters;

    const WAIT: Duration = Duration::from_secs(20);

    fn evictor(connections_max: usize) -> (Arc<Evictor>, Arc<PortMemory>) {
        let memory = PortMemory::new(UNREAD_BYTES_MAX, UnreadCounters::unregistered());
        (Evictor::new(PortLimits { connections_max, first_call_timeout: WAIT, idle_timeout: None }), memory)
    }

    fn add(evictor: &(Arc<Evictor>, Arc<PortMemory>), host: u8) -> Arc<ConnectionState> {
        let connection = ConnectionState::open(&evictor.1, Some(SocketAddr::from(([10, 0, 0, host], 1))));
        evictor.0.connections.add(&connection);
        connection
    }

    fn newcomer(host: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, host])
    }

    #[test]
    fn unused_connections_are_evicted_first_and_idle_ones_next() {
        let evictor = evictor(4);
        let old = add(&evictor, 1);
        let young = add(&evictor, 1);
        let used = add(&evictor, 1);
        let busy = add(&evictor, 1);
        drop(used.call(0));
        let call = busy.call(0);
        let cut = || [&old, &young, &used, &busy].map(|connection| connection.is_aborted());
        assert_eq!(evictor.0.evict_for(newcomer(2)), 1);
        assert_eq!(cut(), [true, false, false, false]);
        assert_eq!(evictor.0.evict_for(newcomer(2)), 1);
        assert_eq!(cut(), [true, true, false, false]);
        assert_eq!(evictor.0.evict_for(newcomer(2)), 1);
        assert_eq!(cut(), [true, true, true, false]);
        assert_eq!(evictor.0.evict_for(newcomer(2)), 0, "one busy connection of four is not too many of one address");
        drop(call);
        assert_eq!(evictor.0.evict_for(newcomer(2)), 1);
        assert_eq!(cut(), [true; 4]);
    }

    #[test]
    fn an_http2_connection_closes_gracefully_and_frees_its_permit_immediately() {
        let evictor = evictor(2);
        let port = Arc::new(Semaphore::new(2));
        let used = [add(&evictor, 1), add(&evictor, 1)];
        for connection in &used {
            connection.set_speaks_http2();
            connection.set_permit(Arc::clone(&port).try_acquire_owned().ok());
            drop(connection.call(0));
        }
        assert_eq!((port.available_permits(), evictor.0.evict_for(newcomer(2)), port.available_permits()), (0, 1, 1));
        assert!(used[0].is_closing());
        assert!(!used[0].is_aborted());
        assert!(!used[1].is_closing());
        // A port this small allows only one gracefully closing connection. The next one is aborted, and its permit is
        // only released once it is dropped.
        assert_eq!((evictor.0.evict_for(newcomer(2)), port.available_permits()), (1, 1));
        assert!(used[1].is_aborted());
    }

    #[test]
    fn an_address_with_more_than_half_of_a_port_is_evicted_for_others_only() {
        let evictor = evictor(4);
        let greedy: Vec<_> = (0..3).map(|_| add(&evictor, 1)).collect();
        let other = add(&evictor, 2);
        let _calls: Vec<_> = greedy.iter().chain([&other]).map(|connection| connection.call(0)).collect();
        assert_eq!(evictor.0.evict_for(newcomer(1)), 0);
        assert_eq!(evictor.0.evict_for(newcomer(3)), 1);
        assert_eq!(greedy.iter().filter(|connection| connection.is_aborted()).count(), 1);
        assert!(!other.is_aborted());
        assert_eq!(evictor.0.evict_for(newcomer(3)), 0, "what is left of it is half");
    }

    #[test]
    fn a_connection_without_a_call_is_closed_in_time() {
        let evictor = evictor(4);
        let asks = add(&evictor, 1);
        let silent = add(&evictor, 1);
        let call = asks.call(0);
        drop(call);
        let due = silent.idle_since() + WAIT;
        assert_eq!(evictor.0.close_unused(due - Duration::from_micros(1)), 0);
        assert_eq!((evictor.0.close_unused(due), evictor.0.close_unused(due)), (1, 0));
        assert!(silent.is_aborted());
        assert!(!asks.is_aborted());
    }

    #[test]
    fn the_idle_timeout_counts_from_the_last_call_and_ignores_open_calls() {
        let limits = PortLimits { connections_max: 4, first_call_timeout: WAIT, idle_timeout: Some(2 * WAIT) };
        let evictor = (Evictor::new(limits), evictor(4).1);
        let idle = add(&evictor, 1);
        let busy = add(&evictor, 1);
        let _open = busy.call(0);
        drop(idle.call(0));
        let due = idle.idle_since() + 2 * WAIT;
        assert_eq!(evictor.0.close_unused(due - Duration::from_micros(1)), 0);
        assert_eq!((evictor.0.close_unused(due), evictor.0.close_unused(due + 100 * WAIT)), (1, 0));
        assert!(idle.is_aborted());
        assert!(!busy.is_aborted());
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_may_take_any_time_as_long_as_its_client_keeps_reading() {
        let limits = PortLimits { connections_max: 4, first_call_timeout: WAIT, idle_timeout: Some(WAIT) };
        let evictor = (Evictor::new(limits), evictor(4).1);
        let [slow, stalled] = [add(&evictor, 1), add(&evictor, 1)];
        let unsent = [&slow, &stalled].map(|connection| connection.call(0).hold(vec![0; 100_000].into()));
        for _ in 0..5 {
            tokio::time::advance(READ_TIMEOUT / 2).await;
            slow.record_sent(1_000);
            evictor.0.close_unused(Instant::now());
        }
        drop(unsent);
        evictor.0.close_unused(Instant::now());
        assert_eq!((slow.is_aborted(), stalled.is_aborted()), (false, true));
    }
}
