//! Throttles HTTP/2 connections that send many frames that do no useful work.
//!
//! A ping, a settings frame, a reset or an empty data frame costs the sender almost nothing, but takes time on the
//! event loop. None of them is an error, so the connection is paused rather than closed: its socket buffer fills up,
//! and the sender blocks. Useful traffic (calls, data, and bytes sent to the client) earns allowance for such frames.
//!
//! *Not limited here*: calls that send data (see `inbox.rs`), and many connections that each stay within their
//! allowance (see `port.rs`).

use std::time::Duration;

use tokio::time::Instant;

/// Length of the HTTP/2 client connection preface, in bytes.
const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
/// The HTTP/2 frame type of a DATA frame.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;

/// Maximum burst of control or empty frames that a connection may send. Beyond that, its reads are throttled to
/// `FRAMES_PER_SECOND`.
const FRAMES_BURST: i64 = 2_000;
const FRAMES_PER_SECOND: i64 = 500;
/// Number of additional HTTP/2 control frames that a client may send unthrottled for each call that it makes. This
/// covers the call's reset, and the window updates for its response.
const FRAMES_PER_CALL: i64 = 4;
/// A client may send one additional HTTP/2 control frame unthrottled for every this many bytes of data transferred in
/// either direction.
const BYTES_PER_FRAME: usize = 64;
/// Number of calls that each non-empty DATA frame allows a connection to open without a pause. It is more than one so
/// that an ordinary client builds up an allowance for bursts, in which all HEADERS frames may precede the DATA frames.
const CALLS_PER_DATA_FRAME: usize = 2;
/// Minimum pause in reading from a connection that sent too many HTTP/2 control frames, so that the connection's task
/// doesn't wake up for every frame.
const THROTTLE_DELAY_MIN: Duration = Duration::from_millis(50);

/// Rate-limits the control and empty frames of one HTTP/2 connection by scanning its incoming frame headers.
#[derive(Debug)]
pub(crate) struct FrameLimiter {
    /// Number of HTTP/2 control frames or empty frames that the connection may still send before it is throttled.
    /// Negative if a single read contained more such frames than were allowed.
    allowance: i64,
    /// When the allowance was last refilled for elapsed time.
    last_refill: Instant,
    /// Number of preface or payload bytes to skip before the next frame header.
    skip: usize,
    header: [u8; HEADER_BYTES],
    header_bytes: usize,
    /// A client may send one more HTTP/2 control frame for every `BYTES_PER_FRAME` bytes that are sent to it. This is
    /// the remainder of sent bytes that has not been credited yet.
    sent_bytes: usize,
    /// Number of RST_STREAM frames that may still be parsed before the rest of the connection's input is held back.
    pub(super) resets_left: usize,
    /// Number of HEADERS frames that may still be parsed before the rest of the connection's input is held back.
    pub(super) calls_left: usize,
    /// Whether at least one HTTP/2 frame header was received.
    pub(super) speaks_http2: bool,
}

/// The result of scanning a chunk of received bytes for HTTP/2 frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameScan {
    /// Number of input bytes scanned. This is less than the input length if the scan stopped early, because it reached
    /// the limit on HTTP/2 RST_STREAM or HEADERS frames.
    pub(crate) bytes: usize,
    /// Total payload length of the DATA frames that start in the scanned bytes.
    pub(crate) data_bytes: usize,
}

