//! Accepts connections, limits their number and configures their sockets.
//!
//! An `accept` error never terminates the loop, since a server that stops accepting is permanently down. A full port
//! evicts connections as described in `eviction.rs`, handling one new connection at a time. Every socket gets
//! `TCP_NODELAY`, without which a single small message is delayed by 40 ms.

use std::{
    io,
    net::{SocketAddr, TcpListener as StdListener},
    os::fd::OwnedFd,
    sync::{Arc, Weak},
    time::Duration,
};

use prometheus::IntCounter;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    net::{
        accept::{connection::Connection, socket::SocketAcceptor},
        admission::{ConnectionState, PortMemory, UNREAD_BYTES_MAX},
        limits::{
            eviction::{Evictor, PortLimits, SWEEP_INTERVAL},
            rate_limit::RateLimiter,
        },
        port::Port,
        tls::NodeTls,
    },
    support::{
        log_rate_limit::LogRateLimit,
        stop::{Failure, Trouble, config_error},
    },
    telemetry::metrics::{Metrics, PortCounters},
};

/// How long a new connection to a full port waits for an evicted connection to free its slot. After this timeout, the
/// new connection is closed.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between evictions on a port. This bounds the cost of clients that reconnect as soon as they are
/// evicted. In the meantime, new connections wait in the kernel's accept queue.
const EVICTION_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// Maximum grace period for a new connection to a full HTTP port. The connection isn't evicted during this time, so
/// that it can send its request and get an HTTP response. Other new connections wait in the kernel's accept queue in
/// the meantime.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(3);
/// Minimum listen backlog. A port's backlog is half of its connection limit, clamped between this value and
/// `BACKLOG_MAX`. It must be long enough for the bursts from connection pools, but short enough not to delay health
/// checks during a connection flood.
const BACKLOG_MIN: usize = 128;
const BACKLOG_MAX: usize = 1_024;
/// Delay before retrying after an `accept` error, which most likely means that the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum number of bytes that a client's socket buffers in the kernel without having sent them.
#[cfg(target_os = "linux")]
const KERNEL_UNSENT_BYTES_MAX: u32 = 64 * 1024;

/// A TCP listener that limits the number of concurrent connections on its port.
pub(crate) struct PortListener {
    listener: TcpListener,
    permits: Arc<Semaphore>,
    evictor: Arc<Evictor>,
    /// The earliest time at which the next connection may be evicted.
    next_eviction: Instant,
    errors: LogRateLimit,
    full: LogRateLimit,
    memory: Arc<PortMemory>,
    counts: PortCounters,
    acceptor: Arc<SocketAcceptor>,
    port: Port,
}

impl PortListener {
    /// Starts accepting connections on a bound socket. Must be called from within a Tokio runtime.
    ///
    /// `client_memory` is the memory budget that the client and HTTP ports share. The peer port gets a separate budget,
    /// so that client load can't cause a peer connection to be closed.
    pub(crate) fn open(
        port: Port,
        listener: StdListener,
        limits: PortLimits,
        client_memory: &Arc<PortMemory>,
        tls: Option<Arc<NodeTls>>,
        metrics: &Metrics,
    ) -> io::Result<Self> {
        let memory = match port {
            Port::Clients | Port::Http => Arc::clone(client_memory),
            Port::Peers => PortMemory::new(UNREAD_BYTES_MAX, metrics.unread_closed()),
        };
        let acceptor = SocketAcceptor::new(port, tls, metrics.sockets(port.name()));
        let counts = metrics.port(port.name());

        let listener = listen(listener, (limits.connections_max / 2).clamp(BACKLOG_MIN, BACKLOG_MAX) as u32)?;

        let permits = Arc::new(Semaphore::new(limits.connections_max));
        let evictor = Evictor::new(limits);
        tokio::spawn(sweep(Arc::downgrade(&evictor), counts.evicted.clone()));

        let errors = LogRateLimit::default();
        let full = LogRateLimit::default();
        let next_eviction = Instant::now();
        Ok(Self { listener, permits, evictor, next_eviction, errors, full, memory, counts, acceptor, port })
    }

    /// Returns the maximum number of concurrent connections on this port.
    pub(crate) fn connections_max(&self) -> usize {
        self.evictor.limits.connections_max
    }

