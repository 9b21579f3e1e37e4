//! The bump (*leap*) of revisions and map versions during a recovery from quorum loss.
//!
//! The lost nodes issued numbers that are no longer known, and so did every earlier recovery from the same copy. The
//! only upper bound on all of them is the wall clock in microseconds, since no shard allocates a revision every
//! microsecond for long. That bound only holds as long as no bump overtakes the clock, so a number that is behind the
//! clock is bumped exactly to it.
//!
//! Numbers can be ahead of the clock, because a clock is or was wrong, or because release 0.1.1 recovered a shard as
//! empty, which made it count from 2^48 and so stay ahead until 2034. Nothing then orders two recoveries or restores of
//! the same data, so the operator has to supply the bound; see [`Leap::checked`].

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

    /// Returns a jump whose [`Self::floor`] is above `highest`, the highest number in the data that is being recovered
    /// or restored. If the operator gave a `minimum` revision, the floor is at least that.
    ///
    /// # Errors
    /// Fails with advice for the operator if the clock is not ahead of `highest` and there is no `minimum`, or if
    /// `minimum` is too large.
    pub fn checked(self, highest: u64, minimum: Option<u64>) -> Result<Self, String> {
        match minimum {
            Some(FLOOR_MAX..) => Err(format!("--min-revision must be less than {FLOOR_MAX}")),
            Some(minimum) => Ok(Self { floor: self.past(highest).max(minimum).max(FLOOR_MIN), ..self }),
            None if highest < self.floor => Ok(self),
            None if self.floor == 0 => Err("this machine's clock is wrong; set it, or pass --min-revision".to_owned()),
            None => Err(format!(
                "new revisions are derived from this machine's clock, but it is {} s behind the revisions in the data \
                 (up to {highest}), so fencing tokens could go backwards. Correct the clock, or wait until it has \
                 caught up. Otherwise pass --min-revision with a number above every fencing token that was issued, \
                 including those after an earlier restore or recovery",
                (highest - self.floor) / 1_000_000 + 1
            )),
        }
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
    fn data_that_is_ahead_of_the_clock_needs_a_minimum() {
        let year = 365 * 86_400_000_000;
        let bump = Leap::new(EPOCH_MICROS + year, 0);
        let floor = |highest, minimum| bump.checked(highest, minimum).map(|bump| bump.floor);
        assert_eq!(floor(year - 1, None), Ok(year));
        assert!(floor(year, None).unwrap_err().contains("--min-revision"));
        assert!(floor(year + 2_500_000, None).unwrap_err().contains("is 3 s behind"));
        assert_eq!(floor(2 * year, Some(3 * year)), Ok(3 * year));
        assert!(floor(7, Some(FLOOR_MAX)).is_err());

        // A low minimum never shortens the jump.
        assert_eq!(floor(7, Some(8)), Ok(year));
        assert_eq!(floor(2 * year, Some(8)), Ok(2 * year + (1 << 31)));
    }

    #[test]
    fn an_implausible_clock_needs_a_minimum() {
        for wrong in [0, EPOCH_MICROS + FLOOR_MAX] {
            let bump = Leap::new(wrong, 0);
            assert!(bump.checked(7, None).is_err());
            let floor = bump.checked(7, Some(1 << 35)).unwrap().floor;
            assert!(Leap::behind(floor).from(7) >= 1 << 35);
        }
    }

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
