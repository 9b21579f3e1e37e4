//! Decides when an HTTP/2 connection is read, by its frames (see `frames.rs`) and by its bytes (see `bytes.rs`).
//!
//! Invariant: input that asks for nothing is read at a limited rate. Frames without data have an allowance for each
//! connection, and so have bytes that complete no message.
//!
//! HTTP/2 closes a connection that resets more than a few calls before the server accepted them, because such resets
//! cost the sender nothing (CVE-2023-44487). After a stall of this node, however, the calls of honest clients arrive
//! together with the resets by which they were given up. These are passed on in portions, each after the calls before
//! it were accepted, so that no connection is closed because of our own stall.

pub(crate) mod bytes;
pub(crate) mod frames;
pub(crate) mod stall;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use kv_core::types::Time;
use prometheus::IntCounter;
use tokio::{
    io::ReadBuf,
    time::{Instant, Sleep, sleep},
};

use self::stall::{AFTERMATH_MICROS, StallDetector};
use crate::{
    net::{
        http2::PENDING_RESETS_MAX,
        limits::{
            connection_state::ConnectionState,
            memory::Throttled,
            rate_limit::{
                bytes::{ByteLimiter, Traffic},
                frames::FrameLimiter,
            },
        },
    },
    support::clock,
};

/// Resets of one connection that a stall excuses: a few rounds of all calls that it may have open. Beyond it the limit
/// of HTTP/2 applies again.
const EXCUSED_RESETS_MAX: usize = 4_096;
/// A connection that was opened during a stall is accepted at most this long after the end of the stall.
const ACCEPT_MICROS: u64 = 100_000;
/// Pause between two portions, in which the connection's task accepts the calls.
const PORTION_PAUSE: Duration = Duration::from_millis(1);

/// Rate limits of an HTTP/2 connection.
pub(crate) struct RateLimiter {
    connection: Arc<ConnectionState>,
    frame_limit: FrameLimiter,
    byte_limit: ByteLimiter,
    pause: Option<Pin<Box<Sleep>>>,
    /// Present while the connection owes more bytes than its credit.
    throttled: Option<Throttled>,
    /// Counts pauses.
    slowed: IntCounter,
    stalls: Arc<StallDetector>,
    opened: Time,
    /// End of the first stall that excused recent resets, and how many were excused since.
    excused: (Time, usize),
    /// Bytes read from the socket that wait for the next portion.
    buffered: Vec<u8>,
    is_http2: bool,
}

impl RateLimiter {
    /// A connection that has sent nothing yet.
    pub(crate) fn new(connection: Arc<ConnectionState>, slowed: IntCounter, stalls: Arc<StallDetector>) -> Self {
        let now = Instant::now();
        Self {
            connection,
            frame_limit: FrameLimiter::new(now),
            byte_limit: ByteLimiter::new(now),
            pause: None,
            throttled: None,
            slowed,
            stalls,
            opened: clock::now(),
            excused: (Time(0), 0),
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
            let is_within = self.byte_limit.is_within(&traffic);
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
            match self.frame_limit.pause(now).max(self.byte_limit.pause(now, &traffic)) {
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
    pub(crate) fn drained(&mut self) {
        self.frame_limit.allow_resets(PENDING_RESETS_MAX);
    }

    /// Checks bytes that were read. Returns how many of them, at least one, may be passed on; the rest is buffered.
    pub(crate) fn read(&mut self, bytes: &[u8]) -> usize {
        if !self.is_http2 {
            self.byte_limit.add_data(bytes.len());
            return bytes.len();
        }
        let mut passed = self.scan(bytes);
        if self.frame_limit.is_at_last_reset() {
            if self.excuses_resets() {
                self.frame_limit.allow_resets(PENDING_RESETS_MAX);
                self.pause = Some(Box::pin(sleep(PORTION_PAUSE)));
                self.buffered.splice(..0, bytes[passed..].iter().copied());
            } else {
                self.frame_limit.allow_resets(usize::MAX);
                passed += self.scan(&bytes[passed..]);
            }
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

    /// Whether a stall of this node explains this many resets at once.
    fn excuses_resets(&mut self) -> bool {
        let stall = self.stalls.recent(clock::now());
        // Clients that connected after the stall had no reason to give up.
        let Some(stall) = stall.filter(|ended| self.opened <= ended.plus_micros(ACCEPT_MICROS)) else {
            return false;
        };
        // A busy machine has many short stalls in a row. They count as one.
        if stall.micros_since(self.excused.0) >= AFTERMATH_MICROS {
            self.excused = (stall, 0);
        }
        self.excused.1 += PENDING_RESETS_MAX;
        self.excused.1 <= EXCUSED_RESETS_MAX
    }

    /// Counts sent bytes.
    pub(crate) fn sent(&mut self, bytes: usize) {
        self.frame_limit.sent(bytes);
    }
}
