//! Recognizes a peer that fails again and again, so that it gets no leadership until it has run for a while.
//!
//! The peers keep the count, since the node itself forgets everything at each crash. The count begins with a failure
//! while the peer led. A node that is stopped gracefully hands over first, so rolling restarts begin none.

use super::settings::Settings;

/// Probation begins with this failure.
const FAILURES_FOR_PROBATION: u32 = 3;
/// Each further failure as a leader doubles the probation, at most this often.
const DOUBLINGS_MAX: u32 = 4;
/// The failures are forgotten when the peer has run for this many first probations beyond its present one.
const RESET_AFTER_PROBATIONS: u64 = 10;

/// The recent failures of one peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct CrashLoop {
    failures: u32,
    doublings: u32,
    /// For how many ticks the peer has been heard since its last failure.
    running_ticks: u64,
}

impl CrashLoop {
    pub(super) const FIRST_FAILURE: Self = Self { failures: 1, doublings: 0, running_ticks: 0 };

    pub(super) fn record_failure(&mut self, was_leader: bool, settings: &Settings) {
        // A process that hangs and is then killed is lost twice, and has failed once.
        if self.running_ticks > settings.election_ticks {
            self.failures = self.failures.saturating_add(1);
            if was_leader && self.failures > FAILURES_FOR_PROBATION {
                self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
            }
        }
        self.running_ticks = 0;
    }

    /// Counts a tick in which the peer was heard.
    pub(super) fn tick(&mut self) {
        self.running_ticks += 1;
    }

    pub(super) fn is_on_probation(&self, settings: &Settings) -> bool {
        self.failures >= FAILURES_FOR_PROBATION && self.running_ticks < self.probation_ticks(settings)
    }

    pub(super) fn is_expired(&self, settings: &Settings) -> bool {
        let trusted_ticks = self.running_ticks.saturating_sub(self.probation_ticks(settings));
        trusted_ticks / RESET_AFTER_PROBATIONS > settings.hand_over_pause_ticks
    }

    fn probation_ticks(&self, settings: &Settings) -> u64 {
        settings.hand_over_pause_ticks.saturating_mul(1 << self.doublings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets the peer run for a second and fail. Returns the seconds of its probation.
    fn fail(peer: &mut CrashLoop, was_leader: bool) -> u64 {
        let settings = Settings::default();
        (0..20).for_each(|_| peer.tick());
        peer.record_failure(was_leader, &settings);
        peer.record_failure(was_leader, &settings);

        while peer.is_on_probation(&settings) {
            peer.tick();
        }
        peer.running_ticks / 20
    }

    #[test]
    fn probation_begins_with_the_third_failure_and_only_failures_as_a_leader_double_it() {
        let mut peer = CrashLoop::FIRST_FAILURE;
        let seconds = [true, false, false, true, true, true, true, true].map(|was_leader| fail(&mut peer, was_leader));
        assert_eq!(seconds, [0, 60, 60, 120, 240, 480, 960, 960]);
    }
}
