//! Decides whether this node is slow, based on the votes of its partners (the nodes with which it shares a shard).
//!
//! A node becomes slow when more than half of its partners report it as slow. Nothing happens if all nodes are slow, or
//! if one of three links is, since that delays no commits. A slow node transfers away its leaderships, but remains a
//! Raft voter.
//!
//! Two rules prevent leadership from flapping:
//!
//! - An overloaded node also responds late, and transferring its leaderships would only overload the next node. Late
//!   responses therefore don't make a node slow while it is busy, or while a partner is ineligible to lead.
//! - The recovery period starts at the last majority of slow votes, and doubles with each relapse.
//!
//! Detection needs a third node for comparison, and a slow disk is only detected after writes. A node counts as busy
//! while its event loop uses more than a third of a core. Bounded and stale reads may still be routed to a slow node.

use crate::{model::types::Time, turn::message::SlowReason};

/// How long a node stays marked as slow, in microseconds. The period starts when a majority of the nodes that share its
/// shards last reported it as slow, and grows if the node keeps becoming slow again.
const RECOVERY_MICROS: u64 = 15_000_000;
/// Maximum number of times that the recovery period is doubled for a node that keeps becoming slow again. This caps the
/// period at 16 minutes.
const DOUBLINGS_MAX: u32 = 6;
/// A node that becomes slow again within this many microseconds of recovering has relapsed, which doubles its recovery
/// period.
const RELAPSE_MICROS: u64 = 600_000_000;
/// The event loop's CPU usage above which a node counts as busy, in thousandths of a core.
const BUSY_THOUSANDTHS: u32 = 333;

/// A tally of the latest votes on whether this node is slow, cast by the nodes with which it shares a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlowVotes {
    /// Number of nodes that share a shard with this node, including those that haven't reported whether it is slow.
    pub(super) partners: usize,
    /// Number of peers that report this node's disk as slow.
    pub(super) disk: usize,
    /// Number of peers that report this node's ping responses as late.
    pub(super) delay: usize,
    /// Whether any node that shares a shard with this node is currently ineligible to lead.
    pub(super) has_ineligible_partner: bool,
}

/// Tracks whether this node is marked as slow, and when that mark expires.
#[derive(Debug, Default)]
pub(super) struct SlowNodeState {
    reason: Option<SlowReason>,
    /// When this node stops or stopped being marked as slow, on its steady (monotonic) clock.
    until: Option<Time>,
    doublings: u32,
    /// The event loop's CPU usage over the last second, in thousandths of a core.
    busy_thousandths: u32,
}

impl SlowNodeState {
    pub(super) fn reason(&self) -> Option<SlowReason> {
        self.reason
    }

    pub(super) fn record_cpu_usage(&mut self, thousandths: u32) {
        self.busy_thousandths = thousandths;
    }

    /// Updates whether this node is slow, based on its partners' current votes.
    pub(super) fn update(&mut self, votes: SlowVotes, steady: Time) {
        let Some(reason) = self.majority_reason(votes) else {
            if self.until.is_some_and(|until| until <= steady) {
                self.reason = None;
            }
            return;
        };

        // Only the start of a slow period can be a relapse. More votes during the period extend it without doubling it.
        if self.reason.is_none() {
            let is_relapse = self.until.is_some_and(|ended| steady.micros_since(ended) < RELAPSE_MICROS);
            self.doublings = if is_relapse { DOUBLINGS_MAX.min(self.doublings + 1) } else { 0 };
        }
        self.reason = Some(reason);
        self.until = Some(steady.plus_micros(RECOVERY_MICROS << self.doublings));
    }

    /// Immediately stops treating this node as slow, and resets the backoff from earlier slow periods.
    pub(super) fn reset(&mut self) {
        *self = Self { busy_thousandths: self.busy_thousandths, ..Self::default() };
    }

    /// Returns why this node is considered slow, or `None` unless more than half of the nodes that share a shard with
    /// it report it as slow.
    fn majority_reason(&self, votes: SlowVotes) -> Option<SlowReason> {
        // An overloaded node also responds late, and its leaderships would only overload the next node. Under possible
        // overload, delay votes can therefore extend a slow period but not start one.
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
    fn a_node_is_slow_only_if_most_partners_report_it() {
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
    fn overload_neither_starts_nor_ends_a_slow_period() {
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
