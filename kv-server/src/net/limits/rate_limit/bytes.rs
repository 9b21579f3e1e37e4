//! Throttles connections that send bytes without completing messages.
//!
//! The bytes of complete messages are useful, and are read as fast as they arrive. Other bytes waste work and memory:
//! the received part of an incomplete message, and bytes that belong to no message, such as the rest of a message that
//! was rejected as too large. These bytes are a connection's *debt*. All connections on a port whose debt exceeds their
//! credit share a read rate of [`BYTES_PER_SECOND`], so their socket buffers fill up and the senders block.
//!
//! Incomplete messages are harmless while memory is available, since concurrent calls with large values start and
//! finish together. Once the requests of all connections use more than half of the memory limit, credit is reduced. A
//! new connection then gets little credit, and one that has sent complete messages gets more.
//!
//! *Not limited here*: the total memory that is held (see `admission`), and frames without data (see `frames.rs`).

use std::time::Duration;

use kv_proto::limits::PEER_MESSAGE_BYTES_MAX;
use tokio::time::Instant;

use crate::net::{
    admission::{ConnectionState, Resource},
    http2::CONNECTION_WINDOW_BYTES,
};

/// Total read rate, in bytes per second, for all connections on a port that are throttled for sending too many bytes
/// without completing messages. Reading at this rate uses less than a tenth of a core.
const BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;
/// Maximum rate, in bytes per second, at which a connection's count of wasted bytes decays while it is not throttled.
/// Wasted bytes are those that don't complete a message. The decay keeps small amounts from adding up over time.
const FORGIVEN_PER_SECOND: u64 = 256 * 1024;
/// A connection may send this many useless bytes, such as the rest of a rejected message, before it is throttled. This
/// equals the connection's flow-control window, since that many bytes may already be waiting to be read.
const UNATTRIBUTED_BYTES_MAX: u64 = CONNECTION_WINDOW_BYTES as u64;
/// A port is under memory pressure when requests use more than its memory limit divided by this number. Connections are
/// then throttled sooner for sending incomplete messages.
const PRESSURE_DIVISOR: usize = 2;
/// While the port is low on memory, a new connection is throttled once its partially received messages exceed this many
/// bytes.
const CREDIT_BYTES: u64 = 256 * 1024;
/// Each complete message that a connection sends raises its allowance for partially received messages by the message's
/// size. This is the maximum total increase in bytes, and equals the size of the largest peer message.
const EARNED_BYTES_MAX: u64 = PEER_MESSAGE_BYTES_MAX as u64;
/// How long to pause reading from a connection that sent too many bytes without completing a message. This is long
/// enough to avoid a wakeup for every packet, and short enough to notice when memory becomes available.
const THROTTLE_DELAY: Duration = Duration::from_millis(50);

/// Throttles a connection that sends too many wasted bytes, meaning bytes that don't complete a message. The count of
/// wasted bytes decays over time.
#[derive(Debug)]
pub(crate) struct ByteLimiter {
    data_bytes: u64,
    forgiven_bytes: u64,
    since: Instant,
    is_throttled: bool,
}

/// A snapshot of a connection's message totals and its port's load, used for throttling decisions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    /// Total size of the complete messages received on the connection, in bytes.
    pub(crate) complete_bytes: u64,
    /// Bytes received so far for the connection's incomplete messages.
    pub(crate) held_bytes: u64,
    /// Whether requests across all connections use more than half of the port's memory limit.
    pub(crate) is_under_pressure: bool,
    /// Number of connections on the port that are currently throttled.
    pub(crate) throttled: u64,
}

impl Traffic {
    /// Captures a connection's received message totals and its port's current load, for throttling decisions.
    pub(crate) fn of(connection: &ConnectionState) -> Self {
        Self {
            complete_bytes: connection.complete_bytes(),
            held_bytes: connection.held(Resource::PartialBytes) as u64,
            is_under_pressure: connection.port.request_bytes() > connection.port.bytes_max / PRESSURE_DIVISOR,
            throttled: connection.port.held(Resource::Throttled) as u64,
        }
    }

    fn credit_bytes(&self) -> u64 {
        if self.is_under_pressure {
            CREDIT_BYTES + self.complete_bytes.min(EARNED_BYTES_MAX)
        } else {
            self.held_bytes + UNATTRIBUTED_BYTES_MAX
        }
    }
}

impl ByteLimiter {
    /// Creates a limiter for a connection that has not sent anything yet.
    pub(crate) fn new(now: Instant) -> Self {
        Self { data_bytes: 0, forgiven_bytes: 0, since: now, is_throttled: false }
    }

    /// Records `bytes` of data read from the connection.
    pub(crate) fn add_data(&mut self, bytes: usize) {
        self.data_bytes += bytes as u64;
    }

