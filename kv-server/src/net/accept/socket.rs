//! The byte stream of an accepted connection, decrypted if it uses TLS.
//!
//! The TLS handshake runs in the connection's own task, on the first read or write. A stalled client therefore blocks
//! nobody else, and is closed like any other connection that makes no call. A plaintext client can connect even where
//! TLS is required. `access` then rejects its calls with an error message that the client can read.
//!
//! Each port limits handshakes to about a quarter of the node's time, and rejects a handshake that has been queued for
//! too long.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::future::BoxFuture;
use kv_client::transport::{explain, tls_error};
use prometheus::Gauge;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::Mutex,
    time::{Instant, sleep_until, timeout},
};
use tokio_rustls::TlsAcceptor;

use crate::{
    net::{
        admission::ConnectionState,
        port::Port,
        tls::{Credentials, NodeTls},
    },
    support::{clock, log_rate_limit::LogRateLimit},
    telemetry::metrics::SocketCounters,
};

/// The first byte of a TLS handshake. No plaintext HTTP connection starts with this byte.
const HANDSHAKE_RECORD: u8 = 0x16;
/// Minimum interval between starting two TLS handshakes on a port, so that the event loop gets to run between them.
const HANDSHAKE_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Ratio of the pause before a TLS handshake to the CPU time that the port spent on handshakes since its previous
/// pause. Pausing limits handshakes to about a quarter of the event loop's time, regardless of key type and hardware.
const HANDSHAKE_DELAY_FACTOR: u64 = 4;
/// Maximum delay that the rate limiter imposes before a TLS handshake. Up to this limit, the delay is proportional to
/// the CPU time that the preceding handshakes used.
const HANDSHAKE_DELAY_MAX: Duration = Duration::from_millis(50);
/// Maximum time that a TLS handshake may be queued before it is rejected. Clients time out after 2 s, so with a longer
/// queue the node would only do work for clients that have already left.
const HANDSHAKE_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a TLS handshake on the HTTP port may be queued before it is rejected. HTTP clients wait longer
/// than gRPC clients, and connection pools open many connections concurrently.
const HTTP_HANDSHAKE_QUEUE_TIMEOUT: Duration = Duration::from_secs(8);

/// A bidirectional asynchronous byte stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Sets up the accepted sockets of one port, performing and rate-limiting their TLS handshakes.
pub(crate) struct SocketAcceptor {
    port: Port,
    tls: Option<Arc<NodeTls>>,
    /// The earliest time at which the next TLS handshake may start.
    next: Mutex<Instant>,
    /// CPU time spent on TLS handshakes since the rate limiter last admitted one, in microseconds. It determines how
    /// long the next handshake is delayed.
    spent_micros: AtomicU64,
    counts: SocketCounters,
    failures: LogRateLimit,
    hang_ups: LogRateLimit,
}

/// The socket of an accepted connection, which is either plaintext or TLS. The handshake runs on first use.
pub(crate) struct Socket {
    phase: Phase,
    /// The acceptor to notify if a client attempts a TLS handshake with a node that has no TLS configured. `None` if
    /// the node has TLS, or once the connection's first bytes have been inspected.
    tls_detector: Option<Arc<SocketAcceptor>>,
}

enum Phase {
    Opening(BoxFuture<'static, io::Result<OpenStream>>),
    Open(OpenStream),
    Failed,
}

struct OpenStream {
    stream: Box<dyn Stream>,
    /// For a plaintext connection, the gauge of open plaintext connections, which is decremented on drop.
    plain: Option<Gauge>,
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        if let Some(plain) = &self.plain {
            plain.dec();
        }
    }
}

impl SocketAcceptor {
    /// Creates the socket acceptor for a port. Must be called from within a Tokio runtime.
    pub(crate) fn new(port: Port, tls: Option<Arc<NodeTls>>, counts: SocketCounters) -> Arc<Self> {
        Arc::new(Self {
            port,
            tls,
            next: Mutex::new(Instant::now()),
            spent_micros: AtomicU64::new(0),
            counts,
            failures: LogRateLimit::default(),
            hang_ups: LogRateLimit::default(),
        })
    }

    /// Wraps an accepted TCP stream in a `Socket`. The caller's credentials are stored in `state` before the socket
    /// returns any data.
    pub(crate) fn socket(self: &Arc<Self>, stream: TcpStream, state: &Arc<ConnectionState>) -> Socket {
        let opener = Arc::clone(self);
        let state = Arc::clone(state);
        match self.tls.clone() {
            None => Socket { phase: Phase::Open(self.plain(stream, &state)), tls_detector: Some(opener) },
            Some(tls) => {
                let opening = async move { opener.open(stream, &tls, &state).await };
                Socket { phase: Phase::Opening(Box::pin(opening)), tls_detector: None }
            }
        }
    }

