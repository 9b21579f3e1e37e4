//! A node's simulated clock. It runs fast or slow, changes rate, jumps, and starts at a different time from the other
//! nodes' clocks.
//!
//! The core sees a clock in two ways: as ticks, and as the time passed to each event loop turn. That time is meant to
//! be monotonic and to include time spent suspended. Times from two nodes can't be compared, and each clock has its own
//! rate (from half to twice true time, if the plan enables it), so code that compares them fails. A *forward jump*
//! looks like a suspended machine and may be years long. A *backward jump* is illegal for a monotonic clock. The core
//! nevertheless claims to survive one if a turn observes it, that is, if the clock reads less than at the previous
//! turn. Ticks depend only on the rate, so a jump produces no ticks.
//!
//! *Never produced*: a backward jump smaller than the time since the node's last turn (measured ages would be too small
//! by that amount, and no node could detect it); a rate above twice or below half of true time; ticks that run at a
//! different rate from the clock.

use fastrand::Rng;
use kv_core::types::Time;

use crate::simulator::{
    plan::bursts::{Burst, RATE_PPM_MAX, RATE_PPM_MIN, TRUE_RATE_PPM},
    world::World,
};

/// Number of microseconds in a 365-day year.
const YEAR_MICROS: u64 = 365 * 24 * 3_600 * 1_000_000;
/// Minimum size of a backward clock jump, in microseconds. It is longer than any process pause, so that the node's next
/// turn observes the jump.
const BACK_MICROS_MIN: u64 = 600_000_000;

/// A node's local clock, modelled as a piecewise linear function of simulated time.
#[derive(Clone, Debug)]
pub struct Clock {
    /// The clock's constant-rate segments, in chronological order. Never empty.
    segments: Vec<ClockSegment>,
}

/// A period during which a simulated clock runs at a constant rate.
#[derive(Clone, Copy, Debug)]
struct ClockSegment {
    /// Simulated time at which the clock segment starts, in microseconds.
    from_micros: u64,
    /// The clock's reading at the start of the segment, in microseconds.
    start_reading: u64,
    /// The clock's drift in parts per million: positive if it runs fast, negative if it runs slow.
    drift_ppm: i64,
}

impl ClockSegment {
    fn at(self, micros: u64) -> u64 {
        let elapsed = micros.saturating_sub(self.from_micros);
        let drift = i128::from(elapsed) * i128::from(self.drift_ppm) / 1_000_000;
        self.start_reading + elapsed.saturating_add_signed(drift as i64)
    }

    fn rate_ppm(self) -> i128 {
        1_000_000 + i128::from(self.drift_ppm)
    }
}

impl Clock {
    /// Creates a clock that reads `offset_micros` at simulated time 0 and runs fast by `drift_ppm` parts per million.
    #[must_use]
    pub fn new(offset_micros: u64, drift_ppm: i64) -> Self {
        Self { segments: vec![ClockSegment { from_micros: 0, start_reading: offset_micros, drift_ppm }] }
    }

    /// Returns the clock's reading at the simulated time `micros`, which must not be earlier than the clock's last jump
    /// or rate change.
    #[must_use]
    pub fn at(&self, micros: u64) -> Time {
        Time(self.last().at(micros))
    }

    /// Returns how many simulated microseconds the clock takes to advance by `own_micros` at its current rate, rounded
    /// up.
    #[must_use]
    pub fn to_simulated(&self, own_micros: u64) -> u64 {
        let rate = self.last().rate_ppm();
        ((i128::from(own_micros) * 1_000_000 + rate - 1) / rate) as u64
    }

    /// Converts `own`, a reading of this clock, to simulated time in microseconds, rounded down. If the clock showed
    /// that reading more than once, returns the latest occurrence up to the simulated time `by`. If the clock jumped
    /// over `own`, returns the time of the jump.
    #[must_use]
    pub fn shown_at(&self, own: Time, by: u64) -> u64 {
        let has = |piece: &ClockSegment| piece.from_micros <= by && piece.start_reading <= own.0;
        let Some(place) = self.segments.iter().rposition(has) else { return 0 };
        let piece = self.segments[place];
        let elapsed = i128::from(own.0 - piece.start_reading) * 1_000_000 / piece.rate_ppm();
        let end = self.segments.get(place + 1).map_or(u64::MAX, |next| next.from_micros);
        // Subtract twice the error that rounding may have added.
        (piece.from_micros + elapsed as u64).saturating_sub(2).min(end).min(by)
    }

