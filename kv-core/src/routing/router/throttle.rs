//! Adaptive throttling: limits what a client sends to an overloaded node.
//!
//! Each refusal costs the node some work, and every refused operation is sent again. At ten times its capacity a node
//! would do nothing but refuse. So a client sends a node about [`ACCEPTS_MULTIPLIER`] as many operations as the node has recently
//! accepted. An operation is held back with a probability equal to the share of operations beyond that. It then waits
//! at the client as if it had been refused. Nodes that accept everything, or do not answer at all, are not affected.

use crate::model::types::Time;

/// Number of operations that are sent for each one that the node accepts.
const ACCEPTS_MULTIPLIER: u32 = 2;
/// A constant in the denominator, so that a few refusals have little effect.
const SLACK: u32 = 8;
/// The counts are halved after each interval of this length, in microseconds.
const HALF_LIFE_MICROS: u64 = 1_000_000;

/// Counts of the recent operations for one node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Throttle {
    since: Time,
    /// Operations that were answered, refused, or held back.
    attempted: u32,
    /// Operations that were answered, but not as overloaded.
    accepted: u32,
}

impl Throttle {
    /// Records an answer of the node.
    pub(super) fn answered(&mut self, overloaded: bool, now: Time) {
        self.decay(now);
        self.attempted = self.attempted.saturating_add(1);
        self.accepted = self.accepted.saturating_add(u32::from(!overloaded));
    }

    /// Whether to hold the next operation back.
    pub(super) fn should_throttle(&mut self, now: Time, random: u64) -> bool {
        self.decay(now);
        let beyond = self.attempted.saturating_sub(self.accepted.saturating_mul(ACCEPTS_MULTIPLIER));
        let holds = (random >> 32) % u64::from(self.attempted.saturating_add(SLACK)) < u64::from(beyond);
        // An operation that is held back counts like a refused one.
        self.attempted = self.attempted.saturating_add(u32::from(holds));
        holds
    }

    fn decay(&mut self, now: Time) {
        let halvings = now.micros_since(self.since) / HALF_LIFE_MICROS;
        if halvings > 0 {
            let by = u32::try_from(halvings).unwrap_or(u32::MAX);
            self.attempted = self.attempted.checked_shr(by).unwrap_or(0);
            self.accepted = self.accepted.checked_shr(by).unwrap_or(0);
            self.since = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of operations, of 10,000 a second, that are sent to a node which accepts this many.
    fn sent(taken_per_second: u32) -> u32 {
        let mut throttle = Throttle::default();
        let mut random = 1_u64;
        let mut sent = 0;
        for second in 0..5 {
            let mut left = taken_per_second;
            let now = Time(10_000_000 + second * HALF_LIFE_MICROS);
            sent = 0;
            for operation in 0..10_000_u64 {
                random = random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(operation | 1);
                if !throttle.should_throttle(now, random) {
                    sent += 1;
                    throttle.answered(left == 0, now);
                    left = left.saturating_sub(1);
                }
            }
        }
        sent
    }

    #[test]
    fn a_node_is_asked_about_twice_as_often_as_it_answers() {
        assert_eq!(sent(10_000), 10_000);
        assert_eq!(sent(6_000), 10_000);
        assert!((1_000..3_500).contains(&sent(1_000)), "{}", sent(1_000));
        assert!(sent(0) < 200, "{}", sent(0));
        assert!(sent(0) > 0, "some must be sent, to notice its recovery");
    }
}
