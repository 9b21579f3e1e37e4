//! Decides when a link may send its next message.
//!
//! Sync writes are held back to fill messages, much as TCP holds back small segments (Nagle's algorithm, RFC 896).
//! After a message is sent, the next one is held until the node sends something, fewer than [`OUTSTANDING_HELD_MIN`]
//! operations are in flight, or [`HELD_MAX`] has elapsed. At low concurrency, callers therefore never wait. At high
//! concurrency, the callers that are completed by one response send their next writes together, so the node handles the
//! same writes with fewer and larger messages, event loop turns and fsyncs.
//!
//! Reads and async writes are never held back, and they flush any held operations. They need no fsync, so their latency
//! is little more than a round trip. A write that uses the cluster's default durability is treated as sync, because the
//! link doesn't know the default.
//!
//! Pacing is disabled on multi-threaded runtimes. There, the sender runs before the callers that a response just
//! completed, so groups of callers alternate and messages get smaller: with 256 concurrent puts, pacing reduced
//! throughput by a fifth. Even a sender that yields to all runnable tasks once after each response loses a tenth with
//! 64 concurrent puts.
//!
//! This module doesn't inspect messages, and takes the current time from its caller.

use std::time::Duration;

use tokio::{runtime::RuntimeFlavor, time::Instant};

/// Maximum time for which a message is held back. The runtime's timer has a resolution of 1 ms, so the actual delay is
/// usually 2 ms and always less than 3 ms. This bounds the added latency regardless of the round-trip time to the node.
pub(super) const HELD_MAX: Duration = Duration::from_millis(1);

/// Minimum number of in-flight operations on a link before outgoing messages are delayed for batching. At lower
/// concurrency, delaying messages gains little and adds latency. For example, with eight concurrent puts over three
/// links, it reduced throughput by 10%.
pub(super) const OUTSTANDING_HELD_MIN: usize = 8;

/// Tracks a link's recent sends and receives to decide whether its next message is held back for batching.
#[derive(Debug)]
pub(super) struct Pacing {
    /// Whether pacing is enabled. If not, messages are never held back.
    is_on: bool,
    /// Whether the link has sent a message and has received nothing from the node since. Only then may the next message
    /// be delayed for batching.
    is_ahead: bool,
    /// The time until which the next message is held back, or `None` if no message is being held.
    held_until: Option<Instant>,
}

impl Pacing {
    /// Creates the pacing state for a new link. Pacing is only enabled on a current-thread runtime.
    pub(super) fn new(flavor: RuntimeFlavor) -> Self {
        Self { is_on: flavor == RuntimeFlavor::CurrentThread, is_ahead: false, held_until: None }
    }

    /// Decides whether to delay the next message for batching. Returns the time until which it is delayed, or `None` if
    /// it may be sent now. `outstanding` is the number of in-flight operations.
    ///
    /// Call this only if there is something to send, or if a message is already being delayed.
    pub(super) fn hold(&mut self, now: Instant, outstanding: usize) -> Option<Instant> {
        let until = self.held_until.take().unwrap_or(now + HELD_MAX);
        if self.is_ahead && outstanding >= OUTSTANDING_HELD_MIN && now < until {
            self.held_until = Some(until);
        }
        self.held_until
    }

    /// Returns whether a message is being held back. If so, new operations join that message, and the sender doesn't
    /// need to be woken.
    pub(super) fn is_holding(&self) -> bool {
        self.held_until.is_some()
    }

    /// Records that a message was sent. If that message reached the batch size limit (`was_full`), the next one is not
    /// delayed for batching.
    pub(super) fn sent(&mut self, was_full: bool) {
        *self = Self { is_ahead: self.is_on && !was_full, held_until: None, ..*self };
    }

    /// Allows the next message to be sent immediately, for example because the node sent something or a new stream
    /// started.
    pub(super) fn release(&mut self) {
        *self = Self { is_ahead: false, held_until: None, ..*self };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANY: usize = OUTSTANDING_HELD_MIN;

    #[test]
    fn a_message_is_held_until_the_node_sends_something_or_little_is_outstanding() {
        let now = Instant::now();
        let mut pacing = Pacing::new(RuntimeFlavor::CurrentThread);
        assert_eq!(pacing.hold(now, MANY), None);
        pacing.sent(false);
        assert!(!pacing.is_holding());
        assert_eq!(pacing.hold(now, MANY), Some(now + HELD_MAX));
        assert!(pacing.is_holding());
        assert_eq!(pacing.hold(now, MANY - 1), None, "the others were answered");
        assert!(!pacing.is_holding(), "the next operation has to wake the sender");
        assert_eq!(pacing.hold(now, MANY), Some(now + HELD_MAX));
        pacing.release();
        assert_eq!((pacing.hold(now, MANY), pacing.is_holding()), (None, false));
    }

    #[test]
    fn a_message_is_held_for_a_bounded_time_after_it_is_ready() {
        let began = Instant::now();
        let mut pacing = Pacing::new(RuntimeFlavor::CurrentThread);
        pacing.sent(false);
        let later = began + 5 * HELD_MAX;
        assert_eq!(pacing.hold(later, MANY), Some(later + HELD_MAX));
        assert_eq!(pacing.hold(later + HELD_MAX / 2, MANY), Some(later + HELD_MAX));
        assert_eq!((pacing.hold(later + HELD_MAX, MANY), pacing.is_holding()), (None, false));
        pacing.sent(false);
        assert_eq!(pacing.hold(later + HELD_MAX, MANY), Some(later + 2 * HELD_MAX));
    }

    #[test]
    fn nothing_is_held_on_a_runtime_of_several_threads() {
        let now = Instant::now();
        let mut pacing = Pacing::new(RuntimeFlavor::MultiThread);
        for _ in 0..2 {
            pacing.sent(false);
            assert_eq!((pacing.hold(now, 1_000), pacing.is_holding()), (None, false));
            pacing.release();
        }
    }

    #[test]
    fn the_message_after_a_full_one_is_not_held() {
        let now = Instant::now();
        let mut pacing = Pacing::new(RuntimeFlavor::CurrentThread);
        pacing.sent(true);
        assert_eq!(pacing.hold(now, MANY), None);
    }
}
