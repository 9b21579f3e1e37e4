//! The clock of one node. It runs too fast or too slow, changes its rate, jumps, and started at another time than the
//! clocks of the other nodes.
//!
//! The core sees a clock in two ways: as ticks, and as the time that each turn gets. That time is meant to be monotonic
//! and to count suspension. The times of two nodes can't be compared, and each clock has its own rate (half to twice
//! true time, where a plan says so), so that code which compares them fails. A *jump forward* looks like a suspended
//! machine and may be years long. A *jump back* is illegal for such a clock. The core claims to survive one all the
//! same if a turn sees it, that is if the clock shows less than at the last turn. Ticks depend on the rate alone: a
//! jump produces no ticks.
//!
//! *Never produced*: a step back that is smaller than the time since the node's last turn (ages are then too small by
//! that much, and no node could notice); a rate above twice or below half of true time; ticks that run at another rate
//! than the clock.

use fastrand::Rng;
use kv_core::types::Time;

use crate::simulator::{
    plan::bursts::{Burst, RATE_PPM_MAX, RATE_PPM_MIN, TRUE_RATE_PPM},
    world::World,
};

/// A year, in microseconds.
const YEAR_MICROS: u64 = 365 * 24 * 3_600 * 1_000_000;
/// The shortest jump back. It is longer than any pause, so that the next turn sees it.
const BACK_MICROS_MIN: u64 = 600_000_000;

/// A clock, as a function of simulated time.
#[derive(Clone, Debug)]
pub struct Clock {
    /// The pieces in order of time; there is at least one.
    segments: Vec<ClockSegment>,
}

/// A period in which a clock runs at one rate.
#[derive(Clone, Copy, Debug)]
struct ClockSegment {
    /// Simulated time at which it begins, in microseconds.
    from_micros: u64,
    /// The clock's time at that moment.
    start_reading: u64,
    /// How much too fast the clock runs, in parts per million; negative if it is too slow.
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
    /// A clock that shows `offset_micros` at simulated time 0 and runs `drift_ppm` parts per million too fast.
    #[must_use]
    pub fn new(offset_micros: u64, drift_ppm: i64) -> Self {
        Self { segments: vec![ClockSegment { from_micros: 0, start_reading: offset_micros, drift_ppm }] }
    }

    /// The clock's time at a simulated time, which must not lie before the clock's last change.
    #[must_use]
    pub fn at(&self, micros: u64) -> Time {
        Time(self.last().at(micros))
    }

    /// The simulated microseconds in which the clock advances by `own_micros` at its present rate, rounded up.
    #[must_use]
    pub fn to_simulated(&self, own_micros: u64) -> u64 {
        let rate = self.last().rate_ppm();
        ((i128::from(own_micros) * 1_000_000 + rate - 1) / rate) as u64
    }

    /// The last simulated time, not after `by`, at which the clock showed `own`, in microseconds and rounded down. If a
    /// jump skipped that time: the moment of the jump.
    #[must_use]
    pub fn shown_at(&self, own: Time, by: u64) -> u64 {
        let has = |piece: &ClockSegment| piece.from_micros <= by && piece.start_reading <= own.0;
        let Some(place) = self.segments.iter().rposition(has) else { return 0 };
        let piece = self.segments[place];
        let elapsed = i128::from(own.0 - piece.start_reading) * 1_000_000 / piece.rate_ppm();
        let end = self.segments.get(place + 1).map_or(u64::MAX, |next| next.from_micros);
        // Twice the error that rounding may have added.
        (piece.from_micros + elapsed as u64).saturating_sub(2).min(end).min(by)
    }

    /// Runs at this rate from now on, in millionths of true time.
    pub fn run_at(&mut self, now: u64, rate_ppm: u64) {
        let start_reading = self.at(now).0;
        self.segments.push(ClockSegment {
            from_micros: now,
            start_reading,
            drift_ppm: rate_ppm as i64 - TRUE_RATE_PPM as i64,
        });
    }

    /// Jumps by so many microseconds; a jump back ends at zero.
    pub fn jump(&mut self, now: u64, micros: i64) {
        let start_reading = self.at(now).0.saturating_add_signed(micros);
        self.segments.push(ClockSegment { from_micros: now, start_reading, drift_ppm: self.last().drift_ppm });
    }

    /// Returns to the rate that the clock began with.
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
    /// Changes the rate of a node's clock, or makes it jump.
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
                // A clock close to zero would go back by less, and the next turn might not see it.
                if clock.at(self.now).0 >= BACK_MICROS_MIN {
                    clock.jump(self.now, -(back as i64));
                }
            }
        }
    }
}

/// Draws a rate from half to twice true time, often one of the two limits.
fn draw_rate_ppm(rng: &mut Rng) -> u64 {
    match rng.u32(..3) {
        0 => RATE_PPM_MIN,
        1 => RATE_PPM_MAX,
        _ => rng.u64(RATE_PPM_MIN..=RATE_PPM_MAX),
    }
}

/// Draws a jump of milliseconds, minutes, or years.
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
    fn what_a_clock_showed_is_found_again_through_rates_and_jumps() {
        let mut clock = Clock::new(1_000, 0);
        clock.run_at(1_000_000, RATE_PPM_MAX);
        assert_eq!(clock.at(2_000_000), Time(3_001_000));
        clock.jump(2_000_000, 10 * YEAR_MICROS as i64);
        clock.run_at(3_000_000, RATE_PPM_MIN);
        let now = clock.at(5_000_000);
        // A second on the slow clock is two.
        assert!((2_999_990..=3_000_000).contains(&clock.shown_at(Time(now.0 - 1_000_000), 5_000_000)));
        // Two seconds on it reach into the piece that is twice as fast.
        assert!((2_499_990..=2_500_000).contains(&clock.shown_at(Time(now.0 - 2_000_000), 5_000_000)));
        // For a time that it never showed, the moment of the jump is returned.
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
