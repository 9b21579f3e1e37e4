//! A node's three measures of time: the time supplied by the server or simulator, a steady (monotonic) clock, and a
//! tick count.

use crate::model::types::Time;

/// Maximum amount by which the steady clock advances between two event loop turns, in microseconds. This keeps a clock
/// jump or a suspended machine from expiring keys early.
pub const STEADY_STEP_MICROS_MAX: u64 = 1_000_000;

#[derive(Debug)]
pub(crate) struct Clock {
    /// The time supplied for the current or most recent event loop turn. It may jump forwards or backwards.
    now: Time,
    /// The monotonic clock that drives each shard's time. It advances by at most [`STEADY_STEP_MICROS_MAX`] per event
    /// loop turn.
    steady: Time,
    ticks: u64,
}

impl Clock {
    pub(crate) fn new(now: Time) -> Self {
        Self { now, steady: Time(0), ticks: 0 }
    }

    pub(crate) fn now(&self) -> Time {
        self.now
    }

    pub(crate) fn steady(&self) -> Time {
        self.steady
    }

    /// Advances the clocks for a new event loop turn. Returns the microseconds elapsed since the previous turn, or 0 if
    /// the time went backwards.
    pub(super) fn advance(&mut self, now: Time) -> u64 {
        let elapsed_micros = now.micros_since(self.now);
        self.steady = self.steady.plus_micros(elapsed_micros.min(STEADY_STEP_MICROS_MAX));
        self.now = now;
        elapsed_micros
    }

    /// Increments the tick count and returns the number of ticks since startup.
    pub(crate) fn tick(&mut self) -> u64 {
        self.ticks += 1;
        self.ticks
    }
}
