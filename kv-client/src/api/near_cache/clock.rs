//! The clock that the near-cache uses to measure staleness. It is monotonic and includes time during which the machine
//! was suspended.
//!
//! The system's monotonic clock stops during a suspend, so stale entries would look fresh afterwards. The wall clock
//! reveals the gap. A forward jump of the wall clock is indistinguishable from a suspend, but only causes cache misses
//! until the next polling round.

use std::time::{Duration, Instant, SystemTime};

use kv_core::types::Time;

/// Tolerance for detecting that the machine was suspended. A suspend is assumed if, between two readings, the wall
/// clock gains more than this amount on the monotonic clock.
const JITTER: Duration = Duration::from_millis(1);

pub(super) struct Clock {
    last: (Instant, SystemTime),
    elapsed: Duration,
}

impl Clock {
    pub(super) fn new() -> Self {
        Self { last: (Instant::now(), SystemTime::now()), elapsed: Duration::ZERO }
    }

    pub(super) fn now(&mut self) -> Time {
        self.advance(Instant::now(), SystemTime::now())
    }

    fn advance(&mut self, monotonic: Instant, wall: SystemTime) -> Time {
        let by_monotonic = monotonic.saturating_duration_since(self.last.0);
        let by_wall = wall.duration_since(self.last.1).unwrap_or_default();
        self.last = (monotonic, wall);
        self.elapsed =
            self.elapsed.saturating_add(if by_wall > by_monotonic + JITTER { by_wall } else { by_monotonic });
        Time(u64::try_from(self.elapsed.as_micros()).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspend_counts_and_a_wall_clock_that_is_set_back_does_not() {
        let mut clock = Clock::new();
        let second = Duration::from_secs(1);
        let (monotonic, wall) = clock.last;
        assert_eq!(clock.advance(monotonic + second, wall - 500 * second), Time(1_000_000));
        assert_eq!(clock.advance(monotonic + 2 * second, wall - 440 * second), Time(61_000_000));
        assert_eq!(clock.advance(monotonic + 3 * second, wall - 439 * second + JITTER), Time(62_000_000));
    }
}
