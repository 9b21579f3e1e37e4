//! Decides whether this node is slow, by the verdicts of its partners.
//!
//! A node turns slow when more than half of its partners find it so. Nothing happens if all nodes are slow, or if one
//! link of three is, which delays no commit. A slow node gives its leaderships away, and keeps its votes.
//!
//! The rules guard against leaderships that go back and forth:
//!
//! - An overloaded node also answers late. If it gave its leaderships away, it would overload the next one. So late
//!   answers begin no slowness while the node is busy, or while a partner can't lead.
//! - The time to recover counts from the last bad sign, and doubles with each relapse.
//!
//! A verdict needs a third node to compare with, and a slow disk shows only after writes. A node counts as busy while
//! its loop uses over a third of a core. Bounded and stale reads may still reach a slow node.

use crate::{model::types::Time, turn::message::SlowReason};

/// A node is slow for so long after the last majority of verdicts, unless it has relapsed.
const RECOVERY_MICROS: u64 = 15_000_000;
/// Relapses double that time so often, which makes it 16 minutes.
const DOUBLINGS_MAX: u32 = 6;
/// Slowness that begins so soon after the last one is a relapse.
const RELAPSE_MICROS: u64 = 600_000_000;
/// A loop that uses more than so many thousandths of a core is busy.
const BUSY_THOUSANDTHS: u32 = 333;

/// The latest verdicts of a node's partners.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlowVotes {
    /// All partners, including those that have said nothing.
    pub(super) partners: usize,
    /// Those that find this node's disk slow.
    pub(super) disk: usize,
    /// Those that find its answers late.
    pub(super) delay: usize,
    /// Whether any partner is unfit to lead.
    pub(super) has_ineligible_partner: bool,
}

/// Whether this node is slow, and for how long it will be.
#[derive(Debug, Default)]
pub(super) struct SlowNodeState {
    reason: Option<SlowReason>,
    /// The end of the present or the last slowness, on the steady clock.
    until: Option<Time>,
    doublings: u32,
    /// The share of a core that the node's loop used in the last second.
    busy_thousandths: u32,
}

impl SlowNodeState {
    pub(super) fn reason(&self) -> Option<SlowReason> {
        self.reason
    }

    pub(super) fn record_cpu_usage(&mut self, thousandths: u32) {
        self.busy_thousandths = thousandths;
    }

    /// Takes the partners' present verdicts.
    pub(super) fn update(&mut self, votes: SlowVotes, steady: Time) {
        let Some(reason) = self.majority_reason(votes) else {
            if self.until.is_some_and(|until| until <= steady) {
                self.reason = None;
            }
            return;
        };

        // Only the start of a slowness can be a relapse. Further verdicts during it move its end, and double nothing.
        if self.reason.is_none() {
            let is_relapse = self.until.is_some_and(|ended| steady.micros_since(ended) < RELAPSE_MICROS);
            self.doublings = if is_relapse { DOUBLINGS_MAX.min(self.doublings + 1) } else { 0 };
        }
        self.reason = Some(reason);
        self.until = Some(steady.plus_micros(RECOVERY_MICROS << self.doublings));
    }

    /// Ends the slowness at once, and forgets all relapses.
    pub(super) fn reset(&mut self) {
        *self = Self { busy_thousandths: self.busy_thousandths, ..Self::default() };
    }

    /// The reason for which most partners find this node slow, if they do.
    fn majority_reason(&self, votes: SlowVotes) -> Option<SlowReason> {
        // An overloaded node answers late too, and its leaderships would only overload the next one. So late answers
        // start no slowness then, although they prolong one.
        let may_be_overloaded = votes.has_ineligible_partner || self.busy_thousandths > BUSY_THOUSANDTHS;
        let delay = if may_be_overloaded && self.reason.is_none() { 0 } else { votes.delay };

        let reason = if votes.disk >= delay { SlowReason::Disk } else { SlowReason::Delay };
        (2 * (votes.disk + delay) > votes.partners).then_some(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const NONE: SlowVotes = SlowVotes { partners: 2, disk: 0, delay: 0, has_ineligible_partner: false };
    const DISK: SlowVotes = SlowVotes { disk: 2, ..NONE };
    const DELAY: SlowVotes = SlowVotes { delay: 2, ..NONE };

    fn reason_after_update(slowness: &mut SlowNodeState, votes: SlowVotes, seconds: u64) -> Option<SlowReason> {
        slowness.update(votes, Time(seconds * SECOND));
        slowness.reason()
    }

    #[test]
    fn it_takes_more_than_half_of_the_partners() {
        for (partners, disk, delay, expected) in [
            (2, 1, 0, None),
            (2, 1, 1, Some(SlowReason::Disk)),
            (4, 2, 0, None),
            (4, 1, 2, Some(SlowReason::Delay)),
            (0, 0, 0, None),
        ] {
            let votes = SlowVotes { partners, disk, delay, ..NONE };
            assert_eq!(reason_after_update(&mut SlowNodeState::default(), votes, 1), expected, "{votes:?}");
        }
    }

    #[test]
    fn overload_begins_no_slowness_and_ends_none() {
        let mut slowness = SlowNodeState::default();
        assert_eq!(reason_after_update(&mut slowness, SlowVotes { has_ineligible_partner: true, ..DELAY }, 1), None);
        slowness.record_cpu_usage(400);
        assert_eq!(reason_after_update(&mut slowness, DELAY, 2), None);

        assert_eq!(reason_after_update(&mut slowness, DISK, 3), Some(SlowReason::Disk));
        assert_eq!(reason_after_update(&mut slowness, DELAY, 100), Some(SlowReason::Delay));
    }

    #[test]
    fn recovery_counts_from_the_last_slow_vote_and_doubles_with_each_relapse() {
        let mut slowness = SlowNodeState::default();
        let mut now = 0;
        for (pause, recovery) in
            [(0, 15), (599, 30), (1, 60), (1, 120), (1, 240), (1, 480), (1, 960), (1, 960), (600, 15)]
        {
            now += pause;
            reason_after_update(&mut slowness, DISK, now);
            now += 10;
            reason_after_update(&mut slowness, DISK, now);

            now += recovery;
            assert!(reason_after_update(&mut slowness, NONE, now - 1).is_some(), "before {recovery} s");
            assert_eq!(reason_after_update(&mut slowness, NONE, now), None, "after {recovery} s");
        }
    }
}
