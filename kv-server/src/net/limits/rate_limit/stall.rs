//! Detects that this node has stalled: its process was stopped, its machine paused, or its event loop was busy.
//!
//! A task checks the clock often; a gap between two checks is a stall. Clients give up their calls during a stall, and
//! all of these resets seem to arrive at once after it. They must not count against the clients.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use kv_core::types::Time;

/// Interval at which the clock is checked.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A longer gap between two checks is a stall.
const STALL_MICROS_MIN: u64 = 2 * CHECK_INTERVAL.as_micros() as u64;
/// Time after a stall in which input from the time of the stall may still be unread.
pub(crate) const AFTERMATH_MICROS: u64 = 5_000_000;

/// Remembers the last stall.
#[derive(Debug)]
pub(crate) struct StallDetector {
    looked: AtomicU64,
    /// End of the last stall; 0 if there was none.
    ended: AtomicU64,
}

impl StallDetector {
    /// No stall so far.
    pub(crate) fn new(now: Time) -> Self {
        Self { looked: AtomicU64::new(now.0), ended: AtomicU64::new(0) }
    }

    /// Notes that the node is running now.
    pub(crate) fn look(&self, now: Time) {
        if now.0.saturating_sub(self.looked.fetch_max(now.0, Ordering::Relaxed)) > STALL_MICROS_MIN {
            self.ended.store(now.0, Ordering::Relaxed);
        }
    }

    /// End of the last stall while its effects may last; `None` if there was none recently.
    pub(crate) fn recent(&self, now: Time) -> Option<Time> {
        self.look(now);
        let ended = self.ended.load(Ordering::Relaxed);
        (ended > 0 && now.0.saturating_sub(ended) < AFTERMATH_MICROS).then_some(Time(ended))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_is_noticed_at_once_and_remembered_for_a_while() {
        let mut now = Time(1);
        let stalls = StallDetector::new(now);
        for _ in 0..100 {
            now = Time(now.0 + STALL_MICROS_MIN);
            stalls.look(now);
            assert_eq!(stalls.recent(now), None);
        }
        let ended = Time(now.0 + STALL_MICROS_MIN + 1);
        assert_eq!(stalls.recent(ended), Some(ended));
        let mut later = ended;
        while later.0 + STALL_MICROS_MIN < ended.0 + AFTERMATH_MICROS {
            later = Time(later.0 + STALL_MICROS_MIN);
            assert_eq!(stalls.recent(later), Some(ended));
        }
        assert_eq!(stalls.recent(Time(later.0 + STALL_MICROS_MIN)), None);
    }
}
