//! Decides when the next message of a link may leave.
//!
//! Sync writes are held back to fill messages, as TCP holds back small segments (RFC 896, Nagle's algorithm). After a
//! message, the next one leaves when the node has sent something, when fewer than [`OUTSTANDING_HELD_MIN`] operations
//! are outstanding, or when it has been held for [`HELD_MAX`]. So a few callers never wait. Of many concurrent callers,
//! those that are completed by one answer send their next writes together, and the node handles the same writes in
//! fewer and larger messages, turns and syncs.
//!
//! Reads and async writes are not held back, and any held operations leave with them. They cost no sync, and their
//! answers take hardly longer than the round trip. A write that leaves its durability to the cluster counts as sync,
//! since a link does not know the cluster's default.
//!
//! On a runtime with several threads nothing is held back. There the sender runs before the callers that an answer has
//! just completed, so that groups of callers alternate and messages become smaller: 256 concurrent puts lost a fifth of
//! their throughput. A sender that first yields to all runnable tasks, once after each answer, still loses a tenth with
//! 64 concurrent puts.
//!
//! This module does not know the content of messages, and gets the time from its caller.

use std::time::Duration;

use tokio::{runtime::RuntimeFlavor, time::Instant};

/// Longest time for which a message is held, before rounding by the runtime's timer. That has a resolution of one
/// millisecond, which makes it two milliseconds mostly, and always less than three. This bounds a caller's wait however
/// far away the node is.
pub(super) const HELD_MAX: Duration = Duration::from_millis(1);

/// Nothing is held while fewer operations than this are outstanding on a link: there would be little to gain, and each
/// caller would wait longer than necessary. Eight concurrent puts on three links lost a tenth of their throughput by
/// it.
pub(super) const OUTSTANDING_HELD_MIN: usize = 8;

/// The messages that a link has sent and received, as far as they matter for the next one.
#[derive(Debug)]
pub(super) struct Pacing {
    /// Whether messages are ever held.
    is_on: bool,
    /// Whether a message has left and nothing has come from the node since.
    is_ahead: bool,
    /// The time until which the next message is held, if it is.
    held_until: Option<Instant>,
}

impl Pacing {
    /// The state of a new link on a runtime of this kind.
    pub(super) fn new(flavor: RuntimeFlavor) -> Self {
        Self { is_on: flavor == RuntimeFlavor::CurrentThread, is_ahead: false, held_until: None }
    }

    /// The time until which the next message must wait, with this number of operations outstanding; `None` if it may
    /// leave. Must only be called when there is something to send, or a message is held.
    pub(super) fn hold(&mut self, now: Instant, outstanding: usize) -> Option<Instant> {
        let until = self.held_until.take().unwrap_or(now + HELD_MAX);
        if self.is_ahead && outstanding >= OUTSTANDING_HELD_MIN && now < until {
            self.held_until = Some(until);
        }
        self.held_until
    }

    /// Whether a message is held. New operations then join it, and the sender need not be woken.
    pub(super) fn is_holding(&self) -> bool {
        self.held_until.is_some()
    }

    /// Records that a message has left. After a full message the next one is not held.
    pub(super) fn sent(&mut self, was_full: bool) {
        *self = Self { is_ahead: self.is_on && !was_full, held_until: None, ..*self };
    }

    /// Lets the next message leave: the node has sent something, or a new stream has begun.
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
    fn a_message_is_held_for_a_bounded_time_from_when_there_was_one() {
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
