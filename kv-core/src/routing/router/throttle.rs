//! Adaptive client-side throttling, which limits the load on an overloaded node.
//!
//! Each rejection costs the node some work, and every rejected operation is retried. At ten times its capacity, a node
//! would do nothing but reject requests. A client therefore only sends a node about [`ACCEPTS_MULTIPLIER`] times as
//! many operations as the node has recently accepted. An operation is throttled with a probability equal to the
//! fraction of operations beyond that limit, and then backs off on the client as if it had been rejected. Nodes that
//! accept everything, or that don't respond at all, are not throttled.

use crate::model::types::Time;

/// The target ratio of operations sent to operations accepted for an overloaded node. The client throttles operations
/// beyond this ratio.
const ACCEPTS_MULTIPLIER: u32 = 2;
/// A constant added to the denominator of the throttling probability, so that a few rejections have little effect.
const SLACK: u32 = 8;
/// The interval at which the throttle's counters are halved, in microseconds.
const HALF_LIFE_MICROS: u64 = 1_000_000;

/// The adaptive throttling state for one node, which consists of decaying counts of recent operations.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Throttle {
    since: Time,
    /// Number of recent operations that the node responded to, including those that it rejected, plus those that the
    /// client throttled.
    attempted: u32,
    /// Number of recent operations that the node accepted, meaning that it sent any response other than an overload
    /// error.
    accepted: u32,
}

impl Throttle {
    /// Records a response from the node, and whether it was an overload error.
    pub(super) fn answered(&mut self, overloaded: bool, now: Time) {
        self.decay(now);
        self.attempted = self.attempted.saturating_add(1);
        self.accepted = self.accepted.saturating_add(u32::from(!overloaded));
    }

    /// Returns whether to throttle the next operation instead of sending it.
    pub(super) fn should_throttle(&mut self, now: Time, random: u64) -> bool {
        self.decay(now);
        let beyond = self.attempted.saturating_sub(self.accepted.saturating_mul(ACCEPTS_MULTIPLIER));
        let holds = (random >> 32) % u64::from(self.attempted.saturating_add(SLACK)) < u64::from(beyond);
        // A throttled operation counts as a rejected one.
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

    /// Simulates 10,000 operations per second against a node that accepts `taken_per_second`, and returns how many are
    /// sent in the last second.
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
    fn a_node_is_sent_about_twice_as_many_requests_as_it_accepts() {
        assert_eq!(sent(10_000), 10_000);
        assert_eq!(sent(6_000), 10_000);
        assert!((1_000..3_500).contains(&sent(1_000)), "{}", sent(1_000));
        assert!(sent(0) < 200, "{}", sent(0));
        assert!(sent(0) > 0, "some must be sent, to notice its recovery");
    }
}
