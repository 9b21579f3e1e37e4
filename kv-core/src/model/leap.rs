//! The leap of revisions and map versions at a recovery.
//!
//! The lost nodes have given numbers that nobody knows any more, and so has each earlier recovery from the same copy.
//! Only the wall clock has seen all of them: no shard draws a revision each microsecond for long. That holds only
//! while no leap passes the clock, so a number that is behind the clock leaps just to it.
//!
//! A shard that was recovered empty without a clock, or by release 0.1.1, counts from 2^48. That is ahead of the clock
//! until 2034. Such a shard leaps by a random amount, and falls back to the clock if it is lost again.

use xxhash_rust::xxh3::xxh3_64;

/// The start of 2026, in microseconds since 1970.
const EPOCH_MICROS: u64 = 1_767_225_600_000_000;
/// A clock that gives a floor from here on is wrong. JSON numbers are exact up to twice as much.
const FLOOR_MAX: u64 = 1 << 52;
/// A floor below this one, which is in January 2026, is none: steps of earlier recoveries add up to less.
const FLOOR_MIN: u64 = 1 << 40;
/// A replica takes the step of a leap whose floor is nearer than this: a minute.
pub const LEAP_MIN: u64 = 60_000_000;

/// How far numbers leap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leap {
    /// A number leaps to here, if that is at least [`LEAP_MIN`] above it.
    pub floor: u64,
    /// Otherwise it leaps by so much.
    pub step: u64,
}

impl Leap {
    /// The leap at a time of the wall clock, in microseconds since 1970. The step is 2^31 to 2^32.
    #[must_use]
    pub fn new(unix_micros: u64, random: u64) -> Self {
        Self::with_floor(unix_micros.saturating_sub(EPOCH_MICROS), random)
    }

    /// The leap that follows a number which has leapt already. That number holds the clock, or else the randomness.
    #[must_use]
    pub fn behind(bumped: u64) -> Self {
        Self::with_floor(bumped, xxh3_64(&bumped.to_le_bytes()))
    }

    fn with_floor(floor: u64, random: u64) -> Self {
        let floor = if (FLOOR_MIN..FLOOR_MAX).contains(&floor) { floor } else { 0 };
        Self { floor, step: (1 << 31) + random % (1 << 31) }
    }

    /// The floor if that is above the number, however little. Otherwise the number takes the step.
    #[must_use]
    pub fn past(self, number: u64) -> u64 {
        if number < self.floor { self.floor } else { number.saturating_add(self.step) }
    }

    /// The number behind the leap, as replicas compute it from a log entry.
    #[must_use]
    pub fn from(self, number: u64) -> u64 {
        if self.floor.saturating_sub(number) >= LEAP_MIN { self.floor } else { number.saturating_add(self.step) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_bumped_to_the_clock_or_else_by_a_random_step() {
        let year = 365 * 86_400_000_000;
        let bump = Leap::new(EPOCH_MICROS + year, 5);
        assert_eq!((bump.from(7), bump.from(year - LEAP_MIN)), (year, year));
        assert_eq!(bump.from(year - 1), year - 1 + (1 << 31) + 5);
        for wrong in [0, EPOCH_MICROS - 1, EPOCH_MICROS + FLOOR_MAX] {
            assert_eq!(Leap::new(wrong, u64::MAX).from(7), 7 + (1 << 32) - 1);
        }
    }
}
