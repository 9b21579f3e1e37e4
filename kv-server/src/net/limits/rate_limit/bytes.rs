//! Slows down connections that send bytes without completing messages.
//!
//! Bytes of complete messages are useful, and are read as fast as they arrive. Other bytes cost work and memory in
//! vain: the received part of an incomplete message, and bytes that belong to no message, such as the rest of one that
//! was refused for its length. A connection *owes* these. All connections of a port that owe more than their credit
//! share [`BYTES_PER_SECOND`]: their socket buffers fill up, and the senders have to wait.
//!
//! Incomplete messages are no problem while there is room, since parallel calls with large values start and end
//! together. Once all connections' requests take more than half of the memory limit, credit is
//! scarce: little for a new connection, more for one that has sent complete messages.
//!
//! *Not limited here*: the memory that is held in the end (see `memory.rs`), and frames without data (see `frames.rs`).

use std::time::Duration;

use kv_proto::limits::PEER_MESSAGE_BYTES_MAX;
use tokio::time::Instant;

use crate::net::{http2::CONNECTION_WINDOW_BYTES, limits::connection_state::ConnectionState};

/// Rate that all connections without credit share on a port. It costs less than a tenth of a core.
const BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;
/// Debt that is forgiven at most to a connection that is not slowed down, so that small amounts don't add up over time.
const FORGIVEN_PER_SECOND: u64 = 256 * 1024;
/// Credit for bytes that belong to no message. It equals the window of a connection, since that many bytes may be
/// waiting to be read.
const UNATTRIBUTED_BYTES_MAX: u64 = CONNECTION_WINDOW_BYTES as u64;
/// Requests that take more than this fraction of the memory limit make credit scarce.
const PRESSURE_DIVISOR: usize = 2;
/// Credit of a new connection when credit is scarce.
const CREDIT_BYTES: u64 = 256 * 1024;
/// Most that complete messages add to it: the longest message that a peer sends.
const EARNED_BYTES_MAX: u64 = PEER_MESSAGE_BYTES_MAX as u64;
/// Pause of a connection without credit. It is long enough to avoid a wakeup for every packet, and short enough to
/// notice when there is room again.
const THROTTLE_DELAY: Duration = Duration::from_millis(50);

/// Bytes that a connection has sent, and how many of them are forgiven.
#[derive(Debug)]
pub(crate) struct ByteLimiter {
    data_bytes: u64,
    forgiven_bytes: u64,
    since: Instant,
    is_throttled: bool,
}

/// Totals of a connection's messages, and the state of its port.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    /// Bytes of complete messages.
    pub(crate) whole_bytes: u64,
    /// Received bytes of incomplete messages.
    pub(crate) held_bytes: u64,
    /// Whether requests on all connections leave little room.
    pub(crate) is_under_pressure: bool,
    /// Connections of the port that are slowed down.
    pub(crate) throttled: u64,
}

impl Traffic {
    /// Reads the current values.
    pub(crate) fn of(connection: &ConnectionState) -> Self {
        let is_under_pressure =
            connection.port_memory().request_bytes() > connection.port_memory().bytes_max() / PRESSURE_DIVISOR;
        Self {
            whole_bytes: connection.whole_bytes(),
            held_bytes: connection.partial_bytes() as u64,
            is_under_pressure,
            throttled: connection.port_memory().throttled() as u64,
        }
    }

    fn credit_bytes(&self) -> u64 {
        if self.is_under_pressure {
            CREDIT_BYTES + self.whole_bytes.min(EARNED_BYTES_MAX)
        } else {
            self.held_bytes + UNATTRIBUTED_BYTES_MAX
        }
    }
}

impl ByteLimiter {
    /// A connection that has sent nothing yet.
    pub(crate) fn new(now: Instant) -> Self {
        Self { data_bytes: 0, forgiven_bytes: 0, since: now, is_throttled: false }
    }

    /// Counts data that is being read.
    pub(crate) fn add_data(&mut self, bytes: usize) {
        self.data_bytes += bytes as u64;
    }

    /// Whether the connection owes no more than its credit.
    pub(crate) fn is_within_credit(&self, traffic: &Traffic) -> bool {
        self.data_bytes.saturating_sub(traffic.whole_bytes + self.forgiven_bytes) <= traffic.credit_bytes()
    }

    /// How long to pause reading, if the connection owes more than its credit.
    pub(crate) fn throttle_delay(&mut self, now: Instant, traffic: &Traffic) -> Option<Duration> {
        let useless = self.data_bytes.saturating_sub(traffic.whole_bytes);
        self.forgiven_bytes = self.forgiven_bytes.min(useless);
        let credit = traffic.credit_bytes();
        let shared = BYTES_PER_SECOND / traffic.throttled.max(1);
        let rate = if self.is_throttled { shared } else { shared.min(FORGIVEN_PER_SECOND) };
        let micros = u64::try_from(now.duration_since(self.since).as_micros()).unwrap_or(u64::MAX);
        self.since = now;
        // Never more than the debt, so that nothing can be saved up.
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
    /// With this many, each connection gets 512 KiB a second.
    const THROTTLED: u64 = 128;

    fn of(whole_bytes: u64, held_bytes: u64, is_under_pressure: bool) -> Traffic {
        Traffic { whole_bytes, held_bytes, is_under_pressure, throttled: THROTTLED }
    }

    /// Sends this many bytes in pieces, each as soon as it may be read, and returns the seconds that it took. Either
    /// all or none of the bytes are held.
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
        let mut whole_bytes = 0;
        let mut byte_limit = ByteLimiter::new(now);
        let mut message = |bytes: u64, is_under_pressure: bool| {
            for piece in 0..bytes / PIECE as u64 {
                let traffic = of(whole_bytes, piece * PIECE as u64, is_under_pressure);
                assert!(byte_limit.is_within_credit(&traffic), "at {piece} of {bytes} bytes");
                byte_limit.add_data(PIECE);
            }
            whole_bytes += bytes;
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
        // Debt from times of plenty is not collected at once, but nothing more is lent.
        let took = send(&mut byte_limit, &mut now, 2 * MIB, &of(0, 0, true), true);
        assert!(took > 400.0, "{took} s");
    }

    #[test]
    fn bytes_without_a_message_are_read_slowly() {
        let mut now = Instant::now();
        let mut byte_limit = ByteLimiter::new(now);
        let took = send(&mut byte_limit, &mut now, 46 * MIB, &of(0, 0, false), false);
        assert!((59.0..61.0).contains(&took), "{took} s");
        // After a long silence a connection has its full credit again, and not more.
        now += Duration::from_secs(1_000_000);
        let took = send(&mut byte_limit, &mut now, 46 * MIB, &of(0, 0, false), false);
        assert!((57.0..61.0).contains(&took), "{took} s");
    }
}
