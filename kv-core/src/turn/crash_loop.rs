//! Detects a peer that is in a crash loop, so that it is not given leadership until it has stayed up for a while.
//!
//! Other nodes keep the failure count, since the crashing node loses its memory at each crash. Counting only starts
//! when the peer fails while it is a leader. A node that shuts down gracefully transfers its leaderships first, so
//! rolling restarts never start a count.

use super::settings::Settings;

/// Number of failures after which a peer is put on probation, during which it is not given leadership.
const FAILURES_FOR_PROBATION: u32 = 3;
/// Maximum number of times that a peer's probation period doubles. It doubles with each additional failure as a leader.
const DOUBLINGS_MAX: u32 = 4;
/// Controls when a peer's crash count is reset. After its probation (a period without leadership) ends, the peer must
/// stay up for this many times the initial probation period.
const RESET_AFTER_PROBATIONS: u64 = 10;

/// The recent failure history of one peer, used to detect crash loops.
#[derive(Clone, Copy, Debug)]
pub(super) struct CrashLoop {
    failures: u32,
    doublings: u32,
    /// Number of ticks for which the peer has been responsive since its last failure.
    running_ticks: u64,
}

impl CrashLoop {
    pub(super) const FIRST_FAILURE: Self = Self { failures: 1, doublings: 0, running_ticks: 0 };

    pub(super) fn record_failure(&mut self, was_leader: bool, settings: &Settings) {
        // A process that hangs and is then killed is detected as lost twice, but that only counts as one failure.
        if self.running_ticks > settings.election_ticks {
            self.failures = self.failures.saturating_add(1);
            if was_leader && self.failures > FAILURES_FOR_PROBATION {
                self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
            }
        }
        self.running_ticks = 0;
    }

    /// Counts a tick during which the peer was responsive.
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

    /// Simulates a peer that runs for a second and then fails. Returns the length of its probation in seconds.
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
