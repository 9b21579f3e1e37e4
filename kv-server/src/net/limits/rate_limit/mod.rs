//! Decides when an HTTP/2 connection may be read, based on its frames (see `frames.rs`) and its bytes (see `bytes.rs`).
//!
//! Invariant: input that requests no useful work is read at a limited rate. Each connection has one allowance for
//! frames without data, and another for bytes that don't complete a message.
//!
//! A call that is reset immediately costs the sender nothing and bypasses the concurrent stream limit (CVE-2023-44487).
//! But well-behaved clients also send bursts of resets, when they cancel concurrent calls or when their deadlines
//! expire during a stall. Resets are therefore passed on in batches, each after the preceding calls were accepted.
//! Connections that send resets continuously share one rate limit.

pub(crate) mod bytes;
pub(crate) mod frames;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use prometheus::IntCounter;
use tokio::{
    io::ReadBuf,
    time::{Instant, Sleep, sleep},
};

use self::{
    bytes::{ByteLimiter, Traffic},
    frames::FrameLimiter,
};
use crate::net::admission::{ConnectionState, Permit, Resource};

/// Number of RST_STREAM frames that are passed to the HTTP/2 library before reading from the connection pauses briefly.
const RESETS_PER_BATCH: usize = 32;
/// Maximum number of consecutive batches of RST_STREAM frames before a connection is throttled for flooding. This is
/// enough for a client to cancel all its concurrent calls a few times over.
const BURST_BATCHES_MAX: usize = 128;
/// Pause in reading between two batches of RST_STREAM frames. It gives the HTTP/2 server time to accept the calls that
/// arrived before the resets.
const RESET_BATCH_DELAY: Duration = Duration::from_millis(1);

/// Limits the rate at which an HTTP/2 connection may send control frames, stream resets and incomplete messages.
pub(crate) struct RateLimiter {
    connection: Arc<ConnectionState>,
    frame_limit: FrameLimiter,
    byte_limit: ByteLimiter,
    pause: Option<Pin<Box<Sleep>>>,
    /// A guard that includes this connection in its port's count of throttled connections. It is set while the
    /// connection is throttled, either for sending too many bytes without completing a message or for flooding
    /// RST_STREAM frames.
    throttled: Option<Permit>,
    /// Metric that counts the read pauses imposed on connections.
    slowed: IntCounter,
    /// Number of batches of RST_STREAM frames that were read since the socket last had no more data.
    reset_batches: usize,
    /// Bytes that were read from the socket but not yet passed to the HTTP/2 library, because the limit on RST_STREAM
    /// frames per batch was reached.
    buffered: Vec<u8>,
    is_http2: bool,
}

impl RateLimiter {
    /// Creates a rate limiter for a connection that has not sent anything yet.
    pub(crate) fn new(connection: Arc<ConnectionState>, slowed: IntCounter) -> Self {
        let now = Instant::now();
        let mut frame_limit = FrameLimiter::new(now);
        frame_limit.allow_resets(RESETS_PER_BATCH);
        Self {
            connection,
            frame_limit,
            byte_limit: ByteLimiter::new(now),
            pause: None,
            throttled: None,
            slowed,
            reset_batches: 0,
            buffered: Vec::new(),
            is_http2: true,
        }
    }

    /// Stops parsing the connection's input as HTTP/2 frames, because it uses another protocol. From now on, only the
    /// limit on bytes applies to it.
    pub(crate) fn leave_http2(&mut self) {
        self.is_http2 = false;
    }

    /// Returns `Ready` if the connection may be read. Otherwise schedules the task to be woken when the pause is over.
    pub(crate) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(pause) = &mut self.pause {
                if pause.as_mut().poll(context).is_pending() {
                    return Poll::Pending;
                }
                self.pause = None;
            }

            let traffic = Traffic::of(&self.connection);
            let is_within = self.byte_limit.is_within_credit(&traffic);
            if is_within {
                self.throttled = None;
                if self.frame_limit.has_allowance() {
                    return Poll::Ready(());
                }
            } else if self.throttled.is_none() {
                self.throttled = Some(self.connection.charge(Resource::Throttled, 1));
                continue;
            }

            let now = Instant::now();
            match self.frame_limit.throttle_delay(now).max(self.byte_limit.throttle_delay(now, &traffic)) {
                None => return Poll::Ready(()),
                Some(pause) => {
                    self.slowed.inc();
                    self.pause = Some(Box::pin(sleep(pause)));
                }
            }
        }
    }

    /// Moves bytes that the rate limiter held back from an earlier socket read into `into`. Returns `false` if no bytes
    /// were moved.
    pub(crate) fn take_buffered(&mut self, into: &mut ReadBuf<'_>) -> bool {
        let fits = self.buffered.len().min(into.remaining());
        into.put_slice(&self.buffered[..fits]);
        self.buffered.drain(..fits);
        fits > 0
    }

    /// Records that the socket has no more data to read, and restarts the count of RST_STREAM frames. This is safe
    /// because the HTTP/2 server accepts all calls received so far before the next read.
    pub(crate) fn record_drained(&mut self) {
        self.frame_limit.allow_resets(RESETS_PER_BATCH);
        self.reset_batches = 0;
    }

    /// Counts bytes read from the socket against the rate limits, and returns how many of them (at least one) may be
    /// passed to the server now. The rest is buffered for a later read.
    pub(crate) fn read(&mut self, bytes: &[u8]) -> usize {
        if !self.is_http2 {
            self.byte_limit.add_data(bytes.len());
            return bytes.len();
        }
        let passed = self.scan(bytes);
        if self.frame_limit.is_at_last_reset() {
            self.buffered.splice(..0, bytes[passed..].iter().copied());
            self.end_reset_batch();
        }
        passed
    }

    fn scan(&mut self, bytes: &[u8]) -> usize {
        let scanned = self.frame_limit.read(bytes);
        self.byte_limit.add_data(scanned.data_bytes);
        if self.frame_limit.speaks_http2() {
            self.connection.set_speaks_http2();
        }
        scanned.bytes
    }

    /// Pauses reading after a full batch of HTTP/2 RST_STREAM frames, and resets the count for the next batch.
    fn end_reset_batch(&mut self) {
        self.frame_limit.allow_resets(RESETS_PER_BATCH);
        self.reset_batches += 1;

        let mut pause = RESET_BATCH_DELAY;
        if self.reset_batches > BURST_BATCHES_MAX {
            self.throttled = Some(self.connection.charge(Resource::Throttled, 1));
            self.slowed.inc();
            pause *= self.connection.port_memory().held(Resource::Throttled) as u32;
        }
        self.pause = Some(Box::pin(sleep(pause)));
    }

    /// Records bytes sent to the client. Sending data raises the number of HTTP/2 control frames that the client may
    /// send unthrottled.
    pub(crate) fn record_sent(&mut self, bytes: usize) {
        self.frame_limit.record_sent(bytes);
    }
}
