//! Deterministic randomized election timeouts.
//!
//! raft-rs picks its timeouts with the thread-local random generator, which can't be seeded, and only reads the value
//! on a tick. It is therefore overwritten before every tick with a value generated here. As in raft-rs, a new value is
//! generated whenever the role or term changes and whenever a timeout expires.

use raft::StateRole;

/// The upper bound on the randomized election timeout that raft-rs is configured with, in ticks. The bounds are fixed
/// when the Raft group is created, and the lower bound is the base election timeout.
pub(super) const ELECTION_TICKS_MAX: usize = 1_000_000;

/// An election timeout so long that it effectively never expires, for a replica that must not campaign.
const NEVER: usize = ELECTION_TICKS_MAX - 1;

/// Generates randomized election timeouts deterministically from a seed.
#[derive(Debug)]
pub(super) struct ElectionClock {
    random: u64,
    election_ticks: usize,
    seen: Option<(StateRole, u64)>,
    randomized_ticks: usize,
}

/// How soon a replica campaigns after losing contact with its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CampaignReadiness {
    /// The replica campaigns after 1 to 2 election timeouts.
    Ready,
    /// The replica campaigns after 2 to 4 election timeouts, so that other replicas get the first chance. This applies
    /// if its loaded state isn't verified yet, or if its node is slow or is declining leadership.
    Unverified,
    /// The replica must not campaign at all. It is installing a snapshot, has promised not to for the sake of the
    /// leader's read lease, has just stepped down, or is on a node that is shutting down.
    Never,
}

impl ElectionClock {
    pub(super) fn new(seed: u64, election_ticks: u64) -> Self {
        let election_ticks = usize::try_from(election_ticks).unwrap_or(10).clamp(1, NEVER / 4);
        Self { random: seed | 1, election_ticks, seen: None, randomized_ticks: election_ticks }
    }

    /// Discards the current timeout after it expires, so that a new one is generated.
    pub(super) fn reset_timeout(&mut self) {
        self.seen = None;
    }

    /// Returns whether a randomized election timeout was already generated for the given role and term.
    pub(super) fn has_timeout_for(&self, role: StateRole, term: u64) -> bool {
        self.seen == Some((role, term))
    }

    /// Returns the most recently generated election timeout in ticks, without the extension for replicas that aren't
    /// ready to lead.
    pub(super) fn randomized_ticks(&self) -> u64 {
        self.randomized_ticks as u64
    }

    /// Returns the election timeout in ticks to set before the next tick, generating a new one if the role or term
    /// changed.
    pub(super) fn timeout(&mut self, role: StateRole, term: u64, readiness: CampaignReadiness) -> usize {
        if self.seen != Some((role, term)) {
            self.seen = Some((role, term));
            // xorshift64* is good enough, since the values only need to be spread out.
            self.random ^= self.random >> 12;
            self.random ^= self.random << 25;
            self.random ^= self.random >> 27;
            let high = self.random.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33;
            self.randomized_ticks = self.election_ticks + usize::try_from(high).unwrap_or(0) % self.election_ticks;
        }
        match readiness {
            CampaignReadiness::Ready => self.randomized_ticks,
            // Scales the range from [1, 2) to [2, 4) election timeouts.
            CampaignReadiness::Unverified => self.randomized_ticks * 2,
            CampaignReadiness::Never => NEVER,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_in_range_and_depend_on_the_seed() {
        let mut clock = ElectionClock::new(7, 10);
        let mut other = ElectionClock::new(8, 10);
        let mut differ = false;
        for term in 0..200 {
            let ready = clock.timeout(StateRole::Follower, term, CampaignReadiness::Ready);
            assert!((10..20).contains(&ready));
            assert_eq!(ready, clock.timeout(StateRole::Follower, term, CampaignReadiness::Ready));
            assert!((20..40).contains(&clock.timeout(StateRole::Follower, term, CampaignReadiness::Unverified)));
            differ |= ready != other.timeout(StateRole::Follower, term, CampaignReadiness::Ready);
        }
        assert!(differ);
        assert_eq!(clock.timeout(StateRole::Follower, 1, CampaignReadiness::Never), NEVER);
    }
}
