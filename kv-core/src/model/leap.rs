//! The bump (*leap*) of revisions and map versions during a recovery from quorum loss.
//!
//! The lost nodes issued numbers that are no longer known, and so did every earlier recovery from the same copy. The
//! only upper bound on all of them is the wall clock in microseconds, since no shard allocates a revision every
//! microsecond for long. That bound only holds as long as no bump overtakes the clock, so a number that is behind the
//! clock is bumped exactly to it.
//!
//! A shard that was recovered as empty without a clock, or by release 0.1.1, counts from 2^48, which is ahead of the
//! clock until 2034. Such a shard is bumped by a random amount instead, and falls back to the clock if it is lost
//! again.

use xxhash_rust::xxh3::xxh3_64;

/// The start of 2026, in microseconds since the Unix epoch. Clock-based revision floors are measured from this time.
const EPOCH_MICROS: u64 = 1_767_225_600_000_000;
/// Exclusive upper bound on the clock-based value to which a recovery may advance revisions. A clock that yields this
/// value or more is considered wrong. JSON numbers are exact up to twice this value.
const FLOOR_MAX: u64 = 1 << 52;
/// Lower bound on the clock-based value to which a recovery may advance revisions. It corresponds to a time in
/// January 2026. A smaller value is ignored, since it could be the sum of the random increments from earlier recoveries
/// rather than a time.
const FLOOR_MIN: u64 = 1 << 40;
/// Minimum distance that a counter must jump for a recovery to advance it to the clock-based [`Leap::floor`]: one
/// minute in microseconds. If the floor is closer than this, the replica adds [`Leap::step`] instead.
pub const LEAP_MIN: u64 = 60_000_000;

/// Describes how far a recovery from quorum loss advances revisions and shard map versions, to get past any values that
/// the lost nodes may have issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leap {
    /// The clock-based value to which a recovery advances a counter, provided that the counter is at least [`LEAP_MIN`]
    /// below it.
    pub floor: u64,
    /// The random amount that a recovery adds to a counter that is already close to, or above, the clock-based
    /// [`Self::floor`].
    pub step: u64,
}

impl Leap {
    /// Creates the counter jump for a recovery at the wall clock time `unix_micros`. `random` selects the fallback
    /// increment, which is between 2^31 and 2^32.
    #[must_use]
    pub fn new(unix_micros: u64, random: u64) -> Self {
        Self::with_floor(unix_micros.saturating_sub(EPOCH_MICROS), random)
    }

    /// Derives a `Leap` from a counter that a recovery has already advanced, such as the shard map version. If `bumped`
    /// is a plausible clock value, it becomes the new [`Self::floor`]. Its hash selects the new [`Self::step`].
    #[must_use]
    pub fn behind(bumped: u64) -> Self {
        Self::with_floor(bumped, xxh3_64(&bumped.to_le_bytes()))
    }

    fn with_floor(floor: u64, random: u64) -> Self {
        let floor = if (FLOOR_MIN..FLOOR_MAX).contains(&floor) { floor } else { 0 };
        Self { floor, step: (1 << 31) + random % (1 << 31) }
    }

    /// Advances the counter `number` to [`Self::floor`] if the floor is higher, even slightly. If not, adds
    /// [`Self::step`].
    #[must_use]
    pub fn past(self, number: u64) -> u64 {
        if number < self.floor { self.floor } else { number.saturating_add(self.step) }
    }

    /// Advances the counter `number` as replicas do when they apply a recovery command. Returns [`Self::floor`] if that
    /// is at least [`LEAP_MIN`] above `number`, and `number` plus [`Self::step`] if not.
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
