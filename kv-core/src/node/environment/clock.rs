//! The three times of a node: the one that the shell tells it, a steady one, and the count of its ticks.

use crate::model::types::Time;

/// The steady clock moves by at most this between two turns. So a clock that jumps, or a machine that was suspended,
/// makes no key due.
pub const STEADY_STEP_MICROS_MAX: u64 = 1_000_000;

#[derive(Debug)]
pub(crate) struct Clock {
    /// The time of the present turn, or of the last one. It may jump, and go back.
    now: Time,
    /// The clock by which the times of shards go on: see [`STEADY_STEP_MICROS_MAX`].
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

    /// Moves to the time of a new turn. Returns the microseconds since the last one; 0 if the clock went back.
    pub(super) fn advance(&mut self, now: Time) -> u64 {
        let elapsed_micros = now.micros_since(self.now);
        self.steady = self.steady.plus_micros(elapsed_micros.min(STEADY_STEP_MICROS_MAX));
        self.now = now;
        elapsed_micros
    }

    /// Counts a tick, and returns the number of ticks since the start.
    pub(crate) fn tick(&mut self) -> u64 {
        self.ticks += 1;
        self.ticks
    }
}