    /// Checks whether the connection's wasted bytes (those that haven't completed a message) are still below the
    /// throttling threshold.
    pub(crate) fn is_within_credit(&self, traffic: &Traffic) -> bool {
        self.data_bytes.saturating_sub(traffic.complete_bytes + self.forgiven_bytes) <= traffic.credit_bytes()
    }

    /// Decays the connection's count of wasted bytes (those that haven't completed a message) for the elapsed time. If
    /// the count is still above the throttling threshold, returns how long to pause reading.
    pub(crate) fn throttle_delay(&mut self, now: Instant, traffic: &Traffic) -> Option<Duration> {
        let useless = self.data_bytes.saturating_sub(traffic.complete_bytes);
        self.forgiven_bytes = self.forgiven_bytes.min(useless);
        let credit = traffic.credit_bytes();
        let shared = BYTES_PER_SECOND / traffic.throttled.max(1);
        let rate = if self.is_throttled { shared } else { shared.min(FORGIVEN_PER_SECOND) };
        let micros = u64::try_from(now.duration_since(self.since).as_micros()).unwrap_or(u64::MAX);
        self.since = now;
        // Never forgive more than the debt, so that a connection can't accumulate credit.
        let forgiven = micros.saturating_mul(rate) / 1_000_000;
        self.forgiven_bytes = self.forgiven_bytes.saturating_add(forgiven).min(useless);
        self.is_throttled = useless - self.forgiven_bytes > credit;
        self.is_throttled.then_some(THROTTLE_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;
    const PIECE: usize = 16 * 1024;
    /// Number of throttled connections that the tests assume. Each connection's share of the port's throttled read rate
    /// is then 512 KiB per second.
    const THROTTLED: u64 = 128;

    fn of(complete_bytes: u64, held_bytes: u64, is_under_pressure: bool) -> Traffic {
        Traffic { complete_bytes, held_bytes, is_under_pressure, throttled: THROTTLED }
    }

    /// Simulates sending `bytes` bytes in chunks as fast as the limiter allows, and returns the elapsed seconds. If
    /// `is_held` is true, the bytes count as an incomplete message. Otherwise they count as discarded data that belongs
    /// to no message.
    fn send(byte_limit: &mut ByteLimiter, now: &mut Instant, bytes: u64, traffic: &Traffic, is_held: bool) -> f64 {
        let began = *now;
        for piece in 1..=bytes / PIECE as u64 {
            let traffic = Traffic { held_bytes: if is_held { piece * PIECE as u64 } else { 0 }, ..*traffic };
            while !byte_limit.is_within_credit(&traffic) {
                match byte_limit.throttle_delay(*now, &traffic) {
                    Some(wait) => *now += wait,
                    None => break,
                }
            }
            byte_limit.add_data(PIECE);
        }
        (*now - began).as_secs_f64()
    }

    #[test]
    fn complete_messages_are_never_delayed() {
        let now = Instant::now();
        let mut complete_bytes = 0;
        let mut byte_limit = ByteLimiter::new(now);
        let mut message = |bytes: u64, is_under_pressure: bool| {
            for piece in 0..bytes / PIECE as u64 {
                let traffic = of(complete_bytes, piece * PIECE as u64, is_under_pressure);
                assert!(byte_limit.is_within_credit(&traffic), "at {piece} of {bytes} bytes");
                byte_limit.add_data(PIECE);
            }
            complete_bytes += bytes;
        };
        for _ in 0..100 {
            message(MIB / 4, true);
        }
        for _ in 0..100 {
            message(8 * MIB, true);
            message(4 * MIB, false);
        }
    }

    #[test]
    fn incomplete_messages_are_delayed_only_when_memory_is_scarce() {
        let mut now = Instant::now();
        let mut byte_limit = ByteLimiter::new(now);
        assert_eq!(send(&mut byte_limit, &mut now, 256 * MIB, &of(0, 0, false), true), 0.0);
        let took = send(&mut ByteLimiter::new(now), &mut now, 10 * MIB, &of(0, 0, true), true);
        assert!((19.0..20.0).contains(&took), "{took} s");
        // The 256 MiB of debt from before the memory pressure still counts, so the connection can't send more until
        // enough of it is forgiven at the throttled rate.
        let took = send(&mut byte_limit, &mut now, 2 * MIB, &of(0, 0, true), true);
        assert!(took > 400.0, "{took} s");
    }

    #[test]
    fn bytes_without_a_message_are_read_slowly() {
        let mut now = Instant::now();
        let mut byte_limit = ByteLimiter::new(now);
        let took = send(&mut byte_limit, &mut now, 46 * MIB, &of(0, 0, false), false);
        assert!((59.0..61.0).contains(&took), "{took} s");
        // After a long idle period, a connection has its full credit again, but no more than that.
        now += Duration::from_secs(1_000_000);
        let took = send(&mut byte_limit, &mut now, 46 * MIB, &of(0, 0, false), false);
        assert!((57.0..61.0).contains(&took), "{took} s");
    }
}