    /// Sets the clock's rate from `now` on, in parts per million. A rate of 1,000,000 is normal speed.
    pub fn run_at(&mut self, now: u64, rate_ppm: u64) {
        let start_reading = self.at(now).0;
        self.segments.push(ClockSegment {
            from_micros: now,
            start_reading,
            drift_ppm: rate_ppm as i64 - TRUE_RATE_PPM as i64,
        });
    }

    /// Makes the clock jump by `micros` microseconds. A backward jump saturates at zero.
    pub fn jump(&mut self, now: u64, micros: i64) {
        let start_reading = self.at(now).0.saturating_add_signed(micros);
        self.segments.push(ClockSegment { from_micros: now, start_reading, drift_ppm: self.last().drift_ppm });
    }

    /// Restores the clock's initial rate.
    pub fn reset_rate(&mut self, now: u64) {
        let (first, last) = (self.segments[0].drift_ppm, self.last().drift_ppm);
        if first != last {
            self.run_at(now, (TRUE_RATE_PPM as i64 + first) as u64);
        }
    }

    fn last(&self) -> ClockSegment {
        *self.segments.last().expect("a clock has a piece")
    }
}

impl World {
    /// Injects a clock fault on a node: a rate change, a forward jump or a backward jump, depending on `burst`.
    pub(crate) fn disturb_clock(&mut self, burst: Burst, node: usize) {
        let rng = &mut self.bursts.rng;
        let clock = &mut self.machines[node].clock;
        match burst {
            Burst::ClockRate => clock.run_at(self.now, draw_rate_ppm(rng)),
            Burst::ClockForward => {
                clock.jump(self.now, draw_jump_micros(rng) as i64);
                self.data.clock_jumped(self.now);
            }
            _ => {
                let back = draw_jump_micros(rng).max(BACK_MICROS_MIN);
                // A clock close to zero would jump back by less, and the next turn might not observe the jump.
                if clock.at(self.now).0 >= BACK_MICROS_MIN {
                    clock.jump(self.now, -(back as i64));
                }
            }
        }
    }
}

/// Returns a random clock rate between half and twice normal speed, in parts per million. It is often one of the two
/// extremes.
fn draw_rate_ppm(rng: &mut Rng) -> u64 {
    match rng.u32(..3) {
        0 => RATE_PPM_MIN,
        1 => RATE_PPM_MAX,
        _ => rng.u64(RATE_PPM_MIN..=RATE_PPM_MAX),
    }
}

/// Returns the size of a random clock jump in microseconds, on the order of milliseconds, minutes or years.
fn draw_jump_micros(rng: &mut Rng) -> u64 {
    match rng.u32(..3) {
        0 => rng.u64(1_000..10_000_000),
        1 => rng.u64(10_000_000..100_000_000_000),
        _ => rng.u64(YEAR_MICROS..=10 * YEAR_MICROS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fast_clock_needs_less_time_for_a_second() {
        let clock = Clock::new(7, 50_000);
        assert_eq!(clock.at(1_000_000), Time(1_050_007));
        let needed = clock.to_simulated(1_000_000);
        assert!(needed < 1_000_000);
        assert!(clock.at(needed).micros_since(clock.at(0)) >= 1_000_000 - 1);
    }

    #[test]
    fn a_reading_maps_back_to_simulated_time_across_rate_changes_and_jumps() {
        let mut clock = Clock::new(1_000, 0);
        clock.run_at(1_000_000, RATE_PPM_MAX);
        assert_eq!(clock.at(2_000_000), Time(3_001_000));
        clock.jump(2_000_000, 10 * YEAR_MICROS as i64);
        clock.run_at(3_000_000, RATE_PPM_MIN);
        let now = clock.at(5_000_000);
        // One second on the slow clock is two simulated seconds.
        assert!((2_999_990..=3_000_000).contains(&clock.shown_at(Time(now.0 - 1_000_000), 5_000_000)));
        // Two seconds on the clock reach back into the segment that runs at double speed.
        assert!((2_499_990..=2_500_000).contains(&clock.shown_at(Time(now.0 - 2_000_000), 5_000_000)));
        // A reading that the jump skipped maps to the time of the jump.
        assert_eq!(clock.shown_at(Time(now.0 - YEAR_MICROS), 5_000_000), 2_000_000);
        clock.jump(5_000_000, -i64::MAX);
        assert_eq!(clock.at(5_000_000), Time(0));
        let twice = |by| clock.shown_at(Time(500_000), by);
        assert!((5_999_990..=6_000_000).contains(&twice(7_000_000)), "shown twice: the last time counts");
        assert!((498_990..=499_000).contains(&twice(4_000_000)), "or the last before that");
        clock.reset_rate(7_000_000);
        assert_eq!(clock.at(8_000_000).micros_since(clock.at(7_000_000)), 1_000_000);
    }
}
