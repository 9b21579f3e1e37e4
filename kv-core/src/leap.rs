//! The leap of revisions and map versions at a recovery.
//!
//! The lost nodes have given numbers that nobody knows any more, and so has each earlier recovery from the same copy. Only
//! the wall clock has seen all of them: no shard draws a revision each microsecond for long.

/// The start of 2026, in microseconds since 1970.
const EPOCH_MICROS: u64 = 1_767_225_600_000_000;
/// A clock that gives a floor from here on is wrong. JSON numbers are exact up to twice as much.
const FLOOR_MAX: u64 = 1 << 52;
/// The least leap: a minute.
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
        let floor = unix_micros.saturating_sub(EPOCH_MICROS);
        Self { floor: if floor < FLOOR_MAX { floor } else { 0 }, step: (1 << 31) + random % (1 << 31) }
    }

    /// The number behind the leap.
    #[must_use]
    pub fn from(self, number: u64) -> u64 {
        if self.floor.saturating_sub(number) >= LEAP_MIN { self.floor } else { number.saturating_add(self.step) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_leaps_to_the_clock_or_else_by_a_random_step() {
        let hour = 3_600_000_000;
        let leap = Leap::new(EPOCH_MICROS + hour, 5);
        assert_eq!((leap.from(7), leap.from(hour - LEAP_MIN)), (hour, hour));
        assert_eq!(leap.from(hour - 1), hour - 1 + (1 << 31) + 5);
        for wrong in [0, EPOCH_MICROS - 1, EPOCH_MICROS + FLOOR_MAX] {
            assert_eq!(Leap::new(wrong, u64::MAX).from(7), 7 + (1 << 32) - 1);
        }
    }
}
