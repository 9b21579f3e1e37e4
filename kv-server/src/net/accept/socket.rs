//! The bytes of an accepted connection, decrypted if it speaks TLS.
//!
//! The handshake runs in the connection's own task, at its first read or write. So a caller that stalls holds up nobody
//! else, and is closed like any connection without a call. A caller without TLS gets through even where TLS is required:
//! `access` then refuses its calls, with a sentence that it can read.
//!
//! Each port gives handshakes about a quarter of the node's time, and refuses one that has waited too long.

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
        limits::connection_state::ConnectionState,
        port::Port,
        tls::{Credentials, NodeTls},
    },
    support::{clock, log_rate_limit::LogRateLimit},
    telemetry::metrics::SocketCounters,
};

/// The first byte of a TLS handshake. No HTTP begins with it.
const HANDSHAKE_RECORD: u8 = 0x16;
/// Shortest time between the beginnings of two handshakes at a port, so that the node's turns go on between them.
const HANDSHAKE_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Before a handshake, a port also rests so many times the CPU time that those before it took. So they take about a quarter of
/// the loop at most, with any kind of key and on any machine.
const HANDSHAKE_DELAY_FACTOR: u64 = 4;
/// Longest such rest.
const HANDSHAKE_DELAY_MAX: Duration = Duration::from_millis(50);
/// A handshake that has not begun after this time is refused. Clients give up after 2 s; with a longer queue, the node
/// would work only for clients that have gone.
const HANDSHAKE_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// The same at the HTTP port. Its clients wait longer, and a pool opens many connections at once.
const HTTP_HANDSHAKE_QUEUE_TIMEOUT: Duration = Duration::from_secs(8);

/// A stream of bytes in both directions.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Opens the sockets of one port.
pub(crate) struct SocketAcceptor {
    port: Port,
    tls: Option<Arc<NodeTls>>,
    /// When the next handshake may begin.
    next: Mutex<Instant>,
    /// CPU time of handshakes since the last rest, in microseconds.
    spent_micros: AtomicU64,
    counts: SocketCounters,
    failures: LogRateLimit,
    hang_ups: LogRateLimit,
}

/// The socket of a connection.
pub(crate) struct Socket {
    phase: Phase,
    /// Present at a node without TLS, until the first bytes have come.
    tls_detector: Option<Arc<SocketAcceptor>>,
}

enum Phase {
    Opening(BoxFuture<'static, io::Result<OpenStream>>),
    Open(OpenStream),
    Failed,
}

struct OpenStream {
    stream: Box<dyn Stream>,
    /// Counts a connection without TLS while it is open.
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
    /// Must be called inside a runtime.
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

    /// Wraps an accepted stream. The state has the caller's credentials before the socket yields a byte.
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
        state.set_credentials(Credentials::Plain);
        self.counts.plain.inc();
        self.counts.plain_open.inc();
        OpenStream { stream: Box::new(stream), plain: Some(self.counts.plain_open.clone()) }
    }

    async fn open(&self, stream: TcpStream, tls: &NodeTls, state: &ConnectionState) -> io::Result<OpenStream> {
        // A peek leaves the byte in the socket, for TLS or the plain protocol to read.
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
        // Boxed, so that a connection that waits does not hold the memory of a handshake.
        let mut accepting = Box::pin(TlsAcceptor::from(Arc::clone(config)).accept(stream));
        let accepted = poll_fn(|context| self.timed(|| accepting.as_mut().poll(context))).await;
        let stream = accepted.inspect_err(|error| match tls_error(error) {
            Some(error) => self.record_failure(state, &explain("the caller's certificate", error)),
            None => self.record_hang_up(state),
        })?;

        state.set_credentials(
            self.timed(|| tls.keys().verify_caller(stream.get_ref().1.peer_certificates().unwrap_or_default())),
        );
        Ok(OpenStream { stream: Box::new(stream), plain: None })
    }

    /// Waits until a handshake may begin.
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

    /// No warning: a client that has its answer from another node also hangs up.
    fn record_hang_up(&self, state: &ConnectionState) {
        self.counts.handshakes_failed.inc();
        if let Some(unsaid) = self.hang_ups.check() {
            let port = self.port.name();
            let from = state.address().map(tracing::field::display);
            tracing::info!(port, from, unsaid, "a caller hung up during the TLS handshake; it may not trust this node");
        }
    }

    fn record_failure(&self, state: &ConnectionState, reason: &str) {
        self.counts.handshakes_failed.inc();
        if let Some(unsaid) = self.failures.check() {
            let from = state.address().map(tracing::field::display);
            tracing::warn!(port = self.port.name(), from, reason, unsaid, "TLS handshake failed");
        }
    }
}

impl Socket {
    /// Completes the handshake, and then polls the stream with `work`.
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

    /// Looks at bytes that were read, to report a caller that tries TLS at a node without it.
    pub(crate) fn detect_unexpected_tls(&mut self, bytes: &[u8], state: &ConnectionState) {
        if let Some(opener) = self.tls_detector.take()
            && bytes.first() == Some(&HANDSHAKE_RECORD)
        {
            opener.record_failure(state, "the caller uses TLS, but this node has TLS off; see --tls-cert");
        }
    }
}