    /// Waits for the next connection that is admitted, and returns it with its remote address.
    pub(crate) async fn accept_next(&mut self) -> (Connection, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, from)) => {
                    if let Some(connection) = self.admit(stream, from).await {
                        return (connection, from);
                    }
                }
                Err(error) => {
                    if let Some(unsaid) = self.errors.check() {
                        tracing::warn!(
                            %error, unsaid,
                            "can't accept a connection; if too many files are open, raise the limit (ulimit -n)"
                        );
                    }
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Admits a new connection if the port has a free slot or can evict another connection. Otherwise closes it and
    /// returns `None`.
    async fn admit(&mut self, stream: TcpStream, from: SocketAddr) -> Option<Connection> {
        let Some(permit) = self.permit(from).await else {
            self.counts.refused.inc();
            if let Some(unsaid) = self.full.check() {
                tracing::warn!(
                    %from, unsaid,
                    "rejected a new connection: the port is at its connection limit, and none is idle"
                );
            }
            return None;
        };
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, %from, "can't set TCP_NODELAY on a connection");
            return None;
        }
        if self.port != Port::Peers {
            limit_kernel_buffer(&stream);
        }
        let state = ConnectionState::open(&self.memory, Some(from));
        state.set_permit(Some(permit));
        self.evictor.connections.add(&state);
        let rate_limiter =
            (self.port != Port::Http).then(|| RateLimiter::new(Arc::clone(&state), self.counts.slowed.clone()));
        Some(Connection::new(self.acceptor.socket(stream, &state), state, rate_limiter))
    }

    async fn permit(&mut self, from: SocketAddr) -> Option<OwnedSemaphorePermit> {
        let is_full = || self.permits.available_permits() == 0;
        if is_full() {
            sleep_until(self.next_eviction).await;
        }

        // HTTP clients don't retry a write whose connection was closed, so give a connection time to send its request
        // and finish.
        while is_full()
            && let Some(due) = self.first_request_deadline()
        {
            if let Ok(permit) = timeout_at(due, Arc::clone(&self.permits).acquire_owned()).await {
                return permit.ok();
            }
        }
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            return Some(permit);
        }

        self.next_eviction = Instant::now() + EVICTION_INTERVAL_MIN;
        let leaving = self.evictor.evict_for(from.ip());
        if leaving == 0 {
            return None;
        }
        self.counts.evicted.inc_by(leaving as u64);
        let permit = Arc::clone(&self.permits).acquire_owned();
        tokio::time::timeout(EVICTION_TIMEOUT, permit).await.ok()?.ok()
    }

    /// Returns when the grace period ends for the HTTP port's oldest connection that has not sent a request yet. After
    /// that, the connection may be evicted.
    ///
    /// Returns `None` if this isn't the HTTP port, there is no such connection, or its grace period is already over.
    fn first_request_deadline(&self) -> Option<Instant> {
        if self.port != Port::Http {
            return None;
        }

        // Evicting every connection of the port takes this long anyway, so the wait doesn't slow evictions down during
        // a flood.
        let wait = (EVICTION_INTERVAL_MIN * self.connections_max() as u32).min(REQUEST_WAIT_MAX);
        let due = self.evictor.oldest_unused()?.idle_since() + wait;
        (due > Instant::now()).then_some(due)
    }
}

/// Periodically closes unused and idle connections, until the port is closed.
async fn sweep(evictor: Weak<Evictor>, left: IntCounter) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Some(evictor) = evictor.upgrade() else { return };
        left.inc_by(evictor.close_unused(Instant::now()) as u64);
    }
}

/// Converts a bound socket into a Tokio listener with the given listen backlog.
pub(crate) fn listen(bound: StdListener, backlog: u32) -> io::Result<TcpListener> {
    bound.set_nonblocking(true)?;
    // Calling `listen` again only changes the backlog.
    TcpSocket::from_std_stream(OwnedFd::from(bound).into()).listen(backlog)
}

/// Makes `stream` writable whenever its client has read a little (`TCP_NOTSENT_LOWAT`).
///
/// Linux otherwise waits until a third of the send buffer is free, which can be over a megabyte. A slow reader would
/// look stalled for all that time. Bytes in flight are not limited, so a distant client keeps its throughput.
pub(crate) fn limit_kernel_buffer(stream: &TcpStream) {
    // A connection also works without the option.
    #[cfg(target_os = "linux")]
    let _set = socket2::SockRef::from(stream).set_tcp_notsent_lowat(KERNEL_UNSENT_BYTES_MAX);
    #[cfg(not(target_os = "linux"))]
    let _unsupported = stream;
}

