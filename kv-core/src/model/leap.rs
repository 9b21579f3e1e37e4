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

/// The start of 2026, in microseconds since the Unix epoch. A recovery from quorum loss usually advances revisions to
/// the number of microseconds since this time.
const EPOCH_MICROS: u64 = 1_767_225_600_000_000;
/// Exclusive upper bound on a plausible clock reading, in microseconds since the start of 2026. A recovery from quorum
/// loss never advances revisions to a reading this high, since the clock must be wrong. JSON numbers are exact up to
/// twice this value.
const FLOOR_MAX: u64 = 1 << 52;
/// Lower bound on a plausible clock reading, in microseconds since the start of 2026 (a time in that January). A
/// recovery from quorum loss advances revisions to the clock reading, but ignores a smaller one. Such a value may not
/// be a time at all, but the sum of the random increments from earlier recoveries.
const FLOOR_MIN: u64 = 1 << 40;
/// The smallest jump that a revision counter makes in a recovery from quorum loss: one minute in microseconds. The
/// counter normally jumps to the clock reading, [`Leap::floor`]. If that would be a smaller jump than this,
/// [`Leap::step`] is added to the counter instead.
pub const LEAP_MIN: u64 = 60_000_000;

/// Describes how far a recovery from quorum loss advances revisions and shard map versions, to get past any values that
/// the lost nodes may have issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leap {
    /// The wall clock reading, in microseconds since the start of 2026. A recovery from quorum loss advances a revision
    /// counter to this value, provided that the counter is at least [`LEAP_MIN`] below it.
    pub floor: u64,
    /// The random amount that a recovery from quorum loss adds to a revision counter as a fallback. It is used if the
    /// counter is already close to, or above, the clock reading in [`Self::floor`].
    pub step: u64,
}

impl Leap {
    /// Creates the revision jump for a recovery from quorum loss that runs at the wall clock time `unix_micros`.
    /// `random` selects an increment between 2^31 and 2^32, which is used for counters that can't jump to the clock
    /// reading.
    #[must_use]
    pub fn new(unix_micros: u64, random: u64) -> Self {
        Self::with_floor(unix_micros.saturating_sub(EPOCH_MICROS), random)
    }

    /// Derives a revision jump from `bumped`, a counter that a recovery from quorum loss has already advanced, such as
    /// the shard map version. If `bumped` is a plausible clock reading, it becomes the jump's target, [`Self::floor`].
    /// A hash of `bumped` selects the fallback increment, [`Self::step`].
    #[must_use]
    pub fn behind(bumped: u64) -> Self {
        Self::with_floor(bumped, xxh3_64(&bumped.to_le_bytes()))
    }

    fn with_floor(floor: u64, random: u64) -> Self {
        let floor = if (FLOOR_MIN..FLOOR_MAX).contains(&floor) { floor } else { 0 };
        Self { floor, step: (1 << 31) + random % (1 << 31) }
    }

    /// Returns the value that the counter `number` jumps to: the clock reading in [`Self::floor`] if that is higher,
    /// even slightly. Otherwise returns `number` plus the random increment [`Self::step`].
    #[must_use]
    pub fn past(self, number: u64) -> u64 {
        if number < self.floor { self.floor } else { number.saturating_add(self.step) }
    }

    /// Returns the value that a replica's counter `number` jumps to in a recovery from quorum loss. That is the clock
    /// reading in [`Self::floor`], if it is at least [`LEAP_MIN`] above `number`. Otherwise it is `number` plus the
    /// random increment [`Self::step`].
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