impl FrameLimiter {
    /// Creates a limiter for a connection that has not sent anything yet.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            allowance: FRAMES_BURST,
            last_refill: now,
            skip: PREFACE_BYTES,
            header: [0; HEADER_BYTES],
            header_bytes: 0,
            sent_bytes: 0,
            resets_left: usize::MAX,
            calls_left: usize::MAX,
            speaks_http2: false,
        }
    }

    /// Returns whether the connection may still send control or empty frames without being throttled.
    pub(crate) fn has_allowance(&self) -> bool {
        self.allowance > 0
    }

    /// Refills the connection's budget for HTTP/2 control frames according to the elapsed time. If the budget is still
    /// exhausted, returns how long to pause reading.
    pub(crate) fn throttle_delay(&mut self, now: Instant) -> Option<Duration> {
        let micros = i64::try_from(now.duration_since(self.last_refill).as_micros()).unwrap_or(i64::MAX);
        let granted = micros.saturating_mul(FRAMES_PER_SECOND) / 1_000_000;
        if granted > 0 {
            self.last_refill = now;
            self.earn(granted);
        }
        let millis = (1 - self.allowance).max(0) * 1_000 / FRAMES_PER_SECOND;
        let wait = Duration::from_millis(u64::try_from(millis).unwrap_or(0)).max(THROTTLE_DELAY_MIN);
        (self.allowance <= 0).then_some(wait)
    }

    fn earn(&mut self, frames: i64) {
        self.allowance = self.allowance.saturating_add(frames).min(FRAMES_BURST);
    }

    /// Scans received bytes for HTTP/2 frame headers, and updates the connection's budget for control frames. Stops
    /// early, just after a frame header, if the limit on RST_STREAM or HEADERS frames is reached.
    pub(crate) fn read(&mut self, bytes: &[u8]) -> FrameScan {
        let mut left = bytes;
        let mut data_bytes = 0;
        while !left.is_empty() && self.resets_left > 0 && self.calls_left > 0 {
            if self.skip > 0 {
                let skipped = self.skip.min(left.len());
                self.skip -= skipped;
                left = &left[skipped..];
                continue;
            }
            let taken = (HEADER_BYTES - self.header_bytes).min(left.len());
            self.header[self.header_bytes..self.header_bytes + taken].copy_from_slice(&left[..taken]);
            self.header_bytes += taken;
            left = &left[taken..];
            if self.header_bytes == HEADER_BYTES {
                self.header_bytes = 0;
                let [high, middle, low, kind, ..] = self.header;
                self.skip = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.frame(kind);
                data_bytes += if kind == DATA { self.skip } else { 0 };
            }
        }
        FrameScan { bytes: bytes.len() - left.len(), data_bytes }
    }

    fn frame(&mut self, kind: u8) {
        self.speaks_http2 = true;
        match kind {
            HEADERS => self.earn(FRAMES_PER_CALL),
            // The HTTP/2 library already limits tiny data frames. Well-behaved clients also send them, for a sequence
            // of small requests.
            DATA if self.skip > 0 => self.earn(1 + (self.skip / BYTES_PER_FRAME) as i64),
            _ => self.allowance -= 1,
        }
        match kind {
            RST_STREAM => self.resets_left -= 1,
            HEADERS => self.calls_left -= 1,
            DATA if self.skip > 0 => self.calls_left = self.calls_left.saturating_add(CALLS_PER_DATA_FRAME),
            _ => {}
        }
    }

    /// Records bytes sent to the client. Sending data raises the number of HTTP/2 control frames that the client may
    /// send unthrottled.
    pub(crate) fn record_sent(&mut self, bytes: usize) {
        self.sent_bytes += bytes;
        self.earn((self.sent_bytes / BYTES_PER_FRAME) as i64);
        self.sent_bytes %= BYTES_PER_FRAME;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, length: usize) -> Vec<u8> {
        let mut frame = vec![0, (length >> 8) as u8, length as u8, kind, 0, 0, 0, 0, 1];
        frame.resize(HEADER_BYTES + length, 7);
        frame
    }

    fn after_preface() -> FrameLimiter {
        let mut frame_limit = FrameLimiter::new(Instant::now());
        frame_limit.read(&[0; PREFACE_BYTES]);
        frame_limit
    }

    #[test]
    fn beyond_its_allowance_a_connection_is_limited_to_a_fixed_rate() {
        let mut frame_limit = after_preface();
        let ping = frame(6, 8);
        frame_limit.read(&ping.repeat(FRAMES_BURST as usize - 1));
        assert!(frame_limit.has_allowance());
        frame_limit.read(&ping);
        assert!(frame_limit.allowance <= 0);
        let began = frame_limit.last_refill;
        let mut now = frame_limit.last_refill;
        for _ in 0..10_000 {
            while let Some(wait) = frame_limit.throttle_delay(now) {
                now += wait;
            }
            frame_limit.read(&ping);
        }
        let took = (now - began).as_secs_f64();
        let fair = 10_000.0 / FRAMES_PER_SECOND as f64;
        assert!((took / fair - 1.0).abs() < 0.1, "{took} s, where {fair} s are fair");
    }

    #[test]
    fn frames_are_parsed_when_they_arrive_byte_by_byte() {
        let mut whole = after_preface();
        let mut single = after_preface();
        let bytes = [frame(6, 8), frame(0, 0), frame(0, 1_000), frame(1, 20), frame(4, 6), frame(0, 10)].concat();
        whole.allowance = 100;
        single.allowance = 100;
        let data_bytes: usize = bytes.iter().map(|byte| single.read(&[*byte]).data_bytes).sum();
        assert_eq!((whole.read(&bytes).data_bytes, data_bytes), (1_010, 1_010));
        assert_eq!(
            (whole.allowance, whole.skip, whole.header_bytes),
            (single.allowance, single.skip, single.header_bytes)
        );
        assert_eq!(whole.allowance, 100 - 3 + 1 + 1_000 / BYTES_PER_FRAME as i64 + FRAMES_PER_CALL + 1);
    }

    #[test]
    fn calls_and_sent_bytes_earn_allowance() {
        let mut frame_limit = after_preface();
        // A call, its small message, and the window updates that a simple client sends after each response.
        let call = [frame(1, 60), frame(0, 20), frame(8, 4), frame(8, 4)].concat();
        for _ in 0..100_000 {
            assert!(frame_limit.has_allowance());
            frame_limit.read(&call);
        }
        // Responses on a single stream, each followed by a window update.
        for _ in 0..100_000 {
            assert!(frame_limit.has_allowance());
            frame_limit.record_sent(BYTES_PER_FRAME);
            frame_limit.read(&frame(8, 4));
        }
    }

    #[test]
    fn scanning_stops_after_the_last_allowed_reset_and_resumes_there() {
        let pair = [frame(1, 60), frame(3, 4)].concat();
        let bytes = pair.repeat(5);
        let mut frame_limit = after_preface();
        frame_limit.resets_left = 2;
        let first = frame_limit.read(&bytes).bytes;
        assert_eq!((first, frame_limit.resets_left), (2 * pair.len() - 4, 0));
        assert_eq!(frame_limit.read(&bytes[first..]).bytes, 0);
        frame_limit.resets_left = usize::MAX;
        assert_eq!(frame_limit.read(&bytes[first..]).bytes, bytes.len() - first);
        assert_eq!((frame_limit.skip, frame_limit.header_bytes), (0, 0));
    }

    #[test]
    fn calls_earn_the_allowance_for_their_resets() {
        let mut frame_limit = after_preface();
        let pair = [frame(1, 60), frame(3, 4)].concat();
        for _ in 0..100_000 {
            frame_limit.read(&pair);
        }
        assert!(frame_limit.has_allowance(), "resets are slowed down by their portions alone");
    }
}
