//! The clock that the near-cache uses to measure staleness. It is monotonic and includes time during which the machine
//! was suspended.
//!
//! The system's monotonic clock stops during a suspend, so stale entries would look fresh afterwards. The wall clock
//! reveals the gap. A forward jump of the wall clock is indistinguishable from a suspend, but only causes cache misses
//! until the next polling round.

use std::time::{Duration, Instant, SystemTime};

use kv_core::types::Time;

/// Maximum amount by which the wall clock can outrun the monotonic clock between two readings without being treated as
/// a suspend.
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

    fn advance(&mut self, steady: Instant, wall: SystemTime) -> Time {
        let by_steady = steady.saturating_duration_since(self.last.0);
        let by_wall = wall.duration_since(self.last.1).unwrap_or_default();
        self.last = (steady, wall);
        self.elapsed = self.elapsed.saturating_add(if by_wall > by_steady + JITTER { by_wall } else { by_steady });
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
        let (steady, wall) = clock.last;
        assert_eq!(clock.advance(steady + second, wall - 500 * second), Time(1_000_000));
        assert_eq!(clock.advance(steady + 2 * second, wall - 440 * second), Time(61_000_000));
        assert_eq!(clock.advance(steady + 3 * second, wall - 439 * second + JITTER), Time(62_000_000));
    }
}