    fn plain(&self, stream: TcpStream, state: &ConnectionState) -> OpenStream {
        state.credentials.get_or_init(|| Credentials::Plain);
        self.counts.plain.inc();
        self.counts.plain_open.inc();
        OpenStream { stream: Box::new(stream), plain: Some(self.counts.plain_open.clone()) }
    }

    async fn open(&self, stream: TcpStream, tls: &NodeTls, state: &ConnectionState) -> io::Result<OpenStream> {
        // Peek, so that the byte stays in the socket for TLS or the plaintext protocol to read.
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [HANDSHAKE_RECORD] {
            return Ok(self.plain(stream, state));
        }

        let wait = if self.port == Port::Http { HTTP_HANDSHAKE_QUEUE_TIMEOUT } else { HANDSHAKE_QUEUE_TIMEOUT };
        if timeout(wait, self.wait_for_handshake_slot()).await.is_err() {
            self.record_failure(state, "too many pending TLS handshakes; clients should reuse their connections");
            return Err(io::ErrorKind::TimedOut.into());
        }

        let keys = tls.keys();
        let config = match self.port {
            Port::Clients => &keys.for_clients,
            Port::Peers => &keys.for_peers,
            Port::Http => &keys.for_http,
        };
        // Box the future, so that a queued connection does not hold the memory for a handshake.
        let mut accepting = Box::pin(TlsAcceptor::from(Arc::clone(config)).accept(stream));
        let accepted = poll_fn(|context| self.timed(|| accepting.as_mut().poll(context))).await;
        let stream = accepted.inspect_err(|error| match tls_error(error) {
            Some(error) => self.record_failure(state, &explain("the caller's certificate", error)),
            None => self.record_hang_up(state),
        })?;

        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        state.credentials.get_or_init(|| self.timed(|| tls.keys().verify_caller(certificates)));
        Ok(OpenStream { stream: Box::new(stream), plain: None })
    }

    /// Waits until the port's rate limit allows another TLS handshake to start.
    async fn wait_for_handshake_slot(&self) {
        let mut next = self.next.lock().await;
        let spent = self.spent_micros.swap(0, Ordering::Relaxed);
        *next += Duration::from_micros(HANDSHAKE_DELAY_FACTOR * spent).min(HANDSHAKE_DELAY_MAX);
        sleep_until(*next).await;
        *next = Instant::now() + HANDSHAKE_INTERVAL_MIN;
    }

    fn timed<T>(&self, step: impl FnOnce() -> T) -> T {
        let before = clock::cpu();
        let result = step();
        self.spent_micros.fetch_add(clock::cpu().saturating_sub(before).as_micros() as u64, Ordering::Relaxed);
        result
    }

    /// Records that the remote end disconnected during the TLS handshake. This is not logged as a warning, because
    /// clients also disconnect after getting their response from another node.
    fn record_hang_up(&self, state: &ConnectionState) {
        self.counts.handshakes_failed.inc();
        if let Some(unsaid) = self.hang_ups.check() {
            let port = self.port.name();
            let from = state.address.map(tracing::field::display);
            tracing::info!(port, from, unsaid, "a caller hung up during the TLS handshake; it may not trust this node");
        }
    }

    fn record_failure(&self, state: &ConnectionState, reason: &str) {
        self.counts.handshakes_failed.inc();
        if let Some(unsaid) = self.failures.check() {
            let from = state.address.map(tracing::field::display);
            tracing::warn!(port = self.port.name(), from, reason, unsaid, "TLS handshake failed");
        }
    }
}

impl Socket {
    /// Drives the TLS handshake to completion if it is still in progress, and then polls the stream with `work`.
    pub(crate) fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        work: impl FnOnce(Pin<&mut dyn Stream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Phase::Opening(opening) = &mut self.phase {
            self.phase = ready!(opening.as_mut().poll(context)).map_or(Phase::Failed, Phase::Open);
        }
        match &mut self.phase {
            Phase::Open(opened) => work(Pin::new(&mut *opened.stream), context),
            _ => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        }
    }

    /// Inspects the first bytes read from a connection, and reports a client that attempts TLS on a node without TLS.
    pub(crate) fn detect_unexpected_tls(&mut self, bytes: &[u8], state: &ConnectionState) {
        if let Some(opener) = self.tls_detector.take()
            && bytes.first() == Some(&HANDSHAKE_RECORD)
        {
            opener.record_failure(state, "the caller uses TLS, but this node has TLS off; see --tls-cert");
        }
    }
}
