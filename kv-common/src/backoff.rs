//! Exponential backoff with jitter.

use std::{ops::RangeInclusive, time::Duration};

/// Returns a random retry delay, between half of a bound and the bound. The bound is the start of `bounds` for the first
/// retry, and doubles with each of the earlier `retries`, up to the end of `bounds`.
///
/// The jitter keeps callers that failed together from retrying together.
#[must_use]
pub fn backoff(bounds: RangeInclusive<Duration>, retries: u32) -> Duration {
    let bound = bounds.start().saturating_mul(2_u32.saturating_pow(retries)).min(*bounds.end());
    bound.mul_f64(0.5 + fastrand::f64() / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_limit() {
        let millis = Duration::from_millis;
        for (retries, bound) in [(0, 10), (1, 20), (4, 160), (5, 250), (u32::MAX, 250)] {
            let delay = backoff(millis(10)..=millis(250), retries);
            assert!((millis(bound) / 2..=millis(bound)).contains(&delay), "{retries}: {delay:?}");
        }
    }
}
