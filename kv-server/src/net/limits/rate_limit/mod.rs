//! Decides when an HTTP/2 connection is read, by its frames (see `frames.rs`) and by its bytes (see `bytes.rs`).
//!
//! Invariant: input that asks for nothing is read at a limited rate. Frames without data have an allowance for each
//! connection, and so have bytes that complete no message.
//!
//! A call that is reset at once costs its sender nothing, and escapes the limit of streams (CVE-2023-44487). But honest
//! clients send such bursts too: when they cancel parallel calls, or when their deadlines pass during a stall. So resets
//! are passed on in portions, each after the calls before it were accepted. Connections that never stop resetting share
//! one rate.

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
use crate::net::limits::{connection_state::ConnectionState, memory::ThrottleGuard};

/// Resets in a portion.
const RESETS_PER_BATCH: usize = 32;
/// Portions in a row that are no flood: a few rounds of all calls that a connection may have open.
const BURST_BATCHES_MAX: usize = 128;
/// Pause between two portions, in which the connection's task accepts the calls.
const RESET_BATCH_DELAY: Duration = Duration::from_millis(1);

/// Rate limits of an HTTP/2 connection.
pub(crate) struct RateLimiter {
    connection: Arc<ConnectionState>,
    frame_limit: FrameLimiter,
    byte_limit: ByteLimiter,
    pause: Option<Pin<Box<Sleep>>>,
    /// Present while the connection owes more bytes than its credit, or pauses in a flood of resets.
    throttled: Option<ThrottleGuard>,
    /// Counts pauses.
    slowed: IntCounter,
    /// Portions of resets since the socket was last empty.
    reset_batches: usize,
    /// Bytes read from the socket that wait for the next portion.
    buffered: Vec<u8>,
    is_http2: bool,
}

impl RateLimiter {
    /// A connection that has sent nothing yet.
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

    /// Limits only the bytes of a connection that speaks another protocol.
    pub(crate) fn leave_http2(&mut self) {
        self.is_http2 = false;
    }

    /// Whether the connection may be read. If not, wakes the task once it may be.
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
                self.throttled = Some(self.connection.port_memory().throttle());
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

    /// Passes on buffered bytes. False if there are none.
    pub(crate) fn take_buffered(&mut self, into: &mut ReadBuf<'_>) -> bool {
        let fits = self.buffered.len().min(into.remaining());
        into.put_slice(&self.buffered[..fits]);
        self.buffered.drain(..fits);
        fits > 0
    }

    /// Everything that had arrived was read, so the calls in it will have been accepted before the next read.
    pub(crate) fn record_drained(&mut self) {
        self.frame_limit.allow_resets(RESETS_PER_BATCH);
        self.reset_batches = 0;
    }

    /// Checks bytes that were read. Returns how many of them, at least one, may be passed on; the rest is buffered.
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

    /// Pauses before the next portion of resets.
    fn end_reset_batch(&mut self) {
        self.frame_limit.allow_resets(RESETS_PER_BATCH);
        self.reset_batches += 1;

        let mut pause = RESET_BATCH_DELAY;
        if self.reset_batches > BURST_BATCHES_MAX {
            let port = self.connection.port_memory();
            self.throttled = Some(port.throttle());
            self.slowed.inc();
            pause *= port.throttled() as u32;
        }
        self.pause = Some(Box::pin(sleep(pause)));
    }

    /// Counts sent bytes.
    pub(crate) fn record_sent(&mut self, bytes: usize) {
        self.frame_limit.record_sent(bytes);
    }
}