impl axum::serve::Listener for PortListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.accept_next().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Binds a TCP listener to `address`. Fails for a non-loopback address unless `may_be_public` is set. `what` names the
/// port in error messages.
pub(crate) fn bind(what: &str, address: &str, may_be_public: bool) -> Result<StdListener, Failure> {
    let listener = StdListener::bind(address).map_err(|error| {
        let (trouble, hint) = match error.kind() {
            io::ErrorKind::AddrInUse => {
                (Trouble::Address, "; stop the process that uses it, or choose another address")
            }
            io::ErrorKind::InvalidInput => (Trouble::Configuration, "; an address must be host:port"),
            io::ErrorKind::AddrNotAvailable if !matches!(what, "peers" | "clients") => {
                (Trouble::Address, "; it is not an address of this machine: choose one that is")
            }
            io::ErrorKind::AddrNotAvailable => {
                (Trouble::Address, "; it is not an address of this machine: --peer-listen and --client say where to listen, --peer and \
                 --client-address what others are told")
            }
            io::ErrorKind::PermissionDenied => {
                (Trouble::Address, "; ports below 1024 need privileges: choose a higher one")
            }
            // Name resolution errors have no dedicated `ErrorKind`.
            _ if address.parse::<SocketAddr>().is_err() => (
                Trouble::Address,
                "; if the host is a name, it must be one that this machine can resolve: check it, or give the address itself",
            ),
            _ => (Trouble::Address, ""),
        };
        Failure::new(trouble, format!("can't listen on {address} for {what}: {error}{hint}"))
    })?;

    let local = listener.local_addr().map_err(|error| Failure::new(Trouble::Address, error.to_string()))?;
    if !may_be_public && !local.ip().is_loopback() {
        return Err(config_error(format!(
            "{address} ({what}) can be reached from other machines, and connections need not be encrypted; listen on \
             127.0.0.1, require TLS with --tls-cert, or pass --insecure if the network is trusted"
        )));
    }
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_kernel_hides_little_of_what_a_client_has_not_read() {
        use futures_util::FutureExt;
        use tokio::io::AsyncWriteExt;

        for port in [Port::Clients, Port::Http] {
            let bound = bind("clients", "127.0.0.1:0", false).unwrap();
            let client = TcpSocket::new_v4().unwrap();
            client.set_recv_buffer_size(64 * 1024).unwrap();
            let _client = client.connect(bound.local_addr().unwrap()).await.unwrap();
            let metrics = Metrics::new();
            let memory = PortMemory::new(UNREAD_BYTES_MAX, metrics.unread_closed());
            let limits =
                PortLimits { connections_max: 1, first_call_timeout: Duration::from_mins(1), idle_timeout: None };
            let mut listener = PortListener::open(port, bound, limits, &memory, None, &metrics).unwrap();
            let (mut connection, _) = listener.accept_next().await;

            let chunk = vec![0; 64 * 1024];
            let mut accepted = connection.write(&chunk).await.unwrap();
            while let Some(written) = connection.write(&chunk).now_or_never() {
                accepted += written.unwrap();
            }
            assert!(accepted < 512 * 1024, "the kernel accepted {accepted} bytes");
        }
    }

    #[test]
    fn other_machines_can_connect_only_with_insecure() {
        let refused = bind("clients", "0.0.0.0:0", false).unwrap_err();
        assert_eq!(refused.trouble, Trouble::Configuration);
        assert!(refused.message.contains("--insecure"), "{refused}");
        assert!(bind("clients", "0.0.0.0:0", true).is_ok());
        let first = bind("clients", "127.0.0.1:0", false).unwrap();
        let in_use = bind("clients", &first.local_addr().unwrap().to_string(), false).unwrap_err();
        assert_eq!(in_use.trouble, Trouble::Address);
        // 192.0.2.1 is reserved for documentation, so no machine has it. The host name below is too long for a DNS
        // lookup.
        let elsewhere = bind("clients", "192.0.2.1:0", true).unwrap_err();
        assert!(elsewhere.message.contains("not an address of this machine"), "{elsewhere}");
        let unknown = bind("clients", &format!("{}:0", "x".repeat(64)), true).unwrap_err();
        assert_eq!(unknown.trouble, Trouble::Address);
        assert!(unknown.message.contains("can resolve"), "{unknown}");
    }
}
